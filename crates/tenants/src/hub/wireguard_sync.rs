//! Compares this host's WireGuard link with the desired peers, and keeps the three copies of its
//! key consistent: in the kernel, in the state directory and, as the public key, in the store.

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
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_registry::fabric::VtepRecord;
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_store::{Compare, Op, Txn};
use netpipe_sys::netns::Netns;
use netpipe_sys::reachability;
use netpipe_sys::wireguard::{self, KernelWireguardPeer, WireguardDevice};

const MAX_CONCURRENT_PINGS: usize = 64;

const MAX_PUBLISH_ATTEMPTS: usize = 4;

/// Plans the changes to the WireGuard link's key, port and peers, or returns `None` if all are
/// right.
///
/// `netns` is the hub's namespace, or `None` if the link does not exist yet or is about to be
/// recreated.
pub(crate) fn plan_wireguard_change(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    hub: &DesiredHub,
    netns: Option<&Netns>,
    mesh_snapshot: &mesh::MeshSnapshot,
) -> Result<Option<PlannedChange>> {
    let device = read_wireguard_device(netns)?;
    // If the hosts' records may be outdated, do not change or remove any peer.
    let peer_changes = if mesh_snapshot.is_current {
        PeerChanges::plan_all_peer_changes(netns, hub, &device)?
    } else {
        PeerChanges::plan_only_missing_peer_additions(hub, &device)
    };

    let port = overlay.port.unwrap_or_default();
    let description = match describe_wireguard_key_mismatch(ctx, overlay, &device, mesh_snapshot) {
        Some(problem) => problem,
        None if device.port == port && peer_changes.is_empty() => return Ok(None),
        None => "its WireGuard link has other keys or peers".into(),
    };

    let step = RouterStep::SetWireguard {
        key_file: FabricFileName::WireguardKey.path(&ctx.state_dir),
        port,
        removed_peers: peer_changes.to_remove,
        new_peers: peer_changes.to_set,
    };
    let step_netns = RouterStepNetns::Router(hub.netns.clone());
    Ok(Some(PlannedChange::from_step(description, &step_netns, step)))
}

#[derive(Default)]
struct PeerChanges {
    to_set: Vec<KernelWireguardPeer>,
    to_remove: Vec<HexBytes32>,
}

impl PeerChanges {
    /// Only adds the missing peers, which is safe even if the hosts' records are outdated.
    fn plan_only_missing_peer_additions(hub: &DesiredHub, device: &WireguardDevice) -> Self {
        let mut kernel_keys = BTreeSet::from_iter(device.peers.keys());
        let mut changes = Self::default();
        for peer in hub.peers.values() {
            if !kernel_keys.remove(&peer.settings.key) {
                changes.to_set.push(peer.settings.clone());
            }
        }
        changes
    }

    fn plan_all_peer_changes(
        netns: Option<&Netns>,
        hub: &DesiredHub,
        device: &WireguardDevice,
    ) -> Result<Self> {
        let roaming = match netns {
            Some(netns) => ping_to_find_roamed_peers(netns, hub, device)?,
            None => BTreeSet::new(),
        };

        let mut unmatched_kernel_peers = BTreeMap::from_iter(&device.peers);
        let mut to_set = Vec::new();
        for (number, peer) in &hub.peers {
            let mut desired = peer.settings.clone();
            let Some(actual) = unmatched_kernel_peers.remove(&desired.key) else {
                to_set.push(desired);
                continue;
            };

            // Leave the endpoint out if it is right already, or the peer has roamed. A peer that is
            // set without an endpoint keeps the one that the kernel has.
            if actual.endpoint == desired.endpoint || roaming.contains(number) {
                desired.endpoint = None;
            }
            let needs_update = desired.endpoint.is_some()
                || actual.allowed != desired.allowed
                || actual.keepalive != desired.keepalive;
            if needs_update {
                to_set.push(desired);
            }
        }

        let to_remove = unmatched_kernel_peers.into_keys().copied().collect();
        Ok(Self { to_set, to_remove })
    }

