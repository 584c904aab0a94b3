//! Tells the user how a bridge's recorded options differ from a request.

use super::DesiredBridgeConfig;
use netpipe_registry::bridge::{BridgeSettingsPendingRemoval, RecordedBridgeConfig};

/// Returns one sentence for each difference between the bridge and the request. An empty list means
/// that nothing has to change.
pub(super) fn describe_differences_from_request(
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    pending_removal: &BridgeSettingsPendingRemoval,
) -> Vec<String> {
    fn describe_option<T: PartialEq + std::fmt::Display>(
        setting: &str,
        current: Option<T>,
        requested: Option<T>,
    ) -> Option<String> {
        match (current, requested) {
            (Some(current), Some(requested)) if current != requested => {
                Some(format!("its {setting} is {current}, not {requested}"))
            }
            (Some(current), None) => Some(format!("it has the {setting} {current}")),
            (None, Some(requested)) => {
                Some(format!("its {setting} is the default, not {requested}"))
            }
            _ => None,
        }
    }

    let mut reasons = Vec::new();
    for ip in &pending_removal.addresses {
        reasons.push(format!("it has the address {ip}"));
    }
    // A recorded address that is neither requested nor to be removed is a protected gateway.
    for ip in difference(&current.addresses, &requested.addresses) {
        if !pending_removal.addresses.contains(ip) {
            reasons.push(format!("it keeps the address {ip} only as a network's gateway"));
        }
    }
    for ip in difference(&requested.addresses, &current.addresses) {
        reasons.push(format!("it lacks the address {ip}"));
    }

    for nic in &pending_removal.ports {
        reasons.push(format!("it has the port `{nic}`"));
    }
    for nic in difference(&requested.ports, &current.ports) {
        reasons.push(format!("it lacks the port `{nic}`"));
    }

    reasons.extend(describe_option("MTU", current.mtu, requested.mtu));
    reasons.extend(describe_option("MAC", current.mac, requested.mac));
    reasons.extend(describe_option("VLAN filtering", current.vlans, requested.vlans));
    if current.stp != requested.stp {
        reasons.push(format!("its STP is {}", if current.stp { "on" } else { "off" }));
    }
    // The datapath is an option of Open vSwitch bridges.
    if current.datapath.is_some() && requested.datapath.is_none() {
        reasons.push("its datapath is recorded".into());
    }
    if current.replaces.is_some() {
        reasons.push("a command that changed it did not finish".into());
    }
    reasons
}

/// Returns whether the request omits a recorded option, address or port.
pub fn omits_recorded_option(
    recorded: &RecordedBridgeConfig,
    desired: &DesiredBridgeConfig,
) -> bool {
    difference(&recorded.addresses, &desired.addresses).next().is_some()
        || difference(&recorded.ports, &desired.ports).next().is_some()
        || (recorded.mtu.is_some() && desired.mtu.is_none())
        || (recorded.mac.is_some() && desired.mac.is_none())
        || (recorded.stp && !desired.stp)
        || (recorded.vlans.is_some() && desired.vlans.is_none())
}

pub(super) fn difference<'a, T: PartialEq>(
    items: &'a [T],
    excluded: &'a [T],
) -> impl Iterator<Item = &'a T> {
    items.iter().filter(move |item| !excluded.contains(item))
}

#[cfg(test)]
mod tests {
    use super::{
        BridgeSettingsPendingRemoval, DesiredBridgeConfig, RecordedBridgeConfig,
        describe_differences_from_request, omits_recorded_option,
    };

    fn parse_settings(fields: &str) -> RecordedBridgeConfig {
        serde_json::from_str(&format!(r#"{{"boot_id":"b",{fields}}}"#)).unwrap()
    }

    #[test]
    fn only_a_recorded_option_can_be_omitted() {
        let desired = DesiredBridgeConfig {
            stp: true,
            ..DesiredBridgeConfig::with_defaults(&"br0".parse().unwrap())
        };
        let omits = |fields| omits_recorded_option(&parse_settings(fields), &desired);
        assert!(omits(r#""mtu":1400"#) && omits(r#""ports":["eth0"]"#));
        assert!(!omits(r#""stp":true"#));
    }

    #[test]
    fn only_a_difference_or_a_killed_command_needs_a_change() {
        let requested = parse_settings(r#""mtu":1400"#);
        let describe = |fields| {
            describe_differences_from_request(
                &parse_settings(fields),
                &requested,
                &BridgeSettingsPendingRemoval::default(),
            )
        };
        assert!(describe(r#""mtu":1400"#).is_empty());
        assert_eq!(describe(r#""mtu":9000"#), ["its MTU is 9000, not 1400"]);
        assert_eq!(describe(r#""mtu":1400,"replaces":{}"#).len(), 1);
    }
}
