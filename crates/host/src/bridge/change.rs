//! Gives an existing bridge exactly the requested options, in place and all or nothing.

use ipnetwork::IpNetwork;

use super::mtu::{self, BridgeAndPortMtus};
use super::{
    BridgeAddOutcome, DesiredBridgeConfig, addresses, bridge_record, change_steps, loop_detection,
    ovs_bridge, port, recorded_vlans, repair,
};
use crate::address::host_link::HostLinkIpAssignmentStage;
use crate::lifecycle::require_same_host_netns;
use netpipe_base::{Error, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::Step;
use netpipe_registry::bridge::{BridgeRecord, BridgeSettingsPendingRemoval, RecordedBridgeConfig};
use netpipe_spec::IfName;

/// A checked change of a bridge.
#[derive(Debug)]
pub struct PlannedBridgeChange {
    before: Option<BridgeRecord>,
    after: RecordedBridgeConfig,
    steps: Vec<Step>,
    /// How the bridge differs from the request.
    pub reasons: Vec<String>,
    pub commands: Vec<String>,
}

/// Creates a bridge, or changes it so that it has only these options. It keeps its owner, the gateways of networks,
/// and the NICs of `bridge port add`. The caller holds no lock.
pub fn create_or_reconfigure_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<BridgeAddOutcome> {
    create_or_reconfigure_bridge_then(ctx, desired, || Ok(()))
}

/// The same with further work, whose failure undoes the change of an existing bridge.
pub fn create_or_reconfigure_bridge_then(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    further_work: impl FnOnce() -> Result<()>,
) -> Result<BridgeAddOutcome> {
    let name = &desired.name;
    let change_lock = ctx.lock_link_changes()?;
    let lock = ctx.lock_bridge(name)?;
    let Some(change) = reclaim_ips_and_plan_change(ctx, desired)? else {
        drop((lock, change_lock));
        let added = create_or_complete_bridge(ctx, desired)?;
        return further_work().map(|()| added);
    };

    let mut netlink = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
    let is_new = change
        .before
        .as_ref()
        .is_none_or(|record| !record.records_bridge_itself());
    let mut record =
        bridge_record::clone_or_build_bridge_record(ctx, name, is_new, change.before.as_ref());
    record.made = Some(change.after.clone());
    let new_addresses = addresses::find_new_addresses(ctx, desired, &change.steps)?;
    ctx.registry()?
        .upsert_record(change.before.as_ref(), &record)?;

    let (first_steps, removals) = addresses::partition_trailing_removal_steps(&change.steps);
    let outcome = fault_injection::inject_if_due("the record")
        .and_then(|()| {
            addresses::reclaim_and_check_addresses(
                ctx,
                desired,
                &new_addresses,
                HostLinkIpAssignmentStage::Recorded,
            )
        })
        .and_then(|()| executor.run_steps(first_steps))
        .and_then(|()| {
            recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, &mut executor, name, false)
        })
        .and_then(|()| change.check_no_bridge_loop(ctx, name));
    // After a failure the lock stays, so that nothing builds on what is about to be undone.
    let lock = outcome.is_err().then_some(lock);
    let outcome = outcome
        .and_then(|()| change_steps::update_attachment_mtus(ctx, name, &change.after))
        .and_then(|()| further_work())
        .and_then(|()| ctx.lock_bridge(name))
        .and_then(|_lock| executor.run_steps(removals))
        .and_then(|()| change_steps::record_change_as_complete(ctx, name, &change.after));

    if let Err(error) = outcome {
        ctx.interrupt.clear_received_signal();
        let lock = lock.map_or_else(|| ctx.lock_bridge_uninterruptibly(name), Ok)?;
        let failed_mtu = mtu::find_default_attachment_mtu(ctx, name).ok().flatten();
        let leftover = executor.roll_back();
        let restored = ctx
            .registry()?
            .roll_back_record(&record, change.before.as_ref());
        drop(lock);

        let error = add_failed_undo_hints(error, leftover, Ok(()))
            .with_prefix(&format!("cannot change bridge `{name}`"));
        return Err(
            match restored.and_then(|()| change.roll_back_ports(ctx, name, failed_mtu)) {
                Ok(()) => error,
                Err(why) => error.with_hint(format!(
                    "the bridge is not fully restored ({why}); run `netpipe check --repair`"
                )),
            },
        );
    }

    executor.commit();
    crate::direct_route::enable_forwarding_on_new_link(ctx, name);
    super::warn_of_network_managers(ctx, desired, false);
    crate::firewall_check::warn_of_blocking_rules(ctx, |survey| {
        survey.check_bridge(name.as_str(), &[])
    });
    Ok(BridgeAddOutcome {
        made: false,
        changes: change.commands,
    })
}

