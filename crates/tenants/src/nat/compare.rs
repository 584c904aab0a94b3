//! Compares the host's part with the wanted one: its table, FORWARD's policy, forwarding, exits, and the
//! gateways on bridges.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::engines::BridgeGuard;
use super::{forwarding, policy, tunnels, uplinks};
use crate::change::{Change, Plan};
use crate::ports::every_host::Share;
use crate::router::leg;
use crate::rules::{NAT_TABLE, table_owner};
use crate::served::Networks;
use crate::served::nat::Nat;
use crate::{exit, lookup, tables};
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_host::bridge::addresses;
use netpipe_host::lent::Lent;
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_plan::kind::bridge::is_ours;
use netpipe_plan::router::{Forward, Item};
use netpipe_plan::{RouterStep, Side, Step, Within};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::{Difference, Element, NftTable, SeenTable};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, sysctl};

fn is_localnet(key: &str) -> bool {
    key.ends_with("/route_localnet")
}

/// The bridges that need to take answers for 127.0.0.1. That opens the host's loopback to them but for a rule,
/// so it lasts only while they have such a port.
fn localnet(nat: &Nat, forwards: &BTreeSet<Forward>) -> BTreeMap<String, IfName> {
    let local = forwards.iter().filter(|forward| {
        forward.to.is_ipv4() && forward.address.is_none_or(|own| own.is_loopback())
    });
    let leads_to = |subnet: &IpNetwork| local.clone().any(|port| subnet.contains(port.to.ip()));
    let bridges = nat.gateways.iter().filter(|(.., subnet)| leads_to(subnet));
    bridges
        .map(|(_, link, _)| (format!("net/ipv4/conf/{link}/route_localnet"), link.clone()))
        .collect()
}

/// The changes that the host needs. Without `ports` it reads no attachment and no tunnel, and only tells whether any are
/// needed. NAT stays while there are routers, even without records.
pub(crate) fn plan(ctx: &Context, served: &Networks, ports: bool) -> Result<Plan> {
    let (nat, before) = (served.nat(), Lent::read(ctx)?);
    let is_needed = nat.is_needed();
    // A host without NAT may lack the right to read tables.
    let mut there = match tables::read(NAT_TABLE, ports) {
        Err(_) if !is_needed && before.is_none() => None,
        there => there?,
    };
    if !is_needed && there.is_none() && before.is_none() {
        return Ok(Plan::default());
    }
    let owner = table_owner(ctx.store_id()?);
    let is_others = there.take_if(|found| found.is_foreign(&owner)).is_some();
    if is_others && is_needed {
        return Err(tables::taken(
            NAT_TABLE,
            "has tenants or NAT on this host, in",
        ));
    }
    let is_orphan = |tenant| !served.tenants.contains_key(&tenant);
    if !is_needed && lookup::routers(ctx)?.into_iter().any(is_orphan) {
        return Ok(Plan::default());
    }
    let forwards = ports.then(|| all_ports(ctx, served, there.as_ref()));
    let forwards = forwards.transpose()?;
    let mut lent = before.clone().map_or_else(|| Lent::empty(ctx), Ok)?;
    let mut host = ctx.host_netlink()?;
    let (mut rest, failed) = gateways(ctx, &mut host, &nat, &mut lent)?;
    let mut needed = forwarding::needed(&mut host, &nat, before.as_ref())?;
    needed.extend(forwards.iter().flat_map(|all| localnet(&nat, all)));
    let exits = (!is_others).then(|| exit::compare::plan(ctx, served, &nat, ports));
    let exits = exits.transpose()?.unwrap_or_default();
    needed.extend(exits.switches);
    needed.retain(|_, link| !failed.contains(link));
    rest.extend(forwarding::switches(ctx, &needed, &mut lent, |key| {
        ports || !is_localnet(key)
    })?);
    if ports {
        rest.extend(forwarding::uplink_switches(served));
        rest.extend(uplinks::missing_routes(ctx, served)?);
    }
    rest.extend(forwarding::global_ipv6(ctx, &mut host, &nat, &mut lent)?);
    let lent_before = before.iter().flat_map(|note| &note.addresses);
    let mut left = BTreeSet::from_iter(lent_before.map(|(link, _)| link));
    left.retain(|link| !nat.has_gateway_on(link));
    for link in left {
        rest.push(Change::new(String::new(), leg::leave_bridge(ctx, &mut host, link)?).silent());
    }
    if !is_others {
        rest.extend(policy::rules(&nat)?);
    }
    if uplinks::is_due(ctx, served) {
        let line = "the range of the tenants' addresses on the host is not chosen";
        rest.push(Change::new(line.into(), Vec::new()));
    }
    rest.extend(exits.routing);
    // The tables guard what the rest opens.
    let mut changes = exits.guards;
    if is_needed {
        let bridges = match there.as_ref().filter(|_| !ports) {
            Some(found) => BridgeGuard::of_table(found),
            None => BridgeGuard::read(ctx, &nat, before.as_ref())?,
        };
        let mut table = table(ctx, &nat, &lent, &forwards.unwrap_or_default(), &bridges)?;
        if ports {
            table.elements.extend(of_tunnels(ctx, there.as_ref())?);
        }
        changes.extend(change(&nat, there, table));
    } else {
        rest.extend(there.map(|found| tables::removal(NAT_TABLE, found, "no network")));
    }
    changes.extend(rest);
    let stays = is_needed || !lent.switches.is_empty() || !lent.ipv6.is_empty();
    let lent = [before, stays.then_some(lent)];
    Ok(Plan { changes, lent })
}

