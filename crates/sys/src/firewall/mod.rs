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
//! may stop them, the rule counts as missing, and [`ensure_forward_accept_rules`] moves it to the end.
//!
//! Everything here acts on the network namespace of the calling thread, and blocks.
//!
//! - Both packet filters may be active at once ([`FirewallBackend`]); each then needs its rule.
//! - A rule of somebody else's that accepts the same traffic does not count: it may go
//!   when its owner likes.
//! - A drop policy outside the filter tables cannot be answered by a rule in them, and
//!   gets none. A [`FirewallSimulator`] finds it, and all else that stops netpipe's traffic.

mod accept_rule;
mod accept_rule_codec;
mod base_chains;
mod bridge_name;
mod conntrack_helper;
mod drop_counters;
mod foreign_rules;
mod forward_state;
mod iptables_legacy;
mod kernel_features;
mod legacy_watch;
mod nat_subnet_accept;
mod nfnetlink;
mod nft_backend;
mod nft_expr;
mod route_accept;
mod rule_scan;
mod set;
mod simulate;
mod table;
mod table_reader;
mod uapi;

use std::collections::BTreeSet;

use crate::link::BridgeNfCallFlags;
use foreign_rules::is_own_rule_after_blockers;
use netpipe_base::Result;
use nft_backend::NftBackend;

pub use accept_rule::{
    AcceptRuleMatch, BridgeAcceptRule, FirewallBackend, ForwardAcceptRule, IpFamily,
    IptablesChainName, IptablesFilterTable,
};
pub use bridge_name::IptablesSafeBridgeName;
pub use conntrack_helper::ConntrackHelper;
pub use drop_counters::{DropRule, list_counted_drop_rules, rules_with_new_drops};
pub use forward_state::{
    ChainPolicy, FilterTableForwardPolicy, ForwardFilterState, IpFamilyFilterState,
    UnreadableTableWarning,
};
pub use kernel_features::NftFeature;
pub use legacy_watch::XtablesLockWatcher;
pub use nat_subnet_accept::LinkAndSubnetMatch;
pub use nft_expr::{
    ConnlimitGrouping, ConntrackExpr, FwmarkExpr, L4Protocol, NftExpr, PacketSide, SetKeyField,
};
pub use route_accept::{MatchDirection, RouteAcceptRule, RuleSubnet};
pub use rule_scan::{addresses_in_foreign_rules, list_dnat_ports};
pub use set::{NftDataType, NftSet, NftValue, NftVerdict, SetElement, SetElementChanges};
pub use simulate::{
    AllowRuleLinksAndSubnets, DOCKER_NFT_TABLE, DropCause, FilterHook, FirewallBlockerAdvice,
    FirewallSimulator, FlowProtocol, SimulatedFlow,
};
pub use table::{
    DesiredChainsAndElements, ExpiringSetElement, NfHook, NftChain, NftFamily, NftRule, NftTable,
    NftTableDiff, NftTablePatch, NftTableSnapshot, OpenNftTable, PortIngressTable,
    SocketOwnedTable, build_skip_if_allowed_nft_rules, docker_dns,
};

/// The rules that the bridge needs and does not have where they must be. Changes nothing.
///
/// `own` is what the bridge itself hands to the filters. Empty where br_netfilter is off for
/// it, which costs two reads of /proc.
pub fn missing_bridge_accept_rules(
    bridge: &str,
    own: BridgeNfCallFlags,
) -> Result<Vec<BridgeAcceptRule>> {
    let mut missing = Vec::new();
    for family in IpFamily::ALL {
        if !is_bridge_netfilter_on(family, own)? {
            continue;
        }
        let subjects = || {
            Ok(vec![AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new(
                bridge,
            )?)])
        };
        let rules = plan_forward_accept_rules(family, subjects, true)?.into_iter();
        missing.extend(rules.filter_map(ForwardAcceptRule::into_bridge_rule));
    }
    Ok(missing)
}