fn create_or_complete_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<BridgeAddOutcome> {
    // A tunnel or a NIC may have given a permanent bridge another MTU or MAC than its record has.
    let rest = DesiredBridgeConfig {
        mtu: None,
        mac: None,
        ..desired.clone()
    };
    if super::is_existing_permanent_bridge(ctx, &rest).unwrap_or(false) {
        return super::add(ctx, &rest);
    }
    super::add(ctx, desired)
}

/// Plans [`create_or_reconfigure_bridge`]; none if the bridge is missing, or has only these options.
pub fn reclaim_ips_and_plan_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<PlannedBridgeChange>> {
    let name = &desired.name;
    with_error_context(&format!("cannot change bridge `{name}`"), || {
        let before = bridge_record::find(ctx, name)?;
        let Some(present) = read_recorded_settings_and_stp(ctx, desired, before.as_ref())? else {
            return Ok(None);
        };
        require_same_host_netns(ctx, &present.boot_id, present.host_cookie)?;

        let asked = bridge_record::desired_to_recorded_config(ctx, desired)?;
        let replaced = find_settings_lost_by_change(ctx, name, &present, &asked)?;
        let reasons = describe_differences_from_request(&present, &asked, &replaced);
        if reasons.is_empty() {
            return Ok(None);
        }
        let earlier_mtu = replaced.mtu;
        let after = RecordedBridgeConfig {
            compose: present.compose,
            replaces: Some(replaced),
            ..asked
        };

        let steps = change_steps::plan_bridge_reconfiguration(ctx, name, &after)?;
        validate_new_settings(ctx, name, &present, &after)?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            &addresses::find_new_addresses(ctx, desired, &steps)?,
            HostLinkIpAssignmentStage::Planned,
        )?;

        let mut commands = steps_to_shell_commands(&steps, "");
        if let Some(earlier) = earlier_mtu {
            let mut more = dry_run_attachment_mtu_changes(ctx, name, &after, earlier)?;
            more.retain(|command| !commands.contains(command));
            commands.extend(more);
        }
        Ok(Some(PlannedBridgeChange {
            before,
            after,
            steps,
            reasons,
            commands,
        }))
    })
}

/// Warns about the options that the bridge has kept although a plain `bridge add` did not name them.
pub fn warn_of_kept_options(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<()> {
    let Some(made) = bridge_record::find(ctx, &desired.name)?.and_then(|record| record.made) else {
        return Ok(());
    };
    super::warn_that_omitted_settings_stay(
        ctx,
        &format!("bridge `{}`", desired.name),
        &describe_options_not_in_request(&made, desired),
    );
    Ok(())
}

/// The recorded options that a request does not name.
pub fn describe_options_not_in_request(
    made: &RecordedBridgeConfig,
    desired: &DesiredBridgeConfig,
) -> Vec<String> {
    let addresses = made
        .addresses
        .iter()
        .filter(|ip| !desired.addresses.contains(ip));
    let mut kept = Vec::from_iter(addresses.map(|ip| format!("the address {ip}")));
    let ports = made.ports.iter().filter(|nic| !desired.ports.contains(nic));
    kept.extend(ports.map(|nic| format!("the port `{nic}`")));
    kept.extend(
        made.mtu
            .filter(|_| desired.mtu.is_none())
            .map(|mtu| format!("the MTU {mtu}")),
    );
    kept.extend(
        made.mac
            .filter(|_| desired.mac.is_none())
            .map(|mac| format!("the MAC {mac}")),
    );
    kept.extend((made.stp && !desired.stp).then(|| "STP".into()));
    kept.extend(
        made.vlans
            .filter(|_| desired.vlans.is_none())
            .map(|_| "VLAN filtering".into()),
    );
    kept
}

/// The recorded settings of an existing bridge, with STP as it runs.
fn read_recorded_settings_and_stp(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
) -> Result<Option<RecordedBridgeConfig>> {
    let name = &desired.name;
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, name)? else {
        return Ok(None);
    };
    // `bridge::add` refuses a foreign bridge, and finishes one whose creation was killed.
    let runs_stp = if desired.ovs {
        let found = ovs_bridge::find(ctx, name)?.map(|found| found.bridge);
        found
            .filter(super::ovs_port_owner::is_netpipe_bridge)
            .map(|bridge| bridge.stp)
    } else {
        (link.is_bridge() && super::linux_bridge::is_created_by_netpipe(&link)).then_some(link.stp)
    };
    let Some(runs_stp) = runs_stp else {
        return Ok(None);
    };

    let mut present = match record.and_then(|record| record.made.clone()) {
        Some(made) => made,
        None => RecordedBridgeConfig {
            compose: desired.compose,
            ..bridge_record::desired_to_recorded_config(
                ctx,
                &DesiredBridgeConfig::with_defaults(name),
            )?
        },
    };
    present.stp |= runs_stp && !desired.stp;
    Ok(Some(present))
}

