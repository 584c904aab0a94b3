//! Checks that a bridge's new IP addresses are free, and removes or replaces addresses without
//! collateral damage.
//!
//! The kernel deletes a subnet's secondary IPv4 addresses along with its primary one unless
//! `promote_secondaries` is on, and a link that loses its last IPv4 address loses its routes too.
//! So the steps switch that sysctl on for the moment, add the new addresses first, and delete the
//! old ones last.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{DesiredBridgeConfig, bridge_record};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::address::shadowing;
use netpipe_base::Result;
use netpipe_context::messages::with_error_context;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::{HostIpConfigStep, NetnsSide, Step};
use netpipe_registry::host_address::{HostLinkId, HostLinkKind};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::sysctl;

pub(super) fn ip_added_by_step(step: &Step) -> Option<IpAddr> {
    match step {
        Step::AddAddress { ip, .. } => Some(ip.ip()),
        _ => None,
    }
}

/// Returns the requested addresses that need a check for conflicts: those that are missing from the
/// bridge's record, or that `steps` add to the kernel.
pub(super) fn find_new_addresses(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    steps: &[Step],
) -> Result<Vec<IpAddr>> {
    let recorded = list_recorded_bridge_ips(ctx, desired)?;
    let is_new = |ip: &&IpNetwork| {
        !recorded.contains(ip) || steps.iter().any(|step| ip_added_by_step(step) == Some(ip.ip()))
    };

    Ok(desired.addresses.iter().filter(is_new).map(IpNetwork::ip).collect())
}

/// Checks that the addresses that `steps` would add are free and shadow nothing, before anything is
/// recorded.
pub(super) fn reclaim_and_validate_planned_ips(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    steps: &[Step],
) -> Result<()> {
    let new_addresses = find_new_addresses(ctx, desired, steps)?;
    reclaim_and_check_addresses(ctx, desired, &new_addresses, HostLinkIpAssignmentStage::Planned)?;

    // A recorded address returns as in a repair, whatever routes the host has got since.
    let recorded = list_recorded_bridge_ips(ctx, desired)?;
    let mut unrecorded = desired.addresses.clone();
    unrecorded.retain(|ip| !recorded.contains(ip));
    shadowing::check_new_addresses(ctx, &desired.name, &unrecorded, &desired.ports)
}

