//! Compares the hub's WireGuard link with the wanted one, and keeps its key the same in the kernel, in the state
//! directory and in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use super::desired::DesiredHub;
use super::wireguard_peers::WireguardPeer;
use crate::change_plan::PlannedChange;
use crate::{lookup, mesh};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_registry::fabric::VtepRecord;
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_store::{Compare, Op, Txn};
use netpipe_sys::netns::Netns;
use netpipe_sys::reachability;
use netpipe_sys::wireguard::{self, WireguardDevice};

/// The most peers that are pinged at once.
const MAX_CONCURRENT_PINGS: usize = 64;

/// The numbers of those peers that answer a ping which no relay carries.
pub fn ping_peers_in_tunnel_without_relay(
    hub: &Netns,
    peers: &BTreeMap<u16, WireguardPeer>,
) -> Result<BTreeSet<u16>> {
    let pings = Vec::from_iter(peers.iter().map(|(number, peer)| (*number, peer.ping)));
    // A thread is in the namespace of the one that starts it.
    let some = |some: &[(u16, _)]| {
        std::thread::scope(|scope| {
            let all = some.iter().map(|&(number, (from, to))| {
                scope.spawn(move || {
                    reachability::answers_ping_from_source_ip(from, to).then_some(number)
                })
            });
            let all = Vec::from_iter(all).into_iter();
            Vec::from_iter(all.filter_map(|thread| thread.join().ok()?))
        })
    };
    hub.run_inside(|| pings.chunks(MAX_CONCURRENT_PINGS).flat_map(some).collect())
}

fn read_wireguard_device(hub: Option<&Netns>) -> Result<WireguardDevice> {
    let read = hub.map(|hub| hub.run_inside(|| wireguard::get_device(&names::wireguard_ifname())));
    match read.transpose()? {
        Some(Err(error)) if error.errno == libc::ENODEV => Ok(WireguardDevice::default()),
        read => read
            .unwrap_or_else(|| Ok(WireguardDevice::default()))
            .or_fail_with(|| "cannot read the WireGuard link".into()),
    }
}

/// The private key in the state directory, as the kernel would keep it. None if it is lost or damaged.
fn read_saved_private_key(ctx: &Context) -> Option<HexBytes32> {
    let text = FabricFileName::WireguardKey
        .read_if_exists(&ctx.state_dir)
        .ok()??;
    text.trim().parse().ok().map(wireguard::clamp_private_key)
}

/// The changes to the link's key, port and peers. `kept` is the hub, if that has the link.
pub(crate) fn plan_wireguard_change(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    hub: &DesiredHub,
    kept: Option<&Netns>,
    known: &mesh::MeshSnapshot,
) -> Result<Option<PlannedChange>> {
    let mut there = read_wireguard_device(kept)?;
    let mut moved = hub.peers.clone();
    moved.retain(|_, WireguardPeer { settings, .. }| {
        let found = there.peers.get(&settings.key).and_then(|it| it.endpoint);
        let both = found.zip(settings.endpoint);
        known.is_current && both.is_some_and(|(found, wanted)| found != wanted)
    });
    // The kernel follows a peer that sends from elsewhere. That is drift only if nobody answers there.
    let roaming = kept.filter(|_| !moved.is_empty());
    let roaming = roaming
        .map(|hub| ping_peers_in_tunnel_without_relay(hub, &moved))
        .transpose()?;
    let roaming = roaming.unwrap_or_default();
    let mut new = Vec::new();
    for (number, peer) in &hub.peers {
        let mut wanted = peer.settings.clone();
        if let Some(found) = there.peers.remove(&wanted.key) {
            let keeps = found.endpoint == wanted.endpoint || roaming.contains(number);
            wanted.endpoint.take_if(|_| keeps);
            let is_same = (&found.allowed, found.keepalive) == (&wanted.allowed, wanted.keepalive);
            if !known.is_current || is_same && wanted.endpoint.is_none() {
                continue;
            }
        }
        new.push(wanted);
    }
    let gone = Vec::from_iter(there.peers.into_keys().filter(|_| known.is_current));
    let port = overlay.port.unwrap_or_default();
    let saved = read_saved_private_key(ctx);
    let key_file = FabricFileName::WireguardKey.path(&ctx.state_dir);
    let published = overlay.find_own_host_records(&known.mesh.hosts);
    let line = if saved.is_none() {
        format!("its key `{}` is lost or damaged", key_file.display())
    } else if there.private_key != saved {
        format!(
            "its WireGuard link does not have the key `{}`",
            key_file.display()
        )
    } else if known.is_current && published.is_some_and(|(_, it)| it.wireguard != there.public_key)
    {
        "the other hosts know another WireGuard key of this host".into()
    } else if there.port != port || !new.is_empty() || !gone.is_empty() {
        "its WireGuard link has other keys or peers".into()
    } else {
        return Ok(None);
    };
    let step = RouterStep::SetWireguard {
        key_file,
        port,
        gone,
        new,
    };
    let within = HostOrRouterNetns::Router(hub.netns.clone());
    Ok(Some(PlannedChange::from_step(line, &within, step)))
}

