//! The host's NAT, the hub of a fabric and the tenants' routers. They follow from the records of networks and hosts.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use crate::fabric_ports;
use crate::object::{Diff, Object, Objects, Pruned, Topic, objects};
use netpipe_attach::check::Checker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::File;
use netpipe_plan::router::names;
use netpipe_spec::{Exit, HOST_WORD, NETNS_DIR, TenantName};
use netpipe_sys::netns::Netns;
use netpipe_tenants::{Part, Scope, access, host_member, lookup, nat};

/// NAT is an object while a network needs it, or something is left of it. So is the host's part as a member.
pub(super) fn nat(ctx: &Context) -> Result<Objects> {
    let is_needed = lookup::networks(ctx)?.nat().is_needed();
    let is_there = is_needed || !netpipe_tenants::plan(ctx, &Part::Nat)?.is_empty();
    let is_member = !host_member::compare::records(ctx)?.is_empty()
        || !netpipe_tenants::plan(ctx, &Part::Member)?.is_empty();
    let all = [(is_there, Part::Nat), (is_member, Part::Member)].into_iter();
    let mut all = objects(all.filter_map(|(is_there, part)| is_there.then_some(Ok(part))));
    if is_needed {
        all.extend(fabric_ports::all(ctx)?);
    }
    Ok(all)
}

pub(super) fn hub(ctx: &Context) -> Result<Objects> {
    Ok(objects(lookup::has_hub(ctx)?.then_some(Ok(Part::Hub))))
}

/// The routers that networks need, and those that are left without a network.
pub(super) fn routers(ctx: &Context) -> Result<Objects> {
    let tenants = lookup::tenants(ctx)?.into_iter();
    Ok(objects(tenants.map(Part::Router).map(Ok)))
}

impl Object for Part {
    fn label(&self) -> String {
        match self {
            Self::Hub => "fabric".into(),
            Self::Nat => "NAT".into(),
            Self::Member => "host as a member".into(),
            Self::Router(tenant) => format!("router of {tenant}"),
        }
    }

    fn fields(&self) -> Value {
        match self {
            Self::Hub => json!({ "fabric": true }),
            Self::Nat => json!({ "nat": true }),
            Self::Member => json!({ "member": true }),
            Self::Router(tenant) => json!({ "tenant": tenant }),
        }
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(
            netpipe_tenants::plan_to(checker.ctx, self, checker.depth)?.lines(),
        ))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        netpipe_tenants::converge(ctx, Scope::Part(self)).map(drop)
    }

    fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(netpipe_tenants::plan(ctx, self)?.commands())
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        // Its links follow the MTU of their bridges.
        drop(ctx.lock_link_changes()?);
        netpipe_tenants::await_commands(ctx, self)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let cookie = self.namespace(ctx).and_then(|netns| netns.cookie().ok());
        match self {
            Self::Hub => {
                let name = ctx.store_id().map(names::hub).into_iter();
                let file = name.map(|name| Topic::File(Path::new(NETNS_DIR).join(name)));
                let key = File::WireguardKey.path(&ctx.state_dir);
                file.chain(cookie.map(Topic::Namespace))
                    .chain([Topic::Firewall, Topic::Routing])
                    .chain(key.exists().then_some(Topic::File(key)))
                    .collect()
            }
            Self::Nat => {
                let served = lookup::networks(ctx).unwrap_or_default();
                let nat = served.nat();
                let bridges = Topic::links(nat.gateways.iter().map(|(_, bridge, _)| bridge));
                let mut all = [bridges, vec![Topic::Firewall, Topic::Routing]].concat();
                all.extend(Topic::links(served.exits.values().filter_map(Exit::link)));
                if nat::engines::has_unknown_bridge(ctx).unwrap_or(true) {
                    all.push(Topic::BridgePorts);
                }
                // Its tunnels have no records.
                if ctx.has_switch() {
                    all.extend(Topic::switch(ctx.ovs_db()));
                }
                all
            }
            Self::Member => vec![Topic::Firewall, Topic::Routing],
            Self::Router(tenant) => router_topics(ctx, tenant, cookie),
        }
    }

    fn name(&self) -> Option<String> {
        Some(match self {
            Self::Hub => "fabric".into(),
            Self::Nat => "nat".into(),
            Self::Member => HOST_WORD.into(),
            Self::Router(tenant) => tenant.to_string(),
        })
    }

    fn namespace(&self, ctx: &Context) -> Option<Netns> {
        match self {
            Self::Hub => lookup::open_hub(ctx).ok()?,
            Self::Nat | Self::Member => None,
            Self::Router(tenant) => lookup::open_router(ctx, tenant).ok()?,
        }
    }
}

