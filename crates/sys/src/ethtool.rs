//! Reads and sets an interface's offload features (`SIOCETHTOOL`, netdevice(7), ethtool(8)).
//!
//! A veth leaves the checksums of outgoing packets to the hardware. When Open vSwitch switches in
//! user space, nothing completes them, so netpipe turns the offload off on the container's end.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use netpipe_spec::IfName;

const ETHTOOL_GTXCSUM: u32 = 0x16;
const ETHTOOL_STXCSUM: u32 = 0x17;

/// The argument of an ethtool command that reads or sets one value (`struct ethtool_value` in
/// linux/ethtool.h).
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

pub fn is_tx_checksum_offload_on(name: &IfName) -> io::Result<bool> {
    run_ethtool_ioctl(name, ETHTOOL_GTXCSUM, 0).map(|data| data != 0)
}

/// Turns transmit checksum offload on or off. Turning it off also disables segmentation offload,
/// which depends on it.
pub fn set_tx_checksum(name: &IfName, on: bool) -> io::Result<()> {
    run_ethtool_ioctl(name, ETHTOOL_STXCSUM, u32::from(on))?;
    // The kernel can accept the request and still leave the feature as it was, so the setting is
    // read back.
    if is_tx_checksum_offload_on(name)? == on {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP))
    }
}

/// Runs an ethtool command that takes or returns one number, on an interface in the calling
/// thread's namespace. Returns the number that the kernel has left in the argument.
fn run_ethtool_ioctl(name: &IfName, command: u32, data: u32) -> io::Result<u32> {
    let socket: OwnedFd =
        socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;

    let mut argument = EthtoolValue { command, data };
    let mut ifr_name = [0; libc::IFNAMSIZ];
    // An interface name has at most 15 bytes, so the copy stays NUL-terminated.
    for (name_char, byte) in ifr_name.iter_mut().zip(name.as_str().bytes()) {
        *name_char = libc::c_char::from_ne_bytes([byte]);
    }
    let mut request = libc::ifreq {
        ifr_name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_data: (&raw mut argument).cast() },
    };

    // SAFETY: both structures have the kernel's layout and outlive the call. The kernel writes only
    // to the `ethtool_value` that `ifru_data` points to.
    #[allow(unsafe_code)]
    let status = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &mut request) };
    match status {
        0 => Ok(argument.data),
        _ => Err(io::Error::last_os_error()),
    }
}
