//! The host's firewall. This file manages netpipe's *accept rules*, which keep a FORWARD policy of
//! DROP, as Docker sets it, from blocking netpipe's traffic.
//!
//! The `missing_*` functions plan such rules, and `ensure_forward_accept_rules` installs them. All
//! functions block, and act on the calling thread's network namespace.
//!
//! # The rules
//!
//! A rule's *subject* is the traffic that it accepts, and its comment is its *owner mark*. netpipe
//! only ever removes rules that have exactly its own form and mark. All other rules are *foreign*.
//!
//! | Subject | Owner mark |
//! |---|---|
//! | from a bridge to itself, which br_netfilter sends through FORWARD | `netpipe:<bridge>` |
//! | from or to the subnet of another host's containers | `netpipe:route:<subnet>` |
//! | from or to a NAT subnet, on its link | `netpipe:nat:<subnet>` |
//!
//! # Their position
//!
//! netpipe overrides only the policy. It appends its rules, so explicit rules of the administrator
//! or Docker still apply first. A rule that comes before a foreign rule that might block the same
//! packets is *misplaced*: it counts as missing, and is moved to the end.
//!
//! # Special cases
//!
//! - nf_tables and legacy iptables may both be active ([`FirewallBackend`]); each then needs the
//!   rule.
//! - A foreign rule that accepts the same traffic does not count, because its owner may delete it
//!   at any time.
//! - A drop policy outside the `filter` tables cannot be overridden by a rule in them, so netpipe
//!   adds no rule for it. A [`FirewallSimulator`] finds such policies, and anything else that
//!   blocks netpipe's traffic.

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
use foreign_rules::{ForwardChainEntry, is_own_rule_after_blockers};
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
pub use nat_subnet_accept::SubnetTrafficMatch;
pub use nfnetlink::AgentRecheck;
pub use nft_expr::{
    ConnlimitGrouping, ConntrackExpr, FwmarkExpr, L4Protocol, NftExpr, PacketSide, SetKeyField,
};
pub use route_accept::{MatchDirection, RouteAcceptRule, RuleSubnet};
pub use rule_scan::{addresses_in_foreign_rules, list_dnat_ports};
pub use set::{NftDataType, NftSet, NftValue, NftVerdict, SetElement, SetElementChanges};
pub use simulate::{
    AllowRuleScope, DOCKER_NFT_TABLE, DropCause, FilterHook, FirewallBlockerAdvice,
    FirewallSimulator, FlowProtocol, SimulatedFlow,
};
pub use table::{
    DesiredTableContents, ExpiringSetElement, NfHook, NftChain, NftFamily, NftReadScope, NftRule,
    NftTable, NftTableDiff, NftTablePatch, NftTableSnapshot, OpenNftTable, PortIngressTable,
    SocketOwnedTable, build_skip_if_allowed_nft_rules, docker_dns,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleSelection {
    All,
    MissingOrMisplaced,
}

/// Returns the accept rules that the bridge needs, and that are missing or misplaced.
///
/// `bridge_flags` are the bridge's own `nf_call_*` options. If br_netfilter is off for the bridge,
/// the result is empty, and the call costs only two reads of /proc.
pub fn missing_bridge_accept_rules(
    bridge: &str,
    bridge_flags: BridgeNfCallFlags,
) -> Result<Vec<BridgeAcceptRule>> {
    let mut missing = Vec::new();
    for family in IpFamily::ALL {
        if !is_bridge_netfilter_on(family, bridge_flags)? {
            continue;
        }

        let subjects = || {
            let name = IptablesSafeBridgeName::new(bridge)?;
            Ok(vec![AcceptRuleMatch::Bridge(name)])
        };
        let rules = plan_forward_accept_rules(family, subjects, RuleSelection::MissingOrMisplaced)?;
        missing.extend(
            rules.into_iter().filter_map(ForwardAcceptRule::into_bridge_accept_rule_if_any),
        );
    }
    Ok(missing)
}

/// Returns whether br_netfilter passes this family's packets to the firewall, for a bridge with
/// these `nf_call_*` options.
pub fn is_bridge_netfilter_on(family: IpFamily, bridge_flags: BridgeNfCallFlags) -> Result<bool> {
    // The sysctl exists only while `br_netfilter` is loaded. With the module loaded, either the
    // sysctl or the bridge's own option turns the filtering on.
    let Some(is_on_for_all_bridges) = forward_state::read_bridge_nf_call_sysctl(family)? else {
        return Ok(false);
    };
    Ok(is_on_for_all_bridges || family.is_bridge_nf_call_enabled(bridge_flags))
}

/// Returns whether nf_tables has an active table that is not netpipe's, and whose name is not one
/// that iptables or a container engine uses. Costs one request, regardless of the number of chains.
pub fn has_tables_besides_iptables_and_engines() -> Result<bool> {
    const IPTABLES_AND_ENGINE_TABLES: [&str; 7] =
        ["filter", "nat", "mangle", "raw", "security", "netavark", "docker-bridges"];

    let tables = NftBackend::open()?.query_or_empty_if_nftables_missing(
        "cannot list the nf_tables tables",
        base_chains::list_foreign_tables,
    )?;

    let is_iptables_or_engine_table = |(family, name): &(&str, String)| {
        // iptables and Docker use only the families `ip` and `ip6`. Podman's `netavark` is `inet`.
        let has_expected_family = family.starts_with("ip") || name == "netavark";
        IPTABLES_AND_ENGINE_TABLES.contains(&name.as_str()) && has_expected_family
    };
    Ok(!tables.iter().all(is_iptables_or_engine_table))
}

/// Returns all accept rules that a route's subnet needs, including rules that are already
/// installed.
pub fn required_route_accept_rules(subnet: RuleSubnet) -> Result<Vec<RouteAcceptRule>> {
    plan_route_accept_rules(subnet, RuleSelection::All)
}

/// Returns the accept rules for a route's subnet that are missing or misplaced.
pub fn missing_route_accept_rules(subnet: RuleSubnet) -> Result<Vec<RouteAcceptRule>> {
    plan_route_accept_rules(subnet, RuleSelection::MissingOrMisplaced)
}

fn plan_route_accept_rules(
    subnet: RuleSubnet,
    selection: RuleSelection,
) -> Result<Vec<RouteAcceptRule>> {
    let subjects = MatchDirection::BOTH.map(|direction| AcceptRuleMatch::Route(subnet, direction));
    let rules = plan_forward_accept_rules(subnet.family(), || Ok(subjects.to_vec()), selection)?;
    Ok(rules.into_iter().filter_map(ForwardAcceptRule::into_route_accept_rule_if_any).collect())
}

/// Returns the accept rules for the traffic of these NAT subnets that are missing or misplaced.
pub fn missing_nat_subnet_accept_rules(
    matches: &[SubnetTrafficMatch],
) -> Result<Vec<ForwardAcceptRule>> {
    let families: BTreeSet<IpFamily> = matches.iter().map(nat_match_family).collect();
    let mut missing = BTreeSet::new();
    for family in families {
        let subjects = || nat_subnets_to_accept_matches(matches, family);
        missing.extend(plan_forward_accept_rules(
            family,
            subjects,
            RuleSelection::MissingOrMisplaced,
        )?);
    }
    Ok(missing.into_iter().collect())
}

fn nat_match_family(nat_match: &SubnetTrafficMatch) -> IpFamily {
    IpFamily::from_ip(nat_match.subnet.ip())
}

/// Converts the `matches` of `family` to `AcceptRuleMatch` values. Fails if a rule cannot express
/// one of them.
fn nat_subnets_to_accept_matches(
    matches: &[SubnetTrafficMatch],
    family: IpFamily,
) -> Result<Vec<AcceptRuleMatch>> {
    let mut subjects = Vec::new();
    for nat_match in matches {
        if nat_match_family(nat_match) == family {
            let validated = SubnetTrafficMatch::try_new(
                &nat_match.link,
                nat_match.subnet,
                nat_match.direction,
            )?;
            subjects.push(AcceptRuleMatch::Nat(validated));
        }
    }
    Ok(subjects)
}

/// Plans one accept rule for each kind of traffic that `build_subjects` returns, in each backend
/// (nf_tables or legacy iptables) whose FORWARD policy is DROP.
///
/// `build_subjects` is called only if such a backend exists, so a name that is invalid in a rule
/// causes no error on other hosts.
fn plan_forward_accept_rules(
    family: IpFamily,
    build_subjects: impl Fn() -> Result<Vec<AcceptRuleMatch>>,
    selection: RuleSelection,
) -> Result<Vec<ForwardAcceptRule>> {
    let mut nft = NftBackend::open()?;
    let mut rules = Vec::new();
    for chain in read_forward_chains_with_drop_policy(&mut nft, family)? {
        for subject in build_subjects()? {
            let is_selected = match selection {
                RuleSelection::All => true,
                RuleSelection::MissingOrMisplaced => {
                    !is_own_rule_after_blockers(&chain.entries, &subject)
                }
            };
            if is_selected {
                rules.push(ForwardAcceptRule::new(
                    family,
                    chain.backend,
                    IptablesChainName::Forward,
                    subject,
                ));
            }
        }
    }
    Ok(rules)
}

struct DroppingChain {
    backend: FirewallBackend,
    entries: Vec<ForwardChainEntry>,
}

/// Reads the forwarding rules of each backend whose FORWARD policy is DROP. An empty result means
/// that this family needs no accept rule.
fn read_forward_chains_with_drop_policy(
    nft: &mut NftBackend,
    family: IpFamily,
) -> Result<Vec<DroppingChain>> {
    let mut chains = Vec::new();
    if nft.is_forward_policy_drop(family)? {
        chains.push(DroppingChain {
            backend: FirewallBackend::Nft,
            entries: nft.list_forward_rules(family)?,
        });
    }
    if let Some(legacy) = iptables_legacy::read_forward_policy_and_rules(family)?
        && legacy.filter.is_forward_policy_drop()
    {
        chains.push(DroppingChain { backend: FirewallBackend::Legacy, entries: legacy.entries });
    }
    Ok(chains)
}

/// Returns the entries of `rules` that are not installed at any position in the firewall. Unlike
/// the `missing_*` functions, this omits rules that are installed in the wrong position. `R` is a
/// rule of any kind, such as a `BridgeAcceptRule` or a `RouteAcceptRule`.
pub fn accept_rules_not_yet_installed<R: Clone>(rules: &[R]) -> Result<Vec<R>>
where
    for<'r> ForwardAcceptRule: From<&'r R>,
{
    let installed = list_own_accept_rules()?;
    let is_new = |rule: &&R| {
        let rule = ForwardAcceptRule::from(*rule);
        !installed.iter().any(|installed_rule| installed_rule.accepts_same_traffic(&rule))
    };
    Ok(rules.iter().filter(is_new).cloned().collect())
}

/// Appends each rule to FORWARD, replacing earlier netpipe rules for the same traffic. Does nothing
/// if such a rule already comes after every foreign rule that might block that traffic.
///
/// On nf_tables, the check and the change are one transaction. Legacy iptables has no transactions,
/// so the caller's lock on the bridge must keep two netpipe processes from adding a rule twice.
///
/// # Errors
/// The chain does not exist, or the kernel or `iptables-legacy` rejects a change. Rules that were
/// added before a legacy rule failed stay in place.
pub fn ensure_forward_accept_rules<'a, R>(rules: &'a [R]) -> Result<()>
where
    ForwardAcceptRule: From<&'a R>,
{
    // Always use FORWARD, whichever chain the record names.
    let chain = IptablesChainName::Forward;
    let rules: BTreeSet<_> = rules
        .iter()
        .map(|rule| ForwardAcceptRule { chain, ..ForwardAcceptRule::from(rule) })
        .collect();

    let (nft_rules, legacy_rules) = partition_by_backend(&rules);
    if !nft_rules.is_empty() {
        NftBackend::open()?.ensure_accept_rules_after_blockers(&nft_rules)?;
    }
    for rule in legacy_rules {
        iptables_legacy::ensure_accept_rule_appended(rule)?;
    }
    Ok(())
}

