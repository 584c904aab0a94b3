//! The sysctls that decide whether the host forwards packets (see
//! Documentation/networking/ip-sysctl.rst in Linux).

use crate::firewall::IpFamily;
use crate::sysctl;

/// The pseudo interface name whose sysctl values new interfaces inherit.
pub const DEFAULT_CONF_INTERFACE: &str = "default";

/// Returns the sysctl key that enables forwarding on all interfaces.
pub fn global_sysctl_key(ipv6: bool) -> &'static str {
    if ipv6 {
        "net/ipv6/conf/all/forwarding"
    } else {
        "net/ipv4/ip_forward"
    }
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
pub fn find_disabled_sysctl(family: IpFamily, link: &str) -> Option<String> {
    let ipv6 = family == IpFamily::V6;
    let is_off = |key: &str| sysctl::get(key).is_some_and(|value| value == "0");
    let is_on = |key: &str| sysctl::get(key).is_some_and(|value| value != "0");
    let global = global_sysctl_key(ipv6);
    let per_link = link_sysctl_key(ipv6, link);

    if is_off(global) {
        let is_enabled_for_link = is_on(&per_link);
        return (!is_enabled_for_link).then(|| global.to_owned());
    }

    // IPv4 checks only the per-interface sysctl; writing the global sysctl merely sets the value of
    // every interface.
    let is_disabled_for_link = !ipv6 && is_off(&per_link);
    is_disabled_for_link.then_some(per_link)
}
