//! Compares the host's table, routing rules and routes for the tenants' exits with the wanted ones.

use std::collections::{BTreeMap, BTreeSet};

use super::wanted::{HostState, Outbound, TABLE};
use crate::change::Change;
use crate::served::Networks;
use crate::served::nat::Nat;
use crate::{exit, tables};
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_host::firewall::anybody;
use netpipe_plan::router::{names, uplinks};
use netpipe_plan::{ExitStep, RouterStep, Within};
use netpipe_spec::{Exit, IfName};
use netpipe_sys::firewall::Element;
use netpipe_sys::policy::{self, TableRoute};
use netpipe_sys::{exit_rule, link, way};

/// Reads the facts that the exits depend on, and the routes of their own tables.
pub(crate) fn read(ctx: &Context, served: &Networks) -> Result<(HostState, Vec<TableRoute>)> {
    let mut host = ctx.host_netlink()?;
    let (mut routes, others) =
        policy::list(&mut host).or_failed(|| "cannot read the host's routes".into())?;
    let (own, others): (Vec<_>, Vec<_>) = others
        .routes
        .into_iter()
        .partition(|it| exit::wanted::is_table(it.table));
    if served.exits.is_empty() {
        return Ok((HostState::default(), own));
    }
    routes.extend(others.into_iter().map(|it| it.route));
    let usual = [false, true].map(|ipv6| Some(way::get(&mut host, anybody(ipv6), None).ok()?.link));
    let (addresses, mut found) = (links::outer_addresses(&mut host)?, Vec::new());
    for name in BTreeSet::from_iter(served.exits.values().filter_map(Exit::link)) {
        found.extend(links::find(&mut host, name)?);
    }
    let named = BTreeSet::from_iter(served.exits.values().flat_map(Exit::addresses));
    let holders = addresses.iter().filter(|it| named.contains(&it.ip.ip()));
    for index in BTreeSet::from_iter(holders.map(|it| it.link)) {
        let link = link::get_by_index(&mut host, index);
        found.extend(link.or_failed(|| "cannot look up the host's links".into())?);
    }
    let state = HostState {
        links: found,
        addresses,
        routes,
        usual,
    };
    Ok((state, own))
}

/// The ways of all tenants with an exit, as this host is now.
pub fn outbound(ctx: &Context, served: &Networks) -> Result<Vec<Outbound>> {
    if served.exits.is_empty() {
        return Ok(Vec::new());
    }
    Ok(served.outbound(&read(ctx, served)?.0))
}

/// The exits' share of NAT's plan.
#[derive(Default)]
pub(crate) struct Share {
    /// The changes of the table, which come before all that forwards.
    pub guards: Vec<Change>,
    /// The sysctls that have to be 1, each with its link.
    pub switches: BTreeMap<String, IfName>,
    pub routing: Vec<Change>,
}

/// A host without exits looks for leftover routing only in a `whole` comparison.
pub(crate) fn plan(ctx: &Context, served: &Networks, nat: &Nat, is_whole: bool) -> Result<Share> {
    let found = tables::read(TABLE, true)?;
    if served.exits.is_empty() && found.is_none() && !is_whole {
        return Ok(Share::default());
    }
    let (state, routes) = read(ctx, served)?;
    let all = served.outbound(&state);
    let before = found
        .as_ref()
        .map_or_else(BTreeSet::new, |it| it.elements.clone());
    let (change, after) = if all.is_empty() {
        let removal = found.map(|found| tables::removal(TABLE, found, "no exit"));
        (removal, BTreeSet::new())
    } else {
        let table = exit::wanted::table(&all, nat, ctx.store_id()?);
        let after = table.elements.clone();
        let change = tables::change(&Within::Host, found, table, Vec::new());
        (change, after)
    };
    let stale = forget(served, &all, &(&before ^ &after));
    // Without it, `rp_filter` looks up the way back of the exit's packets in the main table.
    let switch = |link: &IfName| (format!("net/ipv4/conf/{link}/src_valid_mark"), link.clone());
    let bound = all
        .iter()
        .filter(|it| it.address.is_ipv4())
        .filter_map(Outbound::bound);
    let mut routing = route_changes(&all, &routes);
    routing.extend(rule_changes(ctx, &all)?);
    Ok(Share {
        guards: change.into_iter().chain(stale).collect(),
        switches: bound.map(|it| switch(&it.link)).collect(),
        routing,
    })
}

