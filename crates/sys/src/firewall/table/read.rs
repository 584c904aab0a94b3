//! Reads one of netpipe's tables from the kernel, as a whole or in parts.

use std::collections::{BTreeMap, BTreeSet};

use super::{Layer, NftTable};
use crate::firewall::expr::stored_comment;
use crate::firewall::nfsock::{Nfnetlink, is_unsupported};
use crate::firewall::query::TableReader;
use crate::firewall::set::{Element, Set, Value, write_values};
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// As much of a table in the kernel as was read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenTable {
    /// The table's comment.
    pub owner: Option<String>,
    pub is_dormant: bool,
    /// The comments of each chain's rules.
    pub chains: BTreeMap<String, Vec<String>>,
    /// None if they were not read. Dynamic sets, and those of types that netpipe does not know, are left out.
    pub sets: Option<BTreeSet<Set>>,
    pub elements: BTreeSet<Element>,
}

impl SeenTable {
    /// Reads the chains of a small table that have rules, and on request its sets and their elements. None if the
    /// table is missing, or the kernel has no nf_tables.
    pub fn read(layer: Layer, name: &'static str, with_sets: bool) -> KernelResult<Option<Self>> {
        let Some(mut table) = OpenTable::open_in(layer, name, false)? else {
            return Ok(None);
        };
        let mut seen = Self::default();
        let rule = |it: Attributes<'_>| Some((it.string(NFTA_RULE_CHAIN)?.into(), comment(it)));
        for (chain, comment) in table.reader().all(NFT_MSG_GETRULE, &rule)? {
            seen.chains.entry(chain).or_default().push(comment);
        }
        if with_sets {
            let sets = table.reader().all(NFT_MSG_GETSET, &Set::read)?;
            for set in &sets {
                seen.elements.extend(table.read_set(set)?);
            }
            seen.sets = Some(sets.into_iter().collect());
        }
        (seen.owner, seen.is_dormant) = (table.owner, table.is_dormant);
        Ok(Some(seen))
    }

    /// Whether the table's comment names another owner.
    pub fn is_foreign(&self, owner: &str) -> bool {
        self.owner.as_ref().is_some_and(|found| found != owner)
    }
}

/// An existing table, in the network namespace of the thread that opened it.
pub struct OpenTable {
    pub(super) nf: Nfnetlink,
    pub(super) layer: Layer,
    pub(super) name: &'static str,
    owner: Option<String>,
    pub is_dormant: bool,
    /// The number of its chains and sets.
    pub size: usize,
}

impl OpenTable {
    /// Opens a table of the family `inet`. None if the table is missing, or the kernel has no nf_tables.
    pub fn open(name: &'static str) -> KernelResult<Option<Self>> {
        Self::open_in(Layer::Inet, name, true)
    }

    pub(super) fn open_in(
        layer: Layer,
        name: &'static str,
        is_quiet: bool,
    ) -> KernelResult<Option<Self>> {
        let found = Nfnetlink::open_as(is_quiet).and_then(|mut nf| {
            let head = nf.table(layer as u8, name).head(&|table| {
                let owner = table.find(NFTA_TABLE_USERDATA).and_then(stored_comment);
                let (flags, size) = (table.be32(NFTA_TABLE_FLAGS)?, table.be32(NFTA_TABLE_USE)?);
                Some((owner.map(str::to_owned), flags, size))
            })?;
            Ok(head.map(|(owner, flags, size)| Self {
                nf,
                layer,
                name,
                owner,
                is_dormant: flags & NFT_TABLE_F_DORMANT != 0,
                size: size as usize,
            }))
        });
        match found {
            Err(error) if is_unsupported(&error) => Ok(None),
            found => found,
        }
    }

    pub(super) fn reader(&mut self) -> TableReader<'_> {
        self.nf.table(self.layer as u8, self.name)
    }

    /// All chains of a large table, and the elements that have no timeout. None if the table is dormant, or its sets
    /// or hooks differ from the layout.
    pub fn read_all(&mut self, layout: &NftTable) -> KernelResult<Option<SeenTable>> {
        let known = |found: Attributes<'_>| layout.sets.iter().find(|set| set.is(found));
        let sets = self.reader().all(NFT_MSG_GETSET, &known)?;
        let chains = self.reader().all(NFT_MSG_GETCHAIN, &|chain| {
            let name = chain.string(NFTA_CHAIN_NAME)?;
            let found = chain.inside(NFTA_CHAIN_HOOK).and_then(|hook| {
                let (at, priority) = (
                    hook.be32(NFTA_HOOK_HOOKNUM)?,
                    hook.be32(NFTA_HOOK_PRIORITY)?,
                );
                Some((at, priority.cast_signed(), chain.be32(NFTA_CHAIN_POLICY)?))
            });
            let wanted = layout.chain(name).and_then(|base| base.hook);
            let wanted = wanted.map(|(at, priority)| (at as u32, priority, NF_ACCEPT));
            Some((name.to_owned(), found == wanted))
        })?;
        let has_hooks = chains.iter().all(|(_, is_as_wanted)| *is_as_wanted);
        if self.is_dormant || sets.len() != layout.sets.len() || !has_hooks {
            return Ok(None);
        }
        let mut seen = SeenTable::default();
        // A change of any table interrupts a dump of several datagrams, so each chain is read on its own.
        for (chain, _) in chains {
            let comments = self.reader().rules(&chain, &|rule| Some(comment(rule)))?;
            seen.chains.insert(chain, comments);
        }
        for set in sets.into_iter().filter(|set| !set.expires) {
            seen.elements.extend(self.read_set(set)?);
        }
        Ok(Some(seen))
    }

    /// The comments of a chain's rules, if the chain exists.
    pub fn read_chain(&mut self, chain: &str) -> KernelResult<Option<Vec<String>>> {
        let comments = self.reader().rules(chain, &|rule| Some(comment(rule)))?;
        let exists = !comments.is_empty() || self.reader().chain(chain, &|_| Some(()))?.is_some();
        Ok(exists.then_some(comments))
    }

    pub fn read_set(&mut self, set: &Set) -> KernelResult<Vec<Element>> {
        let decode = |element: Attributes<'_>| set.read_element(element);
        self.reader().elements(&set.name, &decode)
    }

    pub fn get_element(&mut self, set: &Set, key: &[Value]) -> KernelResult<Option<Element>> {
        let key = |data: &mut Writer| write_values(key, data);
        let decode = |element: Attributes<'_>| set.read_element(element);
        self.reader().element(&set.name, key, &decode)
    }

    /// The packets that a chain's first rule with a counter has counted.
    pub fn get_packets(&mut self, chain: &str) -> KernelResult<u64> {
        let counts = self.reader().rules(chain, &|rule| {
            let mut all = rule.inside(NFTA_RULE_EXPRESSIONS)?;
            all.find_map(|(_, expression)| packets(Attributes(expression)))
        })?;
        Ok(counts.first().copied().unwrap_or(0))
    }
}

/// A rule's comment, which is empty if it has none.
pub(super) fn comment(rule: Attributes<'_>) -> String {
    let comment = rule.find(NFTA_RULE_USERDATA).and_then(stored_comment);
    comment.unwrap_or_default().to_owned()
}

/// The packets of an expression that is a counter.
pub(super) fn packets(expression: Attributes<'_>) -> Option<u64> {
    let data = expression.inside(NFTA_EXPR_DATA);
    let data = data.filter(|_| expression.string(NFTA_EXPR_NAME) == Some("counter"));
    data?.be64(NFTA_COUNTER_PACKETS)
}