fn router_topics(ctx: &Context, tenant: &TenantName, cookie: Option<u64>) -> Vec<Topic> {
    let mut all = router_file(ctx, tenant);
    all.extend(cookie.map(Topic::Namespace));
    all.extend(cookie.map(Topic::FirewallOf));
    let wanted = ctx
        .store_id()
        .and_then(|store| Ok(lookup::networks(ctx)?.router(tenant, store)));
    let Ok(Some(router)) = wanted else {
        return all;
    };
    // `lan` and `host` follow the host's addresses.
    if access::has_table(ctx, tenant).unwrap_or(true) {
        all.push(Topic::Routes);
    }
    all.extend(Topic::links(router.uplink.iter().map(|pair| &pair.outside)));
    for leg in &router.legs {
        all.extend(Topic::links([&leg.bridge, &leg.pair.outside]));
        all.push(Topic::Firewall);
        if ctx.has_switch() {
            all.extend(Topic::switch(ctx.ovs_db()));
        }
    }
    all
}

/// The topic of a router that comes or goes.
pub(super) fn router_file(ctx: &Context, tenant: &TenantName) -> Vec<Topic> {
    let name = ctx.store_id().map(|store| names::netns(tenant, store));
    Vec::from_iter(name.map(|name| Topic::File(Path::new(NETNS_DIR).join(name))))
}

/// Removes the routers of tenants without networks, and in a fabric those without containers on this host.
pub(super) fn remove_routers(ctx: &Context, force: bool, pruned: &mut Pruned) -> Result<()> {
    // A port on every host keeps its tenant's router.
    fabric_ports::collect(ctx, pruned);
    let routers = lookup::routers(ctx)?;
    if routers.is_empty() {
        return Ok(());
    }
    let (mut with_network, mut is_certain) = (BTreeSet::new(), true);
    for (_, record) in ctx.registry()?.each_network()? {
        is_certain &= record.is_ok();
        with_network.extend(record.ok().and_then(|record| record.spec.tenant));
    }
    let served = lookup::networks(ctx)?;
    for tenant in &routers {
        let reason = if served.tenants.contains_key(tenant) {
            "it has no container here"
        } else if is_certain && !with_network.contains(tenant) {
            "it has no network"
        } else {
            // A record that cannot be read may be this tenant's network.
            continue;
        };
        let done = netpipe_tenants::converge(ctx, Scope::UnusedRouter { tenant, force });
        let done = done.map_err(|error| error.while_doing(&format!("router of {tenant}")));
        pruned.note(format!("router of {tenant}: removed, {reason}"), done);
    }
    Ok(())
}

pub(super) fn remove_nat(ctx: &Context, pruned: &mut Pruned) {
    let done = netpipe_tenants::converge(ctx, Scope::UnusedNat);
    pruned.note("NAT: removed, no network needs it".into(), done);
    if host_member::compare::records(ctx).is_ok_and(|all| all.is_empty()) {
        let done = netpipe_tenants::converge(ctx, Scope::Part(&Part::Member));
        pruned.note(
            "table netpipe-host: removed, the host is no member".into(),
            done,
        );
    }
}
