//! Finds the chains that would stop a flow, from the rules alone: it sends no packet, and so works
//! before a link exists and without a second host.
//!
//! The kernel runs the base chains of a hook one after another, and each of them has to accept a
//! packet (nft(8), "Verdict statement"). So no rule of netpipe's can make up for another table's,
//! and netpipe says what to allow there.

mod advice;
mod flow;
mod legacy_rule;
mod nft_rule;
mod stateful;
mod walk;
mod xt_match;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::nfchain::{self, BaseChain};
use super::nft::Nft;
use super::uapi::*;
use super::{At, Backend, Family, Verdict, legacy, state};
use crate::link::NfCall;
use crate::netlink::attribute::Writer;
use netpipe_base::Result;
use nft_rule::Element;
use walk::{Met, Walk};

pub use advice::{DOCKERS_TABLE, Obstacle};
pub use flow::{Flow, Hook, Scope, Service};
pub use walk::Cause;

/// The firewall of the calling thread's network namespace. Each part is read once, when a flow
/// first meets it.
pub struct Probe {
    nft: Nft,
    bases: Vec<BaseChain>,
    /// The rules by family, table and chain.
    chains: BTreeMap<(u8, String, String), Vec<Vec<u8>>>,
    legacy: BTreeMap<Family, String>,
}

/// Reads the rules of a chain that a flow may match.
type Rules<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<Met>>;

