//! Addresses and MACs that are in use without a record: those of the host, its routers, and other
//! machines on the segment.

use std::net::IpAddr;

use super::neighbour_probe::is_host_in_vlan;
use super::{AddressConflictQuery, AddressRequesterKind, conflicts};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IfName, LinkKind, Mac};
use netpipe_sys::fdb::{self, BridgeFdbEntry};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route;
use netpipe_sys::route::route_get;

/// The host's link on an attachment's segment, if it has one.
pub fn find_host_link_on_segment<'l>(
    request: &AttachRequest,
    attach_point: &'l AttachPoint,
) -> Option<&'l Link> {
    match attach_point.kind() {
        // A moved NIC takes its addresses along, so the host leaves the segment.
        LinkKind::Phys | LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
        LinkKind::Bridge => attach_point
            .host_link()
            .filter(|link| is_host_in_vlan(request.port_vlan().as_ref(), link)),
        _ => attach_point.host_link(),
    }
}

/// The addresses that `auto` skips: the host's gateways, and all its own addresses, because Linux
/// answers for each of them on every link. They are read once per command.
pub fn list_host_and_gateway_ips<'c>(
    ctx: &'c Context,
    host: &mut NetlinkSocket,
) -> Result<&'c [IpAddr]> {
    if let Some(known) = ctx.probes.host.get() {
        return Ok(known);
    }
    let held = links::list_addresses(host)?.into_iter();
    let routes =
        route::list_main_table(host).or_fail_with(|| "cannot read the host's routes".into())?;
    let gateways = routes.into_iter().filter_map(|route| route.gateway);
    let all = held.map(|held| held.ip.ip()).chain(gateways).collect();
    Ok(ctx.probes.host.get_or_init(|| all))
}

/// Refuses an address that belongs to the host, or to its router on that link.
pub(super) fn reject_host_or_gateway_ip(
    ctx: &Context,
    host: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    let Some(near) = query.near else {
        return Ok(());
    };
    // `auto` has read them all.
    let may_be = |ip: &&IpAddr| ctx.probes.host.get().is_none_or(|all| all.contains(ip));
    for ip in query.ips.iter().filter(may_be) {
        // An unroutable address is neither the host's nor its router's.
        let Ok(way) = route_get::lookup_route_to_ip(host, *ip, None) else {
            continue;
        };
        let whose = match way.is_own {
            true => "of this host itself".to_owned(),
            // Dump the routes only if the address is routed over this link.
            false if way.link == near.index && is_default_gateway(host, near, *ip)? => {
                format!("of this host's router on `{}`", near.name)
            }
            false => continue,
        };
        let error = Error::conflict(format!("{ip} is an address {whose}"));
        if !matches!(query.taker, AddressRequesterKind::Attachment(_)) {
            return Err(error.with_hint("specify another address"));
        }
        let error = error.with_hint("specify another address, or `auto`");
        let recorded = conflicts::find_owners_and_prune_stale(ctx, query)?.into_iter();
        let mut holders = recorded.filter(|taken| taken.ip == *ip);
        return Err(match holders.find_map(|taken| taken.held.holder) {
            Some(holder) => error.with_hint(format!("it belongs to {holder}")),
            None => error.with_hint("to use it anyway, pass --no-probe"),
        });
    }
    Ok(())
}

fn is_default_gateway(host: &mut NetlinkSocket, near: &Link, ip: IpAddr) -> Result<bool> {
    let all =
        route::list_main_table(host).or_fail_with(|| "cannot read the host's routes".into())?;
    let mut defaults = all.iter().filter(|route| route.is_default());
    Ok(defaults.any(|route| route.link == near.index && route.gateway == Some(ip)))
}

