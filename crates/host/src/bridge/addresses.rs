//! Admits the addresses of a bridge, and takes them from it and from its record.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{DesiredBridgeConfig, bridge_record};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use netpipe_base::Result;
use netpipe_context::messages::with_error_context;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::{HostIpConfigStep, NetnsSide, Step};
use netpipe_registry::host_address::{HostLinkId, HostLinkKind};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::sysctl;

/// The address that a step gives a link.
pub(super) fn ip_added_by_step(step: &Step) -> Option<IpAddr> {
    match step {
        Step::AddAddress { ip, .. } => Some(ip.ip()),
        _ => None,
    }
}

/// The wanted addresses that the bridge lacks in its record, or gets by these steps.
pub(super) fn find_new_addresses(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    steps: &[Step],
) -> Result<Vec<IpAddr>> {
    if desired.addresses.is_empty() {
        return Ok(Vec::new());
    }
    let made = bridge_record::find(ctx, &desired.name)?.and_then(|record| record.made);
    let recorded = made.map(|made| made.addresses).unwrap_or_default();
    let is_new = |ip: &&IpNetwork| {
        !recorded.contains(ip)
            || steps
                .iter()
                .any(|step| ip_added_by_step(step) == Some(ip.ip()))
    };
    Ok(desired
        .addresses
        .iter()
        .filter(is_new)
        .map(IpNetwork::ip)
        .collect())
}

pub(super) fn reclaim_and_check_addresses(
    ctx: &Context,
    bridge: &DesiredBridgeConfig,
    ips: &[IpAddr],
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    let link = HostLinkId::new(&ctx.host, HostLinkKind::Bridge, &bridge.name);
    host_link::reclaim_and_check_addresses(ctx, &link, stage, ips, &bridge.ports)
}

/// A bridge's addresses, except those of link scope; none if it is missing.
pub fn list_current(ctx: &Context, name: &IfName) -> Result<Vec<IpNetwork>> {
    Ok(read_non_link_local_addresses(ctx, name)?
        .iter()
        .map(|held| held.ip)
        .collect())
}

/// The same without those that the host has from DHCP or a router, which no option can name.
pub(super) fn list_static(ctx: &Context, name: &IfName) -> Result<Vec<IpNetwork>> {
    let all = read_non_link_local_addresses(ctx, name)?.into_iter();
    Ok(all
        .filter(|held| !held.temporary)
        .map(|held| held.ip)
        .collect())
}

fn read_non_link_local_addresses(ctx: &Context, name: &IfName) -> Result<Vec<InterfaceAddress>> {
    let mut netlink = ctx.open_host_netlink()?;
    let index = links::find(&mut netlink, name)?.map(|link| link.index);
    let mut all = links::list_addresses(&mut netlink)?;
    all.retain(|held| Some(held.link) == index && !held.link_scope);
    Ok(all)
}

/// The steps that remove addresses from a bridge that has `held`.
///
/// With the first IPv4 address of a subnet the kernel deletes the others, unless it is told to
/// promote one (`__inet_del_ifa` in net/ipv4/devinet.c).
pub fn plan_removal(name: &IfName, held: &[IpNetwork], leaving: &[IpNetwork]) -> Vec<Step> {
    let delete = |ip: &IpNetwork| Step::new_delete_address(NetnsSide::Host, name, *ip);
    let mut steps: Vec<Step> = leaving.iter().map(delete).collect();
    let is_beside = |ip: &IpNetwork| leaving.iter().any(|gone| gone.contains(ip.ip()));
    let is_at_risk = |ip: &IpNetwork| ip.is_ipv4() && !leaving.contains(ip) && is_beside(ip);
    let key = format!("net/ipv4/conf/{name}/promote_secondaries");
    if held.iter().any(is_at_risk) && sysctl::get(&key).is_some_and(|now| now.trim() == "0") {
        let set = |to: &str, from| {
            Step::new_set_sysctl(NetnsSide::Host, Sysctl::new(key.clone(), to), from)
        };
        steps.insert(0, set("1", "0"));
        steps.push(set("0", "1"));
    }
    steps
}

