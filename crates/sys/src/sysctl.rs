//! Reads and writes sysctls under `/proc/sys`, in the calling thread's network namespace.
//!
//! A key is the path below that directory, such as `net/ipv4/ip_forward`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::netlink::attribute::{AttributeWriter, find_attribute};
use crate::netlink::{NetlinkRequest, NetlinkSocket};
use crate::procfile;

fn key_to_proc_path(key: &str) -> PathBuf {
    Path::new("/proc/sys").join(key)
}

/// Reads a sysctl, or returns `None` if that fails. `key` has slashes, as in `net/ipv4/ip_forward`.
pub fn get(key: &str) -> Option<String> {
    procfile::read(key_to_proc_path(key)).ok().map(|text| text.trim_end().to_owned())
}

/// Writes a sysctl. If /proc is read-only, succeeds as long as the sysctl already has this value.
pub fn set(key: &str, value: &str) -> std::io::Result<()> {
    // An empty string would cause no write at all, so write a newline to set an empty value.
    let text = if value.is_empty() { "\n" } else { value };
    match fs::write(key_to_proc_path(key), text) {
        // `/proc/sys` is read-only, as it usually is when netpipe itself runs in a container. That
        // does no harm if someone has already set the wanted value.
        Err(error)
            if error.kind() == ErrorKind::ReadOnlyFilesystem
                && get(key).as_deref() == Some(value) =>
        {
            Ok(())
        }
        result => result,
    }
}

const RP_FILTER: &str = "rp_filter";

// The following netlink constants are from linux/rtnetlink.h and linux/netconf.h.
const RTM_GETNETCONF: u16 = 82;
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_RP_FILTER: u16 = 3;
const NETCONFA_IFINDEX_ALL: i32 = -1;
const NETCONFA_IFINDEX_DEFAULT: i32 = -2;
/// The size of `struct netconfmsg`: the address family, padded to attribute alignment.
const NETCONFMSG_BYTES: usize = 4;

/// Reads the `all` or `default` `rp_filter` sysctl over netlink, formatted as in its /proc file.
/// That is faster than opening the file, most of all in a new namespace. Returns `None` for any
/// other key, or if the kernel does not report the value; the caller then reads the file.
pub fn get_global_rp_filter_by_netlink(netlink: &mut NetlinkSocket, key: &str) -> Option<String> {
    let (scope, name) = key.strip_prefix("net/ipv4/conf/")?.split_once('/')?;
    let ifindex = match scope {
        "all" => NETCONFA_IFINDEX_ALL,
        "default" => NETCONFA_IFINDEX_DEFAULT,
        _ => return None,
    };
    if name != RP_FILTER {
        return None;
    }

    let mut request = AttributeWriter::with_header(&[libc::AF_INET as u8, 0, 0, 0]);
    request.put(NETCONFA_IFINDEX, &ifindex.to_ne_bytes());
    let replies =
        netlink.send_request(NetlinkRequest::new(RTM_GETNETCONF, 0, &request.0), |reply| {
            let value = find_attribute(reply.get(NETCONFMSG_BYTES..)?, NETCONFA_RP_FILTER)?;
            Some(i32::from_ne_bytes(value.try_into().ok()?).to_string())
        });
    replies.ok()?.pop()
}

#[cfg(test)]
mod tests {
    use super::{NetlinkSocket, get_global_rp_filter_by_netlink};
    use crate::sysctl;

    #[test]
    fn netlink_reads_only_the_global_rp_filters_and_agrees_with_proc() {
        let mut netlink = NetlinkSocket::open().unwrap();
        for link in ["all", "default"] {
            let key = format!("net/ipv4/conf/{link}/rp_filter");
            let value = get_global_rp_filter_by_netlink(&mut netlink, &key);
            assert!(value.is_some());
            assert_eq!(value, sysctl::get(&key));
        }

        for unsupported_key in ["net/ipv4/conf/lo/rp_filter", "net/ipv4/conf/all/forwarding"] {
            assert_eq!(get_global_rp_filter_by_netlink(&mut netlink, unsupported_key), None);
        }
        assert_eq!(
            get_global_rp_filter_by_netlink(&mut netlink, "net/ipv6/conf/all/accept_ra"),
            None
        );
    }
}