/// The host's membership, if it has a key and this context is up to date. An agent notices a leave late.
fn read_membership_if_wireguard(ctx: &Context) -> Result<Option<FabricMembership>> {
    let own = ctx.membership.as_deref();
    let Some(own) = own.filter(|own| own.fabric.transport == FabricTransport::Wireguard) else {
        return Ok(None);
    };
    Ok(FabricMembership::read(&ctx.state_dir)?.filter(|now| now == own))
}

/// Repairs the key's file: from the kernel if that still has the key that the others know, or else with a new key.
pub(crate) fn repair_private_key_file(ctx: &Context) -> Result<()> {
    let Some(own) = read_membership_if_wireguard(ctx)? else {
        return Ok(());
    };
    let saved = read_saved_private_key(ctx);
    let there = read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?;
    if saved.is_some() && there.private_key.is_none_or(|key| Some(key) == saved) {
        return Ok(());
    }
    let hosts = mesh::read_hosts_and_container_locations(ctx, &[])?
        .mesh
        .hosts;
    let published = own
        .overlay_config()
        .find_own_host_records(&hosts)
        .map(|(_, it)| it.wireguard);
    let is_known = published.map_or(saved.is_none(), |key| key == there.public_key);
    let key = match (there.private_key.filter(|_| is_known), saved) {
        (Some(key), _) => key,
        (None, Some(_)) => return Ok(()),
        (None, None) => generate_private_key()?,
    };
    FabricFileName::WireguardKey.write(&ctx.state_dir, key.to_string())
}

pub fn generate_private_key() -> Result<HexBytes32> {
    let mut key = [0; 32];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut it| it.read_exact(&mut key));
    read.or_fail_with(|| "cannot create a key for WireGuard".into())?;
    Ok(HexBytes32(key))
}

/// Tells the other hosts the link's public key, if they know another.
pub(crate) fn publish_public_key_to_store(ctx: &Context) -> Result<()> {
    let Some(own) = read_membership_if_wireguard(ctx)? else {
        return Ok(());
    };
    let kv = ctx.records.kv()?;
    let key = keys::vtep_key(&own.name);
    let public_key =
        read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?.public_key;
    if ctx.records.is_offline() || public_key.is_none() {
        return Ok(());
    }
    let Some(pair) = kv.get(&key)? else {
        return Ok(());
    };
    let mut vtep: VtepRecord = decode(&key, &pair.value)?;
    // The record may be that of a later host with this name.
    let is_own = vtep.address == own.address && vtep.local.is_none_or(|ip| ip == own.local);
    if vtep.wireguard == public_key || !is_own {
        return Ok(());
    }
    vtep.wireguard = public_key;
    let same = Txn::when([Compare::mod_revision_equals(key.clone(), pair.mod_revision)]);
    let put = Op::put(key, encode(&vtep)?);
    if kv.txn(&same.then([put]))?.succeeded {
        Ok(())
    } else {
        Err(Error::failed("this host's record has just changed").with_hint("try again"))
    }
}
