//! Compares the hub, and the host's rules for the transport, with the wanted ones.

use super::peers;
use super::wanted::Hub;
use crate::change::{Change, Plan};
use crate::inside::{self, Comparison};
use crate::services::readiness;
use crate::{lookup, mesh, transport};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::{Tunnel, names};
use netpipe_plan::{RouterStep, Step, Within};
use netpipe_resolve::router::{Contents, OpenRouter};
use netpipe_spec::{IfName, Transport};
use netpipe_sys::netns::Netns;
use netpipe_sys::{netns_file, sysctl};

/// Makes the hub as it should be. Returns whether anything changed.
pub(crate) fn run(ctx: &Context) -> Result<bool> {
    let changes = plan(ctx)?;
    if changes.is_empty() {
        return Ok(false);
    }
    peers::restore_key(ctx)?;
    let changed = Plan::from(changes).run(ctx, None)?;
    peers::publish_key(ctx).map(|()| changed)
}

/// The changes that the hub needs, in order. Without a fabric, what is left of it goes.
pub(crate) fn plan(ctx: &Context) -> Result<Vec<Change>> {
    let name = names::hub(ctx.store_id()?);
    let mut open = OpenRouter::open(&name)?;
    let there = open.as_mut().map(OpenRouter::contents).transpose()?;
    let there = there.unwrap_or_default();
    let Some(overlay) = ctx.overlay() else {
        return removal(ctx, name, &there);
    };
    let known = mesh::read(ctx, &[])?;
    let is_current = known.is_current;
    let mut hub = super::wanted::hub(&overlay, &known.mesh.hosts, ctx.store_id()?);
    // A host that is ready stays so until its next boot, so most plans read no attachment.
    if (open.as_ref()).map_or(Ok(true), |open| is_withheld(&open.netns))? {
        hub.set_ready(readiness::is_ready(ctx)?);
    }
    // The namespace is the sign that there may be a table, and the table guards what the rest opens.
    let mut changes = Vec::from_iter(open.is_none().then(|| inside::namespace(&name)));
    changes.extend(transport::compare::table(
        ctx,
        &known.mesh.hosts,
        is_current,
    )?);
    if is_current {
        changes.extend(surplus(&name, &there, &hub.tunnels));
    }
    let netns = open.as_ref().map(|open| &open.netns);
    let mut comparison = Comparison::new(&name, hub.items.clone(), netns, &there)?;
    let mut rest = comparison.settings();
    rest.extend(comparison.tunnels(&hub.tunnels, &there));
    if overlay.transport == Transport::Wireguard {
        let kept = netns.filter(|_| !comparison.new.contains(&names::wireguard()));
        rest.extend(peers::plan(ctx, &overlay, &hub, kept, &known)?);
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
    all.extend(transport::compare::removal(ctx)?);
    let last = Change::new(
        "this host is in no fabric".into(),
        vec![Step::DelNetns { name }],
    );
    Ok(all.into_iter().map(Change::silent).chain([last]).collect())
}

/// Whether a hub tells other hosts that this one is not ready.
pub fn is_withheld(hub: &Netns) -> Result<bool> {
    let ttl = hub.run(|| sysctl::get("net/ipv4/ip_default_ttl"))?;
    Ok(ttl.and_then(|ttl| ttl.parse().ok()) == Some(Hub::TTL_NOT_READY))
}
