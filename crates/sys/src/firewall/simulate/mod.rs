//! Finds the chains that would stop a flow, from the rules alone: it sends no packet, and so works
//! before a link exists and without a second host.
//!
//! The kernel runs the base chains of a hook one after another, and each of them has to accept a
//! packet (nft(8), "Verdict statement"). So no rule of netpipe's can make up for another table's,
//! and netpipe says what to allow there.

mod advice;
mod chain_walk;
mod conntrack_need;
mod flow;
mod legacy_rule;
mod nft_rule;
mod xt_match;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::base_chains::{self, BaseChain};
use super::nft_backend::NftBackend;
use super::uapi::*;
use super::{FirewallBackend, IpFamily, NfHook, NftVerdict, forward_state, iptables_legacy};
use crate::link::BridgeNfCallFlags;
use crate::netlink::attribute::AttributeWriter;
use chain_walk::{ChainWalker, RuleVerdictWithCertainty};
use netpipe_base::Result;
use nft_rule::SetLookupResult;

pub use advice::{DOCKER_NFT_TABLE, FirewallBlockerAdvice};
pub use chain_walk::DropCause;
pub use flow::{AllowRuleLinksAndSubnets, FilterHook, FlowProtocol, SimulatedFlow};

/// The firewall of the calling thread's network namespace. Each part is read once, when a flow
/// first meets it.
pub struct FirewallSimulator {
    nft: NftBackend,
    bases: Vec<BaseChain>,
    /// The rules by family, table and chain.
    chains: BTreeMap<(u8, String, String), Vec<Vec<u8>>>,
    legacy: BTreeMap<IpFamily, String>,
}

/// Reads the rules of a chain that a flow may match.
type ChainRulesFn<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<RuleVerdictWithCertainty>>;

