//! Turns a request of `netpipe tunnel add` into the record that netpipe stores and the steps that
//! create the tunnel.
//!
//! The request (`spec`) may name little more than a VNI and a remote host. The route to that host
//! gives the underlay interface, and with it the local address and the MTU.
//!
//! In a repeated command, these do not count as differences: an omitted `--local`, `--dev`, `--mtu`
//! or `--trunk`; an `--mtu` that repeats the value which netpipe has lowered since; further remote
//! hosts beside a recorded one; and further VLANs on a trunk.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{
    ExistingTunnelPolicy, amend, build_minimal_record, key_conflict, mtu, ovs_tunnel, validate,
};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::address::shadowing;
use crate::bridge::{linux_bridge, reject_differing_options};
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_lookup::underlay::{self, TunnelKernelState};
use netpipe_plan::{Step, tunnel as plan};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::record::RecordState;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, Mac, TunnelEncapParams, TunnelSpec};
use netpipe_sys::firewall::{self, IpFamily, RuleSubnet};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{forwarding, kernel_module, tunnel};

/// The record of a tunnel that does not exist yet, and the steps that create the tunnel.
#[derive(Debug)]
pub struct TunnelDraft {
    pub record: TunnelRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

/// Builds the record and steps for a new tunnel, and releases its IP addresses from stale records.
/// `ovs` says whether the tunnel's bridge is an Open vSwitch bridge. A dry run passes
/// `planned_bridge` for a Linux bridge that would have been recreated by now.
///
/// # Errors
/// Fails like [`underlay::resolve_for_tunnel_spec`], or with a conflict if the name, key or VNI is
/// in use.
pub fn reclaim_ips_and_plan_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    spec: &TunnelSpec,
    ovs: bool,
    existing_policy: ExistingTunnelPolicy,
    planned_bridge: Option<Link>,
) -> Result<TunnelDraft> {
    // The name must not be that of one of the per-peer links of another tunnel.
    super::reject_mesh_peer_link(ctx, &spec.name)?;
    // The name need not be free if the existing tunnel is being replaced (`Ignore`). This check is
    // for kernel links, so it is skipped for Open vSwitch.
    if existing_policy == ExistingTunnelPolicy::Respect && !ovs {
        reject_name_in_use(ctx, netlink, spec)?;
    }

    let linux_bridge_name = if ovs { None } else { spec.bridge.as_ref() };
    let bridge = match planned_bridge {
        Some(link) => Some(link),
        None => find_requested_bridge(netlink, linux_bridge_name)?,
    };
    let underlay_interface = underlay::resolve_for_tunnel_spec(netlink, spec)?;

    let mut record = build_pending_record(ctx, spec, ovs, underlay_interface.local)?;
    record.paths = compare_recorded_paths_with_routes(netlink, &record)?.paths;

    crate::bridge::host_paths::reject_routes_overriding_lan_or_default(
        netlink,
        &spec.name,
        &spec.routes,
    )?;
    let previous_record = None;
    let mut warnings = validate::check_peers_and_vlans(ctx, netlink, previous_record, &record)?;
    warnings.extend(mtu::choose_for_new_tunnel(
        ctx,
        netlink,
        &mut record,
        spec.mtu,
        underlay_interface,
    )?);
    warnings.extend(forwarding_disabled_warning(spec));
    warnings.extend(routed_traffic_firewall_warnings(spec));
    // If the bridge's MTU has to be lowered to fit the tunnel, save the original value.
    record.bridge_mtu = plan::bridge_mtu_if_too_large(bridge.as_ref(), record.port_mtu());

    // Check that nobody else has the addresses that the host is to get on the tunnel.
    host_link::free_stale_claims_and_check_link_ips(
        ctx,
        &record.host_addresses(),
        HostLinkIpAssignmentStage::Planned,
    )?;
    let no_ports = &[];
    shadowing::check_new_addresses(ctx, &record.name, &record.addresses, no_ports)?;

    let stored = ctx.registry()?.tunnel(&record.name)?;
    crate::recorded_loops::check_tunnel(ctx, stored.as_ref(), &record)?;

    let steps = plan_new_links(ctx, &record, bridge, existing_policy)?;

    Ok(TunnelDraft { record, steps, warnings })
}

