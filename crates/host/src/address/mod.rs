//! Checks that an IP address is free before netpipe gives it to a container or to a link of the
//! host.
//!
//! An address must be unique on its segment. The store, however, files addresses under names called
//! *address spaces*, and one segment can have several. If the networks `lan` and `lab` are both on
//! `br0`, then an address is looked up under `lan`, `lab` and `br0`.
//!
//! The check reserves nothing: writing the new owner's record does. A container's record is written
//! on the condition that the address is still free. A *host link* (a bridge, port or tunnel of the
//! host) is recorded first and then checked again, because from then on no container can get the
//! address.

mod conflicts;
pub mod duplicates;
pub mod host_link;
pub mod ip_and_mac_in_use;
pub mod neighbour_probe;
pub mod probe_segment;
pub mod shadowing;
pub mod vlan_probe;

pub use conflicts::is_owning_attachment_gone;

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::address_probes::ProbeSegment;
use netpipe_registry::host_address::HostLinkId;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::{NamedNetworkSpecs, Segment};
use netpipe_spec::NetworkName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

#[derive(Debug, Clone, Copy)]
pub enum AddressRequesterKind<'a> {
    /// An attachment. Holds the addresses that the user has allowed it with `--reserved`, even if
    /// they are reserved or a gateway.
    Attachment(&'a [IpAddr]),
    /// A container whose engine requests only an IP address from netpipe. Holds the annotation that
    /// identifies the engine's reservation.
    Container(&'a str),
    /// A manual reservation, which keeps containers from using an address that a host or another
    /// machine has or will get.
    Reservation,
    /// A Compose service, which reserves the address for one of its containers.
    Service,
    /// A network's gateway. Its address may already be on a host link, or on a machine that netpipe
    /// has no record of.
    Gateway,
    /// A bridge, port or tunnel of this host.
    Link(&'a HostLinkId, HostLinkIpAssignmentStage),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostLinkIpAssignmentStage {
    /// The addresses are only planned: they are not recorded yet, and no probe for duplicates is
    /// sent.
    Planned,
    /// The link's record lists the addresses, and they are about to be added in the kernel.
    Recorded,
    /// A repair is restoring addresses that the link had before.
    Restoring,
}

pub struct AddressConflictQuery<'a> {
    pub requester: AddressRequesterKind<'a>,
    pub ips: &'a [IpAddr],
    /// The address spaces in which an existing owner would be recorded.
    pub address_spaces: &'a [NetworkName],
    /// The defined networks, whose gateways and subnets are checked.
    pub networks: &'a NamedNetworkSpecs,
    /// The host's link on the segment. If `None`, the host's own addresses and routers are not
    /// checked.
    pub segment_link: Option<&'a Link>,
    /// The segments on which to send ARP or neighbour discovery probes.
    pub probe_segments: &'a [ProbeSegment],
}

impl<'a> AddressConflictQuery<'a> {
    /// Creates a query that checks only the records, not the kernel or the LAN.
    pub fn new(
        requester: AddressRequesterKind<'a>,
        ips: &'a [IpAddr],
        spaces: &'a [NetworkName],
    ) -> Self {
        Self {
            requester,
            ips,
            address_spaces: spaces,
            networks: &[],
            segment_link: None,
            probe_segments: &[],
        }
    }

    pub fn segment_gateways(&self) -> impl Iterator<Item = (&NetworkName, IpAddr)> {
        self.networks
            .iter()
            .filter(|(name, _)| self.address_spaces.contains(name))
            .flat_map(|(name, spec)| spec.gateways.iter().map(move |ip| (name, *ip)))
    }
}

/// Fails if one of the addresses is in use, after freeing stale claims on them. An attachment's
/// addresses are not looked up in the registry here. Probes are slow, so they are only queued: the
/// caller sends them, if possible while it holds no lock, and then calls this function again.
pub fn reclaim_stale_ips_and_queue_probes(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    if query.ips.is_empty() {
        return Ok(());
    }

    // Skip the lookup of recorded owners for an attachment, because the store transaction that
    // reserves its addresses checks them anyway.
    if !matches!(query.requester, AddressRequesterKind::Attachment(_)) {
        conflicts::reject_or_reclaim_used_ips(ctx, query)?;
    }
    ip_and_mac_in_use::reject_host_or_gateway_ip(ctx, netlink, query)?;
    reject_gateway_addresses(query)?;
    neighbour_probe::reject_used_or_queue_probes(ctx, query)
}

/// Works like `reclaim_stale_ips_and_queue_probes`, but sends the probes immediately.
pub fn reclaim_stale_ips_and_probe_now(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    loop {
        reclaim_stale_ips_and_queue_probes(ctx, netlink, query)?;
        // `schedule_requested_probes_and_fail_if_any` fails exactly if probes are queued, and marks them as due
        // for sending. Once they are sent, the next round of the loop looks at the answers.
        let has_queued_probes = ctx.probes.schedule_requested_probes_and_fail_if_any().is_err();
        if !has_queued_probes {
            return Ok(());
        }
        neighbour_probe::send_queued_address_probes(ctx)?;
    }
}

/// Lists the address spaces of `segment`, plus the address space of `network`, which is used on
/// that segment.
pub fn list_segment_address_spaces(
    ctx: &Context,
    networks: &NamedNetworkSpecs,
    segment: Option<&Segment>,
    network: Option<&NetworkName>,
) -> Result<Vec<NetworkName>> {
    let registry = ctx.registry()?;
    let mut spaces =
        segment.map_or_default(|segment| registry.segment_address_spaces(segment, networks));
    if let Some(network) = network
        && !spaces.contains(network)
    {
        spaces.push(network.clone());
    }
    Ok(spaces)
}

/// Predicts for a dry run whether an attachment would fail because one of its addresses is in use.
/// `may_be_removed` returns true for owners that earlier changes of the same run may remove.
pub fn check_attachment_ips_for_dry_run(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
    may_be_removed: impl Fn(&AddressRecord) -> bool,
) -> Result<()> {
    // An attachment made with `--no-register` has no network, and may use any address.
    let Some(network) = &record.network else {
        return Ok(());
    };

    let spaces = list_segment_address_spaces(
        ctx,
        networks,
        Segment::from_attachment(record).as_ref(),
        Some(network),
    )?;
    let ips: Vec<_> =
        record.static_and_leased_addresses().iter().map(|address| address.ip()).collect();
    let query = AddressConflictQuery::new(
        AddressRequesterKind::Attachment(&record.reserved),
        &ips,
        &spaces,
    );

    for conflict in conflicts::find_owners_and_prune_stale(ctx, &query)? {
        let address_record = &conflict.existing;
        let is_free = may_attachment_take_recorded_ip(ctx, record, conflict.ip, address_record)?;
        if !is_free && !may_be_removed(address_record) {
            return Err(conflict.into());
        }
    }
    Ok(())
}

/// Returns whether an attachment may take `ip` although `address_record` exists for it. It may if the
/// owner is the attachment itself or no longer exists, or if `--reserved` names a user's reservation.
fn may_attachment_take_recorded_ip(
    ctx: &Context,
    attachment: &AttachmentRecord,
    ip: IpAddr,
    address_record: &AddressRecord,
) -> Result<bool> {
    if let Some(owner) = &address_record.owner {
        return Ok(*owner == attachment.owner || conflicts::is_owning_attachment_gone(ctx, owner)?);
    }

    let is_held_by_link_engine_or_service = address_record.host_link.is_some()
        || address_record.is_engine_reservation()
        || address_record.service_name().is_some();
    if is_held_by_link_engine_or_service {
        return Ok(false);
    }
    // What remains is a reservation from `netpipe ip reserve`, which `--reserved` may take.
    Ok(attachment.reserved.contains(&ip))
}

/// Fails if an attachment or container requests the gateway of one of the segment's networks,
/// unless the attachment passes `--reserved`.
fn reject_gateway_addresses(query: &AddressConflictQuery<'_>) -> Result<()> {
    let allowed_ips: &[IpAddr] = match query.requester {
        AddressRequesterKind::Attachment(reserved) => reserved,
        AddressRequesterKind::Container(_) => &[],
        AddressRequesterKind::Reservation
        | AddressRequesterKind::Service
        | AddressRequesterKind::Gateway
        | AddressRequesterKind::Link(..) => return Ok(()),
    };

    let mut gateways = query.segment_gateways();
    let requested_gateway =
        gateways.find(|(_, ip)| query.ips.contains(ip) && !allowed_ips.contains(ip));
    let Some((network, ip)) = requested_gateway else {
        return Ok(());
    };

    let error = Error::conflict(format!("{ip} is the gateway of network `{network}`"))
        .with_hint("specify another address");
    Err(match query.requester {
        AddressRequesterKind::Attachment(_) => error.with_hint(
            "if this is the network's router, pass --reserved, or `reserved: true` in a topology",
        ),
        _ => error,
    })
}
