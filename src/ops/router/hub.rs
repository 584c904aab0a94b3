//! Compares the hub, and the host's rules for the transport, with the wanted ones.

use super::change::Change;
use super::inside::{self, Comparison};
use super::{lookup, mesh, transport};
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::records::membership::File;
use crate::plan::{RouterStep, Step, Within};
use crate::resolve::router::{Contents, OpenRouter};
use crate::router::{Hub, Overlay, Tunnel, names};
use crate::spec::{IfName, Transport};
use crate::sys::netns_file;
use crate::sys::wireguard;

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
    changes.extend(transport::table(ctx, &mesh.hosts, is_current)?);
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
    changes.extend(rest.into_iter().map(|change| match open {
        Some(_) => change,
        None => change.silent(),
    }));
    Ok(changes)
}

fn surplus(netns: &str, there: &Contents, wanted: &[Tunnel]) -> Vec<Change> {
    let mut surplus = inside::links(there, names::is_tunnel);
    for tunnel in wanted {
        surplus.remove(&tunnel.name);
    }
    let within = Within::Router(netns.into());
    let removal = |name: IfName| {
        let line = format!("no host needs its link `{name}`");
        Change::step(line, &within, RouterStep::DelPort(name))
    };
    surplus.into_iter().map(removal).collect()
}

/// The tunnels go first, because only the table guards them, and a namespace takes a while to end. That includes
/// the tunnels of routers that have to stay for their containers.
fn removal(ctx: &Context, name: String, there: &Contents) -> Result<Vec<Change>> {
    if !netns_file::exists(&name) {
        return Ok(Vec::new());
    }
    let mut all = surplus(&name, there, &[]);
    for tenant in lookup::routers(ctx)? {
        let router = names::netns(&tenant, ctx.store_id()?);
        if let Some(mut open) = OpenRouter::open(&router)? {
            all.extend(surplus(&router, &open.contents()?, &[]));
        }
    }
    all.extend(transport::removal(ctx)?);
    let last = Change::new(
        "this host is in no fabric".into(),
        vec![Step::DelNetns { name }],
    );
    Ok(all.into_iter().map(Change::silent).chain([last]).collect())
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
    let mut new = Vec::from_iter(hub.peers.iter().copied());
    new.retain(|wanted| {
        let Some(mut found) = there.peers.remove(&wanted.key) else {
            return true;
        };
        // The endpoint of a peer behind NAT is learnt.
        found.endpoint = wanted.endpoint.and(found.endpoint);
        is_current && found != *wanted
    });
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
    Ok(Some(Change::step(line, &within, step)))
}
