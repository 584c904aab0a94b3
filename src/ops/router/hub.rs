//! Compares the hub, and the host's rules for the transport, with the wanted ones.

use super::change::Change;
use super::inside::{self, Comparison};
use super::{mesh, tables};
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::context::membership::File;
use crate::plan::{RouterStep, Step, Within};
use crate::resolve::router::{Contents, OpenRouter};
use crate::router::{Hub, Overlay, TRANSPORT_TABLE, names};
use crate::spec::{IfName, MARK, Transport};
use crate::sys::firewall::LastingTable;
use crate::sys::netns_file;
use crate::sys::wireguard::{self, Peer};

/// The changes that the hub needs, in order. Without a fabric, what is left of it goes.
pub(super) fn plan(ctx: &Context) -> Result<Vec<Change>> {
    let name = names::hub(ctx.store_id()?);
    let mut open = OpenRouter::open(&name)?;
    let there = open.as_mut().map(OpenRouter::contents).transpose()?;
    let there = there.unwrap_or_default();
    let Some(overlay) = ctx.overlay() else {
        return removal(ctx, name, &there);
    };
    let mesh::Known { mesh, is_current } = mesh::read(ctx, &[])?;
    let hub = overlay.hub(&mesh.hosts, ctx.store_id()?);
    // The namespace is the sign that there may be a table, and the table guards what the rest opens.
    let mut changes = Vec::from_iter(open.is_none().then(|| inside::namespace(&name)));
    changes.extend(table(ctx, hub.table.clone(), is_current)?);
    if is_current {
        changes.extend(surplus(&name, &there, &hub.tunnels));
    }
    let mut comparison = Comparison::new(&name, hub.items.clone(), (open.as_ref(), &there))?;
    let mut rest = comparison.settings();
    rest.extend(comparison.tunnels(&hub.tunnels, &there));
    if overlay.transport == Transport::Wireguard {
        let kept = open
            .as_ref()
            .filter(|_| !comparison.new.contains(&names::wireguard()));
        rest.extend(keys(ctx, (&overlay, &hub), kept, is_current)?);
    }
    rest.extend(comparison.rest(is_current));
    changes.extend(rest.into_iter().map(|one| match open {
        Some(_) => one,
        None => one.silent(),
    }));
    Ok(changes)
}

fn surplus(netns: &str, there: &Contents, wanted: &[crate::router::Tunnel]) -> Vec<Change> {
    let present = there
        .links
        .values()
        .filter(|link| names::is_tunnel(&link.name));
    let present = present.filter_map(|link| link.name.parse::<IfName>().ok());
    let removal = |name: IfName| {
        let line = format!("no host needs its link `{name}`");
        let step = Within::Router(netns.into()).step(RouterStep::DelPort(name));
        Change::new(line, vec![step])
    };
    let wanted: std::collections::BTreeSet<_> = wanted.iter().map(|one| &one.name).collect();
    present
        .filter(|name| !wanted.contains(name))
        .map(removal)
        .collect()
}

/// The tunnels go first: a namespace takes a while to end, and they would keep their ports meanwhile.
fn removal(ctx: &Context, name: String, there: &Contents) -> Result<Vec<Change>> {
    if !netns_file::exists(&name) {
        return Ok(Vec::new());
    }
    let mut all = surplus(&name, there, &[]);
    all.extend(table(ctx, None, true)?);
    let last = Change::new(
        "this host is in no fabric".into(),
        vec![Step::DelNetns { name }],
    );
    Ok(all.into_iter().map(Change::silent).chain([last]).collect())
}

fn table(ctx: &Context, wanted: Option<LastingTable>, is_current: bool) -> Result<Option<Change>> {
    let there = tables::read(TRANSPORT_TABLE, false)?;
    let own = format!("{MARK}{}", ctx.store_id()?);
    let owner = there.as_ref().and_then(|(found, _)| found.owner.as_ref());
    let is_others = owner.is_some_and(|owner| *owner != own);
    match wanted {
        Some(_) if is_others => Err(Error::conflict(format!(
            "another state directory of this host is in a fabric, and has the nftables table `{TRANSPORT_TABLE}`"
        ))
        .hint(format!("use that one; if it is gone: nft delete table inet {TRANSPORT_TABLE}"))),
        Some(table) if !is_current && there.as_ref().is_some_and(|it| it.0.has_rules_of(&table)) => {
            Ok(None)
        }
        Some(table) => Ok(tables::change(&Within::Host, there, (table, None), Vec::new())),
        None => Ok(there.filter(|_| !is_others).map(|(_, before)| {
            let name = TRANSPORT_TABLE;
            let step = Within::Host.step(RouterStep::DelTable { name, before });
            Change::new(format!("nothing needs the nftables table `{name}`"), vec![step])
        })),
    }
}

/// The change to the WireGuard link's key, port and peers. `kept` is the hub, if that has the link.
fn keys(
    ctx: &Context,
    (overlay, hub): (&Overlay, &Hub),
    kept: Option<&OpenRouter>,
    is_current: bool,
) -> Result<Option<Change>> {
    let read = kept.map(|open| open.netns.run(|| wireguard::get(&names::wireguard())));
    let there = read.transpose()?.transpose();
    let mut there = there
        .or_failed(|| "cannot read the WireGuard link".into())?
        .unwrap_or_default();
    let mut differs = |wanted: &Peer| {
        there.peers.remove(&wanted.key).is_none_or(|found| {
            let endpoint = wanted.endpoint.or(found.endpoint);
            is_current
                && found
                    != Peer {
                        endpoint,
                        ..*wanted
                    }
        })
    };
    let new: Vec<_> = hub
        .peers
        .iter()
        .copied()
        .filter(|one| differs(one))
        .collect();
    let gone: Vec<_> = there.peers.into_keys().filter(|_| is_current).collect();
    let port = overlay.port.unwrap_or_default();
    if there.public_key.is_some() && there.port == port && new.is_empty() && gone.is_empty() {
        return Ok(None);
    }
    let step = RouterStep::SetWireguard {
        key_file: File::WireguardKey.path(&ctx.state_dir),
        port,
        gone,
        new,
    };
    let line = "its WireGuard link has other keys or peers".into();
    let within = Within::Router(hub.netns.clone());
    Ok(Some(Change::new(line, vec![within.step(step)])))
}
