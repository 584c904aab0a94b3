//! Simulates the host's firewall, to find the chains that would block netpipe's traffic. Start at
//! `FirewallSimulator::find_blockers`.
//!
//! A sample packet, the *flow*, is walked through the rules of nf_tables and legacy iptables in
//! user space. No packet is sent, so this works before a link exists and without a second host.
//!
//! Some conditions cannot be decided for a sample packet. A rule with such a condition *may* match,
//! while the others match *certainly* or not at all.
//!
//! The kernel runs all base chains of a hook in turn, and each must accept a packet (nft(8),
//! "Verdict statement"). A netpipe rule therefore cannot override a drop in another table, so
//! netpipe tells the user what to allow in that table.

mod advice;
mod allow_command;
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
use super::nfnetlink::NfnetlinkSocket;
use super::nft_backend::NftBackend;
use super::uapi::*;
use super::{FirewallBackend, IpFamily, NfHook, NftVerdict, iptables_legacy};
use crate::link::BridgeNfCallFlags;
use crate::netlink::KernelResult;
use crate::netlink::attribute::AttributeWriter;
use chain_walk::{ChainWalker, SimulatedRuleMatch};
use netpipe_base::Result;
use nft_rule::SetLookupResult;

pub use advice::{DOCKER_NFT_TABLE, FirewallBlockerAdvice};
pub use chain_walk::DropCause;
pub use flow::{AllowRuleScope, FilterHook, FlowProtocol, SimulatedFlow};

/// Simulates the firewall of the calling thread's network namespace. Each chain is read from the
/// kernel once, when a flow first reaches it.
pub struct FirewallSimulator {
    nft: NftBackend,
    /// The base chains of other programs' nf_tables tables.
    nft_base_chains: Vec<BaseChain>,
    /// The nf_tables rules read so far.
    nft_rule_cache: BTreeMap<NftChainKey, Vec<RawNftRule>>,
    /// The text listing of each family's legacy `filter` table; empty if it is unused or
    /// unreadable.
    legacy_listings: BTreeMap<IpFamily, String>,
}

/// Identifies an nf_tables chain. A chain's name is unique only within its table and family.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NftChainKey {
    family: u8,
    table: String,
    chain: String,
}

/// The netlink attributes of one rule.
type RawNftRule = Vec<u8>;

/// A base chain at which a flow enters a table.
enum EntryPoint {
    Nft(BaseChain),
    /// The built-in chain of the legacy `filter` table for the flow's hook. Reading that table runs
    /// a program, so it is put off until `resolve_entry_point_to_base_chain`.
    Legacy,
}

/// An `EntryPoint` that is ready to be walked: its base chain, and the backend that has its table.
struct EntryChain {
    backend: FirewallBackend,
    base: BaseChain,
}