/// The ports of the host's attachments, and those on every host.
fn all_ports(
    ctx: &Context,
    served: &Networks,
    there: Option<&SeenTable>,
) -> Result<BTreeSet<Forward>> {
    let published = ctx.registry()?.published()?;
    let mut all = served.forwards(&published).host;
    all.extend(Share::new(ctx, served, &published, there)?.forwards);
    Ok(all)
}

/// Only the changes that published ports need. They touch no bridge, so they need no lock of one.
pub(crate) fn plan_ports(
    ctx: &Context,
    served: &Networks,
    published: &[AttachmentRecord],
    mut forwards: BTreeSet<Forward>,
) -> Result<Plan> {
    let (nat, before) = (served.nat(), Lent::read(ctx)?);
    let Some(mut lent) = before.clone().filter(|_| nat.is_needed()) else {
        return Ok(Plan::default());
    };
    let mut needed = localnet(&nat, &forwards);
    needed.retain(|key, _| sysctl::get(key).is_some());
    let switches = forwarding::switches(ctx, &needed, &mut lent, is_localnet)?;
    let there = tables::read(NAT_TABLE, true)?;
    forwards.extend(Share::new(ctx, served, published, there.as_ref())?.forwards);
    let with = |bridges| table(ctx, &nat, &lent, &forwards, &bridges);
    let kept = there.as_ref().map(BridgeGuard::of_table);
    let mut table = with(kept.unwrap_or_default())?;
    // A container's start reads the tunnels and bridges only if it has to write the table anew.
    let is_intact = |found: &&SeenTable| found.difference(&table) != Some(Difference::Definition);
    let guarded = match there.as_ref().filter(is_intact) {
        Some(found) => guarded(found).collect(),
        None => {
            table = with(BridgeGuard::read(ctx, &nat, before.as_ref())?)?;
            of_tunnels(ctx, there.as_ref())?
        }
    };
    table.elements.extend(guarded);
    let first = change(&nat, there, table);
    Ok(Plan {
        changes: first.into_iter().chain(switches).collect(),
        lent: [before, Some(lent)],
    })
}

/// Only the change of the table that the recorded tunnels need. It touches no bridge either.
pub(crate) fn plan_tunnel_guards(ctx: &Context) -> Result<Plan> {
    let served = lookup::networks(ctx)?;
    let nat = served.nat();
    let owner = table_owner(ctx.store_id()?);
    // A missing table translates nothing, and returns with all its elements.
    let found =
        tables::read(NAT_TABLE, true)?.filter(|found| nat.is_needed() && !found.is_foreign(&owner));
    let Some((found, lent)) = found.zip(Lent::read(ctx)?) else {
        return Ok(Plan::default());
    };

    let forwards = all_ports(ctx, &served, Some(&found))?;
    let bridges = BridgeGuard::read(ctx, &nat, Some(&lent))?;
    let mut table = table(ctx, &nat, &lent, &forwards, &bridges)?;
    table.elements.extend(of_tunnels(ctx, Some(&found))?);
    Ok(Plan::from(Vec::from_iter(change(&nat, Some(found), table))))
}

