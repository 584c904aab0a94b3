//! Tells the user which tunnel already uses a GRE key or a VNI: the kernel says only "exists".
//!
//! Two kinds of conflicting tunnel do not appear in the host's `ip link`. One is recorded but
//! missing, and a repair will recreate it with the same key. The other was created here and moved
//! into a container. Finding that takes a search of all namespaces, which is done only after the
//! kernel has refused.

use std::os::fd::AsFd;
use std::path::PathBuf;

use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, command};
use netpipe_context::Context;
use netpipe_registry::record::format_owner_mark;
use netpipe_registry::tunnel::{TunnelRecord, parse_tunnel_name_from_owner_mark};
use netpipe_spec::{OWNER_MARK_PREFIX, StoreId, TunnelEncapParams, escape_and_truncate};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::tunnel::{self, KernelTunnel};

/// Fails if another tunnel uses a key or VNI of `encaps`, either in the kernel or in a record that a repair
/// would restore.
pub fn reject_keys_in_use(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    tunnel_record: &TunnelRecord,
    encaps: &[TunnelEncapParams],
) -> Result<()> {
    if encaps.is_empty() {
        return Ok(());
    }
    let kernel_tunnels =
        tunnel::list_shared(netlink).or_fail_with(|| "cannot list tunnels".into())?;
    let records = ctx.registry()?.cached_tunnel_records()?;
    encaps.iter().try_for_each(|encap| {
        reject_key_in_use(ctx, &kernel_tunnels, &records, tunnel_record, encap)
    })
}

fn reject_key_in_use(
    ctx: &Context,
    kernel_tunnels: &[KernelTunnel],
    records: &[TunnelRecord],
    tunnel_record: &TunnelRecord,
    encap: &TunnelEncapParams,
) -> Result<()> {
    let is_replaced = |stored: &TunnelRecord| {
        stored.name == tunnel_record.name || ctx.pruned_tunnels().contains(&stored.name)
    };
    let mut versions = vec![tunnel_record];
    for stored in records {
        if is_replaced(stored) {
            versions.extend(stored.this_and_replaced_tunnel_record());
        }
    }
    let is_link_of_tunnel = |link: &str| versions.iter().any(|record| record.has_link(link));

    let link_conflicts = |other: &&KernelTunnel| {
        other.encap.conflicts_with(encap) && !is_link_of_tunnel(&other.link.name)
    };
    if let Some(other) = kernel_tunnels.iter().find(link_conflicts) {
        let (owner_description, hint) = describe_tunnel_owner(ctx, other)?;
        return Err(Error::conflict(format!(
            "{} is already in use by the link `{}`, which is {owner_description}",
            encap.describe_key_or_vni(),
            other.link.name
        ))
        .with_hint(hint));
    }

    let record_conflicts = |record: &&TunnelRecord| {
        !is_replaced(record)
            && !record.ovs
            && record.per_link_encaps().any(|other| other.conflicts_with(encap))
    };
    match records.iter().find(record_conflicts) {
        None => Ok(()),
        Some(other) => Err(Error::conflict(format!(
            "{} belongs to the tunnel `{}`, which is recorded but missing",
            encap.describe_key_or_vni(),
            other.name
        ))
        .with_hint(format!(
            "specify another --key or --vni, or remove that one: {}",
            command!("netpipe tunnel del", other.name)
        ))),
    }
}

/// Returns a description of who manages the tunnel `other`, and a hint on how to free its key.
fn describe_tunnel_owner(ctx: &Context, other: &KernelTunnel) -> Result<(&'static str, String)> {
    let name = &other.link.name;
    let alias = other.link.alias.as_deref();
    let local_store_id = ctx.store_id()?;

    Ok(match alias {
        Some(_) if is_tunnel_mark_of_this_host(ctx, alias)? => (
            "a netpipe tunnel",
            format!(
                "specify another --key or --vni, or remove that one: {}",
                command!("netpipe tunnel del", name)
            ),
        ),
        Some(mark) if StoreId::from_owner_mark(mark).is_some_and(|id| id != local_store_id) => (
            "managed by netpipe with another state directory",
            "specify another --key or --vni, or remove it with that --state-dir".into(),
        ),
        Some(mark) if mark.starts_with(OWNER_MARK_PREFIX) => (
            "recorded under another host name in this store",
            "specify another --key or --vni, or remove it with that --host-name".into(),
        ),
        _ => (
            "not managed by netpipe",
            format!(
                "specify another --key or --vni, or remove it if nothing needs it: {}",
                command!("ip link del", name)
            ),
        ),
    })
}