impl FirewallSimulator {
    pub fn open() -> Result<Self> {
        let mut nft = NftBackend::open()?;
        Ok(Self {
            nft_base_chains: nft.query_or_empty_if_nftables_missing(
                "cannot list the nf_tables chains",
                base_chains::list_foreign_base_chains,
            )?,
            nft,
            nft_rule_cache: BTreeMap::new(),
            legacy_listings: BTreeMap::new(),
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
        // Each base chain can drop the flow whatever the others decide, so each is walked
        // separately.
        for entry_point in self.list_base_chains_at_flow_hook(flow, bridge_flags)? {
            let entry_chain = self.resolve_entry_point_to_base_chain(entry_point, flow);
            let base = &entry_chain.base;
            let mut walker = ChainWalker::new(|chain: &str| {
                self.list_chain_rules_flow_may_match(&entry_chain, chain, flow)
            });
            let policy_drops = is_dropped_by_policy(base, flow);
            if let Some(drop_location) = walker.find_drop_location(&base.name, policy_drops)? {
                blockers.push(FirewallBlockerAdvice::new(
                    flow,
                    entry_chain.backend,
                    base,
                    &drop_location,
                    &walker.into_visited_chains(),
                ));
            }
        }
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
        // The bridge flags matter only for a bridged flow, so the defaults will do.
        for entry_point in self.list_base_chains_at_flow_hook(flow, BridgeNfCallFlags::default())? {
            let entry_chain = self.resolve_entry_point_to_base_chain(entry_point, flow);
            let mut walker = ChainWalker::new(|chain: &str| {
                self.list_chain_rules_flow_may_match(&entry_chain, chain, flow)
            });
            chains.extend(walker.find_chains_that_may_drop(&entry_chain.base.name, past_accepts)?);
        }
        Ok(chains)
    }

    /// Returns the verdicts of the rules in one chain that certainly match a routed flow, in both
    /// backends.
    pub fn verdicts_of_surely_matching_rules(
        &mut self,
        flow: &SimulatedFlow,
        table: &str,
        chain: &str,
    ) -> Result<Vec<NftVerdict>> {
        let mut verdicts = Vec::new();
        for entry_point in self.list_base_chains_at_flow_hook(flow, BridgeNfCallFlags::default())? {
            let entry_chain = self.resolve_entry_point_to_base_chain(entry_point, flow);
            if entry_chain.base.table == table {
                let rules = self.list_chain_rules_flow_may_match(&entry_chain, chain, flow)?;
                let certain_rules = rules.into_iter().filter(|rule| rule.is_certain);
                verdicts.extend(certain_rules.map(|rule| rule.verdict));
            }
        }
        Ok(verdicts)
    }

    /// Returns whether the firewall would need connection tracking to filter traffic between the
    /// bridge's ports correctly, if br_netfilter were on. A rule that matches only invalid packets
    /// does not count, because nearly every firewall has one.
    pub fn is_conntrack_needed_by_bridge_rules(
        &mut self,
        bridge: &str,
        family: IpFamily,
    ) -> Result<bool> {
        // Read the legacy table here, because `cached_legacy_filter_table_dump` would treat an unreadable one as
        // empty.
        if let Entry::Vacant(slot) = self.legacy_listings.entry(family) {
            // If the rules cannot be read, assume that they are stateful.
            let Ok(listing) = iptables_legacy::dump_filter_table(family) else {
                return Ok(true);
            };
            slot.insert(listing.unwrap_or_default());
        }

        let mut needs_conntrack = false;
        for flow in build_reply_new_and_untracked_flows(bridge, family) {
            for entry_point in self.list_base_chains_on_forward_path(family) {
                let entry_chain = self.resolve_entry_point_to_base_chain(entry_point, &flow);
                let read_rules =
                    |chain: &str| self.list_chain_rules_flow_may_match(&entry_chain, chain, &flow);
                needs_conntrack |= conntrack_need::drops_depend_on_conntrack(
                    read_rules,
                    &entry_chain.base.name,
                    entry_chain.base.drops,
                )?;
            }
        }
        Ok(needs_conntrack)
    }

    /// Lists where `flow` enters a table at its one hook, such as input or forward.
    fn list_base_chains_at_flow_hook(
        &self,
        flow: &SimulatedFlow,
        bridge_flags: BridgeNfCallFlags,
    ) -> Result<Vec<EntryPoint>> {
        let family = flow.family();
        // A frame that a bridge switches meets the IP firewall only if `br_netfilter` passes it
        // there. Otherwise just the tables of the `bridge` family see it.
        let reaches_ip_filters =
            !flow.is_bridged || super::is_bridge_netfilter_on(family, bridge_flags)?;

        let mut entry_points = Vec::new();
        for base in &self.nft_base_chains {
            // A `bridge` table sees switched frames, an `inet` table both IP versions, and an `ip`
            // or `ip6` table its own version.
            let sees_flow = match base.family_name() {
                "bridge" => flow.is_bridged,
                "inet" => reaches_ip_filters,
                _ => reaches_ip_filters && base.family == family.nfproto(),
            };
            if sees_flow && base.hook == flow.hook as u32 {
                entry_points.push(EntryPoint::Nft(base.clone()));
            }
        }
        if reaches_ip_filters {
            entry_points.push(EntryPoint::Legacy);
        }
        Ok(entry_points)
    }

    /// Lists where a forwarded packet of `family` enters a table. Unlike `list_base_chains_at_flow_hook`, this
    /// covers three hooks: prerouting, forward and postrouting.
    fn list_base_chains_on_forward_path(&self, family: IpFamily) -> Vec<EntryPoint> {
        let forwarding_hooks =
            [NfHook::Prerouting, NfHook::Forward, NfHook::Postrouting].map(|hook| hook as u32);

        let mut entry_points = Vec::new();
        for base in &self.nft_base_chains {
            let sees_family = base.family == NFPROTO_INET || base.family == family.nfproto();
            if sees_family && forwarding_hooks.contains(&base.hook) {
                entry_points.push(EntryPoint::Nft(base.clone()));
            }
        }
        entry_points.push(EntryPoint::Legacy);
        entry_points
    }

    /// Returns the base chain at which `flow` enters. For the legacy table, this reads the listing
    /// to learn the chain's policy.
    fn resolve_entry_point_to_base_chain(
        &mut self,
        entry_point: EntryPoint,
        flow: &SimulatedFlow,
    ) -> EntryChain {
        match entry_point {
            EntryPoint::Nft(base) => EntryChain { backend: FirewallBackend::Nft, base },
            EntryPoint::Legacy => EntryChain {
                backend: FirewallBackend::Legacy,
                base: parse_legacy_base_chain(
                    self.cached_legacy_filter_table_dump(flow.family()),
                    flow,
                ),
            },
        }
    }

    /// Returns the rules of `chain`, in the table of `entry`, that `flow` may match.
    fn list_chain_rules_flow_may_match(
        &mut self,
        entry: &EntryChain,
        chain: &str,
        flow: &SimulatedFlow,
    ) -> Result<Vec<SimulatedRuleMatch>> {
        match entry.backend {
            FirewallBackend::Nft => self.list_nft_rules_flow_may_match(&entry.base, chain, flow),
            FirewallBackend::Legacy => Ok(list_legacy_rules_flow_may_match(
                self.cached_legacy_filter_table_dump(flow.family()),
                chain,
                flow,
            )),
        }
    }

    fn list_nft_rules_flow_may_match(
        &mut self,
        base: &BaseChain,
        chain: &str,
        flow: &SimulatedFlow,
    ) -> Result<Vec<SimulatedRuleMatch>> {
        // Borrow the fields separately: the rules stay in the cache while set lookups use `nft`.
        let Self { nft, nft_rule_cache, .. } = self;
        let chain_key =
            NftChainKey { family: base.family, table: base.table.clone(), chain: chain.to_owned() };
        let rules = match nft_rule_cache.entry(chain_key) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(slot) => slot.insert(read_raw_rules(nft, base, chain)?),
        };

        let mut lookup_set =
            |set: &str, key: &[Option<u8>]| lookup_key_in_kernel_set(nft, base, set, key);
        // In the bridge family, a rule sees the ports as its interfaces, not the bridge.
        let sees_ports = base.family_name() == "bridge";
        let evaluated = rules.iter().map(|rule| {
            let verdict = nft_rule::evaluate_rule(rule, flow, sees_ports, &mut lookup_set);
            // `may_drop` is about any packet, not just `flow`. A suggested accept rule goes after
            // such a rule.
            let may_drop = nft_rule::rule_may_drop_packets(rule);
            (verdict, may_drop)
        });
        Ok(SimulatedRuleMatch::collect_matching_rules_plus_return(evaluated))
    }

    fn cached_legacy_filter_table_dump(&mut self, family: IpFamily) -> &str {
        self.legacy_listings.entry(family).or_insert_with(|| {
            // Treat an unreadable table as empty; `netpipe doctor` reports it separately.
            iptables_legacy::dump_filter_table(family).ok().flatten().unwrap_or_default()
        })
    }
}

/// Returns three packets between the ports of `bridge`: a reply, a connection's first packet, and
/// an untracked packet.
fn build_reply_new_and_untracked_flows(bridge: &str, family: IpFamily) -> [SimulatedFlow; 3] {
    let any_address: IpAddr = match family {
        IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let new_flow = SimulatedFlow {
        is_any_packet: true,
        ..SimulatedFlow::new_routed(bridge, any_address, bridge, any_address)
    };
    let untracked = SimulatedFlow { is_untracked: true, ..new_flow.clone() };
    [new_flow.reply_flow(), new_flow, untracked]
}

/// Returns the rules of a legacy `chain` that `flow` may match. In `listing`, each rule is a line
/// that starts with `-A <CHAIN>`.
fn list_legacy_rules_flow_may_match(
    listing: &str,
    chain: &str,
    flow: &SimulatedFlow,
) -> Vec<SimulatedRuleMatch> {
    let prefix = format!("-A {chain} ");
    let rules = listing.lines().filter_map(|line| line.strip_prefix(&prefix));
    let evaluated = rules.map(|rule| {
        let verdict = legacy_rule::evaluate_rule(rule, flow);
        let may_drop = legacy_rule::rule_may_drop_packets(rule);
        (verdict, may_drop)
    });
    SimulatedRuleMatch::collect_matching_rules_plus_return(evaluated)
}

fn read_raw_rules(nft: &mut NftBackend, base: &BaseChain, chain: &str) -> Result<Vec<RawNftRule>> {
    nft.query_or_empty_if_nftables_missing("cannot list the nf_tables rules", |nf| {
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
    // `iptables-save` prints a policy as `:INPUT DROP`, and `iptables -S` as `-P INPUT DROP`.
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
    // For some flows, netpipe itself appends an accept rule to iptables' `filter` table. A DROP
    // policy there is then nothing to warn about.
    let is_overridden_by_netpipe = flow.gets_rule && base.is_iptables_filter_chain();
    base.drops && !is_overridden_by_netpipe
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
    let result = nft.query_or_empty_if_nftables_missing("cannot read an nf_tables set", |nf| {
        query_nft_set_for_key(nf, base, set, key)
    });
    match result {
        Ok(Some(answer)) => answer,
        Ok(None) | Err(_) => SetLookupResult::Unknown,
    }
}

/// Asks the kernel whether `set` contains `key`. Returns `None` if the set does not exist, or the
/// key is not fully known.
fn query_nft_set_for_key(
    nf: &mut NfnetlinkSocket,
    base: &BaseChain,
    set: &str,
    key: &[Option<u8>],
) -> KernelResult<Option<SetLookupResult>> {
    let mut table = nf.table_reader(base.family, &base.table);
    // The set's definition tells how many bytes of `key` take part in the lookup.
    let Some(key_length) = table.get_set(set, &|set| set.find_be32(NFTA_SET_KEY_LEN))? else {
        return Ok(None);
    };
    let Some(known_key) = leading_bytes_if_all_known(key, key_length as usize) else {
        return Ok(None);
    };

    let write_key = |value: &mut AttributeWriter| value.put(NFTA_DATA_VALUE, &known_key);
    // An element of a verdict map comes with its verdict, and one of a plain set without.
    let lookup = table.get_set_element(set, write_key, &|element| {
        let data = element.find_nested(NFTA_SET_ELEM_DATA);
        Some(SetLookupResult::Present(data.and_then(nft_rule::parse_verdict)))
    })?;
    Ok(Some(lookup.unwrap_or(SetLookupResult::Absent)))
}

/// Returns the first `length` bytes, if all of them are known.
fn leading_bytes_if_all_known(bytes: &[Option<u8>], length: usize) -> Option<Vec<u8>> {
    bytes.get(..length)?.iter().copied().collect()
}

#[cfg(test)]
mod properties;
