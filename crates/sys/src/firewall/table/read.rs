//! Reads one of netpipe's tables from the kernel, as a whole or in parts.

use std::collections::{BTreeMap, BTreeSet};

use super::{NftFamily, NftTable};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::{NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::set::{NftSet, NftValue, SetElement, encode_concatenated_values};
use crate::firewall::table_reader::NftTableReader;
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

/// As much of a table in the kernel as was read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NftTableSnapshot {
    /// The table's comment.
    pub owner: Option<String>,
    pub is_dormant: bool,
    /// The comments of each chain's rules.
    pub chains: BTreeMap<String, Vec<String>>,
    /// None if they were not read. Dynamic sets, and those of types that netpipe does not know, are left out.
    pub sets: Option<BTreeSet<NftSet>>,
    pub elements: BTreeSet<SetElement>,
}

impl NftTableSnapshot {
    /// Reads the chains of a small table that have rules, and on request its sets and their elements. None if the
    /// table is missing, or the kernel has no nf_tables.
    pub fn read(
        family: NftFamily,
        name: &'static str,
        with_sets: bool,
    ) -> KernelResult<Option<Self>> {
        let Some(mut table) = OpenNftTable::open_in_family(family, name, false)? else {
            return Ok(None);
        };
        let mut seen = Self::default();
        let rule = |it: AttributeReader<'_>| {
            Some((it.find_str(NFTA_RULE_CHAIN)?.into(), parse_rule_comment(it)))
        };
        for (chain, comment) in table.reader().list_objects(NFT_MSG_GETRULE, &rule)? {
            seen.chains.entry(chain).or_default().push(comment);
        }
        if with_sets {
            let sets = table
                .reader()
                .list_objects(NFT_MSG_GETSET, &NftSet::parse)?;
            for set in &sets {
                seen.elements.extend(table.read_set_elements(set)?);
            }
            seen.sets = Some(sets.into_iter().collect());
        }
        (seen.owner, seen.is_dormant) = (table.owner, table.is_dormant);
        Ok(Some(seen))
    }

    /// Whether the table's comment names another owner.
    pub fn has_other_owner(&self, owner: &str) -> bool {
        self.owner.as_ref().is_some_and(|found| found != owner)
    }
}

/// An existing table, in the network namespace of the thread that opened it.
pub struct OpenNftTable {
    pub(super) nf: NfnetlinkSocket,
    pub(super) layer: NftFamily,
    pub(super) name: &'static str,
    owner: Option<String>,
    pub is_dormant: bool,
    /// The number of its chains and sets.
    pub size: usize,
}

impl OpenNftTable {
    /// Opens a table of the family `inet`. None if the table is missing, or the kernel has no nf_tables.
    pub fn open(name: &'static str) -> KernelResult<Option<Self>> {
        Self::open_in_family(NftFamily::Inet, name, true)
    }

    pub(super) fn open_in_family(
        family: NftFamily,
        name: &'static str,
        is_quiet: bool,
    ) -> KernelResult<Option<Self>> {
        let found =
            NfnetlinkSocket::open_optionally_ignored_by_agent(is_quiet).and_then(|mut nf| {
                let head = nf.table_reader(family as u8, name).get_table(&|table| {
                    let owner = table
                        .find(NFTA_TABLE_USERDATA)
                        .and_then(parse_userdata_comment);
                    let flags = table.find_be32(NFTA_TABLE_FLAGS)?;
                    let size = table.find_be32(NFTA_TABLE_USE)?;
                    Some((owner.map(str::to_owned), flags, size))
                })?;
                Ok(head.map(|(owner, flags, size)| Self {
                    nf,
                    layer: family,
                    name,
                    owner,
                    is_dormant: flags & NFT_TABLE_F_DORMANT != 0,
                    size: size as usize,
                }))
            });
        match found {
            Err(error) if is_nftables_unsupported(&error) => Ok(None),
            found => found,
        }
    }