/// Refuses new attachments whose explicit MAC is already on their segment. MACs that netpipe
/// derives from the owner's name are unique.
pub fn reject_duplicate_macs(
    ctx: &Context,
    host: &mut NetlinkSocket,
    new: &[(&AttachRequest, &AttachmentRecord)],
) -> Result<()> {
    let is_typed = |request: &AttachRequest| !request.no_probe && request.mac.is_some();
    let typed = new.iter().filter(|(request, _)| is_typed(request));
    let typed: Vec<_> = typed.map(|(_, record)| *record).collect();
    if typed.is_empty() {
        return Ok(());
    }
    let macs = Vec::from_iter(typed.iter().map(|record| AttachmentFilter::Mac(record.mac)));
    let known = ctx.registry()?.find_attachments(&macs)?;
    for record in typed {
        let same = |other: &&AttachmentRecord| {
            other.owner != record.owner && other.mac == record.mac && is_same_segment(other, record)
        };
        // The record of a vanished target blocks nothing; it only waits for `gc`.
        let is_there = |other: &&AttachmentRecord| {
            !matches!(
                target_state::query_for_record(ctx, other),
                Ok(TargetState::Gone(_))
            )
        };
        let planned = new.iter().map(|(_, other)| *other).find(same);
        let mut recorded = known.iter().filter(same);
        if let Some(other) = planned.or_else(|| recorded.find(is_there)) {
            let AttachmentId { target, ifname, .. } = &other.owner;
            return Err(mac_in_use_error(
                record.mac,
                &format!("`{ifname}` of `{target}`"),
            ));
        }
        if let Some(seen) = find_mac_conflict_on_link(ctx, host, record)? {
            return Err(seen);
        }
    }
    Ok(())
}

fn mac_in_use_error(mac: Mac, holder: &str) -> Error {
    Error::conflict(format!(
        "the MAC {mac} is on this segment already: {holder} has it"
    ))
    .with_hint("pass another --mac, or leave it out")
    .with_hint("to use it anyway, pass --no-probe")
}

/// Whether two attachments share a segment. A veth pair or a dummy link is a segment of its own.
fn is_same_segment(one: &AttachmentRecord, other: &AttachmentRecord) -> bool {
    let shares = !matches!(
        one.kind,
        LinkKind::Veth | LinkKind::Dummy | LinkKind::Routed
    );
    shares && one.link == other.link && one.access_vlan() == other.access_vlan()
}

/// The maximum age in seconds of a forwarding entry that counts as in use. A bridge remembers a MAC
/// for minutes after it has moved away.
const MAX_FDB_ENTRY_AGE_SECS: u32 = 5;

/// The refusal of a new attachment whose MAC the host has seen: at a port of the bridge that is
/// no attachment's, or at the link itself.
fn find_mac_conflict_on_link(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Option<Error>> {
    let own: &IfName = record.parent_link();
    let found = match record.kind {
        LinkKind::Bridge | LinkKind::Macvlan => links::find(host, own)?,
        _ => None,
    };
    let Some(found) = found else {
        return Ok(None);
    };
    if found.mac == Some(record.mac) {
        return Ok(Some(mac_in_use_error(
            record.mac,
            &format!("`{own}` itself"),
        )));
    }
    if found.is_bridge() && record.kind == LinkKind::Bridge {
        find_mac_conflict_in_fdb(ctx, host, &found, record)
    } else {
        Ok(None)
    }
}

fn find_mac_conflict_in_fdb(
    ctx: &Context,
    host: &mut NetlinkSocket,
    found: &Link,
    record: &AttachmentRecord,
) -> Result<Option<Error>> {
    let cannot = || format!("cannot read the forwarding table of `{}`", found.name);
    let vlan = record.access_vlan().or(found.default_pvid);
    let is_there = |seen: &BridgeFdbEntry| {
        seen.mac == record.mac
            && (seen.vlan.is_none() || seen.vlan == vlan)
            && seen
                .ago
                .is_none_or(|seconds| seconds < MAX_FDB_ENTRY_AGE_SECS)
    };
    for seen in fdb::list_bridge_entries(host, found.index).or_fail_with(cannot)? {
        if !is_there(&seen) {
            continue;
        }
        let Some(port) = link::get_by_index(host, seen.port).or_fail_with(cannot)? else {
            continue;
        };
        if !ctx
            .registry()?
            .has_matching_attachment(AttachmentFilter::HostEnd(&port.name))?
        {
            let error = mac_in_use_error(record.mac, &format!("a host behind `{}`", port.name));
            let moved =
                format!("if it has just moved here, try again in {MAX_FDB_ENTRY_AGE_SECS} seconds");
            return Ok(Some(match seen.ago {
                Some(_) => error.with_hint(moved),
                None => error,
            }));
        }
    }
    Ok(None)
}
