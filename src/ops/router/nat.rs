//! Compares the host's part with the wanted one: its table, FORWARD's policy, forwarding, and the gateways
//! on bridges.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::change::{self, Change};
use super::{forwarding, leg, tables};
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::host::bridge::addresses;
use crate::ops::host::lent::Lent;
use crate::plan::kind::bridge::is_ours;
use crate::plan::{RouterStep, Side, Step, Within};
use crate::router::{Item, NAT_TABLE, Nat, Networks};
use crate::spec::{IfName, NetworkName, Sysctl, TenantName};
use crate::sys::firewall::{self, Forward, Subject};
use crate::sys::netlink::NetlinkSocket;
use crate::sys::{addr, sysctl};

#[derive(Default)]
pub(super) struct Plan {
    pub changes: Vec<Change>,
    /// The note before the changes, and after them.
    lent: [Option<Lent>; 2],
}

impl Plan {
    pub(super) fn is_done(&self) -> bool {
        self.changes.is_empty() && self.lent[0] == self.lent[1]
    }

    /// The note lists a thing from before it is made until after it is gone.
    pub(super) fn run(self, ctx: &Context, focus: Option<&[NetworkName]>) -> Result<()> {
        let [before, after] = self.lent;
        let both = match (&before, &after) {
            (Some(before), Some(after)) => Some(before.and(after)),
            _ => before.clone().or_else(|| after.clone()),
        };
        if both != before {
            Lent::write(ctx, both.as_ref())?;
        }
        change::run(ctx, self.changes, focus)?;
        match after == both {
            true => Ok(()),
            false => Lent::write(ctx, after.as_ref()),
        }
    }
}

fn is_localnet(key: &str) -> bool {
    key.ends_with("/route_localnet")
}

/// The bridges that need to take answers for 127.0.0.1. That opens the host's loopback to them but for a rule,
/// so it lasts only while they have such a port.
fn localnet(nat: &Nat, forwards: &BTreeSet<Forward>) -> BTreeMap<String, IfName> {
    let is_local =
        |one: &&Forward| one.to.is_ipv4() && one.address.is_none_or(|own| own.is_loopback());
    let leads_to = |subnet: &IpNetwork| {
        forwards
            .iter()
            .filter(is_local)
            .any(|one| subnet.contains(one.to.ip()))
    };
    let bridges = nat.gateways.iter().filter(|(.., subnet)| leads_to(subnet));
    bridges
        .map(|(_, link, _)| (format!("net/ipv4/conf/{link}/route_localnet"), link.clone()))
        .collect()
}

/// The changes that the host needs. Without `ports` it reads no attachment, and only tells whether any are
/// needed. NAT stays while there are `routers`, even without records.
pub(super) fn plan(
    ctx: &Context,
    fabric: &Networks,
    ports: bool,
    routers: impl Fn() -> Result<BTreeSet<TenantName>>,
) -> Result<Plan> {
    let (nat, before) = (fabric.nat(), Lent::read(ctx)?);
    let is_needed = nat.is_needed();
    // A host without NAT may lack the right to read tables.
    let mut there = match tables::read(NAT_TABLE, ports) {
        Err(_) if !is_needed && before.is_none() => None,
        there => there?,
    };
    if !is_needed && there.is_none() && before.is_none() {
        return Ok(Plan::default());
    }
    let store = ctx.store_id()?;
    let owner = nat.table(store, &BTreeSet::new()).owner;
    let is_others = there
        .as_ref()
        .is_some_and(|(found, _)| found.owner.as_ref().is_some_and(|it| *it != owner));
    if is_others && is_needed {
        return Err(Error::conflict(format!(
            "another state directory has tenants or NAT on this host, in the nftables table `{NAT_TABLE}`"
        ))
        .hint(format!("use that one; if it is gone: nft delete table inet {NAT_TABLE}")));
    }
    there = there.filter(|_| !is_others);
    if !is_needed
        && routers()?
            .iter()
            .any(|one| !fabric.tenants.contains_key(one))
    {
        return Ok(Plan::default());
    }
    let forwards = ports.then(|| tables::published(ctx)).transpose()?;
    let forwards = forwards.map(|all| fabric.forwards(&all).host);
    let mut lent = before.clone().map_or_else(|| Lent::empty(ctx), Ok)?;
    let mut host = ctx.host_netlink()?;
    let (mut rest, failed) = gateways(ctx, &mut host, &nat, &mut lent)?;
    let mut needed = forwarding::needed(&mut host, &nat, before.as_ref())?;
    needed.extend(forwards.iter().flat_map(|all| localnet(&nat, all)));
    needed.retain(|_, link| !failed.contains(link));
    rest.extend(forwarding::switches(ctx, &needed, &mut lent, |key| {
        ports || !is_localnet(key)
    })?);
    if ports {
        rest.extend(forwarding::of_uplinks(fabric));
    }
    rest.extend(forwarding::global_ipv6(ctx, &mut host, &nat, &mut lent)?);
    let mut left: BTreeSet<_> = before
        .iter()
        .flat_map(|it| &it.addresses)
        .map(|(link, _)| link)
        .collect();
    left.retain(|link| !nat.gateways.iter().any(|(_, bridge, _)| bridge == *link));
    for link in left {
        rest.push(Change::new(String::new(), leg::leave_bridge(ctx, &mut host, link)?).silent());
    }
    if !is_others {
        rest.extend(rules(&nat)?);
    }
    // The table guards what the rest opens.
    let changes = if is_needed {
        let table = nat.table(store, &forwarding::opened(ctx, &nat, &lent)?);
        let translated = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
        let first = tables::change(&Within::Host, there, (table, forwards), translated);
        first.into_iter().chain(rest).collect()
    } else {
        rest.extend(there.map(|(_, before)| {
            let step = Within::Host.step(RouterStep::DelTable {
                name: NAT_TABLE,
                before,
            });
            Change::new(
                format!("no network needs the nftables table `{NAT_TABLE}`"),
                vec![step],
            )
        }));
        rest
    };
    let stays = is_needed || !lent.switches.is_empty() || !lent.ipv6.is_empty();
    let lent = [before, stays.then_some(lent)];
    Ok(Plan { changes, lent })
}

