//! Compares the hub's WireGuard link with the desired state, and keeps the link's key consistent
//! between the kernel, the state directory and the store.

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

/// The maximum number of peers that are pinged concurrently.
const MAX_CONCURRENT_PINGS: usize = 64;

/// Pings `peers` directly, bypassing any relay, and returns the host numbers of the peers that
/// answer.
pub fn ping_peers_in_tunnel_without_relay(
    hub: &Netns,
    peers: &BTreeMap<u16, WireguardPeer>,
) -> Result<BTreeSet<u16>> {
    let pings = Vec::from_iter(peers.iter().map(|(number, peer)| (*number, peer.ping)));
    // A new thread inherits the network namespace of its parent, so these threads ping from inside
    // the hub.
    let ping_batch = |batch: &[(u16, _)]| {
        std::thread::scope(|scope| {
            // Start all threads before joining any, so that the pings run concurrently.
            let threads = Vec::from_iter(batch.iter().map(|&(number, (from, to))| {
                scope.spawn(move || {
                    reachability::answers_ping_from_source_ip(from, to).then_some(number)
                })
            }));
            Vec::from_iter(threads.into_iter().filter_map(|thread| thread.join().ok()?))
        })
    };

    hub.run_inside(|| {
        pings
            .chunks(MAX_CONCURRENT_PINGS)
            .flat_map(ping_batch)
            .collect()
    })
}

fn read_wireguard_device(hub: Option<&Netns>) -> Result<WireguardDevice> {
    let Some(hub) = hub else {
        return Ok(WireguardDevice::default());
    };

    match hub.run_inside(|| wireguard::get_device(&names::wireguard_ifname()))? {
        Err(error) if error.errno == libc::ENODEV => Ok(WireguardDevice::default()),
        result => result.or_fail_with(|| "cannot read the WireGuard link".into()),
    }
}

/// Reads the private key from the state directory, clamped as the kernel would store it. Returns
/// `None` if the file is missing or damaged.
fn read_saved_private_key(ctx: &Context) -> Option<HexBytes32> {
    let text = FabricFileName::WireguardKey
        .read_if_exists(&ctx.state_dir)
        .ok()??;
    text.trim().parse().ok().map(wireguard::clamp_private_key)
}

/// Returns the host numbers of the peers that have roamed: their endpoint in the kernel differs
/// from the desired one, but they still answer pings. The kernel updates the endpoint when a peer
/// sends from a new address, and that needs no repair.
fn find_roaming_peers(
    netns: &Netns,
    hub: &DesiredHub,
    device: &WireguardDevice,
) -> Result<BTreeSet<u16>> {
    let mut moved_peers = hub.peers.clone();
    moved_peers.retain(|_, WireguardPeer { settings, .. }| {
        let actual = device
            .peers
            .get(&settings.key)
            .and_then(|peer| peer.endpoint);
        let endpoints = actual.zip(settings.endpoint);
        endpoints.is_some_and(|(actual, desired)| actual != desired)
    });

    if moved_peers.is_empty() {
        return Ok(BTreeSet::new());
    }
    ping_peers_in_tunnel_without_relay(netns, &moved_peers)
}

/// Plans the changes to the WireGuard link's key, port and peers. `netns` is the hub's namespace,
/// or `None` if the link does not exist yet or is about to be recreated.
pub(crate) fn plan_wireguard_change(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    hub: &DesiredHub,
    netns: Option<&Netns>,
    mesh_snapshot: &mesh::MeshSnapshot,
) -> Result<Option<PlannedChange>> {
    let mut device = read_wireguard_device(netns)?;
    let roaming = match netns {
        Some(netns) if mesh_snapshot.is_current => find_roaming_peers(netns, hub, &device)?,
        _ => BTreeSet::new(),
    };

    // Take each desired peer out of `device`, so that only surplus peers remain. If the records may
    // be outdated, only add missing peers.
    let mut changed_peers = Vec::new();
    for (number, peer) in &hub.peers {
        let mut desired = peer.settings.clone();
        if let Some(actual) = device.peers.remove(&desired.key) {
            let keeps_endpoint = actual.endpoint == desired.endpoint || roaming.contains(number);
            if keeps_endpoint {
                desired.endpoint = None;
            }
            let is_up_to_date = actual.allowed == desired.allowed
                && actual.keepalive == desired.keepalive
                && desired.endpoint.is_none();
            if is_up_to_date || !mesh_snapshot.is_current {
                continue;
            }
        }
        changed_peers.push(desired);
    }
    let removed_peers = if mesh_snapshot.is_current {
        Vec::from_iter(device.peers.into_keys())
    } else {
        Vec::new()
    };

    // Describe the first difference, if any.
    let port = overlay.port.unwrap_or_default();
    let saved_key = read_saved_private_key(ctx);
    let key_file = FabricFileName::WireguardKey.path(&ctx.state_dir);
    let own_records = overlay.find_own_host_records(&mesh_snapshot.mesh.hosts);
    let description = if saved_key.is_none() {
        format!("its key `{}` is lost or damaged", key_file.display())
    } else if device.private_key != saved_key {
        format!(
            "its WireGuard link does not have the key `{}`",
            key_file.display()
        )
    } else if mesh_snapshot.is_current
        && own_records.is_some_and(|(_, vtep)| vtep.wireguard != device.public_key)
    {
        "the other hosts know another WireGuard key of this host".into()
    } else if device.port != port || !changed_peers.is_empty() || !removed_peers.is_empty() {
        "its WireGuard link has other keys or peers".into()
    } else {
        return Ok(None);
    };

    let step = RouterStep::SetWireguard {
        key_file,
        port,
        removed_peers,
        new_peers: changed_peers,
    };
    let step_netns = HostOrRouterNetns::Router(hub.netns.clone());
    Ok(Some(PlannedChange::from_step(
        description,
        &step_netns,
        step,
    )))
}

