//! Who may have an address. Every way to one passes [`reclaim_check_and_queue_probes`], which asks the networks for
//! their gateways, the registry, the host's kernel and the LAN.
//!
//! Admission takes nothing: the record of the new owner does. That of a container is written on the
//! condition that the address is still free. A link of the host is recorded first and admitted once
//! more, for no container can get the address from then on.

mod conflicts;
pub mod duplicates;
pub mod host_link;
pub mod ip_and_mac_in_use;
pub mod migration;
pub mod neighbour_probe;

pub use conflicts::is_owner_gone;

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::host_address::HostLinkId;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::{NamedNetworkSpecs, Segment};
use netpipe_spec::NetworkName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Who asks for an address.
#[derive(Debug, Clone, Copy)]
pub enum AddressRequesterKind<'a> {
    /// An attachment, which may use these addresses although they are reserved or a gateway.
    Attachment(&'a [IpAddr]),
    /// A container whose engine asks for the address alone, with the note of its reservation.
    Container(&'a str),
    /// A user, who keeps containers from an address that a host or another machine has or will get.
    Reservation,
    /// A Compose service, for a container that will use it.
    Service,
    /// A network, for its router: a link of a host, or any machine without a record.
    Gateway,
    Link(&'a HostLinkId, HostLinkIpAssignmentStage),
}

/// How far a link of the host has come with its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostLinkIpAssignmentStage {
    /// Nothing is recorded yet, and no probe is sent.
    Planned,
    /// The record lists the addresses, and the kernel is about to get them.
    Recorded,
    /// A repair gives the link the addresses that it has had.
    Restoring,
}

/// A request for addresses.
pub struct AddressConflictQuery<'a> {
    pub taker: AddressRequesterKind<'a>,
    pub ips: &'a [IpAddr],
    /// The address spaces in which a holder would be recorded.
    pub spaces: &'a [NetworkName],
    pub networks: &'a NamedNetworkSpecs,
    /// The host's link on the segment, if the kernel is to be asked.
    pub near: Option<&'a Link>,
    /// The links on which to probe.
    pub asked_by: &'a [Link],
}

impl<'a> AddressConflictQuery<'a> {
    /// A request that only the records decide.
    pub fn new(
        taker: AddressRequesterKind<'a>,
        ips: &'a [IpAddr],
        spaces: &'a [NetworkName],
    ) -> Self {
        Self {
            taker,
            ips,
            spaces,
            networks: &[],
            near: None,
            asked_by: &[],
        }
    }

    /// The gateways of the segment's networks.
    pub fn segment_gateways(&self) -> impl Iterator<Item = (&NetworkName, IpAddr)> {
        let here = self.networks.iter();
        let here = here.filter(|(name, _)| self.spaces.contains(name));
        here.flat_map(|(name, spec)| spec.gateways.iter().map(move |ip| (name, *ip)))
    }
}

/// The address spaces of a segment, and that of a network which is used on it.
pub fn list_segment_address_spaces(
    ctx: &Context,
    networks: &NamedNetworkSpecs,
    segment: Option<&Segment>,
    network: Option<&NetworkName>,
) -> Result<Vec<NetworkName>> {
    let registry = ctx.registry()?;
    let all = segment.map(|segment| registry.segment_address_spaces(segment, networks));
    let mut all = all.unwrap_or_default();
    all.extend(network.filter(|name| !all.contains(name)).cloned());
    Ok(all)
}

/// Refuses addresses that somebody else has. Probes are slow, so they are only queued: the caller
/// has them sent while it holds no lock, and asks again.
///
/// # Errors
/// A conflict that names the holder.
pub fn reclaim_check_and_queue_probes(
    ctx: &Context,
    host: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    if query.ips.is_empty() {
        return Ok(());
    }
    migration::backfill_host_addresses_once(ctx)?;
    // The transaction of an attachment asks the registry, which saves a read.
    if !matches!(query.taker, AddressRequesterKind::Attachment(_)) {
        conflicts::reject_or_reclaim_used_ips(ctx, query)?;
    }
    ip_and_mac_in_use::reject_host_or_gateway_ip(ctx, host, query)?;
    reject_gateway_addresses(query)?;
    neighbour_probe::reject_used_or_queue_probes(ctx, query)
}

/// The same with the probes sent at once.
pub fn reclaim_probe_and_check_free(
    ctx: &Context,
    host: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    loop {
        reclaim_check_and_queue_probes(ctx, host, query)?;
        if ctx.probes.fail_and_schedule_if_pending().is_ok() {
            return Ok(());
        }
        neighbour_probe::send_queued_address_probes(ctx)?;
    }
}

/// For a preview: refuses what the transaction of a drafted attachment would. `may_leave` tells the
/// holders that earlier changes of the same run may take away.
pub fn check_attachment_ips_for_dry_run(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
    may_leave: impl Fn(&AddressRecord) -> bool,
) -> Result<()> {
    let Some(network) = &record.network else {
        return Ok(());
    };
    let spaces = list_segment_address_spaces(
        ctx,
        networks,
        Segment::from_attachment(record).as_ref(),
        Some(network),
    )?;
    let ips: Vec<_> = record
        .static_and_leased_addresses()
        .iter()
        .map(|own| own.ip())
        .collect();
    let wanted = AddressConflictQuery::new(
        AddressRequesterKind::Attachment(&record.reserved),
        &ips,
        &spaces,
    );
    for taken in conflicts::find_owners_and_prune_stale(ctx, &wanted)? {
        let held = &taken.held;
        let is_free = match &held.owner {
            Some(owner) => *owner == record.owner || conflicts::is_owner_gone(ctx, owner)?,
            None => {
                held.holder.is_none()
                    && !held.is_engine_reservation()
                    && held.service_name().is_none()
                    && record.reserved.contains(&taken.ip)
            }
        };
        if !is_free && !may_leave(held) {
            return Err(taken.into());
        }
    }
    Ok(())
}

fn reject_gateway_addresses(query: &AddressConflictQuery<'_>) -> Result<()> {
    let meant: &[IpAddr] = match query.taker {
        AddressRequesterKind::Attachment(reserved) => reserved,
        AddressRequesterKind::Container(_) => &[],
        AddressRequesterKind::Reservation
        | AddressRequesterKind::Service
        | AddressRequesterKind::Gateway
        | AddressRequesterKind::Link(..) => return Ok(()),
    };
    let mut gateways = query.segment_gateways();
    let found = gateways.find(|(_, ip)| query.ips.contains(ip) && !meant.contains(ip));
    let Some((network, ip)) = found else {
        return Ok(());
    };
    let error = Error::conflict(format!("{ip} is the gateway of network `{network}`"))
        .with_hint("specify another address");
    Err(match query.taker {
        AddressRequesterKind::Attachment(_) => error.with_hint(
            "if this is the network's router, pass --reserved, or `reserved: true` in a topology",
        ),
        _ => error,
    })
}