/// Takes a walk through one table, from its base chain.
trait Visit: FnMut(Backend, &BaseChain, Walk<Rules<'_>>) -> Result<()> {}

impl<F: FnMut(Backend, &BaseChain, Walk<Rules<'_>>) -> Result<()>> Visit for F {}

impl Probe {
    pub fn open() -> Result<Self> {
        let mut nft = Nft::open()?;
        Ok(Self {
            bases: nft.ask("cannot list the nf_tables chains", nfchain::bases)?,
            nft,
            chains: BTreeMap::new(),
            legacy: BTreeMap::new(),
        })
    }

    /// What stops the flow. `own` is the setting of its bridge, if it is bridged.
    pub fn obstacles(&mut self, flow: &Flow, own: NfCall) -> Result<Vec<Obstacle>> {
        let mut found = Vec::new();
        self.each_table(flow, own, |backend, base, mut walk| {
            if let Some(halt) = walk.stop(&base.name, drops(base, flow))? {
                found.push(Obstacle::new(flow, backend, base, &halt, &walk.entered()));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The chain of each rule that may stop a routed flow. `past_accepts` adds those behind a rule that accepts it.
    pub fn hazards(&mut self, flow: &Flow, past_accepts: bool) -> Result<Vec<String>> {
        let mut found = Vec::new();
        self.each_table(flow, NfCall::default(), |_, base, mut walk| {
            walk.hazards(&base.name, past_accepts)
                .map(|all| found.extend(all))
        })?;
        Ok(found)
    }

    /// The verdicts that one chain certainly has for a routed flow, in either backend.
    pub fn verdicts(&mut self, flow: &Flow, table: &str, chain: &str) -> Result<Vec<Verdict>> {
        let mut found = Vec::new();
        self.each_table(flow, NfCall::default(), |_, base, walk| {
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
    pub fn has_stateful_rules(&mut self, bridge: &str, family: Family) -> Result<bool> {
        let anybody: IpAddr = match family {
            Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        let new = Flow {
            is_any_packet: true,
            ..Flow::routed(bridge, anybody, bridge, anybody)
        };
        let untracked = Flow {
            is_untracked: true,
            ..new.clone()
        };

        if let Entry::Vacant(place) = self.legacy.entry(family) {
            // Rules that cannot be read may be stateful.
            let Ok(listing) = legacy::listing(family) else {
                return Ok(true);
            };
            place.insert(listing.unwrap_or_default());
        }
        let mut bases = self.bases.clone();
        bases.retain(|base| {
            [NFPROTO_INET, family.nfproto()].contains(&base.family)
                && [At::Prerouting, At::Forward, At::Postrouting]
                    .map(|at| at as u32)
                    .contains(&base.hook)
        });

        let mut is_found = false;
        let mut visit = |_: Backend, base: &BaseChain, walk: Walk<Rules<'_>>| -> Result<()> {
            is_found |= stateful::needs_tracking(walk.rules, &base.name, base.drops)?;
            Ok(())
        };
        for flow in [new.answers(), new, untracked] {
            for base in &bases {
                self.in_nft(base, &flow, &mut visit)?;
            }
            self.in_legacy(&flow, &mut visit)?;
        }
        Ok(is_found)
    }

    /// Gives `visit` a walk through each table that the flow meets.
    fn each_table(&mut self, flow: &Flow, own: NfCall, mut visit: impl Visit) -> Result<()> {
        let family = flow.family();
        let meets_ip = !flow.is_bridged
            || state::bridge_netfilter(family)?.is_some_and(|all| all || family.is_called(own));
        let is_met = |base: &&BaseChain| match base.family_name() {
            _ if base.hook != flow.hook as u32 => false,
            "bridge" => flow.is_bridged,
            "inet" => meets_ip,
            _ => meets_ip && base.family == family.nfproto(),
        };
        for base in Vec::from_iter(self.bases.iter().filter(is_met).cloned()) {
            self.in_nft(&base, flow, &mut visit)?;
        }
        if meets_ip {
            self.in_legacy(flow, &mut visit)?;
        }
        Ok(())
    }

    fn in_nft(&mut self, base: &BaseChain, flow: &Flow, visit: &mut impl Visit) -> Result<()> {
        let Self { nft, chains, .. } = self;
        let mut rules = |chain: &str| -> Result<Vec<Met>> {
            let rules = match chains.entry((base.family, base.table.clone(), chain.to_owned())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => {
                    place.insert(nft.ask("cannot list the nf_tables rules", |nf| {
                        let mut table = nf.table(base.family, &base.table);
                        table.rules(chain, &|rule| Some(rule.0.to_vec()))
                    })?)
                }
            };
            let mut sets = |set: &str, key: &[Option<u8>]| element(nft, base, set, key);
            let sees_ports = base.family_name() == "bridge";
            let mut meet = |rule: &[u8]| nft_rule::meet(rule, flow, sees_ports, &mut sets);
            let all = rules.iter().map(|it| (meet(it), nft_rule::may_stop(it)));
            Ok(Met::of_chain(all))
        };
        visit(Backend::Nft, base, Walk::new(&mut rules as Rules<'_>))
    }

    fn in_legacy(&mut self, flow: &Flow, visit: &mut impl Visit) -> Result<()> {
        let family = flow.family();
        let listing = match self.legacy.entry(family) {
            Entry::Occupied(known) => known.into_mut(),
            // `doctor` reports a table that cannot be read.
            Entry::Vacant(place) => {
                place.insert(legacy::listing(family).ok().flatten().unwrap_or_default())
            }
        };
        let name = match flow.hook {
            Hook::Input => "INPUT",
            Hook::Forward => "FORWARD",
            Hook::Output => "OUTPUT",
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
        let mut rules = |chain: &str| -> Result<Vec<Met>> {
            let start = format!("-A {chain} ");
            let rules = listing.lines().filter_map(|line| line.strip_prefix(&start));
            let all = rules.map(|it| (legacy_rule::meet(it, flow), legacy_rule::may_stop(it)));
            Ok(Met::of_chain(all))
        };
        visit(Backend::Legacy, &base, Walk::new(&mut rules as Rules<'_>))
    }
}

/// Whether the chain's policy drops the flow, once netpipe has added its own rule.
fn drops(base: &BaseChain, flow: &Flow) -> bool {
    base.drops && !(flow.gets_rule && base.is_iptables())
}

/// The kernel does the search, since a set may hold ranges, or a million addresses.
fn element(nft: &mut Nft, base: &BaseChain, set: &str, key: &[Option<u8>]) -> Element {
    let found = nft.ask("cannot read an nf_tables set", |nf| {
        let mut table = nf.table(base.family, &base.table);
        let length = table.set(set, &|set| set.be32(NFTA_SET_KEY_LEN))?;
        let key = length.and_then(|length| key.get(..length as usize));
        let Some(key) = key.and_then(|key| key.iter().copied().collect::<Option<Vec<_>>>()) else {
            return Ok(None);
        };
        let key = |value: &mut Writer| value.put(NFTA_DATA_VALUE, &key);
        let found = table.element(set, key, &|found| {
            Some(found.inside(NFTA_SET_ELEM_DATA).and_then(nft_rule::verdict))
        })?;
        Ok(Some(found.map_or(Element::Absent, Element::Present)))
    });
    found.ok().flatten().unwrap_or(Element::Unknown)
}

#[cfg(test)]
mod properties;
