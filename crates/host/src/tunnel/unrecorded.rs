//! Finds, deletes and adopts the kernel tunnel links whose record is gone, say because the database
//! was restored from a backup. A link's alias still shows that this host's netpipe created it.

use std::net::IpAddr;

use super::{build_minimal_record, key_conflict};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::{Step, TunnelStep};
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_registry::tunnel::{TunnelRecord, peer_link_name};
use netpipe_spec::{IfName, VlanEdits};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::tunnel::{self, KernelTunnel};
use netpipe_sys::{bridge_vlan, fdb};

/// Lists the names of the kernel tunnel links whose alias shows that this host's netpipe created
/// them, but that have no record, not even an unreadable one.
pub fn list_unrecorded(ctx: &Context) -> Result<Vec<String>> {
    let records = ctx.registry()?.list_tunnels_with_decode_errors()?.into_iter();
    let unreadable_names: Vec<_> =
        records.filter_map(|result| result.err()).map(|(name, _error)| name).collect();
    let kernel_tunnels = tunnel::list(&mut ctx.open_host_netlink()?);

    let mut names = Vec::new();
    for kernel_tunnel in kernel_tunnels.or_fail_with(|| "cannot list tunnels".into())? {
        // A record that cannot be read may well describe this link, so the link must not be treated
        // as abandoned.
        let is_tunnel_of_link = |name: &String| {
            *name == kernel_tunnel.link.name || is_mesh_peer_link(&kernel_tunnel, name)
        };
        if !unreadable_names.iter().any(is_tunnel_of_link)
            && key_conflict::is_own_unrecorded_tunnel(ctx, &kernel_tunnel)?
        {
            names.push(kernel_tunnel.link.name);
        }
    }
    Ok(names)
}

fn is_mesh_peer_link(kernel_tunnel: &KernelTunnel, mesh: &str) -> bool {
    kernel_tunnel
        .encap
        .remote
        .is_some_and(|peer| peer_link_name(mesh, peer) == kernel_tunnel.link.name)
}

fn format_lookup_error(name: &IfName) -> String {
    format!("cannot look up the link `{name}`")
}

/// Deletes the tunnel link `name` if its alias shows that this host's netpipe created it, and it
/// still has no record. Returns whether the link was deleted.
pub fn delete_own_unrecorded_tunnel(ctx: &Context, name: &IfName) -> Result<bool> {
    let _lock = ctx.lock_tunnel(name)?;
    let mut netlink = ctx.open_host_netlink()?;
    let Some(kernel_tunnel) = find_own_unrecorded_tunnel(ctx, &mut netlink, name)? else {
        return Ok(false);
    };

    let step = Step::Tunnel(TunnelStep::Del {
        name: name.clone(),
        mark: kernel_tunnel.link.alias,
        // Pass no link group (0), so that only the alias in `mark` identifies the link as
        // netpipe's.
        group: 0,
    });
    let target_netns = None;
    let failures =
        Executor::new(&mut netlink, target_netns, &ctx.interrupt).run_steps_best_effort(&[step]);
    fail_with_first_step_error(failures)?;
    Ok(true)
}

/// Returns the tunnel link `name` if its alias shows that this host's netpipe created it, but it
/// has no record.
fn find_own_unrecorded_tunnel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<Option<KernelTunnel>> {
    let kernel_tunnel =
        tunnel::find(netlink, name.as_str()).or_fail_with(|| format_lookup_error(name))?;
    let Some(kernel_tunnel) = kernel_tunnel else {
        return Ok(None);
    };

    let is_unrecorded = key_conflict::is_own_unrecorded_tunnel(ctx, &kernel_tunnel)?;
    Ok(is_unrecorded.then_some(kernel_tunnel))
}

