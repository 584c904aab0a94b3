//! Builds a tunnel record from a request and the host's state.

use ipnetwork::IpNetwork;

use super::{
    ExistingTunnelPolicy, amend, build_minimal_record, key_conflict, mtu, ovs_tunnel, validate,
};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::bridge::{linux_bridge, reject_differing_options};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::underlay::{self, TunnelKernelState};
use netpipe_plan::{Step, tunnel as plan};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::record::RecordState;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, Mac, TunnelSpec};
use netpipe_sys::firewall::{self, RuleSubnet};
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

fn reject_name_in_use(ctx: &Context, netlink: &mut NetlinkSocket, spec: &TunnelSpec) -> Result<()> {
    let existing_link = links::find(netlink, &spec.name)?;

    // The first GRE tunnel loads the kernel module, which then creates its fallback devices and
    // takes their names.
    let will_load_gre_module =
        || spec.kind.is_gre() && kernel_module::find_unloaded_for_link_kind("gre").is_some();
    if tunnel::is_fallback_device(spec.name.as_str())
        && existing_link
            .as_ref()
            .map_or_else(will_load_gre_module, |link| link.alias.is_none())
    {
        return Err(Error::conflict(format!(
            "the name `{}` is reserved by the kernel",
            spec.name
        ))
        .with_hint("specify another name, such as tun1"));
    }

    if let Some(existing_link) = existing_link {
        return Err(
            if key_conflict::is_tunnel_mark_of_this_host(ctx, existing_link.alias.as_deref())? {
                Error::conflict("it exists, but has lost its record")
                    .with_hint("`netpipe gc` removes it")
            } else {
                underlay::foreign_link_error(&existing_link)
            },
        );
    }
    Ok(())
}

/// Builds the record and steps for a new tunnel, and frees stale claims on its IP addresses.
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
) -> Result<TunnelDraft> {
    super::reject_mesh_peer_link(ctx, &spec.name)?;
    if existing_policy == ExistingTunnelPolicy::Respect && !ovs {
        reject_name_in_use(ctx, netlink, spec)?;
    }

    let linux_bridge_name = if ovs { None } else { spec.bridge.as_ref() };
    let bridge = find_requested_bridge(netlink, linux_bridge_name)?;
    let underlay_interface = underlay::resolve_for_tunnel_spec(netlink, spec)?;

    let seed = format!(
        "tunnel {} {} {:?}",
        ctx.host, spec.name, underlay_interface.local
    );
    let mac = match spec.bridge {
        Some(_) => Mac::from_seed_for_bridge_port(seed.as_bytes()),
        None => Mac::from_seed(seed.as_bytes()),
    };

    let base_record = TunnelRecord {
        state: RecordState::Pending,
        chosen_local: if spec.local.is_none() {
            underlay_interface.local
        } else {
            None
        },
        dev: spec.dev.clone(),
        mac: (spec.kind.carries_ethernet() && !ovs).then_some(mac),
        ovs,
        ovs_db: if ovs { ctx.ovs_db.clone() } else { None },
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        topology: ctx.origin.topology_name().cloned(),
        ..build_minimal_record(ctx, &spec.name, spec.encap(underlay_interface.local))?
    };
    let mut record = amend::with_requested_peers_and_vlans(&base_record, spec);

    let mut warnings = validate::check_peers_and_vlans(ctx, netlink, None, &record)?;
    warnings.extend(mtu::choose_for_new_tunnel(
        ctx,
        netlink,
        &mut record,
        spec.mtu,
        underlay_interface,
    )?);
    warnings.extend(forwarding_disabled_warning(spec));
    warnings.extend(routed_traffic_firewall_warnings(spec));
    record.bridge_mtu = plan::bridge_mtu_if_too_large(bridge.as_ref(), record.mtu);

    host_link::free_stale_claims_and_check_link_ips(
        ctx,
        &record.host_addresses(),
        HostLinkIpAssignmentStage::Planned,
    )?;

    let kernel_state = TunnelKernelState {
        bridge,
        accept_ra: linux_bridge::read_default_accept_ra(),
        ..TunnelKernelState::default()
    };
    let steps = if ovs {
        ovs_tunnel::plan_create_or_update_ports(ctx, &record, &record, existing_policy)?
    } else {
        plan::converge_all_links_steps(
            &record,
            &record,
            &vec![kernel_state; record.per_link_records().len()],
        )
    };

    Ok(TunnelDraft {
        record,
        steps,
        warnings,
    })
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
        None => Err(
            Error::not_found(format!("no such bridge on this host: {name}"))
                .with_hint(format!("create it first: netpipe bridge add {name}")),
        ),
    }
}

/// Returns a warning if the tunnel has routes but the host does not forward packets.
fn forwarding_disabled_warning(spec: &TunnelSpec) -> Option<String> {
    let enable_commands: Vec<String> = [false, true]
        .into_iter()
        .filter(|ipv6| spec.routes.iter().any(|route| route.is_ipv6() == *ipv6))
        .filter_map(|ipv6| {
            forwarding::find_disabled_sysctl(ipv6, forwarding::DEFAULT_CONF_INTERFACE)
        })
        .map(|key| format!("sysctl -w {key}=1"))
        .collect();

    (!enable_commands.is_empty()).then(|| {
        format!(
            "IP forwarding is off on this host, so containers cannot use the routes: {}",
            enable_commands.join("; ")
        )
    })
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
                 --route, and let its packets through as well: netpipe direct-route add {route} \
                 via ADDRESS-OF-THE-OTHER-END"
            )
        })
        .collect()
}