    pub(super) fn reader(&mut self) -> NftTableReader<'_> {
        self.nf.table_reader(self.layer as u8, self.name)
    }

    /// All chains of a large table, and the elements that have no timeout. None if the table is dormant, or its sets
    /// or hooks differ from the layout.
    pub fn read_snapshot(&mut self, layout: &NftTable) -> KernelResult<Option<NftTableSnapshot>> {
        let known = |found: AttributeReader<'_>| {
            layout.sets.iter().find(|set| set.matches_kernel_set(found))
        };
        let sets = self.reader().list_objects(NFT_MSG_GETSET, &known)?;
        let chains = self.reader().list_objects(NFT_MSG_GETCHAIN, &|chain| {
            let name = chain.find_str(NFTA_CHAIN_NAME)?;
            let found = chain.find_nested(NFTA_CHAIN_HOOK).and_then(|hook| {
                let at = hook.find_be32(NFTA_HOOK_HOOKNUM)?;
                let priority = hook.find_be32(NFTA_HOOK_PRIORITY)?;
                Some((
                    at,
                    priority.cast_signed(),
                    chain.find_be32(NFTA_CHAIN_POLICY)?,
                ))
            });
            let wanted = layout.find_chain(name).and_then(|base| base.hook);
            let wanted = wanted.map(|(at, priority)| (at as u32, priority, NF_ACCEPT));
            Some((name.to_owned(), found == wanted))
        })?;
        let has_hooks = chains.iter().all(|(_, is_as_wanted)| *is_as_wanted);
        if self.is_dormant || sets.len() != layout.sets.len() || !has_hooks {
            return Ok(None);
        }
        let mut seen = NftTableSnapshot::default();
        // A change of any table interrupts a dump of several datagrams, so each chain is read on its own.
        for (chain, _) in chains {
            let comments = self
                .reader()
                .list_rules(&chain, &|rule| Some(parse_rule_comment(rule)))?;
            seen.chains.insert(chain, comments);
        }
        for set in sets.into_iter().filter(|set| !set.expires) {
            seen.elements.extend(self.read_set_elements(set)?);
        }
        Ok(Some(seen))
    }

    /// The comments of a chain's rules, if the chain exists.
    pub fn read_rule_comments(&mut self, chain: &str) -> KernelResult<Option<Vec<String>>> {
        let comments = self
            .reader()
            .list_rules(chain, &|rule| Some(parse_rule_comment(rule)))?;
        let exists =
            !comments.is_empty() || self.reader().get_chain(chain, &|_| Some(()))?.is_some();
        Ok(exists.then_some(comments))
    }

    pub fn read_set_elements(&mut self, set: &NftSet) -> KernelResult<Vec<SetElement>> {
        let decode = |element: AttributeReader<'_>| set.parse_element(element);
        self.reader().list_set_elements(&set.name, &decode)
    }

    pub fn get_element(
        &mut self,
        set: &NftSet,
        key: &[NftValue],
    ) -> KernelResult<Option<SetElement>> {
        let key = |attrs: &mut AttributeWriter| encode_concatenated_values(key, attrs);
        let decode = |element: AttributeReader<'_>| set.parse_element(element);
        self.reader().get_set_element(&set.name, key, &decode)
    }

    /// The packets that a chain's first rule with a counter has counted.
    pub fn read_chain_packet_count(&mut self, chain: &str) -> KernelResult<u64> {
        let counts = self.reader().list_rules(chain, &|rule| {
            let mut all = rule.find_nested(NFTA_RULE_EXPRESSIONS)?;
            all.find_map(|(_, expression)| parse_counter_packets(AttributeReader(expression)))
        })?;
        Ok(counts.first().copied().unwrap_or(0))
    }
}

/// A rule's comment, which is empty if it has none.
pub(super) fn parse_rule_comment(rule: AttributeReader<'_>) -> String {
    let comment = rule
        .find(NFTA_RULE_USERDATA)
        .and_then(parse_userdata_comment);
    comment.unwrap_or_default().to_owned()
}

/// The packets of an expression that is a counter.
pub(super) fn parse_counter_packets(expression: AttributeReader<'_>) -> Option<u64> {
    let data = expression.find_nested(NFTA_EXPR_DATA);
    let data = data.filter(|_| expression.find_str(NFTA_EXPR_NAME) == Some("counter"));
    data?.find_be64(NFTA_COUNTER_PACKETS)
}
