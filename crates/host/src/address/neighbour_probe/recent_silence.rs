//! Remembers which addresses of a LAN nobody else had a few seconds ago.
//!
//! Docker and Compose ask for one address after another, so their probes cannot wait together. A
//! request of such a series only confirms an address that is noted here. A lost note costs a full
//! probe, so failures and concurrent writers are ignored.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_context::Context;
use netpipe_context::address_probes::{EARLY_ANSWER_LIFETIME, ProbeSegment, QueuedAddressProbe};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::wiphy::Nl80211Socket;

#[derive(Serialize, Deserialize)]
struct SilentAddress {
    link_index: u32,
    ip: IpAddr,
    time: SystemTime,
}

impl SilentAddress {
    fn is_for(&self, segment: &ProbeSegment, ip: IpAddr) -> bool {
        (self.link_index, None) == segment.id() && self.ip == ip
    }
}

/// Returns whether silence on the segment is noted for the next requests. Behind a tunnel it is not:
/// another host may have just taken the lowest free address, and its reply would miss a confirmation.
/// In a VLAN, a probe for a spare address would keep other hosts from taking it.
pub(super) fn is_kept_for(ctx: &Context, segment: &ProbeSegment) -> bool {
    if !ctx.probes.is_in_series.get() || segment.vlan.is_some() {
        return false;
    }
    ctx.open_host_netlink()
        .is_ok_and(|mut netlink| leads_only_to_wires(&mut netlink, &segment.link) == Ok(true))
}

/// Returns whether no tunnel or radio, which may delay a reply, lies below the link.
fn leads_only_to_wires(netlink: &mut NetlinkSocket, link: &Link) -> KernelResult<bool> {
    let lower_links = match (link.kind.as_deref(), link.peer) {
        (Some("veth"), _) => return Ok(true),
        (None, _) => return Ok(!is_wireless(link)?),
        (Some("bridge" | "bond" | "team"), _) => link::list_bridge_ports(netlink, link.index)?,
        (Some("vlan" | "macvlan"), Some(parent)) if !link.peer_in_other_netns => {
            Vec::from_iter(link::get_by_index(netlink, parent)?)
        }
        _ => return Ok(false),
    };
    for lower_link in &lower_links {
        if !leads_only_to_wires(netlink, lower_link)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_wireless(link: &Link) -> KernelResult<bool> {
    let Some(mut socket) = Nl80211Socket::open()? else {
        return Ok(false);
    };
    let interfaces = socket.list_interfaces()?;
    Ok(interfaces
        .iter()
        .any(|interface| interface.index == link.index))
}

pub(super) fn covers_all(ctx: &Context, probes: &[QueuedAddressProbe]) -> bool {
    if !ctx.probes.is_in_series.get() {
        return false;
    }
    let notes = read_fresh_notes(ctx);
    probes.iter().all(|probe| {
        notes
            .iter()
            .any(|note| note.is_for(&probe.segment, probe.ip))
    })
}

/// Notes that a container of this host has had `ip` until now.
pub fn note_released_address(ctx: &Context, segment: &ProbeSegment, ip: IpAddr) {
    note_silence(ctx, segment, vec![ip]);
}

pub(super) fn note_silence(ctx: &Context, segment: &ProbeSegment, ips: Vec<IpAddr>) {
    if ips.is_empty() || !is_kept_for(ctx, segment) {
        return;
    }
    let mut notes = read_fresh_notes(ctx);
    let (link_index, time) = (segment.link.index, SystemTime::now());
    notes.extend(ips.into_iter().map(|ip| SilentAddress {
        link_index,
        ip,
        time,
    }));
    write_notes(ctx, &notes);
}

pub(super) fn forget(ctx: &Context, segment: &ProbeSegment, ips: Vec<IpAddr>) {
    for ip in ips {
        let mut notes = read_fresh_notes(ctx);
        notes.retain(|note| !note.is_for(segment, ip));
        write_notes(ctx, &notes);
    }
}

fn notes_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("silent-addresses.json")
}

fn read_fresh_notes(ctx: &Context) -> Vec<SilentAddress> {
    let bytes = std::fs::read(notes_path(ctx)).unwrap_or_default();
    let mut notes: Vec<SilentAddress> = serde_json::from_slice(&bytes).unwrap_or_default();
    notes.retain(|note| {
        note.time
            .elapsed()
            .is_ok_and(|age| age < EARLY_ANSWER_LIFETIME)
    });
    notes
}

fn write_notes(ctx: &Context, notes: &[SilentAddress]) {
    if let Ok(bytes) = serde_json::to_vec(notes) {
        let path = notes_path(ctx);
        let _ = file::write_atomically(&path, &bytes, FileMode::Private, Durability::Unsynced);
    }
}