/// What the bridge loses, including what a killed change has left.
fn find_settings_lost_by_change(
    ctx: &Context,
    name: &IfName,
    present: &RecordedBridgeConfig,
    asked: &RecordedBridgeConfig,
) -> Result<BridgeSettingsPendingRemoval> {
    let mut replaced = present.replaces.clone().unwrap_or_default();
    replaced.mac = asked.mac.is_none() && (replaced.mac || present.mac.is_some());
    replaced.vlan_filtering =
        asked.vlans.is_none() && (replaced.vlan_filtering || present.vlans.is_some());

    let nics = port::list_nic_port_records_of_bridge(ctx, name)?;
    replaced.ports.extend_from_slice(&present.ports);
    replaced.ports.retain(|port| {
        !asked.ports.contains(port) && nics.iter().all(|record| record.nic != *port)
    });

    replaced.addresses.extend(&present.addresses);
    // Addresses that a bridge took over from its ports are removed with those ports. Compose takes only its own.
    if !asked.compose && nics.iter().all(|record| record.moved.is_none()) {
        replaced
            .addresses
            .extend(addresses::list_static(ctx, name)?);
    }
    replaced
        .addresses
        .retain(|ip| !asked.addresses.contains(ip));
    replaced.addresses.sort();
    replaced.addresses.dedup();
    if !replaced.addresses.is_empty() {
        for (_, network) in ctx.registry()?.readable_networks()? {
            // Without NAT, an address that `bridge add` gave the bridge is that command's to take.
            let is_gateway = |ip: &IpNetwork| {
                network.gateways.contains(&ip.ip())
                    && (network.nat || !present.addresses.contains(ip))
            };
            if network.bridge.as_ref() == Some(name) {
                replaced.addresses.retain(|ip| !is_gateway(ip));
            }
        }
    }

    let has_other_ports =
        !replaced.ports.is_empty() || asked.ports.iter().any(|port| !present.ports.contains(port));
    if replaced.mtu.is_none()
        && (present.mtu != asked.mtu || asked.mtu.is_none() && has_other_ports)
    {
        replaced.mtu = mtu::find_default_attachment_mtu(ctx, name)?;
    }
    Ok(replaced)
}

fn describe_differences_from_request(
    present: &RecordedBridgeConfig,
    asked: &RecordedBridgeConfig,
    replaced: &BridgeSettingsPendingRemoval,
) -> Vec<String> {
    fn describe_option<T: PartialEq + std::fmt::Display>(
        what: &str,
        present: Option<T>,
        asked: Option<T>,
    ) -> Option<String> {
        match (present, asked) {
            (Some(present), Some(asked)) if present != asked => {
                Some(format!("its {what} is {present}, not {asked}"))
            }
            (Some(present), None) => Some(format!("it has the {what} {present}")),
            (None, Some(asked)) => Some(format!("its {what} is the default, not {asked}")),
            _ => None,
        }
    }

    let mut reasons = Vec::from_iter(
        replaced
            .addresses
            .iter()
            .map(|ip| format!("it has the address {ip}")),
    );
    let gateways = present
        .addresses
        .iter()
        .filter(|ip| !asked.addresses.contains(ip) && !replaced.addresses.contains(ip));
    reasons.extend(
        gateways.map(|ip| format!("it keeps the address {ip} only as a network's gateway")),
    );
    let addresses = asked
        .addresses
        .iter()
        .filter(|ip| !present.addresses.contains(ip));
    reasons.extend(addresses.map(|ip| format!("it lacks the address {ip}")));
    reasons.extend(
        replaced
            .ports
            .iter()
            .map(|nic| format!("it has the port `{nic}`")),
    );
    let ports = asked
        .ports
        .iter()
        .filter(|nic| !present.ports.contains(nic));
    reasons.extend(ports.map(|nic| format!("it lacks the port `{nic}`")));

    reasons.extend(describe_option("MTU", present.mtu, asked.mtu));
    reasons.extend(describe_option("MAC", present.mac, asked.mac));
    reasons.extend(describe_option(
        "VLAN filtering",
        present.vlans,
        asked.vlans,
    ));
    if present.stp != asked.stp {
        reasons.push(format!(
            "its STP is {}",
            if present.stp { "on" } else { "off" }
        ));
    }
    if present.datapath.is_some() && asked.datapath.is_none() {
        reasons.push("its datapath is recorded".into());
    }
    if present.replaces.is_some() {
        reasons.push("a command that changed it did not finish".into());
    }
    reasons
}