/// Only the changes that published ports need. They touch no bridge, so they need no lock of one.
pub(super) fn of_ports(
    ctx: &Context,
    fabric: &Networks,
    forwards: BTreeSet<Forward>,
) -> Result<Plan> {
    let (nat, before) = (fabric.nat(), Lent::read(ctx)?);
    let Some(mut lent) = before.clone().filter(|_| nat.is_needed()) else {
        return Ok(Plan::default());
    };
    let mut needed = localnet(&nat, &forwards);
    needed.retain(|key, _| sysctl::get(key).is_some());
    let switches = forwarding::switches(ctx, &needed, &mut lent, is_localnet)?;
    let table = nat.table(ctx.store_id()?, &forwarding::opened(ctx, &nat, &lent)?);
    let translated = nat.sources.iter().map(|(_, subnet)| *subnet).collect();
    let there = tables::read(NAT_TABLE, true)?;
    let first = tables::change(&Within::Host, there, (table, Some(forwards)), translated);
    Ok(Plan {
        changes: first.into_iter().chain(switches).collect(),
        lent: [before, Some(lent)],
    })
}

/// The rules by which NAT's packets pass the policy of iptables' FORWARD.
fn rules(nat: &Nat) -> Result<Vec<Change>> {
    let flows = nat.flows();
    let mut changes = Vec::new();
    let missing = firewall::missing_for_nat(&flows)?;
    if let Some(first) = missing.first() {
        let line = format!("a firewall rule is missing: {first}");
        changes.push(Change::new(
            line,
            vec![Within::Host.step(RouterStep::AddRules(missing))],
        ));
    }
    let mut surplus = firewall::owned_for_nat()?;
    surplus.retain(|rule| !matches!(&rule.subject, Subject::Nat(flow) if flows.contains(flow)));
    if let Some(first) = surplus.first() {
        let line = format!("no network needs a firewall rule: {first}");
        changes.push(Change::new(
            line,
            vec![Within::Host.step(RouterStep::DelRules(surplus))],
        ));
    }
    Ok(changes)
}

fn held(host: &mut NetlinkSocket, name: &IfName) -> Result<Vec<IpNetwork>> {
    let Some(link) = links::find(host, name)? else {
        return Ok(Vec::new());
    };
    let held = addr::get(host, link.index)
        .or_failed(|| format!("cannot read the addresses of `{name}`"))?;
    Ok(held.iter().map(|one| one.ip).collect())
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
    let is_over = |(link, ip): &(IfName, IpNetwork)| {
        !nat.gateways
            .iter()
            .any(|one| (&one.1, &one.2) == (link, ip))
    };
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
        let line = match &steps {
            Ok(steps) if steps.is_empty() => continue,
            Ok(_) => format!("the gateway {ip} of network `{network}` is not up on `{link}`"),
            Err(error) => format!("network `{network}`: {error}"),
        };
        failed.extend(steps.is_err().then(|| link.clone()));
        let (line, network) = (Some(line), Some(network.clone()));
        changes.push(Change {
            line,
            network,
            steps,
        });
    }
    Ok((changes, failed))
}
