//! Tells the user how a bridge's recorded options differ from a request: why `--exact` changes the
//! bridge, and what a plain `netpipe bridge add` keeps.

use super::{DesiredBridgeConfig, bridge_record};
use netpipe_base::Result;
use netpipe_context::Context;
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
            reasons.push(format!(
                "it keeps the address {ip} only as a network's gateway"
            ));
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
    reasons.extend(describe_option(
        "VLAN filtering",
        current.vlans,
        requested.vlans,
    ));
    if current.stp != requested.stp {
        reasons.push(format!(
            "its STP is {}",
            if current.stp { "on" } else { "off" }
        ));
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

/// Warns about the options that a bridge keeps although `bridge add` omitted them. Only `--exact`
/// removes omitted options.
pub fn warn_of_kept_options(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<()> {
    let Some(recorded) = bridge_record::find(ctx, &desired.name)?.and_then(|record| record.config)
    else {
        return Ok(());
    };
    super::warn_that_omitted_settings_stay(
        ctx,
        &format!("bridge `{}`", desired.name),
        &describe_options_not_in_request(&recorded, desired),
    );
    Ok(())
}

/// Describes each recorded option that the request omits.
pub fn describe_options_not_in_request(
    recorded: &RecordedBridgeConfig,
    desired: &DesiredBridgeConfig,
) -> Vec<String> {
    let mut kept = Vec::new();
    for ip in difference(&recorded.addresses, &desired.addresses) {
        kept.push(format!("the address {ip}"));
    }
    for nic in difference(&recorded.ports, &desired.ports) {
        kept.push(format!("the port `{nic}`"));
    }
    if let Some(mtu) = recorded.mtu
        && desired.mtu.is_none()
    {
        kept.push(format!("the MTU {mtu}"));
    }
    if let Some(mac) = recorded.mac
        && desired.mac.is_none()
    {
        kept.push(format!("the MAC {mac}"));
    }
    if recorded.stp && !desired.stp {
        kept.push("STP".into());
    }
    if recorded.vlans.is_some() && desired.vlans.is_none() {
        kept.push("VLAN filtering".into());
    }
    kept
}

/// Iterates over the `items` that are not in `excluded`.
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
        describe_differences_from_request, describe_options_not_in_request,
    };

    fn parse_settings(fields: &str) -> RecordedBridgeConfig {
        serde_json::from_str(&format!(r#"{{"boot_id":"b",{fields}}}"#)).unwrap()
    }

    #[test]
    fn only_omitted_options_are_described_as_kept() {
        let recorded = parse_settings(r#""mtu":1400,"stp":true,"ports":["eth0"]"#);
        let desired = DesiredBridgeConfig {
            stp: true,
            ..DesiredBridgeConfig::with_defaults(&"br0".parse().unwrap())
        };
        assert_eq!(
            describe_options_not_in_request(&recorded, &desired),
            ["the port `eth0`", "the MTU 1400"]
        );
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
