//! Builds a tunnel record from a request and the host's state.

use ipnetwork::IpNetwork;

use super::{amend, build_minimal_record, key_conflict, mtu, ovs_tunnel, validate};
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

#[derive(Debug)]
pub struct TunnelDraft {
    pub record: TunnelRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

fn reject_name_in_use(ctx: &Context, netlink: &mut NetlinkSocket, spec: &TunnelSpec) -> Result<()> {
    let other = links::find(netlink, &spec.name)?;
    // The first tunnel loads its module, which takes the name then.
    let is_coming =
        || spec.kind.is_gre() && kernel_module::find_unloaded_for_link_kind("gre").is_some();
    if tunnel::is_fallback_device(spec.name.as_str())
        && other
            .as_ref()
            .map_or_else(is_coming, |it| it.alias.is_none())
    {
        return Err(Error::conflict(format!(
            "the kernel reserves the name `{}` for a link of its own",
            spec.name
        ))
        .with_hint("specify another name, such as tun1"));
    }
    if let Some(other) = other {
        return Err(
            if key_conflict::is_tunnel_mark_of_this_host(ctx, other.alias.as_deref())? {
                Error::conflict("it exists, but has lost its record")
                    .with_hint("`netpipe gc` removes it")
            } else {
                underlay::foreign_link_error(&other)
            },
        );
    }
    Ok(())
}

/// Drafts a tunnel. With `anew`, an existing link of that name is ignored.
///
/// # Errors
/// As [`underlay::resolve_for_tunnel_spec`]; a conflict if name, key or VNI is taken.
pub fn reclaim_ips_and_plan_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    spec: &TunnelSpec,
    ovs: bool,
    anew: bool,
) -> Result<TunnelDraft> {
    super::reject_mesh_peer_link(ctx, &spec.name)?;
    if !anew && !ovs {
        reject_name_in_use(ctx, netlink, spec)?;
    }
    let bridge = find_requested_bridge(netlink, spec.bridge.as_ref().filter(|_| !ovs))?;
    let below = underlay::resolve_for_tunnel_spec(netlink, spec)?;
    let seed = format!("tunnel {} {} {:?}", ctx.host, spec.name, below.local);
    let mac = match spec.bridge {
        Some(_) => Mac::from_seed_for_bridge_port(seed.as_bytes()),
        None => Mac::from_seed(seed.as_bytes()),
    };
    let single = TunnelRecord {
        state: RecordState::Pending,
        chosen_local: below.local.filter(|_| spec.local.is_none()),
        dev: spec.dev.clone(),
        mac: (spec.kind.carries_ethernet() && !ovs).then_some(mac),
        ovs,
        ovs_db: ctx.ovs_db.clone().filter(|_| ovs),
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        topology: ctx.origin.topology_name().cloned(),
        ..build_minimal_record(ctx, &spec.name, spec.encap(below.local))?
    };
    let mut record = amend::with_requested_peers_and_vlans(&single, spec);
    let mut warnings = validate::check_peers_and_vlans(ctx, netlink, None, &record)?;
    warnings.extend(mtu::choose_for_new_tunnel(
        ctx,
        netlink,
        &mut record,
        spec.mtu,
        below,
    )?);
    warnings.extend(forwarding_disabled_warning(spec));
    warnings.extend(routed_traffic_firewall_warnings(spec));
    record.bridge_mtu = plan::bridge_mtu_if_too_large(bridge.as_ref(), record.mtu);
    host_link::free_stale_claims_and_check_link_ips(
        ctx,
        &record.host_addresses(),
        HostLinkIpAssignmentStage::Planned,
    )?;
    let have = TunnelKernelState {
        bridge,
        accept_ra: linux_bridge::read_default_accept_ra(),
        ..TunnelKernelState::default()
    };
    let steps = if ovs {
        ovs_tunnel::plan_create_or_update_ports(ctx, &record, &record, anew)?
    } else {
        plan::converge_all_links_steps(
            &record,
            &record,
            &vec![have; record.per_link_records().len()],
        )
    };
    Ok(TunnelDraft {
        record,
        steps,
        warnings,
    })
}

/// The named bridge; none if none is requested or it is to be created. As with `attach`, a missing
/// bridge is created if its name starts with `br`.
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
            Error::not_found(format!("there is no bridge `{name}` on this host"))
                .with_hint(format!("create it first: netpipe bridge add {name}")),
        ),
    }
}

/// Warns if the tunnel has routes but the host does not forward packets.
fn forwarding_disabled_warning(spec: &TunnelSpec) -> Option<String> {
    let off: Vec<String> = [false, true]
        .into_iter()
        .filter(|ipv6| spec.routes.iter().any(|route| route.is_ipv6() == *ipv6))
        .filter_map(|ipv6| {
            forwarding::find_disabled_sysctl(ipv6, forwarding::DEFAULT_CONF_INTERFACE)
        })
        .map(|key| format!("sysctl -w {key}=1"))
        .collect();
    (!off.is_empty()).then(|| {
        format!(
            "this host forwards no packets, so containers do not reach the routes: {}",
            off.join("; ")
        )
    })
}