    fn is_empty(&self) -> bool {
        self.to_set.is_empty() && self.to_remove.is_empty()
    }
}

/// Describes how the key file, the link and the store disagree about this host's key. Returns
/// `None` if they agree.
fn describe_wireguard_key_mismatch(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    device: &WireguardDevice,
    mesh_snapshot: &mesh::MeshSnapshot,
) -> Option<String> {
    let key_file = FabricFileName::WireguardKey.path(&ctx.state_dir);
    let Some(saved_key) = read_saved_private_key(ctx) else {
        return Some(format!("its key `{}` is lost or damaged", key_file.display()));
    };
    if device.private_key != Some(saved_key) {
        return Some(format!("its WireGuard link does not have the key `{}`", key_file.display()));
    }

    let own_records = overlay.find_own_host_records(&mesh_snapshot.mesh.hosts);
    let publishes_other_key =
        own_records.is_some_and(|(_, vtep)| vtep.wireguard != device.public_key);
    // An outdated record proves nothing about what the other hosts know now.
    if mesh_snapshot.is_current && publishes_other_key {
        return Some("the other hosts know another WireGuard key of this host".into());
    }
    None
}

/// Pings `peers` directly, bypassing any relay, and returns the host numbers of the peers that
/// answer.
pub fn ping_peers_in_tunnel_without_relay(
    hub: &Netns,
    peers: &BTreeMap<u16, WireguardPeer>,
) -> Result<BTreeSet<u16>> {
    let peers = Vec::from_iter(peers);
    hub.run_inside(|| peers.chunks(MAX_CONCURRENT_PINGS).flat_map(ping_concurrently).collect())
}

/// Pings each of the numbered `peers` on a thread of its own, and returns the numbers of those that
/// answer. The threads inherit the network namespace of the calling thread.
fn ping_concurrently(peers: &[(&u16, &WireguardPeer)]) -> Vec<u16> {
    std::thread::scope(|scope| {
        // Start all threads before joining any.
        let mut threads = Vec::new();
        for &(&number, peer) in peers {
            let (from, to) = peer.ping;
            let thread = scope.spawn(move || reachability::answers_ping_from_source_ip(from, to));
            threads.push((number, thread));
        }

        let mut answering = Vec::new();
        for (number, thread) in threads {
            if thread.join().unwrap_or(false) {
                answering.push(number);
            }
        }
        answering
    })
}

/// Reads the WireGuard link's key, port and peers. If the hub or the link is missing, the result is
/// an empty device.
fn read_wireguard_device(hub_netns: Option<&Netns>) -> Result<WireguardDevice> {
    let Some(hub_netns) = hub_netns else {
        return Ok(WireguardDevice::default());
    };

    match hub_netns.run_inside(|| wireguard::get_device(&names::wireguard_ifname()))? {
        Err(error) if error.errno == libc::ENODEV => Ok(WireguardDevice::default()),
        result => result.or_fail_with(|| "cannot read the WireGuard link".into()),
    }
}

/// Reads the private key from the state directory, clamped as the kernel would store it. Returns
/// `None` if the file is missing or damaged.
fn read_saved_private_key(ctx: &Context) -> Option<HexBytes32> {
    let text = FabricFileName::WireguardKey.read_if_exists(&ctx.state_dir).ok()??;
    text.trim().parse().ok().map(wireguard::clamp_private_key)
}

