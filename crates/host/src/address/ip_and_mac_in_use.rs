//! Detects IP and MAC addresses that are in use on a layer 2 segment: by the host, its routers or
//! other machines, and for a MAC also by another attachment.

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

/// Returns the host's own link on an attachment's segment, if the host has one.
pub fn find_host_link_on_segment<'l>(
    request: &AttachRequest,
    attach_point: &'l AttachPoint,
) -> Option<&'l Link> {
    match attach_point.kind() {
        // The host has no link on these segments. A NIC that moves into a container, for example,
        // leaves the host together with its addresses.
        LinkKind::Phys | LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
        LinkKind::Bridge => attach_point
            .host_link()
            .filter(|link| is_host_in_vlan(request.port_vlan().as_ref(), link)),
        _ => attach_point.host_link(),
    }
}

/// Lists the addresses that `auto` allocation skips: the host's gateways, and all of the host's own
/// addresses, because Linux answers for each of them on every link. The list is read once per
/// command.
pub fn list_host_and_gateway_ips<'c>(
    ctx: &'c Context,
    netlink: &mut NetlinkSocket,
) -> Result<&'c [IpAddr]> {
    if let Some(cached_ips) = ctx.probes.host_ips.get() {
        return Ok(cached_ips);
    }

    let addresses = links::list_addresses(netlink)?.into_iter();
    let routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let gateways = routes.into_iter().filter_map(|route| route.gateway);
    let ips = addresses
        .map(|address| address.ip.ip())
        .chain(gateways)
        .collect();
    Ok(ctx.probes.host_ips.get_or_init(|| ips))
}

/// Fails if a requested address belongs to the host, or to the host's default router on the
/// segment's link.
pub(super) fn reject_host_or_gateway_ip(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    let Some(segment_link) = query.segment_link else {
        return Ok(());
    };

    // If `auto` allocation has cached the host's addresses and gateways, an address outside that
    // list is neither, and needs no route lookup.
    let cached_ips = ctx.probes.host_ips.get();
    for ip in query.ips {
        if cached_ips.is_some_and(|host_ips| !host_ips.contains(ip)) {
            continue;
        }

        // An unroutable address is neither the host's nor its router's.
        let Ok(route) = route_get::lookup_route_to_ip(netlink, *ip, None) else {
            continue;
        };
        // `is_default_gateway` dumps all routes, so first check that the address is on this link.
        let owner_description = if route.is_local {
            "of this host itself".to_owned()
        } else if route.link == segment_link.index
            && is_default_gateway(netlink, segment_link, *ip)?
        {
            format!("of this host's router on `{}`", segment_link.name)
        } else {
            continue;
        };

        let error = Error::conflict(format!("{ip} is an address {owner_description}"));
        if !matches!(query.requester, AddressRequesterKind::Attachment(_)) {
            return Err(error.with_hint("specify another address"));
        }

        // For an attachment, name the host link that has recorded the address, if there is one.
        let error = error.with_hint("specify another address, or `auto`");
        let conflicts = conflicts::find_owners_and_prune_stale(ctx, query)?;
        let recorded_link = conflicts
            .into_iter()
            .filter(|conflict| conflict.ip == *ip)
            .find_map(|conflict| conflict.existing.host_link);
        return Err(match recorded_link {
            Some(host_link) => error.with_hint(format!("it belongs to {host_link}")),
            None => error.with_hint("to use it anyway, pass --no-probe"),
        });
    }
    Ok(())
}

fn is_default_gateway(
    netlink: &mut NetlinkSocket,
    segment_link: &Link,
    ip: IpAddr,
) -> Result<bool> {
    let routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let mut default_routes = routes.iter().filter(|route| route.is_default());
    Ok(default_routes.any(|route| route.link == segment_link.index && route.gateway == Some(ip)))
}