/// Returns whether the requested name belongs to a fallback device, such as `gre0`, which the kernel
/// creates by itself. `existing_link` is the link that has the name now.
fn is_name_reserved(spec: &TunnelSpec, existing_link: Option<&Link>) -> bool {
    if !tunnel::is_fallback_device(spec.name.as_str()) {
        return false;
    }

    match existing_link {
        // netpipe gives its own links an alias, and the kernel does not.
        Some(link) => link.alias.is_none(),
        // The first GRE tunnel loads the kernel module, which then creates its fallback devices.
        None => spec.kind.is_gre() && kernel_module::find_unloaded_for_link_kind("gre").is_some(),
    }
}

fn reject_name_in_use(ctx: &Context, netlink: &mut NetlinkSocket, spec: &TunnelSpec) -> Result<()> {
    let existing_link = links::find(netlink, &spec.name)?;

    if is_name_reserved(spec, existing_link.as_ref()) {
        return Err(Error::conflict(format!("the name `{}` is reserved by the kernel", spec.name))
            .with_hint("specify another name, such as tun1"));
    }

    let Some(existing_link) = existing_link else {
        return Ok(());
    };
    // The link may be a tunnel that netpipe created, and whose record is gone. Anything else is
    // someone else's.
    if key_conflict::is_tunnel_mark_of_this_host(ctx, existing_link.alias.as_deref())? {
        return Err(Error::conflict("it exists, but has lost its record")
            .with_hint("`netpipe gc` removes it"));
    }
    Err(underlay::link_name_taken_by_non_tunnel_error(&existing_link))
}

/// Plans creating all links or ports of a tunnel. `bridge` is its Linux bridge, if that exists.
fn plan_new_links(
    ctx: &Context,
    record: &TunnelRecord,
    bridge: Option<Link>,
    existing_policy: ExistingTunnelPolicy,
) -> Result<Vec<Step>> {
    // Plan as if no link existed yet: the kernel has just the bridge, and a new link starts with
    // the default `accept_ra`.
    let missing_link_state = TunnelKernelState {
        bridge,
        accept_ra: linux_bridge::read_default_accept_ra(),
        ..TunnelKernelState::default()
    };
    // With equal old and new records, the plan removes nothing.
    let old_record = record;

    if record.ovs {
        return ovs_tunnel::plan_create_or_update_ports(ctx, old_record, record, existing_policy);
    }
    super::reconcile::save_tunnel_bridge_owner_or_reject_awaited(
        ctx,
        record,
        missing_link_state.bridge.as_ref(),
    )?;
    let link_states = vec![missing_link_state; record.split_into_record_per_link().len()];
    Ok(plan::plan_converging_all_tunnel_links(old_record, record, &link_states))
}

/// Builds the record of a requested tunnel, without its MTU. `local` is the address from which the
/// tunnel will send.
fn build_pending_record(
    ctx: &Context,
    spec: &TunnelSpec,
    ovs: bool,
    local: Option<IpAddr>,
) -> Result<TunnelRecord> {
    // Derive the MAC instead of drawing a random one, so that the same request gets the same MAC.
    let seed = format!("tunnel {} {} {:?}", ctx.host, spec.name, local);
    // Even a tunnel without a bridge may be put into one later.
    let mac = Mac::from_seed_for_bridge_port(seed.as_bytes());

    let base_record = TunnelRecord {
        state: RecordState::Pending,
        // `chosen_local` notes that netpipe picked the address, so that the tunnel follows changes
        // of the host's address.
        chosen_local: if spec.local.is_none() { local } else { None },
        dev: spec.dev.clone(),
        mac: (spec.kind.carries_ethernet() && !ovs).then_some(mac),
        ovs,
        ovs_db: if ovs { ctx.ovs_db.clone() } else { None },
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        topology: ctx.origin.topology_name().cloned(),
        ..build_minimal_record(ctx, &spec.name, spec.encap(local))?
    };
    Ok(amend::with_requested_peers_and_vlans(&base_record, spec))
}

/// Returns the ends and VLANs that a request would record, unless it has no route to its peers, or
/// leaves an existing tunnel its VLANs.
pub fn predict_record(ctx: &Context, spec: &TunnelSpec) -> Option<TunnelRecord> {
    let names_vlans = spec.vlan.is_some() || !spec.vlans.is_empty();
    if !names_vlans && ctx.registry().ok()?.tunnel(&spec.name).ok()?.is_some() {
        return None;
    }
    let request = super::normalise_and_validate(ctx, spec).ok()?;
    let netlink = &mut ctx.open_host_netlink().ok()?;
    let local = underlay::resolve_for_tunnel_spec(netlink, &request.spec).ok()?.local;
    build_pending_record(ctx, &request.spec, request.is_ovs, local).ok()
}