/// Removes `rules` if they carry netpipe's comment, including duplicates that a restored table may
/// contain. Succeeds if a rule, its chain or its table does not exist.
///
/// All nf_tables rules are removed in one transaction, so removing a bridge's IPv4 and IPv6 rules
/// costs no more than removing one. After a deletion, closing the nf_tables socket blocks for about
/// 15 ms (`nft_rcv_nl_event`), as it does for `iptables -D`.
pub fn remove_forward_accept_rules<'a, R>(rules: &'a [R]) -> Result<()>
where
    ForwardAcceptRule: From<&'a R>,
{
    let rules: BTreeSet<_> = rules.iter().map(ForwardAcceptRule::from).collect();
    let (nft_rules, legacy_rules) = partition_by_backend(&rules);

    // Try every removal even if one fails, and return the first error.
    let mut outcome = Ok(());
    if !nft_rules.is_empty() {
        outcome = NftBackend::open().and_then(|mut nft| nft.remove_rules(&nft_rules));
    }
    for rule in legacy_rules {
        let result = iptables_legacy::remove_own_accept_rule(rule);
        outcome = outcome.and(result);
    }
    outcome
}

fn partition_by_backend(
    rules: &BTreeSet<ForwardAcceptRule>,
) -> (Vec<&ForwardAcceptRule>, Vec<&ForwardAcceptRule>) {
    rules.iter().partition(|rule| rule.backend == FirewallBackend::Nft)
}

