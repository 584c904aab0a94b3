//! Finds the owner of a tunnel's key or VNI. The kernel rejects a duplicate with only "exists".

use std::os::fd::AsFd;
use std::path::PathBuf;

use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::Context;
use netpipe_registry::record::mark;
use netpipe_registry::tunnel::{TunnelRecord, of_mark};
use netpipe_spec::{Encap, MARK, StoreId, shown};
use netpipe_sys::elsewhere;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::tunnel::{self, SeenTunnel};

/// Refuses a key or VNI that another tunnel has, in the kernel or in a record that a repair would
/// restore.
pub fn refuse(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    own: &TunnelRecord,
    encap: &Encap,
) -> Result<()> {
    let found = tunnel::list(netlink).or_failed(|| "cannot list tunnels".into())?;
    let records = ctx.registry()?.tunnels()?;
    // A tunnel that is being changed takes over its present links.
    let present = records.iter().filter(|record| record.name == own.name);
    let versions = Vec::from_iter(present.flat_map(TunnelRecord::with_replaced).chain([own]));
    let is_own = |link: &str| versions.iter().any(|record| record.has_link(link));
    let clash = |other: &&SeenTunnel| !is_own(&other.link.name) && other.encap.clashes(encap);
    if let Some(other) = found.iter().find(clash) {
        let (whose, hint) = whose(ctx, other)?;
        return Err(Error::conflict(format!(
            "{} is taken by the link `{}`, which is {whose}",
            encap.identity(),
            other.link.name
        ))
        .hint(hint));
    }
    let clash = |record: &&TunnelRecord| {
        record.name != own.name
            && !record.ovs
            && record.links().iter().any(|link| link.encap.clashes(encap))
    };
    match records.iter().find(clash) {
        None => Ok(()),
        Some(other) => Err(Error::conflict(format!(
            "{} belongs to the tunnel `{}`, which is recorded but not there",
            encap.identity(),
            other.name
        ))
        .hint(format!(
            "specify another, or remove that one: netpipe tunnel del {}",
            other.name
        ))),
    }
}

fn whose(ctx: &Context, other: &SeenTunnel) -> Result<(&'static str, String)> {
    let name = &other.link.name;
    let alias = other.link.alias.as_deref();
    let own = ctx.store_id()?;
    Ok(match alias {
        Some(_) if is_marked(ctx, alias)? => (
            "a tunnel of netpipe's",
            format!("specify another, or remove that one: netpipe tunnel del {name}"),
        ),
        Some(text) if StoreId::of_mark(text).is_some_and(|id| id != own) => (
            "of another state directory of netpipe's",
            "specify another, or remove it with that --state-dir".into(),
        ),
        Some(text) if text.starts_with(MARK) => (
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
pub fn is_marked(ctx: &Context, alias: Option<&str>) -> Result<bool> {
    let own = mark(Some(ctx.store_id()?), &format!("{}/", ctx.host));
    let rest = alias.and_then(|alias| alias.strip_prefix(own.as_str()));
    Ok(rest.and_then(of_mark).is_some())
}

pub fn is_unrecorded(ctx: &Context, found: &SeenTunnel) -> Result<bool> {
    if !is_marked(ctx, found.link.alias.as_deref())? {
        return Ok(false);
    }
    let records = ctx.registry()?.tunnels()?;
    Ok(!records
        .iter()
        .flat_map(TunnelRecord::with_replaced)
        .any(|record| record.has_link(&found.link.name)))
}

/// Adds the owner to the kernel's "exists" error. A tunnel that was moved into another namespace
/// still occupies its key or VNI in the one where it was created.
pub fn name(ctx: &Context, record: &TunnelRecord, error: Error) -> Error {
    if error.kind() != Kind::Conflict || !error.hints().is_empty() || ctx.interrupt.check().is_err()
    {
        return error;
    }
    match moved_away(&record.encap) {
        Some((place, name)) => error.hint(format!(
            "it is `{}` in the namespace `{}`, which was made on this host and moved there",
            shown(&name),
            shown(&place.to_string_lossy())
        )),
        None => error.hint("see `ip -d link` here and in the containers"),
    }
}

fn moved_away(encap: &Encap) -> Option<(PathBuf, String)> {
    let here = Netns::here().ok()?;
    let find = || {
        let mut netlink = NetlinkSocket::open().ok()?;
        let mut all = tunnel::list(&mut netlink).ok()?.into_iter();
        all.find(|one: &SeenTunnel| {
            one.encap.clashes(encap) && elsewhere::leads_to(&mut netlink, &one.link, here.as_fd())
        })
    };
    let visit = |path: PathBuf| {
        let found = Netns::open(&path).ok()?.run(find).ok()??;
        Some((path, found.link.name))
    };
    elsewhere::aside(|| elsewhere::namespaces().into_iter().find_map(visit))
}
