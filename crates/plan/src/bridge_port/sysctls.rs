//! Decides which sysctls a bridge takes over from a NIC, and when it gets its own values back.

use super::{NicPortSnapshot, is_repair};
use crate::{NetnsSide, Step};
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::Sysctl;

/// The IPv6 sysctls on which autoconfigured addresses depend. netpipe sets some on each new bridge, so the NIC's values
/// are copied even if they are the defaults, and repairs restore them.
const AUTOCONF_SYSCTLS: [&str; 4] = ["disable_ipv6", "accept_ra", "autoconf", "use_tempaddr"];

/// The sysctls that are copied once, if the NIC has a value of its own. They are grouped by their directory.
/// IPv6's `forwarding` is left out: a write drops the host's advertised default routes (`addrconf_fixup_forwarding`).
const TUNING_SYSCTLS: [(&str, &[&str]); 4] = [
    (
        "ipv4/conf",
        &[
            "accept_local",
            "accept_redirects",
            "accept_source_route",
            "arp_accept",
            "arp_announce",
            "arp_filter",
            "arp_ignore",
            "arp_notify",
            "bc_forwarding",
            "disable_policy",
            "disable_xfrm",
            "drop_gratuitous_arp",
            "drop_unicast_in_l2_multicast",
            "force_igmp_version",
            "forwarding",
            "ignore_routes_with_linkdown",
            "log_martians",
            "medium_id",
            "promote_secondaries",
            "proxy_arp",
            "proxy_arp_pvlan",
            "route_localnet",
            "rp_filter",
            "secure_redirects",
            "send_redirects",
            "shared_media",
            "src_valid_mark",
        ],
    ),
    ("ipv4/neigh", &["proxy_delay"]),
    (
        "ipv6/conf",
        &[
            "accept_ra_defrtr",
            "accept_ra_pinfo",
            "accept_ra_rt_info_max_plen",
            "accept_redirects",
            "force_forwarding",
            "proxy_ndp",
        ],
    ),
    ("ipv6/neigh", &["proxy_delay"]),
];

/// Lists the keys of the sysctls that can be copied. The order is the same for each `link`, which may be `default`.
pub fn list_copyable_sysctl_keys(link: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for (directory, names) in
        [("ipv6/conf", &AUTOCONF_SYSCTLS[..])].into_iter().chain(TUNING_SYSCTLS)
    {
        keys.extend(names.iter().map(|name| format!("net/{directory}/{link}/{name}")));
    }
    keys
}

/// Lists the sysctls to set on the bridge. `read` returns a sysctl's present value.
pub fn list_sysctls_to_copy(
    bridge: &str,
    nic: &str,
    read: impl Fn(&str) -> Option<String>,
) -> Vec<Sysctl> {
    let [bridge_keys, nic_keys, default_keys] =
        [bridge, nic, "default"].map(list_copyable_sysctl_keys);
    let mut sysctls = Vec::new();
    for ((key, nic_key), default_key) in bridge_keys.into_iter().zip(nic_keys).zip(default_keys) {
        let (Some(bridge_value), Some(value)) = (read(&key), read(&nic_key)) else {
            continue;
        };
        // The bridge may have IPv6 addresses that did not come from the NIC.
        let disables_ipv6 = key.ends_with("/disable_ipv6") && value != "0";
        let value_without_copy =
            if is_autoconf_key(&key) { Some(bridge_value) } else { read(&default_key) };
        if value_without_copy.as_ref() != Some(&value) && !disables_ipv6 {
            sysctls.push(Sysctl::new(key, value));
        }
    }
    sysctls
}

fn is_autoconf_key(key: &str) -> bool {
    key.rsplit('/').next().is_some_and(|name| AUTOCONF_SYSCTLS.contains(&name))
}

pub(super) fn plan_copying_ipv6_autoconf_sysctls(
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let settings = moved.settings.iter().filter(|setting| is_autoconf_key(&setting.key));
    settings.filter_map(|setting| plan_setting_bridge_sysctl(snapshot, setting)).collect()
}

/// These steps follow the bridge's first address, which resets its `rp_filter`. So until the NIC is
/// in the bridge, they also set the values that already match.
pub(super) fn plan_copying_non_autoconf_sysctls(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for setting in moved.settings.iter().filter(|setting| !is_autoconf_key(&setting.key)) {
        let Some(current) = find_current_bridge_sysctl(snapshot, setting) else {
            continue;
        };
        // Once the port is in place, the administrator may tune the bridge.
        if !snapshot.is_nic_in_bridge() || (!is_repair(record) && current != setting) {
            steps.push(Step::build_set_sysctl_step(
                NetnsSide::Host,
                setting.clone(),
                &current.value,
            ));
        }
    }
    steps
}

fn find_current_bridge_sysctl<'a>(
    snapshot: &'a NicPortSnapshot,
    sysctl: &Sysctl,
) -> Option<&'a Sysctl> {
    snapshot.bridge_sysctls.iter().find(|current| current.key == sysctl.key)
}

pub(super) fn plan_restoring_bridge_sysctls(
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for saved in moved.saved.iter().rev() {
        let mut copies = moved.settings.iter().filter(|copy| copy.key == saved.key);
        let is_untouched = copies.all(|copy| snapshot.bridge_sysctls.contains(copy));
        // `ip_forward` may have been turned on since, which sets each link's value.
        let stops_router =
            snapshot.has_ip_forward && saved.key.ends_with("/forwarding") && saved.value == "0";
        if is_autoconf_key(&saved.key) || (is_untouched && !stops_router) {
            steps.extend(plan_setting_bridge_sysctl(snapshot, saved));
        }
    }
    steps
}

/// Plans setting a sysctl. Returns `None` if it already has that value or does not exist.
fn plan_setting_bridge_sysctl(snapshot: &NicPortSnapshot, desired: &Sysctl) -> Option<Step> {
    let current = find_current_bridge_sysctl(snapshot, desired)?;
    (current != desired)
        .then(|| Step::build_set_sysctl_step(NetnsSide::Host, desired.clone(), &current.value))
}