fn change(line: String, step: ExitStep) -> Change {
    Change::step(line, &Within::Host, RouterStep::Exit(step))
}

/// Ends the outbound connections of the tenants whose elements have `changed`. They would keep their earlier source
/// address, and the table would drop a flow of UDP for as long as its client sends.
fn forget(served: &Networks, all: &[Outbound], changed: &BTreeSet<Element>) -> Option<Change> {
    let changed = BTreeSet::from_iter(changed.iter().filter_map(exit::wanted::uplink_of));
    let mut sources = BTreeMap::new();
    let numbers = served.tenants.values().copied();
    for number in numbers.filter(|it| changed.contains(names::uplink(*it).as_str())) {
        for address in [false, true].map(|ipv6| served.uplinks.address(number, ipv6)) {
            let own = all.iter().find(|it| it.address == address);
            let source = own.and_then(|it| Some(it.way.as_ref().ok()?.source));
            sources.insert(address, source);
            sources.extend(uplinks::link_local_of(address).map(|earlier| (earlier, None)));
        }
    }
    (!sources.is_empty()).then(|| change(String::new(), ExitStep::Forget(sources)).silent())
}

fn route_changes(all: &[Outbound], there: &[TableRoute]) -> Vec<Change> {
    let key = |TableRoute { table, route }: &TableRoute| {
        (*table, route.destination, route.gateway, route.link)
    };
    let wanted = BTreeSet::from_iter(all.iter().flat_map(Outbound::routes).map(|it| key(&it)));
    let mut changes = Vec::new();
    for surplus in there.iter().filter(|it| !wanted.contains(&key(it))) {
        let line = format!(
            "no exit needs route `{}` of table {}",
            surplus.route, surplus.table
        );
        changes.push(change(line, ExitStep::DelRoute(surplus.clone())));
    }
    let there = BTreeSet::from_iter(there.iter().map(key));
    for (tenant, bound) in all.iter().filter_map(|it| Some((it, it.bound()?))) {
        for missing in tenant.routes().filter(|it| !there.contains(&key(it))) {
            let line = format!(
                "the exit of tenant `{}` does not have route `{}`",
                tenant.tenant, missing.route
            );
            let step = ExitStep::AddRoute(missing, bound.link.to_string());
            changes.push(change(line, step));
        }
    }
    changes
}

/// A rule that moves is added before its old copy is deleted.
fn rule_changes(ctx: &Context, all: &[Outbound]) -> Result<Vec<Change>> {
    let (mut host, cannot) = (ctx.host_netlink()?, || {
        "cannot read the routing rules".to_owned()
    });
    let mut surplus = BTreeSet::from_iter(exit_rule::list(&mut host).or_failed(cannot)?);
    let others = (!all.is_empty()).then(|| policy::selectors(&mut host));
    let others = others.transpose().or_failed(cannot)?.unwrap_or_default();
    let mut changes = Vec::new();
    for tenant in all {
        for rule in tenant.rules(&others) {
            if !surplus.remove(&rule) {
                let line = format!(
                    "the exit of tenant `{}` does not have the routing rule `{rule}`",
                    tenant.tenant
                );
                changes.push(change(line, ExitStep::AddRule(rule)));
            }
        }
    }
    for rule in surplus {
        let line = format!("no exit needs the routing rule `{rule}`");
        changes.push(change(line, ExitStep::DelRule(rule)));
    }
    Ok(changes)
}
