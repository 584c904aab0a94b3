//! Reads one of netpipe's nftables tables from the kernel, to compare it with what it should
//! contain.
//!
//! Rules are not decoded. Each has a comment that ends with a digest of its expressions, so a
//! snapshot holds just the comments of each chain, along with the sets and their elements.
//!
//! `NftTableSnapshot::read` is for a small table, which is replaced as a whole. `OpenNftTable` is
//! for a large one, which is *patched* chain by chain, so that starting one container need not read
//! the chains of all others. If its *layout*, the sets and base chains, is damaged, a patch cannot
//! help.

use std::collections::{BTreeMap, BTreeSet};

use super::{NftFamily, NftTable};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::{AgentRecheck, NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::set::{NftSet, NftValue, SetElement, encode_concatenated_values};
use crate::firewall::table_reader::NftTableReader;
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NftReadScope {
    /// Only the table's own attributes.
    Table,
    Chains,
    /// The chains, the sets and the sets' elements.
    ChainsAndSets,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NftTableSnapshot {
    /// The table's comment, which says whose table it is, or `None` if it has no comment.
    pub owner: Option<String>,
    /// Whether someone has switched the table off with `flags dormant`, so that it sees no packets.
    pub is_dormant: bool,
    /// The comments of each chain's rules, by chain name.
    pub chains: BTreeMap<String, Vec<String>>,
    /// The table's sets, or `None` if they were not read. Omits sets that are dynamic or have
    /// timeouts, and sets of types that netpipe does not know.
    pub sets: Option<BTreeSet<NftSet>>,
    pub elements: BTreeSet<SetElement>,
}

impl NftTableSnapshot {
    /// Reads a table, with its non-empty chains, sets and elements as far as `scope` includes them.
    /// Returns `None` if the table is missing or the kernel lacks nf_tables.
    pub fn read(
        family: NftFamily,
        name: &'static str,
        scope: NftReadScope,
    ) -> KernelResult<Option<Self>> {
        let Some(mut table) = OpenNftTable::open_in_family(family, name, AgentRecheck::Trigger)?
        else {
            return Ok(None);
        };

        let mut snapshot = Self::default();
        let parse_rule = |rule: AttributeReader<'_>| {
            Some((rule.find_str(NFTA_RULE_CHAIN)?.into(), parse_rule_comment(rule)))
        };
        if scope != NftReadScope::Table {
            for (chain, comment) in table.reader().list_objects(NFT_MSG_GETRULE, &parse_rule)? {
                snapshot.chains.entry(chain).or_default().push(comment);
            }
        }

        if scope == NftReadScope::ChainsAndSets {
            let sets = table.reader().list_objects(NFT_MSG_GETSET, &NftSet::parse)?;
            for set in &sets {
                snapshot.elements.extend(table.read_set_elements(set)?);
            }
            snapshot.sets = Some(sets.into_iter().collect());
        }

        snapshot.owner = table.owner;
        snapshot.is_dormant = table.is_dormant;
        Ok(Some(snapshot))
    }

    /// Returns whether the table's comment names an owner other than `owner`. A table without a
    /// comment does not count.
    pub fn has_other_owner(&self, owner: &str) -> bool {
        self.owner.as_ref().is_some_and(|table_owner| table_owner != owner)
    }
}

/// A handle to an existing nftables table, in the network namespace of the thread that opened it.
pub struct OpenNftTable {
    pub(super) nf: NfnetlinkSocket,
    pub(super) family: NftFamily,
    pub(super) name: &'static str,
    owner: Option<String>,
    pub is_dormant: bool,
    /// The number of chains, sets and other objects in the table.
    pub size: usize,
}

impl OpenNftTable {
    /// Opens a table of the family `inet`. Returns `None` if the table is missing or the kernel
    /// lacks nf_tables.
    pub fn open(name: &'static str) -> KernelResult<Option<Self>> {
        Self::open_in_family(NftFamily::Inet, name, AgentRecheck::Skip)
    }

    /// `recheck` says whether later writes through this handle make the agent check the firewall.
    pub(super) fn open_in_family(
        family: NftFamily,
        name: &'static str,
        recheck: AgentRecheck,
    ) -> KernelResult<Option<Self>> {
        let result = NfnetlinkSocket::open_with_agent_recheck_mode(recheck)
            .and_then(|nf| Self::open_table_using_socket(nf, family, name));
        match result {
            Err(error) if is_nftables_unsupported(&error) => Ok(None),
            result => result,
        }
    }

    /// Reads the table's own attributes through `nf`. Returns `None` if the table is missing.
    fn open_table_using_socket(
        mut nf: NfnetlinkSocket,
        family: NftFamily,
        name: &'static str,
    ) -> KernelResult<Option<Self>> {
        let Some(header) = nf.table_reader(family as u8, name).get_table(&TableHeader::parse)?
        else {
            return Ok(None);
        };
        Ok(Some(Self {
            nf,
            family,
            name,
            owner: header.owner,
            is_dormant: header.flags & NFT_TABLE_F_DORMANT != 0,
            size: header.object_count as usize,
        }))
    }

    pub(super) fn reader(&mut self) -> NftTableReader<'_> {
        self.nf.table_reader(self.family as u8, self.name)
    }

    /// Reads all chains of a table that is updated chain by chain, and the elements of the sets
    /// that have no timeouts. Returns `None` if the table is dormant, a set of `layout` is missing
    /// or differs, or a chain's hook differs from `layout`.
    pub fn read_snapshot(&mut self, layout: &NftTable) -> KernelResult<Option<NftTableSnapshot>> {
        // A kernel set that `layout` does not define in the same way is skipped, so a missing or
        // altered set makes the list too short.
        let find_in_layout = |kernel_set: AttributeReader<'_>| {
            layout.sets.iter().find(|set| set.matches_kernel_set(kernel_set))
        };
        let matching_sets = self.reader().list_objects(NFT_MSG_GETSET, &find_in_layout)?;
        let chains = self
            .reader()
            .list_objects(NFT_MSG_GETCHAIN, &|chain| KernelChain::parse(chain, layout))?;

        let matches_layout = matching_sets.len() == layout.sets.len()
            && chains.iter().all(|chain| chain.has_expected_hook);
        if self.is_dormant || !matches_layout {
            return Ok(None);
        }

        let mut snapshot = NftTableSnapshot::default();
        // Read each chain separately, because a change to any table interrupts a dump that spans
        // several datagrams.
        for chain in chains {
            let comments = self.list_rule_comments(&chain.name)?;
            snapshot.chains.insert(chain.name, comments);
        }

        // Sets with timeouts hold temporary state, not configuration, so their elements are left
        // out.
        for set in matching_sets.into_iter().filter(|set| !set.expires) {
            snapshot.elements.extend(self.read_set_elements(set)?);
        }
        Ok(Some(snapshot))
    }

    /// Reads the comments of a chain's rules. Returns `None` if the chain does not exist.
    pub fn read_rule_comments_if_chain_exists(
        &mut self,
        chain: &str,
    ) -> KernelResult<Option<Vec<String>>> {
        let comments = self.list_rule_comments(chain)?;
        // The kernel lists no rules both for an empty chain and for a missing one, so a second
        // query tells them apart.
        let exists = !comments.is_empty() || self.has_chain(chain)?;
        Ok(exists.then_some(comments))
    }

    /// Lists the comments of a chain's rules. Unlike `read_rule_comments_if_chain_exists`, this treats a missing
    /// chain as empty.
    fn list_rule_comments(&mut self, chain: &str) -> KernelResult<Vec<String>> {
        self.reader().list_rules(chain, &|rule| Some(parse_rule_comment(rule)))
    }

    fn has_chain(&mut self, chain: &str) -> KernelResult<bool> {
        Ok(self.reader().get_chain(chain, &|_| Some(()))?.is_some())
    }

    pub fn read_set_elements(&mut self, set: &NftSet) -> KernelResult<Vec<SetElement>> {
        let decode = |element: AttributeReader<'_>| set.parse_element(element);
        self.reader().list_set_elements(&set.name, &decode)
    }

    /// Looks up one key in `set`, without reading the other elements. Returns `None` if the set
    /// lacks the key.
    pub fn get_element(
        &mut self,
        set: &NftSet,
        key: &[NftValue],
    ) -> KernelResult<Option<SetElement>> {
        let write_key = |attrs: &mut AttributeWriter| encode_concatenated_values(key, attrs);
        let decode = |element: AttributeReader<'_>| set.parse_element(element);
        self.reader().get_set_element(&set.name, write_key, &decode)
    }

    /// Returns the packet count of the chain's first rule that has a counter, or 0 if there is
    /// none.
    pub fn read_chain_packet_count(&mut self, chain: &str) -> KernelResult<u64> {
        let counts = self.reader().list_rules(chain, &|rule| {
            let mut expressions = rule.find_nested(NFTA_RULE_EXPRESSIONS)?;
            expressions
                .find_map(|(_, expression)| parse_counter_packets(AttributeReader(expression)))
        })?;
        Ok(counts.first().copied().unwrap_or(0))
    }
}

