//! Who may have an address. Every way to one passes [`admit`], which asks the networks for their
//! gateways, the registry, the host's kernel and the LAN.
//!
//! Admission takes nothing: the record of the new owner does. That of a container is written on the
//! condition that the address is still free. A link of the host is recorded first and admitted once
//! more, for no container can get the address from then on.

pub mod migration;
pub mod neighbours;
pub mod occupied;
pub mod of_link;
mod rivals;
pub mod twice;

pub use rivals::is_gone;

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::host_address::HostLink;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::{Networks, Segment};
use netpipe_spec::NetworkName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Who asks for an address.
#[derive(Debug, Clone, Copy)]
pub enum Taker<'a> {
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
    Link(&'a HostLink, Stage),
}

/// How far a link of the host has come with its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Nothing is recorded yet, and no probe is sent.
    Planned,
    /// The record lists the addresses, and the kernel is about to get them.
    Recorded,
    /// A repair gives the link the addresses that it has had.
    Restoring,
}

/// A request for addresses.
pub struct Wanted<'a> {
    pub taker: Taker<'a>,
    pub ips: &'a [IpAddr],
    /// The address spaces in which a holder would be recorded.
    pub spaces: &'a [NetworkName],
    pub networks: &'a Networks,
    /// The host's link on the segment, if the kernel is to be asked.
    pub near: Option<&'a Link>,
    /// The links on which to probe.
    pub asked_by: &'a [Link],
}

impl<'a> Wanted<'a> {
    /// A request that only the records decide.
    pub fn new(taker: Taker<'a>, ips: &'a [IpAddr], spaces: &'a [NetworkName]) -> Self {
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
    pub fn gateways(&self) -> impl Iterator<Item = (&NetworkName, IpAddr)> {
        let here = self.networks.iter();
        let here = here.filter(|(name, _)| self.spaces.contains(name));
        here.flat_map(|(name, spec)| spec.gateways.iter().map(move |ip| (name, *ip)))
    }
}

/// The address spaces of a segment, and that of a network which is used on it.
pub fn spaces(
    ctx: &Context,
    networks: &Networks,
    segment: Option<&Segment>,
    network: Option<&NetworkName>,
) -> Result<Vec<NetworkName>> {
    let registry = ctx.registry()?;
    let all = segment.map(|segment| registry.spaces_among(segment, networks));
    let mut all = all.unwrap_or_default();
    all.extend(network.filter(|name| !all.contains(name)).cloned());
    Ok(all)
}

/// Refuses addresses that somebody else has. Probes are slow, so they are only queued: the caller
/// has them sent while it holds no lock, and asks again.
///
/// # Errors
/// A conflict that names the holder.
pub fn admit(ctx: &Context, host: &mut NetlinkSocket, wanted: &Wanted<'_>) -> Result<()> {
    if wanted.ips.is_empty() {
        return Ok(());
    }
    migration::once(ctx)?;
    // The transaction of an attachment asks the registry, which saves a read.
    if !matches!(wanted.taker, Taker::Attachment(_)) {
        rivals::refuse(ctx, wanted)?;
    }
    occupied::refuse_of_host(ctx, host, wanted)?;
    refuse_gateways(wanted)?;
    neighbours::check(ctx, wanted)
}

/// The same with the probes sent at once.
pub fn admit_now(ctx: &Context, host: &mut NetlinkSocket, wanted: &Wanted<'_>) -> Result<()> {
    loop {
        admit(ctx, host, wanted)?;
        if ctx.probes.complete().is_ok() {
            return Ok(());
        }
        neighbours::ask(ctx)?;
    }
}

/// For a preview: refuses what the transaction of a drafted attachment would. `may_leave` tells the
/// holders that earlier changes of the same run may take away.
pub fn foresee(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &Networks,
    may_leave: impl Fn(&AddressRecord) -> bool,
) -> Result<()> {
    let Some(network) = &record.network else {
        return Ok(());
    };
    let spaces = spaces(ctx, networks, Segment::of(record).as_ref(), Some(network))?;
    let ips: Vec<_> = record.own_addresses().iter().map(|own| own.ip()).collect();
    let wanted = Wanted::new(Taker::Attachment(&record.reserved), &ips, &spaces);
    for taken in rivals::recorded(ctx, &wanted)? {
        let held = &taken.held;
        let is_free = match &held.owner {
            Some(owner) => *owner == record.owner || rivals::is_gone(ctx, owner)?,
            None => {
                held.holder.is_none()
                    && !held.is_engines()
                    && held.service().is_none()
                    && record.reserved.contains(&taken.ip)
            }
        };
        if !is_free && !may_leave(held) {
            return Err(taken.into());
        }
    }
    Ok(())
}

fn refuse_gateways(wanted: &Wanted<'_>) -> Result<()> {
    let meant: &[IpAddr] = match wanted.taker {
        Taker::Attachment(reserved) => reserved,
        Taker::Container(_) => &[],
        Taker::Reservation | Taker::Service | Taker::Gateway | Taker::Link(..) => return Ok(()),
    };
    let mut gateways = wanted.gateways();
    let found = gateways.find(|(_, ip)| wanted.ips.contains(ip) && !meant.contains(ip));
    let Some((network, ip)) = found else {
        return Ok(());
    };
    let error = Error::conflict(format!("{ip} is the gateway of network `{network}`"))
        .hint("specify another address");
    Err(match wanted.taker {
        Taker::Attachment(_) => error.hint(
            "if this is the network's router, pass --reserved, or `reserved: true` in a topology",
        ),
        _ => error,
    })
}