fn validate_new_settings(
    ctx: &Context,
    name: &IfName,
    present: &RecordedBridgeConfig,
    after: &RecordedBridgeConfig,
) -> Result<()> {
    for nic in after
        .ports
        .iter()
        .filter(|nic| !present.ports.contains(nic))
    {
        links::require_link(&mut ctx.open_host_netlink()?, nic)?;
    }

    if present.stp && !after.stp {
        loop_detection::check_can_disable_stp(ctx, name)?;
    }
    let mut tunnels = ctx.registry()?.tunnels()?.into_iter();
    if after.stp
        && let Some(mesh) =
            tunnels.find(|tunnel| tunnel.is_mesh() && tunnel.bridge.as_ref() == Some(name))
    {
        return Err(Error::conflict(format!(
            "the spanning tree protocol (STP) would separate two hosts of the mesh `{}`",
            mesh.name
        ))
        .with_hint("a mesh has no loop: leave --stp out"));
    }

    if let Some(mtu) = after.mtu {
        let mut kept = addresses::list_current(ctx, name)?;
        kept.retain(|ip| {
            after
                .replaces
                .iter()
                .all(|replaced| !replaced.addresses.contains(ip))
        });
        kept.extend(&after.addresses);
        mtu::check_mtu_allows_ipv6(name, &kept, mtu)?;
    }
    Ok(())
}

/// The commands by which the attachments follow. It refuses an MTU that one of them cannot have.
fn dry_run_attachment_mtu_changes(
    ctx: &Context,
    name: &IfName,
    after: &RecordedBridgeConfig,
    earlier: u32,
) -> Result<Vec<String>> {
    let Some(mut limits) = BridgeAndPortMtus::read(ctx, name)? else {
        return Ok(Vec::new());
    };
    if port::bridge_has_nic_addresses(ctx, name)? {
        ctx.warn_once(format!(
            "`{name}` has the MTU of the NIC whose addresses it has taken"
        ));
    } else {
        limits.chosen = after.mtu;
    }
    for nic in after.replaces.iter().flat_map(|replaced| &replaced.ports) {
        limits.ports.retain(|port| port.name != nic.as_str());
    }
    for nic in &after.ports {
        limits
            .ports
            .extend(links::find(&mut ctx.open_host_netlink()?, nic)?);
    }

    for (record, mtu) in limits.list_attachments_to_resize(ctx, earlier)? {
        let doing = format!("`{}` cannot get the MTU {mtu}", record.owner.target);
        mtu::check_attachment_accepts_mtu(&record, mtu)
            .map_err(|error| error.with_prefix(&doing).with_hint("pass a larger --mtu"))?;
    }
    limits.dry_run_commands(ctx, earlier)
}

impl PlannedBridgeChange {
    /// A new port may close a loop, and so may a port that STP has blocked.
    fn check_no_bridge_loop(&self, ctx: &Context, name: &IfName) -> Result<()> {
        let before = self.before.as_ref().and_then(|record| record.made.as_ref());
        let is_new = |nic| before.is_none_or(|made| !made.ports.contains(nic));
        if self.after.ports.iter().any(is_new)
            || before.is_some_and(|made| made.stp && !self.after.stp)
        {
            loop_detection::send_probe_and_reject_loop(ctx, name)?;
        }
        Ok(())
    }

    /// Undoes what the steps' inverses do not: the ports of Open vSwitch, the VLANs of ports, and the attachments' MTU.
    fn roll_back_ports(&self, ctx: &Context, name: &IfName, failed_mtu: Option<u32>) -> Result<()> {
        let Some(replaced) = &self.after.replaces else {
            return Ok(());
        };
        if !replaced.ports.is_empty() {
            repair::restore_bridge_from_record(ctx, name)?;
        }
        replaced.mtu.and(failed_mtu).map_or(Ok(()), |failed| {
            mtu::update_bridge_and_port_mtus(ctx, name, failed)
        })
    }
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
    fn a_repeat_keeps_only_what_it_omits() {
        let made = parse_settings(r#""mtu":1400,"stp":true,"ports":["eth0"]"#);
        let wanted = DesiredBridgeConfig {
            stp: true,
            ..DesiredBridgeConfig::with_defaults(&"br0".parse().unwrap())
        };
        assert_eq!(
            describe_options_not_in_request(&made, &wanted),
            ["the port `eth0`", "the MTU 1400"]
        );
    }

    #[test]
    fn only_a_difference_or_a_killed_command_needs_a_change() {
        let asked = parse_settings(r#""mtu":1400"#);
        let describe = |fields| {
            describe_differences_from_request(
                &parse_settings(fields),
                &asked,
                &BridgeSettingsPendingRemoval::default(),
            )
        };
        assert!(describe(r#""mtu":1400"#).is_empty());
        assert_eq!(describe(r#""mtu":9000"#), ["its MTU is 9000, not 1400"]);
        assert_eq!(describe(r#""mtu":1400,"replaces":{}"#).len(), 1);
    }
}
