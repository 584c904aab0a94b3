//! Generic netlink, whose families get their numbers at run time (linux/genetlink.h).

use netlink_sys::protocols::NETLINK_GENERIC;

use super::attribute::{AttributeWriter, find_attribute};
use super::{KernelError, KernelResult, NetlinkRequest, NetlinkSocket};

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// `struct genlmsghdr`: command, version, two bytes reserved.
pub const GENLMSGHDR_BYTES: usize = 4;

/// A socket, and the number of a family; none if the kernel lacks that.
pub fn open_socket_and_resolve_family(name: &str) -> KernelResult<Option<(NetlinkSocket, u16)>> {
    let mut netlink = NetlinkSocket::open_protocol(NETLINK_GENERIC)?;
    let mut body = AttributeWriter::with_header(&[CTRL_CMD_GETFAMILY, 1, 0, 0]);
    body.put_str(CTRL_ATTR_FAMILY_NAME, name);
    let found = netlink.send_request(NetlinkRequest::new(GENL_ID_CTRL, 0, &body.0), |answer| {
        let family = find_attribute(answer.get(GENLMSGHDR_BYTES..)?, CTRL_ATTR_FAMILY_ID)?;
        Some(u16::from_ne_bytes(family.try_into().ok()?))
    });
    let family = match found {
        Err(error) if error.is_not_found() => return Ok(None),
        found => found?.pop().ok_or_else(|| KernelError {
            errno: libc::EBADMSG,
            text: Some(format!("no number for {name}")),
        })?,
    };
    Ok(Some((netlink, family)))
}