/// Returns the host's fabric membership if the fabric uses WireGuard and the context's copy still
/// matches the state directory. An agent's copy may be stale, because the agent notices late that
/// the host has left.
fn read_membership_if_wireguard(ctx: &Context) -> Result<Option<FabricMembership>> {
    let membership = ctx.membership.as_deref();
    let Some(membership) =
        membership.filter(|membership| membership.fabric.transport == FabricTransport::Wireguard)
    else {
        return Ok(None);
    };
    Ok(FabricMembership::read(&ctx.state_dir)?.filter(|current| current == membership))
}

/// Repairs the private key file. Restores the key from the kernel if the kernel still has the key
/// that the other hosts know, and otherwise generates a new key if the file is lost.
pub(crate) fn repair_private_key_file(ctx: &Context) -> Result<()> {
    let Some(membership) = read_membership_if_wireguard(ctx)? else {
        return Ok(());
    };

    let saved_key = read_saved_private_key(ctx);
    let device = read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?;
    if saved_key.is_some() && device.private_key.is_none_or(|key| Some(key) == saved_key) {
        return Ok(());
    }

    let hosts = mesh::read_hosts_and_container_locations(ctx, &[])?
        .mesh
        .hosts;
    let published_key = membership
        .overlay_config()
        .find_own_host_records(&hosts)
        .map(|(_, vtep)| vtep.wireguard);
    let kernel_key_is_published =
        published_key.map_or(saved_key.is_none(), |key| key == device.public_key);

    let key = match device.private_key {
        Some(key) if kernel_key_is_published => key,
        _ if saved_key.is_some() => return Ok(()),
        _ => generate_private_key()?,
    };
    FabricFileName::WireguardKey.write(&ctx.state_dir, key.to_string())
}

pub fn generate_private_key() -> Result<HexBytes32> {
    let mut key = [0; 32];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut key))
        .or_fail_with(|| "cannot create a key for WireGuard".into())?;
    Ok(HexBytes32(key))
}

/// Writes the WireGuard link's public key to this host's record in the store, if the record has a
/// different key. Does nothing while the store is unreachable.
pub(crate) fn publish_public_key_to_store(ctx: &Context) -> Result<()> {
    let Some(membership) = read_membership_if_wireguard(ctx)? else {
        return Ok(());
    };

    let kv = ctx.records.kv()?;
    let key = keys::vtep_key(&membership.name);
    let public_key =
        read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?.public_key;
    if ctx.records.is_offline() || public_key.is_none() {
        return Ok(());
    }

    let Some(entry) = kv.get(&key)? else {
        return Ok(());
    };
    let mut vtep: VtepRecord = decode(&key, &entry.value)?;
    // Check the addresses, because the record may belong to a host that joined later under the same
    // name.
    let is_this_host =
        vtep.address == membership.address && vtep.local.is_none_or(|ip| ip == membership.local);
    if vtep.wireguard == public_key || !is_this_host {
        return Ok(());
    }

    vtep.wireguard = public_key;
    let if_unchanged = Txn::when([Compare::mod_revision_equals(
        key.clone(),
        entry.mod_revision,
    )]);
    let put = Op::put(key, encode(&vtep)?);
    if kv.txn(&if_unchanged.then([put]))?.succeeded {
        Ok(())
    } else {
        Err(Error::failed("this host's record has just changed").with_hint("try again"))
    }
}