/// Takes a walk through one table, from its base chain.
trait BaseChainVisitor:
    FnMut(FirewallBackend, &BaseChain, ChainWalker<ChainRulesFn<'_>>) -> Result<()>
{
}

impl<F: FnMut(FirewallBackend, &BaseChain, ChainWalker<ChainRulesFn<'_>>) -> Result<()>>
    BaseChainVisitor for F
{
}

impl FirewallSimulator {
    pub fn open() -> Result<Self> {
        let mut nft = NftBackend::open()?;
        Ok(Self {
            bases: nft.query_or_default(
                "cannot list the nf_tables chains",
                base_chains::list_foreign_base_chains,
            )?,
            nft,
            chains: BTreeMap::new(),
            legacy: BTreeMap::new(),
        })
    }

    /// What stops the flow. `own` is the setting of its bridge, if it is bridged.
    pub fn find_blockers(
        &mut self,
        flow: &SimulatedFlow,
        own: BridgeNfCallFlags,
    ) -> Result<Vec<FirewallBlockerAdvice>> {
        let mut found = Vec::new();
        self.visit_base_chains(flow, own, |backend, base, mut walk| {
            if let Some(halt) =
                walk.find_drop_location(&base.name, is_dropped_by_policy(base, flow))?
            {
                found.push(FirewallBlockerAdvice::new(
                    flow,
                    backend,
                    base,
                    &halt,
                    &walk.into_visited_chains(),
                ));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The chain of each rule that may stop a routed flow. `past_accepts` adds those behind a rule that accepts it.
    pub fn find_chains_that_may_drop(
        &mut self,
        flow: &SimulatedFlow,
        past_accepts: bool,
    ) -> Result<Vec<String>> {
        let mut found = Vec::new();
        self.visit_base_chains(flow, BridgeNfCallFlags::default(), |_, base, mut walk| {
            walk.find_chains_that_may_drop(&base.name, past_accepts)
                .map(|all| found.extend(all))
        })?;
        Ok(found)
    }

    /// The verdicts that one chain certainly has for a routed flow, in either backend.
    pub fn certain_verdicts_in_chain(
        &mut self,
        flow: &SimulatedFlow,
        table: &str,
        chain: &str,
    ) -> Result<Vec<NftVerdict>> {
        let mut found = Vec::new();
        self.visit_base_chains(flow, BridgeNfCallFlags::default(), |_, base, walk| {
            if base.table == table {
                let certain = (walk.rules)(chain)?.into_iter().filter(|it| it.is_certain);
                found.extend(certain.map(|it| it.verdict));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Whether br_netfilter, if it were on, would need connection tracking to filter between the ports of a bridge as
    /// the rules say. A rule only for invalid packets does not count, because nearly every firewall has one.
    pub fn has_stateful_rules(&mut self, bridge: &str, family: IpFamily) -> Result<bool> {
        let anybody: IpAddr = match family {
            IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
            IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        let new = SimulatedFlow {
            is_any_packet: true,
            ..SimulatedFlow::new_routed(bridge, anybody, bridge, anybody)
        };
        let untracked = SimulatedFlow {
            is_untracked: true,
            ..new.clone()
        };

        if let Entry::Vacant(place) = self.legacy.entry(family) {
            // Rules that cannot be read may be stateful.
            let Ok(listing) = iptables_legacy::dump_filter_table(family) else {
                return Ok(true);
            };
            place.insert(listing.unwrap_or_default());
        }
        let mut bases = self.bases.clone();
        bases.retain(|base| {
            [NFPROTO_INET, family.nfproto()].contains(&base.family)
                && [NfHook::Prerouting, NfHook::Forward, NfHook::Postrouting]
                    .map(|at| at as u32)
                    .contains(&base.hook)
        });

        let mut is_found = false;
        let mut visit = |_: FirewallBackend,
                         base: &BaseChain,
                         walk: ChainWalker<ChainRulesFn<'_>>|
         -> Result<()> {
            is_found |=
                conntrack_need::drops_depend_on_conntrack(walk.rules, &base.name, base.drops)?;
            Ok(())
        };
        for flow in [new.reply_flow(), new, untracked] {
            for base in &bases {
                self.visit_nft_chain(base, &flow, &mut visit)?;
            }
            self.visit_legacy_chain(&flow, &mut visit)?;
        }
        Ok(is_found)
    }

    /// Gives `visit` a walk through each table that the flow meets.
    fn visit_base_chains(
        &mut self,
        flow: &SimulatedFlow,
        own: BridgeNfCallFlags,
        mut visit: impl BaseChainVisitor,
    ) -> Result<()> {
        let family = flow.family();
        let meets_ip = !flow.is_bridged
            || forward_state::read_bridge_nf_call_sysctl(family)?
                .is_some_and(|all| all || family.is_bridge_nf_call_enabled(own));
        let is_met = |base: &&BaseChain| match base.family_name() {
            _ if base.hook != flow.hook as u32 => false,
            "bridge" => flow.is_bridged,
            "inet" => meets_ip,
            _ => meets_ip && base.family == family.nfproto(),
        };
        for base in Vec::from_iter(self.bases.iter().filter(is_met).cloned()) {
            self.visit_nft_chain(&base, flow, &mut visit)?;
        }
        if meets_ip {
            self.visit_legacy_chain(flow, &mut visit)?;
        }
        Ok(())
    }

    fn visit_nft_chain(
        &mut self,
        base: &BaseChain,
        flow: &SimulatedFlow,
        visit: &mut impl BaseChainVisitor,
    ) -> Result<()> {
        let Self { nft, chains, .. } = self;
        let mut rules = |chain: &str| -> Result<Vec<RuleVerdictWithCertainty>> {
            let rules = match chains.entry((base.family, base.table.clone(), chain.to_owned())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(nft.query_or_default(
                    "cannot list the nf_tables rules",
                    |nf| {
                        let mut table = nf.table_reader(base.family, &base.table);
                        table.list_rules(chain, &|rule| Some(rule.0.to_vec()))
                    },
                )?),
            };
            let mut sets =
                |set: &str, key: &[Option<u8>]| lookup_key_in_kernel_set(nft, base, set, key);
            let sees_ports = base.family_name() == "bridge";
            let mut meet = |rule: &[u8]| nft_rule::evaluate_rule(rule, flow, sees_ports, &mut sets);
            let all = rules
                .iter()
                .map(|it| (meet(it), nft_rule::rule_may_drop_packets(it)));
            Ok(RuleVerdictWithCertainty::collect_for_chain(all))
        };
        visit(
            FirewallBackend::Nft,
            base,
            ChainWalker::new(&mut rules as ChainRulesFn<'_>),
        )
    }

    fn visit_legacy_chain(
        &mut self,
        flow: &SimulatedFlow,
        visit: &mut impl BaseChainVisitor,
    ) -> Result<()> {
        let family = flow.family();
        let listing = match self.legacy.entry(family) {
            Entry::Occupied(known) => known.into_mut(),
            // `doctor` reports a table that cannot be read.
            Entry::Vacant(place) => place.insert(
                iptables_legacy::dump_filter_table(family)
                    .ok()
                    .flatten()
                    .unwrap_or_default(),
            ),
        };
        let name = match flow.hook {
            FilterHook::Input => "INPUT",
            FilterHook::Forward => "FORWARD",
            FilterHook::Output => "OUTPUT",
        };
        let policies = [format!(":{name} DROP"), format!("-P {name} DROP")];
        let is_drop = |line: &str| policies.iter().any(|policy| line.starts_with(policy));
        let base = BaseChain {
            family: family.nfproto(),
            table: "filter".to_owned(),
            name: name.to_owned(),
            hook: flow.hook as u32,
            drops: listing.lines().any(is_drop),
        };
        let mut rules = |chain: &str| -> Result<Vec<RuleVerdictWithCertainty>> {
            let start = format!("-A {chain} ");
            let rules = listing.lines().filter_map(|line| line.strip_prefix(&start));
            let all = rules.map(|it| {
                (
                    legacy_rule::evaluate_rule(it, flow),
                    legacy_rule::rule_may_drop_packets(it),
                )
            });
            Ok(RuleVerdictWithCertainty::collect_for_chain(all))
        };
        visit(
            FirewallBackend::Legacy,
            &base,
            ChainWalker::new(&mut rules as ChainRulesFn<'_>),
        )
    }
}

/// Whether the chain's policy drops the flow, once netpipe has added its own rule.
fn is_dropped_by_policy(base: &BaseChain, flow: &SimulatedFlow) -> bool {
    base.drops && !(flow.gets_rule && base.is_iptables_filter_chain())
}

/// The kernel does the search, since a set may hold ranges, or a million addresses.
fn lookup_key_in_kernel_set(
    nft: &mut NftBackend,
    base: &BaseChain,
    set: &str,
    key: &[Option<u8>],
) -> SetLookupResult {
    let found = nft.query_or_default("cannot read an nf_tables set", |nf| {
        let mut table = nf.table_reader(base.family, &base.table);
        let length = table.get_set(set, &|set| set.find_be32(NFTA_SET_KEY_LEN))?;
        let key = length.and_then(|length| key.get(..length as usize));
        let Some(key) = key.and_then(|key| key.iter().copied().collect::<Option<Vec<_>>>()) else {
            return Ok(None);
        };
        let key = |value: &mut AttributeWriter| value.put(NFTA_DATA_VALUE, &key);
        let found = table.get_set_element(set, key, &|found| {
            Some(
                found
                    .find_nested(NFTA_SET_ELEM_DATA)
                    .and_then(nft_rule::parse_verdict),
            )
        })?;
        Ok(Some(
            found.map_or(SetLookupResult::Absent, SetLookupResult::Present),
        ))
    });
    found.ok().flatten().unwrap_or(SetLookupResult::Unknown)
}

#[cfg(test)]
mod properties;