fn list_own_accept_rules() -> Result<BTreeSet<ForwardAcceptRule>> {
    let mut rules = BTreeSet::new();
    let mut nft = NftBackend::open()?;
    for family in IpFamily::ALL {
        rules.extend(nft.list_own_rules(family)?);
        rules.extend(iptables_legacy::list_own_accept_rules(family)?);
    }
    Ok(rules)
}

/// Lists netpipe's bridge accept rules in this namespace, without duplicates, optionally only for
/// one `bridge`.
pub fn list_own_bridge_accept_rules(bridge: Option<&str>) -> Result<Vec<BridgeAcceptRule>> {
    Ok(list_own_accept_rules()?
        .into_iter()
        .filter_map(ForwardAcceptRule::into_bridge_accept_rule_if_any)
        .filter(|rule| bridge.is_none_or(|name| rule.bridge.as_str() == name))
        .collect())
}

/// Lists netpipe's accept rules for NAT subnets in this namespace, without duplicates.
pub fn list_own_nat_subnet_accept_rules() -> Result<Vec<ForwardAcceptRule>> {
    Ok(list_own_accept_rules()?
        .into_iter()
        .filter(|rule| matches!(rule.subject, AcceptRuleMatch::Nat(_)))
        .collect())
}

/// Lists netpipe's route accept rules in this namespace, without duplicates, optionally only for
/// one `subnet`.
pub fn list_own_route_accept_rules(subnet: Option<RuleSubnet>) -> Result<Vec<RouteAcceptRule>> {
    Ok(list_own_accept_rules()?
        .into_iter()
        .filter_map(ForwardAcceptRule::into_route_accept_rule_if_any)
        .filter(|rule| subnet.is_none_or(|subnet| rule.subnet == subnet))
        .collect())
}
