//! Compares the hub's WireGuard link with the wanted one, and keeps its key the same in the kernel, in the state
//! directory and in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use super::wanted::Hub;
use super::wireguard::WireguardPeer;
use crate::change::Change;
use crate::{lookup, mesh};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_context::records::membership::{File, Membership};
use netpipe_plan::router::{Overlay, names};
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::fabric::VtepRecord;
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_spec::{Hex32, Transport};
use netpipe_store::{Compare, Op, Txn};
use netpipe_sys::netns::Netns;
use netpipe_sys::reach;
use netpipe_sys::wireguard::{self, Device};

/// The most peers that are pinged at once.
const AT_ONCE: usize = 64;

/// The numbers of those peers that answer a ping which no relay carries.
pub fn answering(hub: &Netns, peers: &BTreeMap<u16, WireguardPeer>) -> Result<BTreeSet<u16>> {
    let pings = Vec::from_iter(peers.iter().map(|(number, peer)| (*number, peer.ping)));
    // A thread is in the namespace of the one that starts it.
    let some = |some: &[(u16, _)]| {
        std::thread::scope(|scope| {
            let all = some.iter().map(|&(number, (from, to))| {
                scope.spawn(move || reach::echoes_from(from, to).then_some(number))
            });
            let all = Vec::from_iter(all).into_iter();
            Vec::from_iter(all.filter_map(|thread| thread.join().ok()?))
        })
    };
    hub.run(|| pings.chunks(AT_ONCE).flat_map(some).collect())
}

fn device(hub: Option<&Netns>) -> Result<Device> {
    let read = hub.map(|hub| hub.run(|| wireguard::get(&names::wireguard())));
    match read.transpose()? {
        Some(Err(error)) if error.errno == libc::ENODEV => Ok(Device::default()),
        read => read
            .unwrap_or_else(|| Ok(Device::default()))
            .or_failed(|| "cannot read the WireGuard link".into()),
    }
}

/// The private key in the state directory, as the kernel would keep it. None if it is lost or damaged.
fn saved_key(ctx: &Context) -> Option<Hex32> {
    let text = File::WireguardKey.find(&ctx.state_dir).ok()??;
    text.trim().parse().ok().map(wireguard::clamped)
}

/// The changes to the link's key, port and peers. `kept` is the hub, if that has the link.
pub(crate) fn plan(
    ctx: &Context,
    overlay: &Overlay,
    hub: &Hub,
    kept: Option<&Netns>,
    known: &mesh::KnownMesh,
) -> Result<Option<Change>> {
    let mut there = device(kept)?;
    let mut moved = hub.peers.clone();
    moved.retain(|_, WireguardPeer { settings, .. }| {
        let found = there.peers.get(&settings.key).and_then(|it| it.endpoint);
        let both = found.zip(settings.endpoint);
        known.is_current && both.is_some_and(|(found, wanted)| found != wanted)
    });
    // The kernel follows a peer that sends from elsewhere. That is drift only if nobody answers there.
    let roaming = kept.filter(|_| !moved.is_empty());
    let roaming = roaming.map(|hub| answering(hub, &moved)).transpose()?;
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
    let (port, saved) = (overlay.port.unwrap_or_default(), saved_key(ctx));
    let key_file = File::WireguardKey.path(&ctx.state_dir);
    let published = overlay.records(&known.mesh.hosts);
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
    let within = Within::Router(hub.netns.clone());
    Ok(Some(Change::step(line, &within, step)))
}

/// The host's membership, if it has a key and this context is up to date. An agent notices a leave late.
fn membership(ctx: &Context) -> Result<Option<Membership>> {
    let own = ctx.membership.as_deref();
    let Some(own) = own.filter(|own| own.fabric.transport == Transport::Wireguard) else {
        return Ok(None);
    };
    Ok(Membership::read(&ctx.state_dir)?.filter(|now| now == own))
}

/// Repairs the key's file: from the kernel if that still has the key that the others know, or else with a new key.
pub(crate) fn restore_key(ctx: &Context) -> Result<()> {
    let Some(own) = membership(ctx)? else {
        return Ok(());
    };
    let (saved, there) = (saved_key(ctx), device(lookup::open_hub(ctx)?.as_ref())?);
    if saved.is_some() && there.private_key.is_none_or(|key| Some(key) == saved) {
        return Ok(());
    }
    let hosts = mesh::read(ctx, &[])?.mesh.hosts;
    let published = own.overlay().records(&hosts).map(|(_, it)| it.wireguard);
    let is_known = published.map_or(saved.is_none(), |key| key == there.public_key);
    let key = match (there.private_key.filter(|_| is_known), saved) {
        (Some(key), _) => key,
        (None, Some(_)) => return Ok(()),
        (None, None) => new_key()?,
    };
    File::WireguardKey.write(&ctx.state_dir, key.to_string())
}

pub fn new_key() -> Result<Hex32> {
    let mut key = [0; 32];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut it| it.read_exact(&mut key));
    read.or_failed(|| "cannot create a key for WireGuard".into())?;
    Ok(Hex32(key))
}

/// Tells the other hosts the link's public key, if they know another.
pub(crate) fn publish_key(ctx: &Context) -> Result<()> {
    let Some(own) = membership(ctx)? else {
        return Ok(());
    };
    let (kv, key) = (ctx.records.kv()?, keys::vtep(&own.name));
    let public_key = device(lookup::open_hub(ctx)?.as_ref())?.public_key;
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
    let same = Txn::when([Compare::mod_revision(key.clone(), pair.mod_revision)]);
    let put = Op::put(key, encode(&vtep)?);
    if kv.txn(&same.then([put]))?.succeeded {
        Ok(())
    } else {
        Err(Error::failed("this host's record has just changed").hint("try again"))
    }
}
