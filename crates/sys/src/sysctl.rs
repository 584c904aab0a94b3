//! Kernel settings below /proc/sys, of the calling thread's network namespace.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::netlink::attribute::{AttributeWriter, find_attribute};
use crate::netlink::{NetlinkRequest, NetlinkSocket};
use crate::procfile;

fn key_to_proc_path(key: &str) -> PathBuf {
    Path::new("/proc/sys").join(key)
}

pub fn get(key: &str) -> Option<String> {
    procfile::read(key_to_proc_path(key))
        .ok()
        .map(|text| text.trim_end().to_owned())
}

/// Writes a setting. In a read-only /proc, one that has this value already is left as it is.
pub fn set(key: &str, value: &str) -> std::io::Result<()> {
    // An empty text would not be written at all; a line break is an empty value.
    let text = if value.is_empty() { "\n" } else { value };
    match fs::write(key_to_proc_path(key), text) {
        Err(error)
            if error.kind() == ErrorKind::ReadOnlyFilesystem
                && get(key).as_deref() == Some(value) =>
        {
            Ok(())
        }
        done => done,
    }
}

const RP_FILTER: &str = "rp_filter";

// From linux/rtnetlink.h and linux/netconf.h.
const RTM_GETNETCONF: u16 = 82;
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_RP_FILTER: u16 = 3;
const NETCONFA_IFINDEX_ALL: i32 = -1;
const NETCONFA_IFINDEX_DEFAULT: i32 = -2;
/// `struct netconfmsg`: the family, padded to a whole attribute's alignment.
const NETCONFMSG_BYTES: usize = 4;

/// The value of a setting, in the words of its file. None if it is not one of these, or the
/// kernel does not tell it: then the file does.
pub fn get_global_rp_filter_by_netlink(netlink: &mut NetlinkSocket, key: &str) -> Option<String> {
    let (link, name) = key.strip_prefix("net/ipv4/conf/")?.split_once('/')?;
    let link = match link {
        "all" => NETCONFA_IFINDEX_ALL,
        "default" => NETCONFA_IFINDEX_DEFAULT,
        _ => return None,
    };
    if name != RP_FILTER {
        return None;
    }
    let mut question = AttributeWriter::with_header(&[libc::AF_INET as u8, 0, 0, 0]);
    question.put(NETCONFA_IFINDEX, &link.to_ne_bytes());
    let answers = netlink.send_request(
        NetlinkRequest::new(RTM_GETNETCONF, 0, &question.0),
        |answer| {
            let value = find_attribute(answer.get(NETCONFMSG_BYTES..)?, NETCONFA_RP_FILTER)?;
            Some(i32::from_ne_bytes(value.try_into().ok()?).to_string())
        },
    );
    answers.ok()?.pop()
}

#[cfg(test)]
mod tests {
    use super::{NetlinkSocket, get_global_rp_filter_by_netlink};
    use crate::sysctl;

    #[test]
    fn the_kernel_tells_what_the_files_say() {
        let mut netlink = NetlinkSocket::open().unwrap();
        for link in ["all", "default"] {
            let key = format!("net/ipv4/conf/{link}/rp_filter");
            let told = get_global_rp_filter_by_netlink(&mut netlink, &key);
            assert!(told.is_some());
            assert_eq!(told, sysctl::get(&key));
        }
        for other in ["net/ipv4/conf/lo/rp_filter", "net/ipv4/conf/all/forwarding"] {
            assert_eq!(get_global_rp_filter_by_netlink(&mut netlink, other), None);
        }
        assert_eq!(
            get_global_rp_filter_by_netlink(&mut netlink, "net/ipv6/conf/all/accept_ra"),
            None
        );
    }
}