/// Fails if the request contradicts the tunnel's record. Omitted options keep their recorded
/// values.
pub fn check_matches_request(record: &TunnelRecord, spec: &TunnelSpec) -> Result<()> {
    reject_differing_options(&describe_differing_tunnel_options(
        record,
        &record_with_requested_options(record, spec),
    ))
    .map_err(|error| {
        match spec
            .remotes()
            .find(|host| record.bridge.is_some() && !record.has_remote(*host))
        {
            Some(host) => error.with_hint(format!(
                "or add that host: netpipe tunnel peer add {} {host}",
                record.name
            )),
            None => error,
        }
    })
}

fn format_current_and_requested_value<T: ToString>(
    setting: &'static str,
    current: Option<T>,
    requested: Option<T>,
) -> (&'static str, String, String) {
    let format_value =
        |value: Option<T>| value.map_or_else(|| "none".into(), |value| value.to_string());
    (setting, format_value(current), format_value(requested))
}

/// Returns a copy of the record with the requested options, for comparison with the stored record.
/// Covers only the options that a repeated `tunnel add` cannot change.
fn record_with_requested_options(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut requested = TunnelRecord {
        encap: spec.encap(spec.local.or(record.encap.local)),
        dev: spec.dev.clone().or_else(|| record.dev.clone()),
        mtu: spec
            .mtu
            .filter(|mtu| Some(mtu.0) != record.asked_mtu)
            .map_or(record.mtu, |mtu| mtu.0),
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        ..record.clone()
    };

    let is_recorded_remote =
        |host| Some(host) == record.encap.remote || record.is_mesh() && record.has_remote(host);
    if spec.remotes().any(is_recorded_remote) {
        requested.encap.remote = record.encap.remote;
    }

    // More VLANs can be added to a trunk, but the VLAN of untagged frames (PVID) cannot change.
    if spec.vlans.no_default
        && (!record.vlans.no_default || spec.vlans.added.pvid != record.vlans.added.pvid)
    {
        requested.vlans = spec.vlans.clone();
    }
    requested
}

/// Returns one sentence for each setting that differs between the records. Additional peers are not
/// compared.
pub(super) fn describe_differing_tunnel_options(
    record: &TunnelRecord,
    requested_record: &TunnelRecord,
) -> Vec<String> {
    let format_list = |networks: &[IpNetwork]| {
        let mut texts: Vec<String> = networks.iter().map(ToString::to_string).collect();
        texts.sort();
        Some(texts.join(",")).filter(|text| !text.is_empty())
    };
    let format_on_off = |enabled: bool| Some(if enabled { "on" } else { "off" });

    let current_encap = &record.encap;
    let requested_encap = &requested_record.encap;
    let id_label = if current_encap.kind.is_gre() {
        "key"
    } else {
        "VNI"
    };

    let rows = [
        format_current_and_requested_value(
            "kind",
            Some(current_encap.to_kernel_form().kind),
            Some(requested_encap.to_kernel_form().kind),
        ),
        format_current_and_requested_value("local end", current_encap.local, requested_encap.local),
        format_current_and_requested_value(
            "remote end",
            current_encap.remote,
            requested_encap.remote,
        ),
        format_current_and_requested_value(id_label, current_encap.id, requested_encap.id),
        format_current_and_requested_value("UDP port", current_encap.port, requested_encap.port),
        format_current_and_requested_value(
            "TTL",
            Some(current_encap.ttl),
            Some(requested_encap.ttl),
        ),
        format_current_and_requested_value(
            "type of service",
            Some(current_encap.tos),
            Some(requested_encap.tos),
        ),
        format_current_and_requested_value(
            "learning",
            format_on_off(current_encap.learning),
            format_on_off(requested_encap.learning),
        ),
        format_current_and_requested_value(
            "device",
            record.dev.as_ref(),
            requested_record.dev.as_ref(),
        ),
        format_current_and_requested_value("MTU", Some(record.mtu), Some(requested_record.mtu)),
        format_current_and_requested_value(
            "bridge",
            record.bridge.as_ref(),
            requested_record.bridge.as_ref(),
        ),
        format_current_and_requested_value("VLAN", record.vlan, requested_record.vlan),
        format_current_and_requested_value(
            "trunk",
            record.vlans.as_trunk(),
            requested_record.vlans.as_trunk(),
        ),
        format_current_and_requested_value(
            "address list",
            format_list(&record.addresses),
            format_list(&requested_record.addresses),
        ),
        format_current_and_requested_value(
            "route list",
            format_list(&record.routes),
            format_list(&requested_record.routes),
        ),
    ];

    rows.into_iter()
        .filter(|(_, current, requested)| current != requested)
        .map(|(setting, current, requested)| format!("its {setting} is {current}, not {requested}"))
        .collect()
}