fn list_recorded_bridge_ips(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<IpNetwork>> {
    if desired.addresses.is_empty() {
        return Ok(Vec::new());
    }
    let config = bridge_record::find(ctx, &desired.name)?.and_then(|record| record.config);
    Ok(config.map_or_default(|config| config.addresses))
}

/// Fails if one of `ips` is in use on the bridge's segment. May delete (reclaim) the store's
/// entries for addresses whose owner no longer has them.
pub(super) fn reclaim_and_check_addresses(
    ctx: &Context,
    bridge: &DesiredBridgeConfig,
    ips: &[IpAddr],
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    let link = HostLinkId::new(&ctx.host, HostLinkKind::Bridge, &bridge.name);
    host_link::reclaim_and_check_addresses(ctx, &link, stage, ips, &bridge.ports)
}

/// Lists a bridge's addresses, except link-scope ones. Empty if the bridge does not exist.
pub fn list_bridge_ips_in_kernel(ctx: &Context, name: &IfName) -> Result<Vec<IpNetwork>> {
    Ok(read_non_link_local_addresses(ctx, name)?.iter().map(|address| address.ip).collect())
}

/// Lists a bridge's static addresses. Omits link-scope addresses and addresses from DHCP or a
/// router advertisement, because no option of `bridge add` can specify them.
pub(super) fn list_static(ctx: &Context, name: &IfName) -> Result<Vec<IpNetwork>> {
    let addresses = read_non_link_local_addresses(ctx, name)?.into_iter();
    Ok(addresses.filter(|address| !address.temporary).map(|address| address.ip).collect())
}

fn read_non_link_local_addresses(ctx: &Context, name: &IfName) -> Result<Vec<InterfaceAddress>> {
    let mut netlink = ctx.open_host_netlink()?;
    let index = links::find(&mut netlink, name)?.map(|link| link.index);
    let mut addresses = links::list_addresses(&mut netlink)?;
    addresses.retain(|address| Some(address.link) == index && !address.link_scope);
    Ok(addresses)
}

/// Plans removing the addresses `to_remove` from a bridge that has the addresses `current`. Sets
/// `promote_secondaries` temporarily where needed (`__inet_del_ifa` in net/ipv4/devinet.c).
pub fn plan_removal(name: &IfName, current: &[IpNetwork], to_remove: &[IpNetwork]) -> Vec<Step> {
    let removal = AddressRemoval::plan(name, current, to_remove);
    [removal.preparation, removal.deletions_and_cleanup].concat()
}

/// The steps of [`plan_removal`], in two parts between which other steps may run.
struct AddressRemoval {
    /// Turns `promote_secondaries` on. Empty if that is not needed.
    preparation: Vec<Step>,
    /// Deletes the addresses, and reverts the preparation.
    deletions_and_cleanup: Vec<Step>,
}

impl AddressRemoval {
    fn plan(name: &IfName, current: &[IpNetwork], to_remove: &[IpNetwork]) -> Self {
        let delete_step =
            |ip: &IpNetwork| Step::build_delete_address_step(NetnsSide::Host, name, *ip);
        let mut deletions_and_cleanup: Vec<Step> = to_remove.iter().map(delete_step).collect();

        let mut preparation = Vec::new();
        if removal_may_delete_secondary_ipv4(current, to_remove)
            && promote_secondaries_sysctl_equals(name.as_str(), OFF)
        {
            preparation.push(build_promote_secondaries_on_step(name));
            deletions_and_cleanup.push(build_promote_secondaries_off_step(name));
        }
        Self { preparation, deletions_and_cleanup }
    }
}

fn removal_may_delete_secondary_ipv4(current: &[IpNetwork], to_remove: &[IpNetwork]) -> bool {
    let is_in_removed_subnet =
        |ip: &IpNetwork| to_remove.iter().any(|removed| removed.contains(ip.ip()));
    current.iter().any(|ip| ip.is_ipv4() && !to_remove.contains(ip) && is_in_removed_subnet(ip))
}

// The values of the sysctl `promote_secondaries`.
const ON: &str = "1";
const OFF: &str = "0";

fn format_promote_secondaries_sysctl_key(link: &str) -> String {
    format!("net/ipv4/conf/{link}/promote_secondaries")
}

fn promote_secondaries_sysctl_equals(link: &str, expected: &str) -> bool {
    sysctl::get(&format_promote_secondaries_sysctl_key(link))
        .is_some_and(|value| value.trim() == expected)
}

fn build_promote_secondaries_on_step(name: &IfName) -> Step {
    let setting = Sysctl::new(format_promote_secondaries_sysctl_key(name.as_str()), ON);
    Step::build_set_sysctl_step(NetnsSide::Host, setting, OFF)
}

fn build_promote_secondaries_off_step(name: &IfName) -> Step {
    let setting = Sysctl::new(format_promote_secondaries_sysctl_key(name.as_str()), OFF);
    Step::build_set_sysctl_step(NetnsSide::Host, setting, ON)
}

/// Plans turning `promote_secondaries` off, in case a command was killed while removing
/// `removed_ips` and left it on. Returns `None` if the sysctl does not look left on.
pub(crate) fn plan_promote_secondaries_reset(
    name: &IfName,
    removed_ips: &[IpNetwork],
) -> Option<Step> {
    // If the sysctl is on by default for new links, netpipe did not turn it on.
    let is_left_on = removed_ips.iter().any(IpNetwork::is_ipv4)
        && promote_secondaries_sysctl_equals(name.as_str(), ON)
        && !promote_secondaries_sysctl_equals("default", ON);
    is_left_on.then(|| build_promote_secondaries_off_step(name))
}

/// Removes addresses from the record and then from the bridge, under the bridge's lock.
pub fn remove_from_record_and_bridge(
    ctx: &Context,
    name: &IfName,
    to_remove: &[IpNetwork],
) -> Result<()> {
    if to_remove.is_empty() {
        return Ok(());
    }

    let error_prefix = format!("cannot remove addresses from bridge `{name}`");
    with_error_context(&error_prefix, || {
        let _lock = ctx.lock_bridge(name)?;
        let steps = plan_removal(name, &list_bridge_ips_in_kernel(ctx, name)?, to_remove);
        bridge_record::unrecord_then_remove_addresses(ctx, name, to_remove, || {
            run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
        })
    })
}

/// Plans replacing a link's addresses: combines `additions`, which add the `desired` addresses,
/// with steps that remove the addresses `to_remove`.
///
/// New addresses are added first, because a link loses its routes together with its last IPv4
/// address. An IPv6 address cannot exist with two prefix lengths, so its prefix is changed in one
/// step.
pub(crate) fn plan_replacement(
    name: &IfName,
    current: &[IpNetwork],
    to_remove: &[IpNetwork],
    desired: &[IpNetwork],
    mut additions: Vec<Step>,
) -> Vec<Step> {
    let obsolete = to_remove.iter().filter(|ip| current.contains(ip) && !desired.contains(ip));

    // Change the prefix of an IPv6 address in place, and remove every other old address last.
    let mut prefix_changes = Vec::new();
    let mut removed_last = Vec::new();
    for &before in obsolete {
        let with_new_prefix = desired.iter().find(|ip| ip.is_ipv6() && ip.ip() == before.ip());
        let Some(&ip) = with_new_prefix else {
            removed_last.push(before);
            continue;
        };

        // The prefix change already yields the new address, so the step that would add it is
        // dropped.
        additions.retain(|step| ip_added_by_step(step) != Some(ip.ip()));
        prefix_changes.push(Step::Lan(HostIpConfigStep::SetPrefix {
            dev: name.clone(),
            ip,
            before,
        }));
    }

    // Enable `promote_secondaries` before the additions too: undoing an addition needs it, because
    // by then the new address is the primary one of its subnet.
    let removal = AddressRemoval::plan(name, &[current, desired].concat(), &removed_last);
    [prefix_changes, removal.preparation, additions, removal.deletions_and_cleanup].concat()
}

/// Splits off the address removals at the end of [`plan_replacement`]'s steps. The removals should
/// run after everything that may fail, because no undo restores the routes that the kernel deletes
/// with an address.
pub(super) fn partition_trailing_removal_steps(steps: &[Step]) -> (&[Step], &[Step]) {
    let is_removal = |step: &&Step| match step {
        Step::SetSysctl { setting, .. } => setting.key.ends_with("/promote_secondaries"),
        step => matches!(step, Step::DelAddress { .. }),
    };
    let removal_count = steps.iter().rev().take_while(is_removal).count();
    steps.split_at(steps.len() - removal_count)
}

#[cfg(test)]
mod tests {
    use super::{
        HostIpConfigStep, NetnsSide, Step, partition_trailing_removal_steps, plan_replacement,
    };

    fn plan_change(old: &str, new: &str) -> Vec<Step> {
        let name = "absent0".parse().unwrap();
        let [old, new] = [old, new].map(|ip| ip.parse().unwrap());
        let addition = Step::build_add_address_step(NetnsSide::Host, &name, new);
        plan_replacement(&name, &[old], &[old], &[new], vec![addition])
    }

    #[test]
    fn an_old_address_goes_last() {
        let steps = plan_change("10.0.0.1/24", "10.1.0.1/24");
        std::assert_matches!(
            partition_trailing_removal_steps(&steps),
            ([Step::AddAddress { .. }], [Step::DelAddress { .. }])
        );
    }

    #[test]
    fn an_ipv6_prefix_changes_in_one_step() {
        let steps = plan_change("fd00::1/64", "fd00::1/48");
        std::assert_matches!(steps[..], [Step::Lan(HostIpConfigStep::SetPrefix { .. })]);
    }
}
