//! The host's NAT, the hub of a fabric and the tenants' routers. They follow from the records of networks and hosts.

use std::path::Path;

use serde_json::{Value, json};

use super::object::{Diff, Object, Objects, Pruned, Topic, objects};
use crate::error::Result;
use crate::ops::attachment::check::Checker;
use crate::ops::{Context, router};
use crate::router::names;
use crate::spec::{NETNS_DIR, TenantName};
use crate::sys::netns::Netns;

pub(super) struct Nat;

/// It is there while a network needs it, or something is left of it.
pub(super) fn nat(ctx: &Context) -> Result<Objects> {
    let is_there = router::read(ctx)?.nat().is_needed() || router::nat_changes(ctx)?.is_some();
    Ok(objects(is_there.then_some(Ok(Nat))))
}

impl Object for Nat {
    fn label(&self) -> String {
        "NAT".into()
    }

    fn fields(&self) -> Value {
        json!({ "nat": true })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let changes = router::nat_changes(checker.ctx)?.unwrap_or_default();
        Ok(Diff::of(router::lines(&changes)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        router::repair_nat(ctx)
    }

    fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(router::commands(
            &router::nat_changes(ctx)?.unwrap_or_default(),
        ))
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        router::await_commands(ctx, None)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let nat = router::read(ctx).unwrap_or_default().nat();
        let bridges = Topic::links(nat.gateways.iter().map(|(_, bridge, _)| bridge));
        [bridges, vec![Topic::Firewall, Topic::Routing]].concat()
    }

    fn name(&self) -> Option<String> {
        Some("nat".into())
    }
}

pub(super) struct Hub;

pub(super) fn hub(ctx: &Context) -> Result<Objects> {
    Ok(objects(router::has_hub(ctx)?.then_some(Ok(Hub))))
}

impl Object for Hub {
    fn label(&self) -> String {
        "fabric".into()
    }

    fn fields(&self) -> Value {
        json!({ "fabric": true })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(router::lines(&router::hub_changes(checker.ctx)?)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        router::repair_hub(ctx)
    }

    fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(router::commands(&router::hub_changes(ctx)?))
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_routes().map(drop)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let file = ctx
            .store_id()
            .map(|store| Path::new(NETNS_DIR).join(names::hub(store)));
        let cookie = self.namespace(ctx).and_then(|netns| netns.cookie().ok());
        let own = file
            .map(Topic::File)
            .into_iter()
            .chain(cookie.map(Topic::Namespace));
        own.chain([Topic::Firewall]).collect()
    }

    fn name(&self) -> Option<String> {
        Some("fabric".into())
    }

    fn namespace(&self, ctx: &Context) -> Option<Netns> {
        router::open_hub(ctx).ok().flatten()
    }
}

pub(super) struct Router(pub TenantName);

/// Those that networks need, and those that are left without one.
pub(super) fn routers(ctx: &Context) -> Result<Objects> {
    let mut all = router::routers(ctx)?;
    all.extend(router::read(ctx)?.tenants.into_keys());
    Ok(objects(all.into_iter().map(Router).map(Ok)))
}

impl Object for Router {
    fn label(&self) -> String {
        format!("router of {}", self.0)
    }

    fn fields(&self) -> Value {
        json!({ "tenant": self.0 })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(router::lines(&router::router_changes(
            checker.ctx,
            &self.0,
        )?)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        router::repair_router(ctx, &self.0, false)
    }

    fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(router::commands(&router::router_changes(ctx, &self.0)?))
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        router::await_commands(ctx, Some(&self.0))
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let mut all = router_file(ctx, &self.0);
        let cookie = self.namespace(ctx).and_then(|netns| netns.cookie().ok());
        all.extend(
            cookie
                .into_iter()
                .flat_map(|it| [Topic::Namespace(it), Topic::FirewallOf(it)]),
        );
        let wanted = ctx
            .store_id()
            .and_then(|store| Ok(router::read(ctx)?.router(&self.0, store)));
        let Ok(Some(router)) = wanted else {
            return all;
        };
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

    fn name(&self) -> Option<String> {
        Some(self.0.to_string())
    }

    fn namespace(&self, ctx: &Context) -> Option<Netns> {
        router::open_router(ctx, &self.0).ok().flatten()
    }
}

/// The topic of a router that comes or goes.
pub(super) fn router_file(ctx: &Context, tenant: &TenantName) -> Vec<Topic> {
    let name = ctx.store_id().map(|store| names::netns(tenant, store));
    Vec::from_iter(name.map(|name| Topic::File(Path::new(NETNS_DIR).join(name))))
}

/// Removes the routers of tenants without networks.
pub(super) fn remove_routers(ctx: &Context, force: bool, pruned: &mut Pruned) -> Result<()> {
    for tenant in router::orphans(ctx)? {
        let done = router::repair_router(ctx, &tenant, force);
        let done = done.map_err(|error| error.while_doing(&format!("router of {tenant}")));
        pruned.note(
            format!("router of {tenant}: removed, it has no network"),
            done.map(|()| true),
        );
    }
    for tenant in router::routers(ctx)? {
        let what = format!("router of {tenant}: removed, it has no container here");
        pruned.note(what, router::remove_idle(ctx, &tenant));
    }
    Ok(())
}

pub(super) fn remove_nat(ctx: &Context, pruned: &mut Pruned) {
    pruned.note(
        "NAT: removed, no network needs it".into(),
        router::prune_nat(ctx),
    );
}
