//! The sysctls that decide whether the host forwards packets (Documentation/networking/ip-sysctl.rst).

use crate::sysctl;

/// The name under which new interfaces find their settings.
pub const DEFAULT_CONF_INTERFACE: &str = "default";

/// The switch for all interfaces.
pub fn global_sysctl_key(ipv6: bool) -> &'static str {
    match ipv6 {
        false => "net/ipv4/ip_forward",
        true => "net/ipv6/conf/all/forwarding",
    }
}

/// The switch for the packets that arrive on one interface. IPv6 has it since Linux 6.17.
pub fn link_sysctl_key(ipv6: bool, link: &str) -> String {
    match ipv6 {
        false => format!("net/ipv4/conf/{link}/forwarding"),
        true => format!("net/ipv6/conf/{link}/force_forwarding"),
    }
}

/// The sysctl to turn on, if the host does not forward the packets that arrive on `link`.
pub fn find_disabled_sysctl(ipv6: bool, link: &str) -> Option<String> {
    let is = |key: &str, off: bool| sysctl::get(key).is_some_and(|value| (value == "0") == off);
    let (global, own) = (global_sysctl_key(ipv6), link_sysctl_key(ipv6, link));
    match is(global, true) {
        true => (!is(&own, false)).then(|| global.to_owned()),
        // IPv4 asks the interface alone; its global switch only sets those of all interfaces.
        false => (!ipv6 && is(&own, true)).then_some(own),
    }
}
