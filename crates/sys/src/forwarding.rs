//! The sysctls that decide whether the host forwards packets (see
//! `Documentation/networking/ip-sysctl.rst` in Linux).
//!
//! For IPv4, the switch of the interface on which a packet arrives decides. For IPv6, either that
//! or the global one is enough.

use crate::firewall::IpFamily;
use crate::sysctl;

/// The pseudo interface name whose sysctl values new interfaces inherit.
pub const DEFAULT_CONF_INTERFACE: &str = "default";

/// Returns the sysctl key that enables forwarding on all interfaces.
pub fn global_sysctl_key(ipv6: bool) -> &'static str {
    if ipv6 { "net/ipv6/conf/all/forwarding" } else { "net/ipv4/ip_forward" }
}

/// Returns the sysctl key that enables forwarding of packets that arrive on `link`. For IPv6, the
/// key exists since Linux 6.17.
pub fn link_sysctl_key(ipv6: bool, link: &str) -> String {
    if ipv6 {
        format!("net/ipv6/conf/{link}/force_forwarding")
    } else {
        format!("net/ipv4/conf/{link}/forwarding")
    }
}

/// Returns the sysctl that must be enabled for the host to forward packets that arrive on `link`,
/// or `None` if the host already forwards them or the sysctls cannot be read.
pub fn find_sysctl_blocking_forwarding(family: IpFamily, link: &str) -> Option<String> {
    let ipv6 = family == IpFamily::V6;
    let global_key = global_sysctl_key(ipv6);
    let link_key = link_sysctl_key(ipv6, link);

    if read_on_off_sysctl(global_key) == Switch::Off {
        // In both families, the link's own sysctl can still enable forwarding.
        return match read_on_off_sysctl(&link_key) {
            Switch::On => None,
            Switch::Off | Switch::Unreadable => Some(global_key.to_owned()),
        };
    }

    match family {
        // IPv4 checks only the per-interface sysctl; writing the global sysctl merely sets the
        // value of every interface.
        IpFamily::V4 => (read_on_off_sysctl(&link_key) == Switch::Off).then_some(link_key),
        IpFamily::V6 => None,
    }
}

#[derive(PartialEq, Eq)]
enum Switch {
    On,
    Off,
    Unreadable,
}

fn read_on_off_sysctl(key: &str) -> Switch {
    match sysctl::get(key) {
        Some(value) if value == "0" => Switch::Off,
        Some(_) => Switch::On,
        None => Switch::Unreadable,
    }
}
