//! The sysctls that decide whether the host forwards packets (Documentation/networking/ip-sysctl.rst).

use crate::sysctl;

/// The name under which new interfaces find their settings.
pub const DEFAULT_CONF_INTERFACE: &str = "default";

/// The switch for all interfaces.
pub fn global_sysctl_key(ipv6: bool) -> &'static str {
    if ipv6 {
        "net/ipv6/conf/all/forwarding"
    } else {
        "net/ipv4/ip_forward"
    }
}

/// The switch for the packets that arrive on one interface. IPv6 has it since Linux 6.17.
pub fn link_sysctl_key(ipv6: bool, link: &str) -> String {
    if ipv6 {
        format!("net/ipv6/conf/{link}/force_forwarding")
    } else {
        format!("net/ipv4/conf/{link}/forwarding")
    }
}

/// The sysctl to turn on, if the host does not forward the packets that arrive on `link`.
pub fn find_disabled_sysctl(ipv6: bool, link: &str) -> Option<String> {
    let is = |key: &str, off: bool| sysctl::get(key).is_some_and(|value| (value == "0") == off);
    let global = global_sysctl_key(ipv6);
    let own = link_sysctl_key(ipv6, link);
    if is(global, true) {
        (!is(&own, false)).then(|| global.to_owned())
    } else {
        // IPv4 asks the interface alone; its global switch only sets those of all interfaces.
        (!ipv6 && is(&own, true)).then_some(own)
    }
}
