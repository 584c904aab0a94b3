//! Simulates the firewall to find the chains that would block a flow, which is a sample packet with
//! its links. It only reads rules and sends no packets, so it works before a link exists and
//! without a second host.
//!
//! The kernel runs all base chains of a hook in turn, and each must accept a packet (nft(8),
//! "Verdict statement"). A netpipe rule therefore cannot override a drop in another table, so
//! netpipe tells the user what to allow in that table.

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
use super::{FirewallBackend, IpFamily, NfHook, NftVerdict, iptables_legacy};
use crate::link::BridgeNfCallFlags;
use crate::netlink::attribute::AttributeWriter;
use chain_walk::{ChainWalker, RuleVerdictWithCertainty};
use netpipe_base::Result;
use nft_rule::SetLookupResult;

pub use advice::{DOCKER_NFT_TABLE, FirewallBlockerAdvice};
pub use chain_walk::DropCause;
pub use flow::{AllowRuleLinksAndSubnets, FilterHook, FlowProtocol, SimulatedFlow};

/// Simulates the firewall of the calling thread's network namespace. Each chain is read from the
/// kernel once, when a flow first reaches it.
pub struct FirewallSimulator {
    nft: NftBackend,
    /// The base chains of other programs' nf_tables tables.
    bases: Vec<BaseChain>,
    /// The raw nf_tables rules read so far, by family, table and chain.
    chains: BTreeMap<(u8, String, String), Vec<Vec<u8>>>,
    /// The text listing of each family's legacy `filter` table; empty if it is unused or
    /// unreadable.
    legacy: BTreeMap<IpFamily, String>,
}

/// A function that evaluates the named chain's rules for a flow, and returns the rules that may
/// match.
type ChainRulesFn<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<RuleVerdictWithCertainty>>;

