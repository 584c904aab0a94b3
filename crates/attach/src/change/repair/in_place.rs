//! The steps that repair an attachment whose link exists.

use crate::inspect::drift::Drift;
use crate::inspect::{HostSideState, cni_chain, find_missing_connected_routes};
use crate::link::{ovs_side, steps};
use netpipe_base::Result;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::bridge::linux_bridge::read_default_accept_ra;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::link_kind::bridge;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::step::veth_step;
use netpipe_plan::{NetnsSide, Step, VlanStep, default_routes, shaping, update};
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::route::RouteWithIfName;

/// The step that puts the host end back into its bridge. Its undo restores the previous master.
fn build_set_master_step(record: &AttachmentRecord, host: &HostSideState) -> Option<Step> {
    record.host_ifname.clone().map(|name| Step::SetMaster {
        name,
        master: Some(record.link.clone()),
        before: match host {
            HostSideState::Bridge(side) => side.elsewhere.clone(),
            _ => None,
        },
    })
}

/// The steps that repair one drift, unless configuring the link does.
fn drift_to_repair_steps(
    record: &AttachmentRecord,
    host: &HostSideState,
    netns_state: &NetnsSnapshot,
    drift: &Drift,
) -> Vec<Step> {
    let dev = &record.owner.ifname;
    match drift {
        Drift::Down(name) if name != dev => vec![Step::new_link_up(NetnsSide::Host, name)],
        Drift::NotInBridge(_) => Vec::from_iter(build_set_master_step(record, host)),
        Drift::Mtu(name, is, should) => vec![Step::SetMtu {
            side: if name == dev {
                NetnsSide::Target
            } else {
                NetnsSide::Host
            },
            name: name.clone(),
            mtu: *should,
            before: *is,
        }],
        Drift::Duplicate(ip) => vec![
            Step::new_delete_address(NetnsSide::Target, dev, *ip),
            Step::new_add_address(NetnsSide::Target, dev, *ip),
        ],
        Drift::Mac(name) => {
            let before = netns_state.link(name).and_then(|link| link.mac);
            vec![Step::SetMac {
                name: name.clone(),
                mac: record.mac,
                before: before.unwrap_or(record.mac),
            }]
        }
        Drift::Manner(name, is, wanted) => vec![Step::Nic(NicSubinterfaceStep::SetManner {
            name: name.clone(),
            wanted: wanted.clone(),
            before: is.clone(),
        })],
        Drift::NoFiltering(name) => vec![Step::Vlan(VlanStep::SetFiltering {
            bridge: name.clone(),
            on: true,
            before: false,
        })],
        Drift::Vlans(port, is, should) => vec![Step::Vlan(VlanStep::SetPortVlans {
            port: port.clone(),
            own: false,
            wanted: (**should).clone(),
            before: (**is).clone(),
        })],
        Drift::NoFlag(name, flag) => vec![Step::new_enable_bridge_flag(name, *flag)],
        Drift::NoRule(rule) => vec![Step::AddRules(vec![(**rule).clone()])],
        Drift::NoBridge(name) => {
            let owner = record.owner.to_string();
            let mut steps = bridge::create_bridge_steps(
                name,
                record.store,
                &owner,
                None,
                read_default_accept_ra().as_deref(),
            );
            steps.extend(build_set_master_step(record, host));
            steps
        }
        Drift::Shape(name, differ) => {
            let (root, wanted) = &**differ;
            vec![shaping::set_qdiscs_step(
                name,
                *wanted,
                root.netpipe_shaping(),
            )]
        }
        Drift::Down(_)
        | Drift::Unsecured(_)
        | Drift::NoShim(_)
        | Drift::NoHostRoute(_)
        | Drift::NoAddress(_)
        | Drift::NoRoute(..)
        | Drift::Overtaken(_)
        | Drift::NoPolicy(_)
        | Drift::Lease(..)
        | Drift::NoHolder
        | Drift::DnsGuard { .. }
        | Drift::Sysctl(..)
        | Drift::TargetGone(_)
        | Drift::Unseen(_)
        | Drift::Stopped(_)
        | Drift::NewNamespace
        | Drift::NetworkChanged(_)
        | Drift::LeftBehind
        | Drift::NoHostLink(_)
        | Drift::NoLink(_)
        | Drift::NoParent(_)
        | Drift::NotOn(_)
        | Drift::NoRouterPort(_)
        | Drift::Switch(_)
        | Drift::Far(_) => Vec::new(),
    }
}

