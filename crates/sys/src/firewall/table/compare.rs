//! Compares what was read of a table with what is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::take;

use super::read::NftTableSnapshot;
use super::{NftRule, NftTable};
use crate::firewall::set::{SetElement, SetElementChanges};

/// How a small table in the kernel differs from the wanted one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftTableDiff {
    /// The table is dormant, or has other rules or sets, so it has to be replaced.
    Definition,
    Elements(SetElementChanges),
}

impl NftTableSnapshot {
    /// Compares as much of a small table as was read. The owner does not count.
    pub fn diff_against_desired(&self, wanted: &NftTable) -> Option<NftTableDiff> {
        let mut chains = wanted.chains.iter().filter(|it| !it.rules.is_empty());
        let has_rules = chains.clone().count() == self.chains.len()
            && chains.all(|chain| self.has_chain_with_rules(wanted, chain.name, &chain.rules));
        let sets = wanted
            .sets
            .iter()
            .filter(|set| !set.is_dynamic && !set.expires);
        if self.is_dormant || !has_rules || *self.sets.as_ref()? != sets.cloned().collect() {
            return Some(NftTableDiff::Definition);
        }
        let edit = self.diff_elements(&wanted.elements);
        (edit != SetElementChanges::default()).then_some(NftTableDiff::Elements(edit))
    }

    fn has_chain_with_rules(&self, table: &NftTable, name: &str, rules: &[NftRule]) -> bool {
        let found = self.chains.get(name);
        found.is_some_and(|found| *found == table.rule_comments_with_digest(name, rules))
    }

    fn diff_elements(&self, wanted: &BTreeSet<SetElement>) -> SetElementChanges {
        SetElementChanges {
            gone: self.elements.difference(wanted).cloned().collect(),
            new: wanted.difference(&self.elements).cloned().collect(),
        }
    }
}

/// Some wanted chains and elements of a large table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredChainsAndElements {
    pub chains: BTreeMap<String, Vec<NftRule>>,
    pub elements: BTreeSet<SetElement>,
}

/// One batch of changes to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTablePatch {
    /// The table's layout.
    pub(super) table: NftTable,
    /// Whether the patch creates or replaces the table.
    pub is_anew: bool,
    /// The chains to create, or to give other rules.
    pub(super) written: Vec<(String, Vec<NftRule>)>,
    pub(super) deleted: BTreeSet<String>,
    /// The existing chains that are written or deleted.
    pub(super) flushed: BTreeSet<String>,
    /// The sets of ranges that are emptied first. The kernel refuses bounds that overlap, even for a moment.
    pub(super) refilled: BTreeSet<String>,
    pub edit: SetElementChanges,
    /// The mark of the connections that the table [allows from now on](super::build_skip_if_allowed_nft_rules).
    pub(super) generation: u32,
}

impl NftTablePatch {
    /// Creates or replaces a small table.
    pub(super) fn from_whole_table(table: NftTable) -> Self {
        let mut patch = Self::new_replacement(table, DesiredChainsAndElements::default());
        let chains = patch.table.chains.iter_mut();
        patch.written = Vec::from_iter(chains.map(|it| (it.name.into(), take(&mut it.rules))));
        patch.edit.new.extend(take(&mut patch.table.elements));
        patch
    }

    /// Creates or replaces a large table.
    pub fn new_replacement(layout: NftTable, wanted: DesiredChainsAndElements) -> Self {
        Self {
            is_anew: true,
            ..Self::from_diff(layout, &NftTableSnapshot::default(), wanted)
        }
    }

    /// Turns the pieces that were seen into the wanted ones, and leaves the rest of the table alone.
    pub fn from_diff(
        layout: NftTable,
        snapshot: &NftTableSnapshot,
        mut wanted: DesiredChainsAndElements,
    ) -> Self {
        let mut deleted = BTreeSet::from_iter(snapshot.chains.keys().cloned());
        deleted.retain(|name| !wanted.chains.contains_key(name));
        let mut written = Vec::from_iter(take(&mut wanted.chains));
        written.retain(|(name, rules)| !snapshot.has_chain_with_rules(&layout, name, rules));
        let changed = written.iter().map(|(name, _)| name).chain(&deleted);
        let flushed = changed.filter(|name| snapshot.chains.contains_key(*name));

        let mut edit = snapshot.diff_elements(&wanted.elements);
        let differs = |set: &String| edit.gone.iter().chain(&edit.new).any(|it| it.set == *set);
        let ranges = layout.sets.iter().filter(|set| set.has_ranges);
        let refilled = BTreeSet::from_iter(ranges.map(|set| set.name.clone()).filter(differs));
        if !refilled.is_empty() {
            edit.gone.retain(|it| !refilled.contains(&it.set));
            let is_new =
                |it: &SetElement| refilled.contains(&it.set) || !snapshot.elements.contains(it);
            edit.new = wanted.elements.into_iter().filter(is_new).collect();
        }
        Self {
            table: layout,
            is_anew: false,
            flushed: flushed.cloned().collect(),
            written,
            deleted,
            refilled,
            edit,
            generation: 0,
        }
    }