fn table(
    ctx: &Context,
    nat: &Nat,
    lent: &Lent,
    forwards: &BTreeSet<Forward>,
    bridges: &BridgeGuard,
) -> Result<NftTable> {
    let mut table = nat.table(
        ctx.store_id()?,
        &forwarding::opened(ctx, nat, lent)?,
        bridges,
    );
    table.elements.extend(forwards.iter().map(Forward::element));
    Ok(table)
}

fn change(nat: &Nat, found: Option<SeenTable>, table: NftTable) -> Option<Change> {
    let translated = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
    tables::change(&Within::Host, found, table, translated)
}

fn guarded(found: &SeenTable) -> impl Iterator<Item = Element> {
    found
        .elements
        .iter()
        .filter(|it| tunnels::is_element(it))
        .cloned()
}

/// The elements for the host's tunnels. While Open vSwitch does not answer, those that the table has stay.
fn of_tunnels(ctx: &Context, found: Option<&SeenTable>) -> Result<Vec<Element>> {
    let mut all = Vec::new();
    for record in ctx
        .registry()?
        .tunnels()?
        .iter()
        .flat_map(TunnelRecord::with_replaced)
    {
        all.extend(tunnels::elements(&record.encap, &record.peers));
    }
    match ovs_tunnel::list(ctx) {
        Ok(ports) => {
            let own = ports.iter().filter(|port| port.owned);
            all.extend(own.flat_map(|port| tunnels::elements(&port.encap, &[])));
        }
        Err(_) => all.extend(found.into_iter().flat_map(guarded)),
    }
    Ok(all)
}

fn held(host: &mut NetlinkSocket, name: &IfName) -> Result<Vec<IpNetwork>> {
    let Some(link) = links::find(host, name)? else {
        return Ok(Vec::new());
    };
    let held = addr::get(host, link.index)
        .or_failed(|| format!("cannot read the addresses of `{name}`"))?;
    Ok(held.iter().map(|address| address.ip).collect())
}

/// Gives bridges their gateways, and takes back those that were lent. Also returns the bridges that cannot be
/// had.
fn gateways(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &Nat,
    lent: &mut Lent,
) -> Result<(Vec<Change>, BTreeSet<IfName>)> {
    let (mut changes, mut failed) = (Vec::new(), BTreeSet::new());
    let wanted = BTreeSet::from_iter(nat.gateways.iter().map(|(_, link, ip)| (link, ip)));
    let is_over = |(link, ip): &(IfName, IpNetwork)| !wanted.contains(&(link, ip));
    for (link, ip) in lent.addresses.extract_if(.., is_over) {
        let held = held(host, &link)?;
        if held.contains(&ip) {
            let line = format!("no network needs address {ip} of `{link}`");
            changes.push(Change::new(line, addresses::removal(&link, &held, &[ip])));
        }
    }
    let mut prepared = leg::Prepared::new();
    for (network, link, ip) in &nat.gateways {
        let found = leg::bridge(ctx, host, link, &mut prepared);
        let is_own = found
            .as_ref()
            .is_ok_and(|(found, _)| found.link().is_none_or(is_ours));
        let mut steps = found.map(|(_, steps)| steps);
        if let Ok(steps) = &mut steps
            && !held(host, link)?.contains(ip)
        {
            let off = format!("net/ipv6/conf/{link}/disable_ipv6");
            let now =
                || sysctl::get(&off).or_else(|| sysctl::get("net/ipv6/conf/default/disable_ipv6"));
            if is_own && ip.is_ipv6() && now().is_some_and(|now| now != "0") {
                steps.push(Step::set(Side::Host, Sysctl::new(off, "0"), "1"));
            }
            steps.push(Within::Host.step(RouterStep::Add(Item::Address(link.clone(), *ip))));
            lent.addresses.insert((link.clone(), *ip));
        }
        failed.extend(steps.is_err().then(|| link.clone()));
        let line = format!("the gateway {ip} of network `{network}` is not up on `{link}`");
        changes.extend(Change::for_network(network, line, steps));
    }
    Ok((changes, failed))
}