/// Returns the host numbers of the peers that have roamed: their endpoint in the kernel differs
/// from the desired one, but they still answer pings. The kernel updates the endpoint when a peer
/// sends from a new address, and that needs no repair.
fn ping_to_find_roamed_peers(
    netns: &Netns,
    hub: &DesiredHub,
    device: &WireguardDevice,
) -> Result<BTreeSet<u16>> {
    let mut moved_peers = hub.peers.clone();
    moved_peers.retain(|_, WireguardPeer { settings, .. }| {
        let actual = device.peers.get(&settings.key).and_then(|peer| peer.endpoint);
        let endpoints = actual.zip(settings.endpoint);
        endpoints.is_some_and(|(actual, desired)| actual != desired)
    });

    if moved_peers.is_empty() {
        return Ok(BTreeSet::new());
    }
    ping_peers_in_tunnel_without_relay(netns, &moved_peers)
}

/// Returns the host's fabric membership if the fabric uses WireGuard and the context's copy still
/// matches the state directory.
///
/// In the agent, that copy may be stale, because the agent notices late that the host has left the
/// fabric.
fn read_membership_if_wireguard(ctx: &Context) -> Result<Option<FabricMembership>> {
    let membership = ctx.membership.as_deref();
    let Some(membership) =
        membership.filter(|membership| membership.fabric.transport == FabricTransport::Wireguard)
    else {
        return Ok(None);
    };
    Ok(FabricMembership::read(&ctx.state_dir)?.filter(|current| current == membership))
}

/// Repairs the private key file if it is lost, or differs from the kernel's key.
///
/// The file gets the first of these that applies:
///
/// - The kernel's key, if the other hosts know that key, or if none is published and the file is
///   lost.
/// - Its present content, if the file is intact.
/// - A newly generated key.
pub(crate) fn repair_private_key_file(ctx: &Context) -> Result<()> {
    let Some(membership) = read_membership_if_wireguard(ctx)? else {
        return Ok(());
    };

    let saved_key = read_saved_private_key(ctx);
    let device = read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?;
    let is_file_intact = saved_key.is_some();
    let kernel_has_other_key = device.private_key.is_some() && device.private_key != saved_key;
    if is_file_intact && !kernel_has_other_key {
        return Ok(());
    }

    // The empty list asks for the containers of no network, because just the records of the hosts
    // are needed.
    let hosts = mesh::read_hosts_and_container_locations(ctx, &[])?.mesh.hosts;
    let overlay = membership.overlay_config();
    let prefers_kernel_key = match overlay.find_own_host_records(&hosts) {
        Some((_, vtep)) => vtep.wireguard == device.public_key,
        None => !is_file_intact,
    };

    let private_key = if prefers_kernel_key && let Some(kernel_key) = device.private_key {
        kernel_key
    } else if is_file_intact {
        return Ok(());
    } else {
        generate_private_key()?
    };
    FabricFileName::WireguardKey.write(&ctx.state_dir, private_key.to_string())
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
    let record_key = keys::vtep_key(&membership.name);
    let public_key =
        read_wireguard_device(lookup::open_fabric_hub_netns(ctx)?.as_ref())?.public_key;
    if ctx.records.is_offline() || public_key.is_none() {
        return Ok(());
    }

    // The controller writes the same record, such as right after a change of the transport.
    for _ in 0..MAX_PUBLISH_ATTEMPTS {
        let Some(entry) = kv.get(&record_key)? else {
            return Ok(());
        };
        let mut vtep: VtepRecord = decode(&record_key, &entry.value)?;
        // Check the addresses, because the record may belong to a host that joined later under the
        // same name.
        let is_this_host = vtep.address == membership.address
            && vtep.local.is_none_or(|ip| ip == membership.local);
        if vtep.wireguard == public_key || !is_this_host {
            return Ok(());
        }

        vtep.wireguard = public_key;
        let if_unchanged =
            Txn::when([Compare::mod_revision_equals(record_key.clone(), entry.mod_revision)]);
        let put = Op::put(record_key.clone(), encode(&vtep)?);
        if kv.txn(&if_unchanged.then([put]))?.succeeded {
            return Ok(());
        }
    }
    Err(Error::failed("this host's record keeps changing").with_hint("try again"))
}