/// Fails if a new attachment has an explicit MAC that is already in use on its segment, unless the
/// request has `--no-probe`. MACs that netpipe derives from the owner's name are not checked.
pub fn reject_duplicate_macs(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    new_attachments: &[(&AttachRequest, &AttachmentRecord)],
) -> Result<()> {
    let has_explicit_mac = |request: &AttachRequest| !request.no_probe && request.mac.is_some();
    let explicit_records: Vec<_> = new_attachments
        .iter()
        .filter(|(request, _)| has_explicit_mac(request))
        .map(|(_, record)| *record)
        .collect();
    if explicit_records.is_empty() {
        return Ok(());
    }

    let mac_filters = Vec::from_iter(
        explicit_records
            .iter()
            .map(|record| AttachmentFilter::Mac(record.mac)),
    );
    let stored_records = ctx.registry()?.find_attachments(&mac_filters)?;
    for record in explicit_records {
        let has_same_mac = |other: &&AttachmentRecord| {
            other.owner != record.owner && other.mac == record.mac && is_same_segment(other, record)
        };
        // The record of a target that no longer exists is no conflict; it only waits for `gc`.
        let target_exists = |other: &&AttachmentRecord| {
            !matches!(
                target_state::query_for_record(ctx, other),
                Ok(TargetState::Gone(_))
            )
        };

        // Compare with the other new attachments and the stored ones, and then with the kernel.
        let planned = new_attachments
            .iter()
            .map(|(_, other)| *other)
            .find(has_same_mac);
        let mut recorded = stored_records.iter().filter(has_same_mac);
        if let Some(other) = planned.or_else(|| recorded.find(target_exists)) {
            let AttachmentId { target, ifname, .. } = &other.owner;
            return Err(mac_in_use_error(
                record.mac,
                &format!("`{ifname}` of `{target}`"),
            ));
        }

        if let Some(error) = find_mac_conflict_on_link(ctx, netlink, record)? {
            return Err(error);
        }
    }
    Ok(())
}

fn mac_in_use_error(mac: Mac, owner: &str) -> Error {
    Error::conflict(format!(
        "the MAC {mac} is already in use on this segment: {owner} has it"
    ))
    .with_hint("pass another --mac, or omit it")
    .with_hint("to use it anyway, pass --no-probe")
}

/// Returns whether two attachments share a segment. Each veth, dummy or routed attachment is a
/// separate segment.
fn is_same_segment(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    let is_shared_segment = !matches!(a.kind, LinkKind::Veth | LinkKind::Dummy | LinkKind::Routed);
    is_shared_segment && a.link == b.link && a.access_vlan() == b.access_vlan()
}

/// The maximum age in seconds of a forwarding entry that counts as in use. A bridge remembers a MAC
/// for minutes after it has moved away.
const MAX_FDB_ENTRY_AGE_SECS: u32 = 5;

/// Returns a conflict error if a new bridge or macvlan attachment's MAC belongs to the parent link
/// itself, or was recently seen on a bridge port that is not an attachment's.
fn find_mac_conflict_on_link(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Option<Error>> {
    let parent_name: &IfName = record.parent_link();
    let parent = match record.kind {
        LinkKind::Bridge | LinkKind::Macvlan => links::find(netlink, parent_name)?,
        _ => None,
    };
    let Some(parent) = parent else {
        return Ok(None);
    };

    if parent.mac == Some(record.mac) {
        return Ok(Some(mac_in_use_error(
            record.mac,
            &format!("`{parent_name}` itself"),
        )));
    }

    if parent.is_bridge() && record.kind == LinkKind::Bridge {
        find_mac_conflict_in_fdb(ctx, netlink, &parent, record)
    } else {
        Ok(None)
    }
}

/// Returns a conflict error if the bridge's forwarding database has a static or recent entry for
/// the attachment's MAC, on a port that is not an attachment's.
fn find_mac_conflict_in_fdb(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &Link,
    record: &AttachmentRecord,
) -> Result<Option<Error>> {
    let error_message = || format!("cannot read the forwarding table of `{}`", bridge.name);
    let vlan = record.access_vlan().or(bridge.default_pvid);
    let is_recent_match = |entry: &BridgeFdbEntry| {
        entry.mac == record.mac
            && (entry.vlan.is_none() || entry.vlan == vlan)
            && entry
                .age_secs
                .is_none_or(|seconds| seconds < MAX_FDB_ENTRY_AGE_SECS)
    };

    for entry in fdb::list_bridge_entries(netlink, bridge.index).or_fail_with(error_message)? {
        if !is_recent_match(&entry) {
            continue;
        }
        let Some(port) = link::get_by_index(netlink, entry.port).or_fail_with(error_message)?
        else {
            continue;
        };
        let is_attachment_port = ctx
            .registry()?
            .has_matching_attachment(AttachmentFilter::HostEnd(&port.name))?;
        if is_attachment_port {
            continue;
        }

        let mut error = mac_in_use_error(record.mac, &format!("a host behind `{}`", port.name));
        if entry.age_secs.is_some() {
            error = error.with_hint(format!(
                "if it has just moved here, try again in {MAX_FDB_ENTRY_AGE_SECS} seconds"
            ));
        }
        return Ok(Some(error));
    }
    Ok(None)
}
