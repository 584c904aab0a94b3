//! Plans how to repair a container's interface that still exists but is no longer as recorded.
//!
//! Many items of drift map straight to a step. Addresses, routes and sysctls depend on each other,
//! so for those the interface is planned as if it were new, and the steps that the drift does not
//! call for are dropped.
//!
//! Some differences are intended, and are left alone: the addresses and routes of a self-managed
//! container, the sysctls that a chained CNI plugin may have set, and a default route that another
//! of the container's interfaces has replaced.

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
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::route::InterfaceRoute;

/// `records` are all attachments of the target.
pub(crate) fn plan_repair_steps(
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    drift: &[Drift],
    host_side: &HostSideState,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    // Passing the record as its own old version tells the planner that the port's rules are as
    // recorded. If port security has drifted, pass `None`, so that the rules are set up from
    // scratch.
    let has_port_security_drift = drift.iter().any(|item| matches!(item, Drift::Unsecured(_)));
    let known_old_record = if has_port_security_drift { None } else { Some(record) };
    let mut steps = update::plan_host_side_attachment_update(known_old_record, record)?;
    // A port gets its MTU before it joins the bridge, which would otherwise follow it.
    let (mtu_drift, other_drift): (Vec<_>, Vec<_>) =
        drift.iter().partition(|item| matches!(item, Drift::Mtu(..)));
    for item in mtu_drift.into_iter().chain(other_drift) {
        steps.extend(drift_to_repair_steps(record, host_side, netns_state, item));
    }

    // Three repairs are planned as a whole, not for each item of drift: the Open vSwitch port, the
    // link's IP configuration, and the host's own subinterface on the NIC (the shim).
    if let HostSideState::Ovs(side) = host_side
        && drift.iter().any(|item| matches!(item, Drift::Ovs(_)))
    {
        steps.extend(ovs_side::plan_port_repair(record, side)?);
    }
    if !netns_state.is_self_managed {
        steps.extend(plan_ip_config_steps(record, records, drift, netns_state)?);
    }
    if let HostSideState::OnNic(side) = host_side {
        steps.extend(side.shim_repair_steps(record));
    }
    Ok(steps)
}

pub(crate) fn plan_peer_repair_steps(
    record: &AttachmentRecord,
    drift: &[Drift],
    open_target: &OpenTarget<'_>,
) -> Result<Vec<Step>> {
    // `attachment_seen_from_veth_peer` is the record as seen from the other end of the pair, so that the peer can be
    // repaired like any link.
    let (Some(peer_record), Some(peer_target)) =
        (record.attachment_seen_from_veth_peer(), &open_target.peer)
    else {
        return Ok(Vec::new());
    };
    let peer_drift: Vec<Drift> = drift
        .iter()
        .filter_map(|item| match item {
            Drift::Peer(peer_item) => Some((**peer_item).clone()),
            _ => None,
        })
        .collect();
    if peer_drift.is_empty() {
        return Ok(Vec::new());
    }

    // The peer is planned without other attachments (`&[]`), and without a host side. Each step is
    // then redirected into the peer's namespace.
    let steps = plan_repair_steps(
        &peer_record,
        &[],
        &peer_drift,
        &HostSideState::Nothing,
        &peer_target.netns_state,
    )?;
    Ok(steps
        .into_iter()
        .map(|step| veth_step::wrap_step_for_peer_netns(&peer_target.exec_prefix, step))
        .collect())
}

fn build_set_master_step(record: &AttachmentRecord, host_side: &HostSideState) -> Option<Step> {
    record.host_ifname.clone().map(|name| Step::SetMaster {
        name,
        master: Some(record.link.clone()),
        before: match host_side {
            HostSideState::Bridge(side) => side.other_master.clone(),
            _ => None,
        },
    })
}