    /// The name of its table.
    pub fn table_name(&self) -> &'static str {
        self.table.name
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.edit.new.is_empty() && !self.has_deletions()
    }

    /// The chains that the patch writes or deletes.
    pub fn changed_chain_names(&self) -> impl Iterator<Item = &String> {
        let written = self.written.iter().map(|(name, _)| name);
        written.chain(&self.deleted)
    }

    pub(super) fn has_deletions(&self) -> bool {
        !(self.flushed.is_empty() && self.refilled.is_empty() && self.edit.gone.is_empty())
    }
}

impl fmt::Display for NftTablePatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = format!(
            "the nftables table {} {}",
            self.table.layer,
            self.table_name()
        );
        if self.is_anew {
            return write!(f, "write {table}");
        }
        let chains = self.changed_chain_names().count();
        let elements = self.edit.new.len() + self.edit.gone.len();
        write!(
            f,
            "change {chains} chains and {elements} elements of {table}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::{NfHook, NftChain, NftDataType, NftExpr, NftSet, NftValue};

    fn port_to_link_elements(pairs: &[(u16, &str)]) -> Vec<SetElement> {
        let element = |&(port, link): &(u16, &str)| {
            SetElement::new(
                "links",
                &[NftValue::Port(port)],
                &[NftValue::Link(link.into())],
            )
        };
        pairs.iter().map(element).collect()
    }

    fn sample_table(term: NftExpr, elements: &[(u16, &str)]) -> NftTable {
        let chain = NftChain::new_base("only", NfHook::Forward, 10, vec![vec![term]]);
        NftTable {
            sets: vec![NftSet::new(
                "links",
                &[NftDataType::Port],
                &[NftDataType::Link],
            )],
            elements: port_to_link_elements(elements).into_iter().collect(),
            ..NftTable::new("test", String::new(), vec![chain])
        }
    }

    fn table_to_snapshot(table: &NftTable) -> NftTableSnapshot {
        let comments = table.rule_comments_with_digest("only", &table.chains[0].rules);
        NftTableSnapshot {
            chains: [("only".into(), comments)].into(),
            sets: Some(table.sets.iter().cloned().collect()),
            elements: table.elements.clone(),
            ..NftTableSnapshot::default()
        }
    }

    #[test]
    fn only_the_elements_that_were_read_and_differ_are_edited() {
        let before = sample_table(NftExpr::Accept, &[(1, "a"), (2, "b"), (3, "c")]);
        let after = sample_table(NftExpr::Accept, &[(1, "a"), (2, "x"), (4, "d")]);
        let gone = port_to_link_elements(&[(2, "b"), (3, "c")]);
        let new = port_to_link_elements(&[(2, "x"), (4, "d")]);
        let edit = NftTableDiff::Elements(SetElementChanges { gone, new });
        let mut found = table_to_snapshot(&before);
        assert_eq!(found.diff_against_desired(&before), None);
        assert_eq!(found.diff_against_desired(&after), Some(edit));
        found.sets = None;
        assert_eq!(found.diff_against_desired(&after), None);
    }

    #[test]
    fn other_rules_or_sets_need_a_new_table() {
        let wanted = sample_table(NftExpr::Accept, &[]);
        let mut others = [&wanted; 5].map(table_to_snapshot);
        others[0] = table_to_snapshot(&sample_table(NftExpr::Drop, &[]));
        others[1].is_dormant = true;
        others[2].sets = Some([].into());
        others[3].sets = Some([NftSet::new("links", &[NftDataType::Port], &[])].into());
        (others[4].sets, others[4].chains) = Default::default();
        for other in others {
            assert_eq!(
                other.diff_against_desired(&wanted),
                Some(NftTableDiff::Definition)
            );
        }
    }

    /// A rule without terms has the digest of its chain's hook alone, or of no bytes in a large table.
    #[test]
    fn the_digests_are_those_of_the_released_versions() {
        let mut table = sample_table(NftExpr::Accept, &[]);
        table.chains[0].rules[0].terms.clear();
        assert_eq!(table_to_snapshot(&table).chains["only"], [" #690c9788"]);
        table.is_patched = true;
        assert_eq!(table_to_snapshot(&table).chains["only"], [" #e3b0c442"]);
    }
}
