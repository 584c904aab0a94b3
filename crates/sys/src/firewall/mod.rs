//! One rule per bridge and family, so that Docker's firewall lets a bridge's own ports
//! talk to each other; and two for each route to another host's containers, so that it lets
//! their packets be forwarded.
//!
//! With br_netfilter, frames between two ports of a bridge pass through the filters of forwarded
//! packets, and Docker sets their policy to drop. netpipe undoes that policy, and nothing else:
//! where it drops, one rule at the end of FORWARD accepts traffic from the bridge to itself.
//! Packets that the administrator or Docker stops are stopped before. The rule carries the mark
//! `netpipe:<bridge>` as its comment, and only rules that are exactly this and carry it are ever
//! removed. The rules of a route accept what comes from its subnet or goes there, and carry
//! `netpipe:route:<subnet>`. Those of a subnet behind NAT name its link too, and carry
//! `netpipe:nat:<subnet>`.
//!
//! Rules of others that are appended later come behind netpipe's, and earlier netpipes put
//! theirs at the head of DOCKER-USER or FORWARD. If such a place keeps packets from a rule that
//! may stop them, the rule counts as missing, and [`add_all`] moves it to the end.
//!
//! Everything here acts on the network namespace of the calling thread, and blocks.
//!
//! - Both packet filters may be active at once ([`Backend`]); each then needs its rule.
//! - A rule of somebody else's that accepts the same traffic does not count: it may go
//!   when its owner likes.
//! - A drop policy outside the filter tables cannot be answered by a rule in them, and
//!   gets none. A [`Probe`] finds it, and all else that stops netpipe's traffic.

mod bridge;
mod counted;
mod expr;
mod helper;
mod legacy;
mod legacy_watch;
mod mentions;
mod nat;
mod nfchain;
mod nfsock;
mod nft;
mod others;
mod part;
mod probe;
mod query;
mod route;
mod rule;
mod set;
mod state;
mod table;
mod term;
mod uapi;

use std::collections::BTreeSet;

use crate::link::NfCall;
use netpipe_base::Result;
use nft::Nft;
use others::is_in_position;

pub use bridge::Bridge;
pub use counted::{Stopping, grown, stopping};
pub use helper::Helper;
pub use legacy_watch::LegacyWatch;
pub use mentions::{addresses, get_translated_ports};
pub use nat::NatFlow;
pub use part::Part;
pub use probe::{Cause, DOCKERS_TABLE, Flow, Hook, Obstacle, Probe, Scope, Service};
pub use route::{Direction, RouteRule, Subnet};
pub use rule::{Backend, BridgeRule, Chain, Family, Rule, Subject, Table};
pub use set::{Edit, Element, Set, Type, Value, Verdict};
pub use state::{FamilyState, Filter, ForwardState, Policy, Warning};
pub use table::{
    At, Counted, Difference, Layer, NftChain, NftRule, NftTable, OpenTable, OwnTable, Patch,
    Pieces, PortTable, SeenTable, docker_dns, remembering,
};
pub use term::{Connection, End, Field, Group, Mark, Term, Transport};

/// The rules that the bridge needs and does not have where they must be. Changes nothing.
///
/// `own` is what the bridge itself hands to the filters. Empty where br_netfilter is off for
/// it, which costs two reads of /proc.
pub fn needed(bridge: &str, own: NfCall) -> Result<Vec<BridgeRule>> {
    let mut missing = Vec::new();
    for family in Family::ALL {
        if !is_bridge_filtered(family, own)? {
            continue;
        }
        let subjects = || Ok(vec![Subject::Bridge(Bridge::new(bridge)?)]);
        let rules = forward_rules(family, subjects, true)?.into_iter();
        missing.extend(rules.filter_map(Rule::into_bridge_rule));
    }
    Ok(missing)
}

/// Whether br_netfilter hands this family's packets of a bridge with the setting `own` to the filters.
pub fn is_bridge_filtered(family: Family, own: NfCall) -> Result<bool> {
    Ok(state::bridge_netfilter(family)?.is_some_and(|all| all || family.is_called(own)))
}

/// Whether nf_tables has a table of somebody other than iptables and the engines. It costs one
/// question, however many chains there are.
pub fn has_other_tables() -> Result<bool> {
    const USUAL: [&str; 7] = [
        "filter",
        "nat",
        "mangle",
        "raw",
        "security",
        "netavark",
        "docker-bridges",
    ];
    let tables = Nft::open()?.ask("cannot list the nf_tables tables", nfchain::tables)?;
    let is_usual = |(family, name): &(&str, String)| {
        USUAL.contains(&name.as_str()) && (family.starts_with("ip") || name == "netavark")
    };
    Ok(!tables.iter().all(is_usual))
}

/// The rules that a route's subnet needs, whether it has them or not.
pub fn needed_for_route(subnet: Subnet) -> Result<Vec<RouteRule>> {
    rules_for_route(subnet, false)
}

/// The route's missing or misplaced rules.
pub fn missing_for_route(subnet: Subnet) -> Result<Vec<RouteRule>> {
    rules_for_route(subnet, true)
}

fn rules_for_route(subnet: Subnet, only_missing: bool) -> Result<Vec<RouteRule>> {
    let both = Direction::BOTH.map(|direction| Subject::Route(subnet, direction));
    let rules = forward_rules(subnet.family(), || Ok(both.to_vec()), only_missing)?.into_iter();
    Ok(rules.filter_map(Rule::into_route_rule).collect())
}