/// Warns if the host's firewall may drop packets forwarded to the tunnel's routes.
fn routed_traffic_firewall_warnings(spec: &TunnelSpec) -> Vec<String> {
    let needs_rules = |route: &&IpNetwork| {
        let subnet = RuleSubnet::new(**route).ok();
        // An unreadable setting does not prevent the tunnel.
        let rules = subnet.and_then(|subnet| firewall::required_route_accept_rules(subnet).ok());
        rules.is_some_and(|rules| !rules.is_empty())
    };
    let hindered = spec.routes.iter().filter(needs_rules);
    let warnings = hindered.map(|route| {
        format!(
            "this host's firewall may drop what is forwarded to {route}: if so, leave --route \
             out, and let its packets through as well: netpipe direct-route add {route} via \
             ADDRESS-OF-THE-OTHER-END"
        )
    });
    warnings.collect()
}

/// Refuses a request that contradicts the record. Options that are not given keep their values.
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
    what: &'static str,
    have: Option<T>,
    asked: Option<T>,
) -> (&'static str, String, String) {
    let shown = |value: Option<T>| value.map_or_else(|| "none".into(), |one| one.to_string());
    (what, shown(have), shown(asked))
}

/// The record with those values of a request that a plain repeat cannot add to it.
fn record_with_requested_options(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut asked = TunnelRecord {
        encap: spec.encap(spec.local.or(record.encap.local)),
        dev: spec.dev.clone().or_else(|| record.dev.clone()),
        mtu: spec
            .mtu
            .filter(|mtu| Some(mtu.0) != record.asked_mtu)
            .map_or(record.mtu, |mtu| mtu.0),
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        addresses: spec.addresses.iter().map(|one| one.ip).collect(),
        routes: spec.routes.clone(),
        ..record.clone()
    };

    let is_known =
        |host| Some(host) == record.encap.remote || record.is_mesh() && record.has_remote(host);
    if spec.remotes().any(is_known) {
        asked.encap.remote = record.encap.remote;
    }
    // A trunk can get more VLANs, but untagged frames stay in theirs.
    if spec.vlans.no_default
        && (!record.vlans.no_default || spec.vlans.added.pvid != record.vlans.added.pvid)
    {
        asked.vlans = spec.vlans.clone();
    }
    asked
}

/// One sentence for each setting that differs, apart from the further peers.
pub(super) fn describe_differing_tunnel_options(
    record: &TunnelRecord,
    wanted: &TunnelRecord,
) -> Vec<String> {
    let list = |all: &[IpNetwork]| {
        let mut all: Vec<String> = all.iter().map(ToString::to_string).collect();
        all.sort();
        Some(all.join(",")).filter(|text| !text.is_empty())
    };
    let learning = |on: bool| Some(if on { "on" } else { "off" });
    let have = &record.encap;
    let asked = &wanted.encap;
    let id = if have.kind.is_gre() { "key" } else { "VNI" };

    let rows = [
        format_current_and_requested_value(
            "kind",
            Some(have.to_kernel_form().kind),
            Some(asked.to_kernel_form().kind),
        ),
        format_current_and_requested_value("local end", have.local, asked.local),
        format_current_and_requested_value("remote end", have.remote, asked.remote),
        format_current_and_requested_value(id, have.id, asked.id),
        format_current_and_requested_value("UDP port", have.port, asked.port),
        format_current_and_requested_value("TTL", Some(have.ttl), Some(asked.ttl)),
        format_current_and_requested_value("type of service", Some(have.tos), Some(asked.tos)),
        format_current_and_requested_value(
            "learning",
            learning(have.learning),
            learning(asked.learning),
        ),
        format_current_and_requested_value("device", record.dev.as_ref(), wanted.dev.as_ref()),
        format_current_and_requested_value("MTU", Some(record.mtu), Some(wanted.mtu)),
        format_current_and_requested_value(
            "bridge",
            record.bridge.as_ref(),
            wanted.bridge.as_ref(),
        ),
        format_current_and_requested_value("VLAN", record.vlan, wanted.vlan),
        format_current_and_requested_value(
            "trunk",
            record.vlans.as_trunk(),
            wanted.vlans.as_trunk(),
        ),
        format_current_and_requested_value(
            "address list",
            list(&record.addresses),
            list(&wanted.addresses),
        ),
        format_current_and_requested_value(
            "route list",
            list(&record.routes),
            list(&wanted.routes),
        ),
    ];
    rows.into_iter()
        .filter(|(_, have, asked)| have != asked)
        .map(|(what, have, asked)| format!("its {what} is {have}, not {asked}"))
        .collect()
}