/// A callback that receives a base chain, and a walker over that chain's table.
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

    /// Finds the chains that would drop `flow`. For a bridged flow, `bridge_flags` are the bridge's
    /// `nf_call_*` options.
    pub fn find_blockers(
        &mut self,
        flow: &SimulatedFlow,
        bridge_flags: BridgeNfCallFlags,
    ) -> Result<Vec<FirewallBlockerAdvice>> {
        let mut blockers = Vec::new();
        self.visit_base_chains(flow, bridge_flags, |backend, base, mut walker| {
            if let Some(drop_location) =
                walker.find_drop_location(&base.name, is_dropped_by_policy(base, flow))?
            {
                blockers.push(FirewallBlockerAdvice::new(
                    flow,
                    backend,
                    base,
                    &drop_location,
                    &walker.into_visited_chains(),
                ));
            }
            Ok(())
        })?;
        Ok(blockers)
    }

    /// Returns the chain name of each rule that may drop a routed flow. With `past_accepts`, also
    /// includes rules that come after a rule that accepts the flow.
    pub fn find_chains_that_may_drop(
        &mut self,
        flow: &SimulatedFlow,
        past_accepts: bool,
    ) -> Result<Vec<String>> {
        let mut chains = Vec::new();
        self.visit_base_chains(flow, BridgeNfCallFlags::default(), |_, base, mut walker| {
            chains.extend(walker.find_chains_that_may_drop(&base.name, past_accepts)?);
            Ok(())
        })?;
        Ok(chains)
    }

    /// Returns the verdicts of the rules in one chain that certainly match a routed flow, in both
    /// backends.
    pub fn certain_verdicts_in_chain(
        &mut self,
        flow: &SimulatedFlow,
        table: &str,
        chain: &str,
    ) -> Result<Vec<NftVerdict>> {
        let mut verdicts = Vec::new();
        self.visit_base_chains(flow, BridgeNfCallFlags::default(), |_, base, walker| {
            if base.table == table {
                verdicts.extend(
                    (walker.rules)(chain)?
                        .into_iter()
                        .filter(|rule| rule.is_certain)
                        .map(|rule| rule.verdict),
                );
            }
            Ok(())
        })?;
        Ok(verdicts)
    }

    /// Returns whether the firewall would need connection tracking to filter traffic between the
    /// bridge's ports correctly, if br_netfilter were on. A rule that matches only invalid packets
    /// does not count, because nearly every firewall has one.
    pub fn has_stateful_rules(&mut self, bridge: &str, family: IpFamily) -> Result<bool> {
        let any_address: IpAddr = match family {
            IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
            IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        let new_flow = SimulatedFlow {
            is_any_packet: true,
            ..SimulatedFlow::new_routed(bridge, any_address, bridge, any_address)
        };
        let untracked = SimulatedFlow {
            is_untracked: true,
            ..new_flow.clone()
        };

        if let Entry::Vacant(entry) = self.legacy.entry(family) {
            // If the rules cannot be read, assume that they are stateful.
            let Ok(listing) = iptables_legacy::dump_filter_table(family) else {
                return Ok(true);
            };
            entry.insert(listing.unwrap_or_default());
        }

        // Simulate three packets in every chain on the forwarding path: a reply, a connection's
        // first packet, and an untracked packet.
        let mut bases = self.bases.clone();
        let forwarding_hooks =
            [NfHook::Prerouting, NfHook::Forward, NfHook::Postrouting].map(|hook| hook as u32);
        bases.retain(|base| {
            let sees_family = base.family == NFPROTO_INET || base.family == family.nfproto();
            sees_family && forwarding_hooks.contains(&base.hook)
        });

        let mut needs_conntrack = false;
        let mut visit = |_: FirewallBackend,
                         base: &BaseChain,
                         walker: ChainWalker<ChainRulesFn<'_>>|
         -> Result<()> {
            if conntrack_need::drops_depend_on_conntrack(walker.rules, &base.name, base.drops)? {
                needs_conntrack = true;
            }
            Ok(())
        };

        for flow in [new_flow.reply_flow(), new_flow, untracked] {
            for base in &bases {
                self.visit_nft_chain(base, &flow, &mut visit)?;
            }
            self.visit_legacy_chain(&flow, &mut visit)?;
        }
        Ok(needs_conntrack)
    }

    /// Calls `visit` for each base chain that the flow traverses.
    fn visit_base_chains(
        &mut self,
        flow: &SimulatedFlow,
        bridge_flags: BridgeNfCallFlags,
        mut visit: impl BaseChainVisitor,
    ) -> Result<()> {
        let family = flow.family();
        let reaches_ip_filters =
            !flow.is_bridged || super::is_bridge_netfilter_on(family, bridge_flags)?;

        let sees_flow = |base: &BaseChain| match base.family_name() {
            "bridge" => flow.is_bridged,
            "inet" => reaches_ip_filters,
            _ => reaches_ip_filters && base.family == family.nfproto(),
        };
        let traversed: Vec<BaseChain> = self
            .bases
            .iter()
            .filter(|base| base.hook == flow.hook as u32 && sees_flow(base))
            .cloned()
            .collect();

        for base in traversed {
            self.visit_nft_chain(&base, flow, &mut visit)?;
        }
        if reaches_ip_filters {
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
        let mut read_rules = |chain: &str| -> Result<Vec<RuleVerdictWithCertainty>> {
            let rules = match chains.entry((base.family, base.table.clone(), chain.to_owned())) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(read_raw_rules(nft, base, chain)?),
            };

            let mut lookup_set =
                |set: &str, key: &[Option<u8>]| lookup_key_in_kernel_set(nft, base, set, key);
            // In the bridge family, a rule sees the ports as its interfaces, not the bridge.
            let sees_ports = base.family_name() == "bridge";
            let mut evaluate =
                |rule: &[u8]| nft_rule::evaluate_rule(rule, flow, sees_ports, &mut lookup_set);
            let evaluated = rules
                .iter()
                .map(|rule| (evaluate(rule), nft_rule::rule_may_drop_packets(rule)));
            Ok(RuleVerdictWithCertainty::collect_for_chain(evaluated))
        };

        visit(
            FirewallBackend::Nft,
            base,
            ChainWalker::new(&mut read_rules as ChainRulesFn<'_>),
        )
    }

    fn visit_legacy_chain(
        &mut self,
        flow: &SimulatedFlow,
        visit: &mut impl BaseChainVisitor,
    ) -> Result<()> {
        let family = flow.family();
        let listing = match self.legacy.entry(family) {
            Entry::Occupied(entry) => entry.into_mut(),
            // Treat an unreadable table as empty; `netpipe doctor` reports it separately.
            Entry::Vacant(entry) => entry.insert(
                iptables_legacy::dump_filter_table(family)
                    .ok()
                    .flatten()
                    .unwrap_or_default(),
            ),
        };

        let base = parse_legacy_base_chain(listing, flow);

        let mut read_rules = |chain: &str| -> Result<Vec<RuleVerdictWithCertainty>> {
            let prefix = format!("-A {chain} ");
            let rules = listing
                .lines()
                .filter_map(|line| line.strip_prefix(&prefix));
            let evaluated = rules.map(|rule| {
                (
                    legacy_rule::evaluate_rule(rule, flow),
                    legacy_rule::rule_may_drop_packets(rule),
                )
            });
            Ok(RuleVerdictWithCertainty::collect_for_chain(evaluated))
        };

        visit(
            FirewallBackend::Legacy,
            &base,
            ChainWalker::new(&mut read_rules as ChainRulesFn<'_>),
        )
    }
}

/// Reads the unparsed rules of `chain`, which is in the same table as `base`.
fn read_raw_rules(nft: &mut NftBackend, base: &BaseChain, chain: &str) -> Result<Vec<Vec<u8>>> {
    nft.query_or_default("cannot list the nf_tables rules", |nf| {
        let mut table = nf.table_reader(base.family, &base.table);
        table.list_rules(chain, &|rule| Some(rule.0.to_vec()))
    })
}

/// Describes the built-in chain of the legacy `filter` table at which `flow` enters.
fn parse_legacy_base_chain(listing: &str, flow: &SimulatedFlow) -> BaseChain {
    let name = match flow.hook {
        FilterHook::Input => "INPUT",
        FilterHook::Forward => "FORWARD",
        FilterHook::Output => "OUTPUT",
    };
    let policies = [format!(":{name} DROP"), format!("-P {name} DROP")];
    let is_drop_policy = |line: &str| policies.iter().any(|policy| line.starts_with(policy));
    BaseChain {
        family: flow.family().nfproto(),
        table: "filter".to_owned(),
        name: name.to_owned(),
        hook: flow.hook as u32,
        drops: listing.lines().any(is_drop_policy),
    }
}

/// Returns whether the chain's policy would still drop the flow after netpipe has added its own
/// accept rule.
fn is_dropped_by_policy(base: &BaseChain, flow: &SimulatedFlow) -> bool {
    base.drops && !(flow.gets_rule && base.is_iptables_filter_chain())
}

/// Looks up `key` in an nf_tables set. The kernel does the lookup, because a set may contain ranges
/// or a million addresses. The result is `Unknown` if a byte of the key is unknown (`None`), or the
/// lookup fails.
fn lookup_key_in_kernel_set(
    nft: &mut NftBackend,
    base: &BaseChain,
    set: &str,
    key: &[Option<u8>],
) -> SetLookupResult {
    let result = nft.query_or_default("cannot read an nf_tables set", |nf| {
        let mut table = nf.table_reader(base.family, &base.table);
        let Some(length) = table.get_set(set, &|set| set.find_be32(NFTA_SET_KEY_LEN))? else {
            return Ok(None);
        };
        let known_key: Option<Vec<u8>> = key
            .get(..length as usize)
            .and_then(|bytes| bytes.iter().copied().collect());
        let Some(known_key) = known_key else {
            return Ok(None);
        };

        let write_key = |value: &mut AttributeWriter| value.put(NFTA_DATA_VALUE, &known_key);
        let lookup = table.get_set_element(set, write_key, &|element| {
            let data = element.find_nested(NFTA_SET_ELEM_DATA);
            Some(SetLookupResult::Present(
                data.and_then(nft_rule::parse_verdict),
            ))
        })?;
        Ok(Some(lookup.unwrap_or(SetLookupResult::Absent)))
    });

    result.ok().flatten().unwrap_or(SetLookupResult::Unknown)
}

#[cfg(test)]
mod properties;