/// Looks up the requested bridge. Returns `None` if no bridge is requested, or if the bridge will
/// be created: as with `attach`, a missing bridge is created if its name starts with `br`.
fn find_requested_bridge(
    netlink: &mut NetlinkSocket,
    name: Option<&IfName>,
) -> Result<Option<Link>> {
    let Some(name) = name else {
        return Ok(None);
    };

    match links::find(netlink, name)? {
        Some(link) if link.is_bridge() => Ok(Some(link)),
        Some(link) => Err(linux_bridge::wrong_link_kind_error(name, &link, "a bridge")
            .with_hint("specify a bridge, or a new name that starts with `br` to create one")),
        None if name.as_str().starts_with("br") => Ok(None),
        None => Err(Error::not_found(format!("no such bridge on this host: {name}"))
            .with_hint(format!("create it first: {}", command!("netpipe bridge add", name)))),
    }
}

fn forwarding_disabled_warning(spec: &TunnelSpec) -> Option<String> {
    let mut enable_commands = Vec::new();
    for family in IpFamily::ALL {
        let has_route = spec.routes.iter().any(|route| IpFamily::from_ip(route.ip()) == family);
        if has_route
            && let Some(key) = forwarding::find_sysctl_blocking_forwarding(
                family,
                forwarding::DEFAULT_CONF_INTERFACE,
            )
        {
            enable_commands.push(command!("sysctl -w", format!("{key}=1")).to_string());
        }
    }

    if enable_commands.is_empty() {
        return None;
    }
    Some(format!(
        "IP forwarding is off on this host, so containers cannot use the routes: {}",
        enable_commands.join("; ")
    ))
}

/// Returns a warning for each of the tunnel's routes whose forwarded packets the host's firewall
/// may drop.
fn routed_traffic_firewall_warnings(spec: &TunnelSpec) -> Vec<String> {
    let needs_rules = |route: &&IpNetwork| {
        let subnet = RuleSubnet::new(**route).ok();
        // Ignore a failure to read the firewall's settings: it must not prevent creating the
        // tunnel.
        let rules = subnet.and_then(|subnet| firewall::required_route_accept_rules(subnet).ok());
        rules.is_some_and(|rules| !rules.is_empty())
    };

    spec.routes
        .iter()
        .filter(needs_rules)
        .map(|route| {
            format!(
                "this host's firewall may drop what is forwarded to {route}: if so, omit \
                     --route, and let its packets through as well: {}",
                command!("netpipe direct-route add", route, "via ADDRESS-OF-THE-OTHER-END")
            )
        })
        .collect()
}

/// Fails if the request contradicts the tunnel's record. An omitted local address, device, MTU or
/// VLAN list is no contradiction; other omitted options are compared by their defaults.
pub fn check_matches_request(record: &TunnelRecord, spec: &TunnelSpec) -> Result<()> {
    let requested_record = record_with_requested_options(record, spec);
    let differences = describe_differing_tunnel_options(record, &requested_record);
    let Err(error) = reject_differing_options(&differences) else {
        return Ok(());
    };

    // A request that names a new remote host may have been meant to add a peer, so suggest that.
    let new_peer = spec.remotes().find(|host| !record.has_remote(*host));
    if let Some(host) = new_peer
        && record.bridge.is_some()
    {
        return Err(error.with_hint(format!(
            "or add that host: {}",
            command!("netpipe tunnel peer add", record.name, host)
        )));
    }
    Err(error)
}

/// Returns a copy of the record with the requested options, for comparison with the stored record.
/// Covers only the options that a repeated `tunnel add` cannot change.
fn record_with_requested_options(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut requested = TunnelRecord {
        encap: spec.encap(spec.local.or(record.encap.local)),
        dev: spec.dev.clone().or_else(|| record.dev.clone()),
        mtu: effective_requested_mtu(record, spec),
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        ..record.clone()
    };

    // `encap.remote` holds just one remote host. If the request names it among others, the order
    // does not matter.
    if requests_recorded_remote(record, spec) {
        requested.encap.remote = record.encap.remote;
    }
    if requests_incompatible_vlan_trunk(record, spec) {
        requested.vlans = spec.vlans.clone();
    }
    requested
}