/// Whether br_netfilter hands this family's packets of a bridge with the setting `own` to the filters.
pub fn is_bridge_netfilter_on(family: IpFamily, own: BridgeNfCallFlags) -> Result<bool> {
    Ok(forward_state::read_bridge_nf_call_sysctl(family)?
        .is_some_and(|all| all || family.is_bridge_nf_call_enabled(own)))
}

/// Whether nf_tables has a table of somebody other than iptables and the engines. It costs one
/// question, however many chains there are.
pub fn has_tables_besides_iptables_and_engines() -> Result<bool> {
    const IPTABLES_AND_ENGINE_TABLES: [&str; 7] = [
        "filter",
        "nat",
        "mangle",
        "raw",
        "security",
        "netavark",
        "docker-bridges",
    ];
    let tables = NftBackend::open()?.query_or_default(
        "cannot list the nf_tables tables",
        base_chains::list_foreign_tables,
    )?;
    let is_usual = |(family, name): &(&str, String)| {
        IPTABLES_AND_ENGINE_TABLES.contains(&name.as_str())
            && (family.starts_with("ip") || name == "netavark")
    };
    Ok(!tables.iter().all(is_usual))
}

/// The rules that a route's subnet needs, whether it has them or not.
pub fn required_route_accept_rules(subnet: RuleSubnet) -> Result<Vec<RouteAcceptRule>> {
    plan_route_accept_rules(subnet, false)
}

/// The route's missing or misplaced rules.
pub fn missing_route_accept_rules(subnet: RuleSubnet) -> Result<Vec<RouteAcceptRule>> {
    plan_route_accept_rules(subnet, true)
}

fn plan_route_accept_rules(subnet: RuleSubnet, only_missing: bool) -> Result<Vec<RouteAcceptRule>> {
    let both = MatchDirection::BOTH.map(|direction| AcceptRuleMatch::Route(subnet, direction));
    let rules =
        plan_forward_accept_rules(subnet.family(), || Ok(both.to_vec()), only_missing)?.into_iter();
    Ok(rules
        .filter_map(ForwardAcceptRule::into_route_rule)
        .collect())
}

/// The missing or misplaced rules for these flows.
pub fn missing_nat_subnet_accept_rules(
    flows: &[LinkAndSubnetMatch],
) -> Result<Vec<ForwardAcceptRule>> {
    let family = |flow: &LinkAndSubnetMatch| IpFamily::from_ip(flow.subnet.ip());
    let subject = |flow: &LinkAndSubnetMatch| {
        LinkAndSubnetMatch::try_new(&flow.link, flow.subnet, flow.direction)
            .map(AcceptRuleMatch::Nat)
    };
    let mut missing = BTreeSet::new();
    for used in BTreeSet::from_iter(flows.iter().map(family)) {
        let own = || flows.iter().filter(|flow| family(flow) == used);
        missing.extend(plan_forward_accept_rules(
            used,
            || own().map(subject).collect(),
            true,
        )?);
    }
    Ok(missing.into_iter().collect())
}

/// A rule for each subject, in each filter of the family whose policy drops forwarded packets. Without such a
/// filter the subjects are not built, so a name that no rule could have is no error.
fn plan_forward_accept_rules(
    family: IpFamily,
    subjects: impl Fn() -> Result<Vec<AcceptRuleMatch>>,
    only_missing: bool,
) -> Result<Vec<ForwardAcceptRule>> {
    let mut nft = NftBackend::open()?;
    let mut dropping = Vec::new();
    if nft.is_forward_policy_drop(family)? {
        dropping.push((FirewallBackend::Nft, nft.list_forward_rules(family)?));
    }
    let legacy = iptables_legacy::read_forward_policy_and_rules(family)?
        .filter(|legacy| legacy.filter.is_forward_policy_drop());
    dropping.extend(legacy.map(|legacy| (FirewallBackend::Legacy, legacy.listed)));
    let mut rules = Vec::new();
    for (backend, listed) in dropping {
        for subject in subjects()? {
            if !(only_missing && is_own_rule_after_blockers(&listed, &subject)) {
                rules.push(ForwardAcceptRule::new(
                    family,
                    backend,
                    IptablesChainName::Forward,
                    subject,
                ));
            }
        }
    }
    Ok(rules)
}