/// Returns the steps that repair one item of drift. Returns no steps for drift that is repaired
/// elsewhere, such as by `plan_ip_config_steps`, or that cannot be repaired in place.
fn drift_to_repair_steps(
    record: &AttachmentRecord,
    host_side: &HostSideState,
    netns_state: &NetnsSnapshot,
    drift: &Drift,
) -> Vec<Step> {
    let ifname = &record.owner.ifname;
    match drift {
        // A name other than `ifname` is that of the host's end of the veth pair.
        Drift::Down(name) if name != ifname => {
            vec![Step::build_link_up_step(NetnsSide::Host, name)]
        }
        Drift::NotInBridge(_) => Vec::from_iter(build_set_master_step(record, host_side)),
        Drift::Mtu(name, actual, expected) => vec![Step::SetMtu {
            side: if name == ifname { NetnsSide::Target } else { NetnsSide::Host },
            name: name.clone(),
            mtu: *expected,
            before: *actual,
        }],
        // Duplicate address detection has failed for this address. Adding the address again starts
        // the detection afresh.
        Drift::Duplicate(ip) => vec![
            Step::build_delete_address_step(NetnsSide::Target, ifname, *ip),
            Step::build_add_address_step(NetnsSide::Target, ifname, *ip),
        ],
        Drift::Mac(name) => {
            let before = netns_state.link(name).and_then(|link| link.mac);
            vec![Step::SetMac {
                name: name.clone(),
                mac: record.mac,
                before: before.unwrap_or(record.mac),
            }]
        }
        Drift::SubinterfaceMode(name, actual, expected) => {
            vec![Step::Nic(NicSubinterfaceStep::SetMode {
                name: name.clone(),
                desired: expected.clone(),
                before: actual.clone(),
            })]
        }
        Drift::NoFiltering(name) => vec![Step::Vlan(VlanStep::SetFiltering {
            bridge: name.clone(),
            on: true,
            before: false,
        })],
        Drift::Vlans(port, actual, expected) => vec![Step::Vlan(VlanStep::SetPortVlans {
            port: port.clone(),
            is_bridge_itself: false,
            desired: (**expected).clone(),
            before: (**actual).clone(),
        })],
        Drift::NoFlag(name, flag) => vec![Step::build_enable_bridge_flag_step(name, *flag)],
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
            steps.extend(build_set_master_step(record, host_side));
            steps
        }
        Drift::Shape(name, mismatch) => {
            let (root, expected) = &**mismatch;
            vec![shaping::build_qdisc_change_step(name, *expected, root.netpipe_shaping())]
        }
        // `plan_ip_config_steps` handles these.
        Drift::NoAddress(_)
        | Drift::NoRoute(..)
        | Drift::DefaultRouteOverridden(_)
        | Drift::NoPolicy(_)
        | Drift::Sysctl(..)
        | Drift::Down(_) => Vec::new(),
        // `plan_repair_steps` and `plan_peer_repair_steps` handle these.
        Drift::Unsecured(_)
        | Drift::NoShim(_)
        | Drift::NoHostRoute(_)
        | Drift::Ovs(_)
        | Drift::Peer(_) => Vec::new(),
        // These need a new link, or a repair that does not consist of steps on the link.
        Drift::Lease(..)
        | Drift::Waits(_)
        | Drift::UnfitMtu(..)
        | Drift::NoRenewer
        | Drift::DnsGuard { .. }
        | Drift::AccessGuard
        | Drift::TargetGone(_)
        | Drift::TargetUnreadable(_)
        | Drift::Stopped(_)
        | Drift::NewNamespace
        | Drift::NetworkChanged(_)
        | Drift::NetworkMoved
        | Drift::NoHostLink(_)
        | Drift::NoLink(_)
        | Drift::NoParent(_)
        | Drift::WrongParent(_)
        | Drift::NoRouterPort(_) => Vec::new(),
    }
}

fn plan_ip_config_steps(
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    drift: &[Drift],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let ifname = &record.owner.ifname;
    let missing_addresses: Vec<_> = drift
        .iter()
        .filter_map(|item| match item {
            Drift::NoAddress(ip) => Some(*ip),
            _ => None,
        })
        .collect();

    // Plan the link as if it were new, with the changes that CNI plugins chained after netpipe have
    // made to it.
    let adjusted_record = cni_chain::copy_record_with_plugin_changes(record, netns_state);
    let default_routes_to_have =
        default_routes::list_not_displaced_by_other_attachment(&adjusted_record, records);
    let steps_for_new_link = steps::plan_addresses_and_routes(
        &adjusted_record,
        &default_routes_to_have,
        &missing_addresses,
        netns_state,
    )?;

    // Add the connected subnet routes first, because gateways are reached through them.
    let mut steps = Vec::new();
    for route in find_missing_connected_routes(record, netns_state) {
        steps.push(Step::AddRoute(InterfaceRoute { dev: ifname.clone(), route }));
    }
    for step in steps_for_new_link {
        if !is_step_needed_to_repair_drift(&step, record, drift, netns_state) {
            continue;
        }
        if let Step::AddRoute(new) = &step {
            steps.extend(plan_deleting_changed_routes(ifname, new, netns_state));
        }
        steps.push(step);
    }
    Ok(steps)
}

fn is_step_needed_to_repair_drift(
    step: &Step,
    record: &AttachmentRecord,
    drift: &[Drift],
    netns_state: &NetnsSnapshot,
) -> bool {
    let ifname = &record.owner.ifname;
    // A link loses its routes when it goes down.
    let needs_routes = drift.iter().any(|item| match item {
        Drift::Down(name) => name == ifname,
        item => matches!(item, Drift::NoRoute(..) | Drift::DefaultRouteOverridden(_)),
    });

    match step {
        Step::AddRoute(new) => needs_routes && !netns_state.has_route(ifname, &new.route),
        // A planned deletion removes another link's route that stands in the way of this link's.
        Step::DelRoute(displaced) => needs_routes && displaced.dev != *ifname,
        Step::SetSysctl { setting, .. } => is_sysctl_needed(setting, record, drift),
        _ => true,
    }
}

fn is_sysctl_needed(setting: &Sysctl, record: &AttachmentRecord, drift: &[Drift]) -> bool {
    // Leave sysctls alone if a chained CNI plugin may have set them. The exception is
    // `disable_ipv6`: no IPv6 address can be added while IPv6 is off.
    if cni_chain::allows_chained_plugins(record) {
        let lacks_address = drift.iter().any(|item| matches!(item, Drift::NoAddress(_)));
        return setting.key.ends_with("/disable_ipv6") && lacks_address;
    }

    // Set a requested sysctl only if it is reported as drift: another attachment of the target may
    // want a different value.
    if record.sysctls.contains(setting) {
        return drift
            .iter()
            .any(|item| matches!(item, Drift::Sysctl(expected, _) if expected == setting));
    }
    // The user did not request this sysctl: the link's configuration needs it, so it is set.
    true
}

/// Returns the steps that delete the routes on `ifname` with the destination and metric of `new`.
/// Such a route differs from the recorded one, usually in its gateway.
fn plan_deleting_changed_routes(
    ifname: &IfName,
    new: &InterfaceRoute,
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let index = netns_state.link(ifname).map(|link| link.index);
    netns_state
        .routes
        .iter()
        .filter(|old| {
            Some(old.link) == index
                && old.destination == new.route.destination
                && old.metric == new.route.metric
        })
        .map(|old| Step::DelRoute(InterfaceRoute { dev: ifname.clone(), route: old.clone() }))
        .collect()
}