/// The steps that repair an attachment whose link exists.
pub(crate) fn plan_repair_steps(
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    found: &[Drift],
    host: &HostSideState,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mend = |one| drift_to_repair_steps(record, host, netns_state, one);
    let is_port_as_recorded = !found.iter().any(|one| matches!(one, Drift::Unsecured(_)));
    let mut steps = update::host_side_update_steps(is_port_as_recorded.then_some(record), record)?;
    steps.extend(found.iter().flat_map(mend));
    if let HostSideState::Ovs(side) = host
        && found.iter().any(|one| matches!(one, Drift::Switch(_)))
    {
        steps.extend(ovs_side::plan_port_repair(record, side)?);
    }
    if !netns_state.is_self_managed {
        steps.extend(plan_ip_config_steps(record, all, found, netns_state)?);
    }
    if let HostSideState::OnNic(side) = host {
        steps.extend(side.shim_repair_steps(record));
    }
    Ok(steps)
}

/// The steps that repair the existing far end of a veth pair.
pub(crate) fn plan_peer_repair_steps(
    record: &AttachmentRecord,
    found: &[Drift],
    open_target: &OpenTarget<'_>,
) -> Result<Vec<Step>> {
    let (Some(far), Some(end)) = (record.peer_view(), &open_target.far) else {
        return Ok(Vec::new());
    };
    let of_far = found.iter().filter_map(|one| match one {
        Drift::Far(drift) => Some((**drift).clone()),
        _ => None,
    });
    let found: Vec<Drift> = of_far.collect();
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let steps = plan_repair_steps(&far, &[], &found, &HostSideState::Nothing, &end.inside)?;
    let steps = steps.into_iter();
    Ok(steps
        .map(|step| veth_step::step_in_peer_netns(&end.enter, step))
        .collect())
}

/// The steps that configure the link and repair the differences.
fn plan_ip_config_steps(
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
    found: &[Drift],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = &record.owner.ifname;
    let addresses = found.iter().filter_map(|one| match one {
        Drift::NoAddress(ip) => Some(*ip),
        _ => None,
    });
    let addresses: Vec<_> = addresses.collect();
    // A link loses its routes when it goes down.
    let routes = found.iter().any(|one| match one {
        Drift::Down(name) => name == dev,
        one => matches!(one, Drift::NoRoute(..) | Drift::Overtaken(_)),
    });
    let index = netns_state.link(dev).map(|link| link.index);
    let left = cni_chain::copy_record_with_plugin_changes(record, netns_state);
    let defaults = default_routes::list_not_displaced_by_other_attachment(&left, all);
    let configure = steps::plan_addresses_and_routes(&left, &defaults, &addresses, netns_state)?;
    let wanted = configure.into_iter().filter(|step| match step {
        Step::AddRoute(wanted) => routes && !netns_state.has_route(dev, &wanted.route),
        Step::DelRoute(rival) => routes && rival.dev != *dev,
        // A later plugin may have set it. No IPv6 address can be added while IPv6 is off.
        Step::SetSysctl { setting, .. } if cni_chain::allows_chained_plugins(record) => {
            setting.key.ends_with("/disable_ipv6") && !addresses.is_empty()
        }
        // Skip a sysctl for which another attachment of the target wants a different value.
        Step::SetSysctl { setting, .. } if record.sysctls.contains(setting) => found
            .iter()
            .any(|one| matches!(one, Drift::Sysctl(wanted, _) if wanted == setting)),
        _ => true,
    });
    let on_link = |route| RouteWithIfName {
        dev: dev.clone(),
        route,
    };
    // Gateways are reached by these.
    let subnets = find_missing_connected_routes(record, netns_state).into_iter();
    let mut steps: Vec<_> = subnets.map(on_link).map(Step::AddRoute).collect();
    for step in wanted {
        if let Step::AddRoute(RouteWithIfName { route: new, .. }) = &step {
            // Somebody has changed its gateway.
            let mut changed = netns_state.routes.clone();
            changed.retain(|old| {
                Some(old.link) == index
                    && (old.destination, old.metric) == (new.destination, new.metric)
            });
            steps.extend(changed.into_iter().map(on_link).map(Step::DelRoute));
        }
        steps.push(step);
    }
    Ok(steps)
}
