//! Finds the owner of a tunnel's key or VNI. The kernel rejects a duplicate with only "exists".

use std::os::fd::AsFd;
use std::path::PathBuf;

use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_registry::record::format_owner_mark;
use netpipe_registry::tunnel::{TunnelRecord, parse_name_from_mark};
use netpipe_spec::{OWNER_MARK_PREFIX, StoreId, TunnelEncapParams, escape_and_truncate};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::tunnel::{self, KernelTunnel};

/// Refuses a key or VNI that another tunnel has, in the kernel or in a record that a repair would
/// restore.
pub fn reject_key_in_use(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    own: &TunnelRecord,
    encap: &TunnelEncapParams,
) -> Result<()> {
    let found = tunnel::list(netlink).or_fail_with(|| "cannot list tunnels".into())?;
    let records = ctx.registry()?.tunnels()?;
    // A tunnel that is being changed takes over its present links.
    let present = records.iter().filter(|record| record.name == own.name);
    let versions = Vec::from_iter(
        present
            .flat_map(TunnelRecord::current_and_replaced)
            .chain([own]),
    );
    let is_own = |link: &str| versions.iter().any(|record| record.has_link(link));
    let clash =
        |other: &&KernelTunnel| !is_own(&other.link.name) && other.encap.conflicts_with(encap);
    if let Some(other) = found.iter().find(clash) {
        let (whose, hint) = describe_tunnel_owner(ctx, other)?;
        return Err(Error::conflict(format!(
            "{} is taken by the link `{}`, which is {whose}",
            encap.describe_key_or_vni(),
            other.link.name
        ))
        .with_hint(hint));
    }
    let clash = |record: &&TunnelRecord| {
        record.name != own.name
            && !record.ovs
            && record
                .per_link_records()
                .iter()
                .any(|link| link.encap.conflicts_with(encap))
    };
    match records.iter().find(clash) {
        None => Ok(()),
        Some(other) => Err(Error::conflict(format!(
            "{} belongs to the tunnel `{}`, which is recorded but not there",
            encap.describe_key_or_vni(),
            other.name
        ))
        .with_hint(format!(
            "specify another, or remove that one: netpipe tunnel del {}",
            other.name
        ))),
    }
}

fn describe_tunnel_owner(ctx: &Context, other: &KernelTunnel) -> Result<(&'static str, String)> {
    let name = &other.link.name;
    let alias = other.link.alias.as_deref();
    let own = ctx.store_id()?;
    Ok(match alias {
        Some(_) if is_tunnel_mark_of_this_host(ctx, alias)? => (
            "a tunnel of netpipe's",
            format!("specify another, or remove that one: netpipe tunnel del {name}"),
        ),
        Some(text) if StoreId::from_owner_mark(text).is_some_and(|id| id != own) => (
            "of another state directory of netpipe's",
            "specify another, or remove it with that --state-dir".into(),
        ),
        Some(text) if text.starts_with(OWNER_MARK_PREFIX) => (
            "of another host's name in this store",
            "specify another, or remove it with that --host-name".into(),
        ),
        _ => (
            "not netpipe's",
            format!("specify another, or remove it if nothing needs it: ip link del {name}"),
        ),
    })
}

/// Whether an alias marks a tunnel of this host and store.
pub fn is_tunnel_mark_of_this_host(ctx: &Context, alias: Option<&str>) -> Result<bool> {
    let own = format_owner_mark(Some(ctx.store_id()?), &format!("{}/", ctx.host));
    let rest = alias.and_then(|alias| alias.strip_prefix(own.as_str()));
    Ok(rest.and_then(parse_name_from_mark).is_some())
}

pub fn is_own_unrecorded_tunnel(ctx: &Context, found: &KernelTunnel) -> Result<bool> {
    if !is_tunnel_mark_of_this_host(ctx, found.link.alias.as_deref())? {
        return Ok(false);
    }
    let records = ctx.registry()?.tunnels()?;
    Ok(!records
        .iter()
        .flat_map(TunnelRecord::current_and_replaced)
        .any(|record| record.has_link(&found.link.name)))
}

/// Adds the owner to the kernel's "exists" error. A tunnel that was moved into another namespace
/// still occupies its key or VNI in the one where it was created.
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
        Some((place, name)) => error.with_hint(format!(
            "it is `{}` in the namespace `{}`, which was made on this host and moved there",
            escape_and_truncate(&name),
            escape_and_truncate(&place.to_string_lossy())
        )),
        None => error.with_hint("see `ip -d link` here and in the containers"),
    }
}

fn find_in_other_netns(encap: &TunnelEncapParams) -> Option<(PathBuf, String)> {
    let here = Netns::current().ok()?;
    let find = || {
        let mut netlink = NetlinkSocket::open().ok()?;
        let mut all = tunnel::list(&mut netlink).ok()?.into_iter();
        all.find(|one: &KernelTunnel| {
            one.encap.conflicts_with(encap)
                && other_netns::is_peer_or_parent_in_netns(&mut netlink, &one.link, here.as_fd())
        })
    };
    let visit = |path: PathBuf| {
        let found = Netns::open(&path).ok()?.run_inside(find).ok()??;
        Some((path, found.link.name))
    };
    other_netns::run_on_helper_thread(|| {
        other_netns::list_netns_paths_except_current()
            .into_iter()
            .find_map(visit)
    })
}