/// The missing or misplaced rules for these flows.
pub fn missing_for_nat(flows: &[NatFlow]) -> Result<Vec<Rule>> {
    let family = |flow: &NatFlow| Family::of(flow.subnet.ip());
    let subject = |flow: &NatFlow| {
        NatFlow::checked(&flow.link, flow.subnet, flow.direction).map(Subject::Nat)
    };
    let mut missing = BTreeSet::new();
    for used in BTreeSet::from_iter(flows.iter().map(family)) {
        let own = || flows.iter().filter(|flow| family(flow) == used);
        missing.extend(forward_rules(used, || own().map(subject).collect(), true)?);
    }
    Ok(missing.into_iter().collect())
}

/// A rule for each subject, in each filter of the family whose policy drops forwarded packets. Without such a
/// filter the subjects are not built, so a name that no rule could have is no error.
fn forward_rules(
    family: Family,
    subjects: impl Fn() -> Result<Vec<Subject>>,
    only_missing: bool,
) -> Result<Vec<Rule>> {
    let (mut nft, mut dropping) = (Nft::open()?, Vec::new());
    if nft.drops(family)? {
        dropping.push((Backend::Nft, nft.listed(family)?));
    }
    let legacy = legacy::snapshot(family)?.filter(|legacy| legacy.filter.drops());
    dropping.extend(legacy.map(|legacy| (Backend::Legacy, legacy.listed)));
    let mut rules = Vec::new();
    for (backend, listed) in dropping {
        for subject in subjects()? {
            if !(only_missing && is_in_position(&listed, &subject)) {
                rules.push(Rule::new(family, backend, Chain::Forward, subject));
            }
        }
    }
    Ok(rules)
}

/// Those of these rules for whose packets there is none of netpipe's yet, wherever it is: what
/// [`add_all`] adds, and does not only move.
pub fn new_among<R: Clone>(rules: &[R]) -> Result<Vec<R>>
where
    for<'r> Rule: From<&'r R>,
{
    let held = all_owned()?;
    let is_new = |rule: &&R| {
        let rule = Rule::from(*rule);
        !held.iter().any(|own| own.is_for_the_same(&rule))
    };
    Ok(rules.iter().filter(is_new).cloned().collect())
}

/// Puts each rule at the end of FORWARD, in the place of earlier ones for the same packets; does
/// nothing if there is one that keeps no rule of others from them.
///
/// On nf_tables the look and the change are one transaction. The legacy tables know none:
/// there the caller's lock on the bridge keeps two netpipes from adding one rule twice.
///
/// # Errors
/// The chain does not exist, or the kernel or `iptables-legacy` refuses; nothing changed.
pub fn add_all<'a, R>(rules: &'a [R]) -> Result<()>
where
    Rule: From<&'a R>,
{
    // One that is recorded may be an earlier netpipe's, for DOCKER-USER.
    let chain = Chain::Forward;
    let rules = rules.iter().map(|rule| Rule {
        chain,
        ..Rule::from(rule)
    });
    let rules: BTreeSet<_> = rules.collect();
    let (modern, legacy) = by_backend(&rules);
    if !modern.is_empty() {
        Nft::open()?.add(&modern)?;
    }
    legacy.into_iter().try_for_each(legacy::add)
}

/// Removes each rule that carries netpipe's mark, and copies of it, should a restored table
/// hold some. Success if the rule, its chain or its table is not there.
///
/// Those of nf_tables go in one transaction: both families' rules of a bridge cost no more than one.
/// After a deletion on nf_tables the kernel keeps the caller waiting, some 15 ms, when the
/// socket closes (`nft_rcv_nl_event`), as it does to `iptables -D`.
///
/// # Errors
/// The kernel or `iptables-legacy` refuses; the rule may still be there.
pub fn remove_all<'a, R>(rules: &'a [R]) -> Result<()>
where
    Rule: From<&'a R>,
{
    let rules: BTreeSet<_> = rules.iter().map(Rule::from).collect();
    let (modern, legacy) = by_backend(&rules);
    let mut outcome = Ok(());
    if !modern.is_empty() {
        outcome = Nft::open().and_then(|mut nft| nft.remove(&modern));
    }
    for rule in legacy {
        let removed = legacy::remove(rule);
        outcome = outcome.and(removed);
    }
    outcome
}

fn by_backend(rules: &BTreeSet<Rule>) -> (Vec<&Rule>, Vec<&Rule>) {
    rules.iter().partition(|rule| rule.backend == Backend::Nft)
}

fn all_owned() -> Result<BTreeSet<Rule>> {
    let mut found = BTreeSet::new();
    let mut nft = Nft::open()?;
    for family in Family::ALL {
        found.extend(nft.owned(family)?);
        found.extend(legacy::owned(family)?);
    }
    Ok(found)
}

/// Every rule of netpipe's for bridges in this network namespace, or those of one bridge;
/// each once.
pub fn owned(bridge: Option<&str>) -> Result<Vec<BridgeRule>> {
    let rules = all_owned()?.into_iter().filter_map(Rule::into_bridge_rule);
    let wanted = |rule: &BridgeRule| bridge.is_none_or(|name| rule.bridge.as_str() == name);
    Ok(rules.filter(wanted).collect())
}

/// Every rule of netpipe's for subnets behind NAT in this network namespace; each once.
pub fn owned_for_nat() -> Result<Vec<Rule>> {
    let rules = all_owned()?.into_iter();
    Ok(rules
        .filter(|rule| matches!(rule.subject, Subject::Nat(_)))
        .collect())
}

/// Every rule of netpipe's for routes in this network namespace, or those of one subnet;
/// each once.
pub fn owned_for_routes(subnet: Option<Subnet>) -> Result<Vec<RouteRule>> {
    let rules = all_owned()?.into_iter().filter_map(Rule::into_route_rule);
    let wanted = |rule: &RouteRule| subnet.is_none_or(|wanted| rule.subnet == wanted);
    Ok(rules.filter(wanted).collect())
}