/// Those of these rules for whose packets there is none of netpipe's yet, wherever it is: what
/// [`ensure_forward_accept_rules`] adds, and does not only move.
pub fn accept_rules_not_yet_installed<R: Clone>(rules: &[R]) -> Result<Vec<R>>
where
    for<'r> ForwardAcceptRule: From<&'r R>,
{
    let held = list_own_accept_rules()?;
    let is_new = |rule: &&R| {
        let rule = ForwardAcceptRule::from(*rule);
        !held.iter().any(|own| own.accepts_same_traffic(&rule))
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
pub fn ensure_forward_accept_rules<'a, R>(rules: &'a [R]) -> Result<()>
where
    ForwardAcceptRule: From<&'a R>,
{
    // One that is recorded may be an earlier netpipe's, for DOCKER-USER.
    let chain = IptablesChainName::Forward;
    let rules = rules.iter().map(|rule| ForwardAcceptRule {
        chain,
        ..ForwardAcceptRule::from(rule)
    });
    let rules: BTreeSet<_> = rules.collect();
    let (modern, legacy) = partition_by_backend(&rules);
    if !modern.is_empty() {
        NftBackend::open()?.add_rules(&modern)?;
    }
    legacy
        .into_iter()
        .try_for_each(iptables_legacy::ensure_accept_rule_appended)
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
pub fn remove_forward_accept_rules<'a, R>(rules: &'a [R]) -> Result<()>
where
    ForwardAcceptRule: From<&'a R>,
{
    let rules: BTreeSet<_> = rules.iter().map(ForwardAcceptRule::from).collect();
    let (modern, legacy) = partition_by_backend(&rules);
    let mut outcome = Ok(());
    if !modern.is_empty() {
        outcome = NftBackend::open().and_then(|mut nft| nft.remove_rules(&modern));
    }
    for rule in legacy {
        let removed = iptables_legacy::remove_own_accept_rule(rule);
        outcome = outcome.and(removed);
    }
    outcome
}

fn partition_by_backend(
    rules: &BTreeSet<ForwardAcceptRule>,
) -> (Vec<&ForwardAcceptRule>, Vec<&ForwardAcceptRule>) {
    rules
        .iter()
        .partition(|rule| rule.backend == FirewallBackend::Nft)
}

fn list_own_accept_rules() -> Result<BTreeSet<ForwardAcceptRule>> {
    let mut found = BTreeSet::new();
    let mut nft = NftBackend::open()?;
    for family in IpFamily::ALL {
        found.extend(nft.list_own_rules(family)?);
        found.extend(iptables_legacy::list_own_accept_rules(family)?);
    }
    Ok(found)
}

/// Every rule of netpipe's for bridges in this network namespace, or those of one bridge;
/// each once.
pub fn list_own_bridge_accept_rules(bridge: Option<&str>) -> Result<Vec<BridgeAcceptRule>> {
    let rules = list_own_accept_rules()?
        .into_iter()
        .filter_map(ForwardAcceptRule::into_bridge_rule);
    let wanted = |rule: &BridgeAcceptRule| bridge.is_none_or(|name| rule.bridge.as_str() == name);
    Ok(rules.filter(wanted).collect())
}

/// Every rule of netpipe's for subnets behind NAT in this network namespace; each once.
pub fn list_own_nat_subnet_accept_rules() -> Result<Vec<ForwardAcceptRule>> {
    let rules = list_own_accept_rules()?.into_iter();
    Ok(rules
        .filter(|rule| matches!(rule.subject, AcceptRuleMatch::Nat(_)))
        .collect())
}

/// Every rule of netpipe's for routes in this network namespace, or those of one subnet;
/// each once.
pub fn list_own_route_accept_rules(subnet: Option<RuleSubnet>) -> Result<Vec<RouteAcceptRule>> {
    let rules = list_own_accept_rules()?
        .into_iter()
        .filter_map(ForwardAcceptRule::into_route_rule);
    let wanted = |rule: &RouteAcceptRule| subnet.is_none_or(|wanted| rule.subnet == wanted);
    Ok(rules.filter(wanted).collect())
}