/// Stores a record for a tunnel that has none, if the link's alias shows that this host's netpipe
/// created it.
///
/// - If the host's *journal*, the records as this host last wrote them during this boot, has a
///   copy, that copy is stored.
/// - Otherwise the record is built from the kernel's state.
/// - Nothing is stored for a mesh's additional per-peer link, or for a link that is not such a
///   tunnel.
pub fn adopt_unrecorded(ctx: &Context, name: &IfName) -> Result<()> {
    let _lock = ctx.lock_tunnel(name)?;
    let mut netlink = ctx.open_host_netlink()?;
    let Some(kernel_tunnel) = find_own_unrecorded_tunnel(ctx, &mut netlink, name)? else {
        return Ok(());
    };

    let all_tunnels = tunnel::list(&mut netlink).or_fail_with(|| format_lookup_error(name))?;
    if all_tunnels.iter().any(|mesh| is_mesh_peer_link(&kernel_tunnel, &mesh.link.name)) {
        // This is an additional per-peer link of a tunnel. It is recorded together with that
        // tunnel's first link.
        return Ok(());
    }

    let key = keys::tunnel_key(&ctx.host, name);
    if let Some(value) = ctx.records.read_records_from_journal().get(&key) {
        return ctx.registry()?.insert_record(&decode::<TunnelRecord>(&key, value)?);
    }

    insert_record_from_kernel_state(ctx, &mut netlink, name, kernel_tunnel, &all_tunnels)
}

/// Stores a record that describes `kernel_tunnel` as it is, except for its routes. `tunnels` has
/// all tunnel links of the host, including the per-peer links of a mesh.
fn insert_record_from_kernel_state(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
    kernel_tunnel: KernelTunnel,
    tunnels: &[KernelTunnel],
) -> Result<()> {
    let host_links = links::list(netlink)?;
    let link_name_by_index = |index: Option<u32>| -> Option<IfName> {
        let link = host_links.iter().find(|link| Some(link.index) == index)?;
        link.name.parse().ok()
    };

    let mut addresses = links::list_addresses(netlink)?;
    addresses.retain(|address| {
        address.link == kernel_tunnel.link.index && !address.link_scope && !address.temporary
    });

    let peers = read_additional_peers(netlink, name, &kernel_tunnel, tunnels);
    let vlans = read_bridge_port_vlans(netlink, name, &kernel_tunnel.link, &host_links)?;

    ctx.registry()?.insert_record(&TunnelRecord {
        dev: link_name_by_index(kernel_tunnel.dev),
        mac: kernel_tunnel.link.mac,
        mtu: kernel_tunnel.link.mtu,
        fragments: kernel_tunnel.fragments,
        bridge: link_name_by_index(kernel_tunnel.link.master),
        vlans,
        addresses: addresses.iter().map(|address| address.ip).collect(),
        peers,
        ..build_minimal_record(ctx, name, kernel_tunnel.encap)?
    })
}

/// Returns a tunnel's peers besides its remote: the other VXLAN flood destinations, or the remotes
/// of its per-peer links among `tunnels`.
fn read_additional_peers(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    kernel_tunnel: &KernelTunnel,
    tunnels: &[KernelTunnel],
) -> Vec<IpAddr> {
    // A VXLAN link has its peers in its flood entries. Leave out the first peer, and a multicast
    // group.
    let mut peers = fdb::list_flood_remotes(netlink, kernel_tunnel.link.index).unwrap_or_default();
    peers.retain(|peer| Some(*peer) != kernel_tunnel.encap.remote && !peer.is_multicast());

    // A mesh has its further peers in links of their own.
    for other in tunnels {
        if is_mesh_peer_link(other, name.as_str()) {
            peers.extend(other.encap.remote);
        }
    }
    peers
}

/// Returns the edits that give a new bridge port the current VLANs of `port`. Empty unless `port` is
/// in a bridge that filters VLANs.
fn read_bridge_port_vlans(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    port: &Link,
    host_links: &[Link],
) -> Result<VlanEdits> {
    let filtering_bridge =
        host_links.iter().find(|link| Some(link.index) == port.master && link.vlan_filtering);
    let Some(bridge) = filtering_bridge else {
        return Ok(VlanEdits::default());
    };

    // Record the VLANs as if one `vlan` command had named them all.
    let current = bridge_vlan::get_port_vlans(netlink, port.index)
        .or_fail_with(|| format_lookup_error(name))?;
    let named_vlans = current.all_vlans();
    Ok(VlanEdits::default().updated_for_vlan_command(&named_vlans, &current, bridge.default_pvid))
}