struct TableHeader {
    owner: Option<String>,
    flags: u32,
    object_count: u32,
}

impl TableHeader {
    fn parse(table: AttributeReader<'_>) -> Option<Self> {
        let owner = table.find(NFTA_TABLE_USERDATA).and_then(parse_userdata_comment);
        Some(Self {
            owner: owner.map(str::to_owned),
            flags: table.find_be32(NFTA_TABLE_FLAGS)?,
            object_count: table.find_be32(NFTA_TABLE_USE)?,
        })
    }
}

struct KernelChain {
    name: String,
    has_expected_hook: bool,
}

impl KernelChain {
    fn parse(chain: AttributeReader<'_>, layout: &NftTable) -> Option<Self> {
        let name = chain.find_str(NFTA_CHAIN_NAME)?;
        Some(Self {
            name: name.to_owned(),
            has_expected_hook: chain_hook_matches_expected(chain, name, layout),
        })
    }
}

/// Returns whether the kernel's chain has the hook and priority that `layout` specifies, with the
/// policy accept. A regular chain must have no hook.
fn chain_hook_matches_expected(chain: AttributeReader<'_>, name: &str, layout: &NftTable) -> bool {
    let actual = chain.find_nested(NFTA_CHAIN_HOOK).and_then(|hook| {
        let hook_number = hook.find_be32(NFTA_HOOK_HOOKNUM)?;
        let priority = hook.find_be32(NFTA_HOOK_PRIORITY)?.cast_signed();
        let policy = chain.find_be32(NFTA_CHAIN_POLICY)?;
        Some((hook_number, priority, policy))
    });
    let expected = layout
        .find_chain(name)
        .and_then(|base| base.hook)
        .map(|(hook, priority)| (hook as u32, priority, NF_ACCEPT));
    // For a regular chain, both sides are `None`.
    actual == expected
}

/// Returns a rule's comment, or an empty string if it has none.
pub(super) fn parse_rule_comment(rule: AttributeReader<'_>) -> String {
    let comment = rule.find(NFTA_RULE_USERDATA).and_then(parse_userdata_comment);
    comment.unwrap_or_default().to_owned()
}

/// Returns the packet count of a `counter` expression, or `None` for any other expression.
pub(super) fn parse_counter_packets(expression: AttributeReader<'_>) -> Option<u64> {
    if expression.find_str(NFTA_EXPR_NAME) != Some("counter") {
        return None;
    }
    expression.find_nested(NFTA_EXPR_DATA)?.find_be64(NFTA_COUNTER_PACKETS)
}