/// The step that resets the setting which a killed [`plan_removal`] of these addresses may have left on.
pub(crate) fn plan_promote_secondaries_reset(name: &IfName, leaving: &[IpNetwork]) -> Option<Step> {
    let key = |link: &str| format!("net/ipv4/conf/{link}/promote_secondaries");
    let is_on = |link: &str| sysctl::get(&key(link)).is_some_and(|now| now.trim() == "1");
    let is_left_on =
        leaving.iter().any(IpNetwork::is_ipv4) && is_on(name.as_str()) && !is_on("default");
    is_left_on
        .then(|| Step::new_set_sysctl(NetnsSide::Host, Sysctl::new(key(name.as_str()), "0"), "1"))
}

/// Removes addresses from the record and then from the bridge, under the bridge's lock.
pub fn remove_from_record_and_bridge(
    ctx: &Context,
    name: &IfName,
    leaving: &[IpNetwork],
) -> Result<()> {
    if leaving.is_empty() {
        return Ok(());
    }
    let doing = format!("cannot remove addresses from bridge `{name}`");
    with_error_context(&doing, || {
        let _lock = ctx.lock_bridge(name)?;
        let steps = plan_removal(name, &list_current(ctx, name)?, leaving);
        bridge_record::unrecord_then_remove_addresses(ctx, name, leaving, || {
            run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
        })
    })
}

/// Surrounds the steps that give a link the `wanted` addresses with those that remove the `leaving` ones.
///
/// New addresses come first, because a link loses its routes with its last IPv4 address. Only an IPv6 address cannot
/// exist with two prefixes.
pub(crate) fn plan_replacement(
    name: &IfName,
    held: &[IpNetwork],
    leaving: &[IpNetwork],
    wanted: &[IpNetwork],
    mut additions: Vec<Step>,
) -> Vec<Step> {
    let leaving = leaving
        .iter()
        .filter(|ip| held.contains(ip) && !wanted.contains(ip));

    let mut steps = Vec::new();
    let mut last = Vec::new();
    for &before in leaving {
        match wanted
            .iter()
            .find(|new| new.is_ipv6() && new.ip() == before.ip())
        {
            Some(&ip) => {
                additions.retain(|step| ip_added_by_step(step) != Some(ip.ip()));
                steps.push(Step::Lan(HostIpConfigStep::SetPrefix {
                    dev: name.clone(),
                    ip,
                    before,
                }));
            }
            None => last.push(before),
        }
    }

    let mut removals = plan_removal(name, &[held, wanted].concat(), &last);
    // The undo of an addition needs the promotion too, because the new address is the first of its subnet by then.
    if matches!(removals.first(), Some(Step::SetSysctl { .. })) {
        steps.push(removals.remove(0));
    }
    [steps, additions, removals].concat()
}

/// Splits off the last steps of [`plan_replacement`]. They should run after all that may fail, because no undo
/// restores the routes that went with an address.
pub(super) fn partition_trailing_removal_steps(steps: &[Step]) -> (&[Step], &[Step]) {
    let is_removal = |step: &&Step| match step {
        Step::SetSysctl { setting, .. } => setting.key.ends_with("/promote_secondaries"),
        step => matches!(step, Step::DelAddress { .. }),
    };
    steps.split_at(steps.len() - steps.iter().rev().take_while(is_removal).count())
}

#[cfg(test)]
mod tests {
    use super::{
        HostIpConfigStep, NetnsSide, Step, partition_trailing_removal_steps, plan_replacement,
    };

    fn plan_change(old: &str, new: &str) -> Vec<Step> {
        let name = "absent0".parse().unwrap();
        let [old, new] = [old, new].map(|ip| ip.parse().unwrap());
        let addition = Step::new_add_address(NetnsSide::Host, &name, new);
        plan_replacement(&name, &[old], &[old], &[new], vec![addition])
    }

    #[test]
    fn an_old_address_goes_last() {
        let steps = plan_change("10.0.0.1/24", "10.1.0.1/24");
        assert!(matches!(
            partition_trailing_removal_steps(&steps),
            ([Step::AddAddress { .. }], [Step::DelAddress { .. }])
        ));
    }

    #[test]
    fn an_ipv6_prefix_changes_in_one_step() {
        let steps = plan_change("fd00::1/64", "fd00::1/48");
        assert!(matches!(
            steps[..],
            [Step::Lan(HostIpConfigStep::SetPrefix { .. })]
        ));
    }
}