/// Returns the requested MTU. Returns the recorded MTU instead if the request has none, or repeats
/// the original MTU (`asked_mtu`) that netpipe has lowered since.
fn effective_requested_mtu(record: &TunnelRecord, spec: &TunnelSpec) -> u32 {
    let requested_mtu = spec.mtu.map(|mtu| mtu.0);
    match requested_mtu {
        Some(mtu) if record.asked_mtu != Some(mtu) => mtu,
        _ => record.mtu,
    }
}

/// Returns whether the request names one of the tunnel's remote hosts, whose order does not matter.
/// An absent host counts as one.
fn requests_recorded_remote(record: &TunnelRecord, spec: &TunnelSpec) -> bool {
    record.is_not_multicast_tunnel()
        && (spec.has_peer_host_marked_absent()
            || spec.remotes().any(|host| record.has_remote(host)))
}

/// Returns whether the request asks for a trunk that the tunnel cannot become. More VLANs can be
/// added to a trunk, but the VLAN of untagged frames (PVID) cannot change.
fn requests_incompatible_vlan_trunk(record: &TunnelRecord, spec: &TunnelSpec) -> bool {
    // `--trunk` sets `no_default`, which takes the port out of the bridge's default VLAN.
    let requests_trunk = spec.vlans.no_default;
    let is_trunk_with_same_pvid =
        record.vlans.no_default && spec.vlans.added.pvid == record.vlans.added.pvid;
    requests_trunk && !is_trunk_with_same_pvid
}

/// Returns one sentence for each setting that differs between the records. Additional peers are not
/// compared, and VLAN lists are compared only as trunks.
pub(super) fn describe_differing_tunnel_options(
    record: &TunnelRecord,
    requested_record: &TunnelRecord,
) -> Vec<String> {
    let mut differences = describe_encap_differences(&record.encap, &requested_record.encap);
    differences.extend(describe_link_differences(record, requested_record));
    differences
}

fn describe_encap_differences(
    recorded: &TunnelEncapParams,
    requested: &TunnelEncapParams,
) -> Vec<String> {
    let format_on_off = |enabled: bool| Some(if enabled { "on" } else { "off" });
    let id_label = if recorded.kind.is_gre() { "key" } else { "VNI" };

    let differences = [
        describe_difference(
            "kind",
            Some(recorded.to_kernel_form().kind),
            Some(requested.to_kernel_form().kind),
        ),
        describe_difference("local end", recorded.local, requested.local),
        describe_difference("remote end", recorded.remote, requested.remote),
        describe_difference(id_label, recorded.id, requested.id),
        describe_difference("UDP port", recorded.port, requested.port),
        describe_difference("TTL", Some(recorded.ttl), Some(requested.ttl)),
        describe_difference("type of service", Some(recorded.tos), Some(requested.tos)),
        describe_difference(
            "learning",
            format_on_off(recorded.learning),
            format_on_off(requested.learning),
        ),
    ];
    differences.into_iter().flatten().collect()
}

fn describe_link_differences(recorded: &TunnelRecord, requested: &TunnelRecord) -> Vec<String> {
    let format_list = |networks: &[IpNetwork]| {
        let mut texts: Vec<String> = networks.iter().map(ToString::to_string).collect();
        texts.sort();
        Some(texts.join(",")).filter(|text| !text.is_empty())
    };

    let differences = [
        describe_difference("device", recorded.dev.as_ref(), requested.dev.as_ref()),
        describe_difference("MTU", Some(recorded.mtu), Some(requested.mtu)),
        describe_difference("bridge", recorded.bridge.as_ref(), requested.bridge.as_ref()),
        describe_difference("VLAN", recorded.vlan, requested.vlan),
        describe_difference("trunk", recorded.vlans.as_trunk(), requested.vlans.as_trunk()),
        describe_difference(
            "address list",
            format_list(&recorded.addresses),
            format_list(&requested.addresses),
        ),
        describe_difference(
            "route list",
            format_list(&recorded.routes),
            format_list(&requested.routes),
        ),
    ];
    differences.into_iter().flatten().collect()
}

fn describe_difference<T: ToString>(
    setting: &str,
    current: Option<T>,
    requested: Option<T>,
) -> Option<String> {
    let format_value =
        |value: Option<T>| value.map_or_else(|| "none".into(), |value| value.to_string());
    let current: String = format_value(current);
    let requested: String = format_value(requested);
    (current != requested).then(|| format!("its {setting} is {current}, not {requested}"))
}