/// Returns whether a link alias is one that netpipe gives to the tunnels of this host and store.
pub fn is_tunnel_mark_of_this_host(ctx: &Context, alias: Option<&str>) -> Result<bool> {
    let mark_prefix = format_owner_mark(Some(ctx.store_id()?), &format!("{}/", ctx.host));
    let mark_suffix = alias.and_then(|alias| alias.strip_prefix(mark_prefix.as_str()));
    Ok(mark_suffix.and_then(parse_tunnel_name_from_owner_mark).is_some())
}

/// Returns whether a tunnel link has the alias that netpipe gives to this host's tunnels, but
/// belongs to no record.
pub fn is_own_unrecorded_tunnel(ctx: &Context, kernel_tunnel: &KernelTunnel) -> Result<bool> {
    if !is_tunnel_mark_of_this_host(ctx, kernel_tunnel.link.alias.as_deref())? {
        return Ok(false);
    }

    let records = ctx.registry()?.cached_tunnel_records()?;
    Ok(!records
        .iter()
        .flat_map(TunnelRecord::this_and_replaced_tunnel_record)
        .any(|record| record.has_link(&kernel_tunnel.link.name)))
}

/// Adds a hint to a conflict error without hints, which is assumed to be the kernel's refusal of a
/// duplicate tunnel. If a tunnel with the same key or VNI was moved to another namespace, the hint
/// names it. A moved tunnel still occupies its key or VNI in the namespace where it was created.
pub fn add_key_used_in_other_netns_hint(
    ctx: &Context,
    record: &TunnelRecord,
    error: Error,
) -> Error {
    if error.kind() != ErrorKind::Conflict
        || !error.hints().is_empty()
        || ctx.interrupt.fail_if_interrupted().is_err()
    {
        return error;
    }

    match find_in_other_netns(&record.encap) {
        Some((netns_path, name)) => error.with_hint(format!(
            "it is `{}` in the namespace `{}`, which was created on this host and moved there",
            escape_and_truncate(&name),
            escape_and_truncate(&netns_path.to_string_lossy())
        )),
        None => error.with_hint("see `ip -d link` here and in the containers"),
    }
}

/// Searches the other namespaces for a conflicting tunnel that was created in this namespace.
/// Returns the namespace's path and the tunnel's name.
fn find_in_other_netns(encap: &TunnelEncapParams) -> Option<(PathBuf, String)> {
    let host_netns = Netns::current().ok()?;
    let search_netns = |path: PathBuf| {
        let netns = Netns::open(&path).ok()?;
        let search_result = netns
            .run_inside(|| find_conflicting_tunnel_moved_from_host(encap, &host_netns))
            .ok()?;
        Some((path, search_result?.link.name))
    };

    other_netns::run_on_helper_thread(|| {
        other_netns::list_netns_paths_except_current().into_iter().find_map(search_netns)
    })
}

fn find_conflicting_tunnel_moved_from_host(
    encap: &TunnelEncapParams,
    host_netns: &Netns,
) -> Option<KernelTunnel> {
    let mut netlink = NetlinkSocket::open().ok()?;
    let tunnels = tunnel::list(&mut netlink).ok()?;
    tunnels.into_iter().find(|candidate| {
        candidate.encap.conflicts_with(encap)
            && other_netns::is_peer_or_parent_in_netns(
                &mut netlink,
                &candidate.link,
                host_netns.as_fd(),
            )
    })
}
