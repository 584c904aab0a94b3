//! Compares one of netpipe's nftables tables, as read from the kernel, with what it should contain.
//!
//! A snapshot represents each rule by its comment, which ends with a digest of its expressions. A
//! small table is replaced as a whole if any rule differs. A large one is *patched*: only the
//! chains and elements that differ are written, and the snapshot and the desired state may cover
//! just a part of it. Its sets and base chains are its *layout*, which a patch changes only by
//! recreating the table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::take;

use super::read::NftTableSnapshot;
use super::{NftRule, NftTable};
use crate::firewall::set::{SetElement, SetElementChanges};

/// How a table in the kernel differs from its desired state. Used for tables that are replaced as a
/// whole, rather than patched chain by chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftTableDiff {
    /// The table is dormant, or its rules or sets differ, so it must be replaced.
    Definition,
    /// Only set elements differ.
    Elements(SetElementChanges),
}

impl NftTableSnapshot {
    /// Compares this snapshot of a kernel table with `desired`, and returns `None` if they are
    /// equal. Ignores the table's comment, which names its owner, and any parts that were not read.
    /// Meant for tables that are replaced as a whole rather than patched.
    pub fn diff_against_desired(&self, desired: &NftTable) -> Option<NftTableDiff> {
        // The kernel keeps a dormant table's rules but does not run them, so matching rules are not
        // enough.
        if self.is_dormant || !self.has_same_rules_as(desired) {
            return Some(NftTableDiff::Definition);
        }

        let Some(actual_sets) = &self.sets else {
            return None;
        };
        // Sets that the rules fill at run time are not in the snapshot, so they are left out of the
        // comparison.
        let desired_sets: BTreeSet<_> =
            desired.sets.iter().filter(|set| !set.is_dynamic && !set.expires).cloned().collect();
        if *actual_sets != desired_sets {
            return Some(NftTableDiff::Definition);
        }

        let element_changes = self.diff_elements(&desired.elements);
        (element_changes != SetElementChanges::default())
            .then_some(NftTableDiff::Elements(element_changes))
    }

    /// Compares only the chains that have rules, because the snapshot omits empty chains.
    fn has_same_rules_as(&self, desired: &NftTable) -> bool {
        let desired_chains = || desired.chains.iter().filter(|chain| !chain.rules.is_empty());
        // If the counts are equal and each desired chain is there, the kernel has no extra chain
        // either.
        desired_chains().count() == self.chains.len()
            && desired_chains()
                .all(|chain| self.chain_has_exactly_these_rules(desired, chain.name, &chain.rules))
    }

    /// Returns whether the kernel's chain `name` has exactly `rules`, in order. `table` is needed
    /// to compute the digests in the rules' comments.
    fn chain_has_exactly_these_rules(
        &self,
        table: &NftTable,
        name: &str,
        rules: &[NftRule],
    ) -> bool {
        let comments = self.chains.get(name);
        comments.is_some_and(|comments| *comments == table.rule_comments_with_digest(name, rules))
    }

    fn diff_elements(&self, desired: &BTreeSet<SetElement>) -> SetElementChanges {
        SetElementChanges {
            removed: self.elements.difference(desired).cloned().collect(),
            added: desired.difference(&self.elements).cloned().collect(),
        }
    }
}

/// The desired state of some chains and set elements of a large table, which is updated piece by
/// piece instead of being replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredTableContents {
    pub chains: BTreeMap<String, Vec<NftRule>>,
    pub elements: BTreeSet<SetElement>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTablePatch {
    /// The table's layout: its name, sets and base chains.
    pub(super) table: NftTable,
    /// Whether the patch creates or replaces the table.
    pub recreates_table: bool,
    pub(super) written: Vec<NftChainContents>,
    /// The chains to delete. Each is also in `flushed`.
    pub(super) deleted: BTreeSet<String>,
    /// The existing chains that must be emptied first, because they are rewritten or deleted.
    pub(super) flushed: BTreeSet<String>,
    /// The interval sets that are emptied and then refilled, because the kernel rejects overlapping
    /// ranges even for a moment.
    pub(super) refilled: BTreeSet<String>,
    pub element_changes: SetElementChanges,
    /// The *generation*: the conntrack mark that the table gives to allowed connections after this
    /// patch, so that they can [skip the filter rules](super::build_skip_if_allowed_nft_rules). It
    /// is 0 until `with_new_connmark_to_refilter_flows` sets it.
    pub(super) generation: u32,
}

type NftChainContents = (String, Vec<NftRule>);

impl NftTablePatch {
    /// Builds a patch that creates or replaces a small table. `table` must contain all of its rules
    /// and set elements.
    pub(super) fn patch_recreating_whole_table(mut table: NftTable) -> Self {
        let chains = table.chains.iter_mut();
        let written =
            Vec::from_iter(chains.map(|chain| (chain.name.into(), take(&mut chain.rules))));
        let elements = take(&mut table.elements);

        let mut patch = Self::new_patch_recreating_table(table, DesiredTableContents::default());
        patch.written = written;
        patch.element_changes.added.extend(elements);
        patch
    }

    /// Builds a patch that creates or replaces a large table. `layout` has its sets and base
    /// chains, and `desired` has its other chains and its set elements.
    pub fn new_patch_recreating_table(layout: NftTable, desired: DesiredTableContents) -> Self {
        Self {
            recreates_table: true,
            // A recreated table starts empty, so comparing with an empty snapshot lists everything
            // to write.
            ..Self::from_diff(layout, &NftTableSnapshot::default(), desired)
        }
    }

    /// Builds the patch that turns the chains and elements in `snapshot` into `desired`. The rest
    /// of the table is not touched.
    pub fn from_diff(
        layout: NftTable,
        snapshot: &NftTableSnapshot,
        desired: DesiredTableContents,
    ) -> Self {
        let chain_changes = diff_chains(&layout, snapshot, desired.chains);

        let mut element_changes = snapshot.diff_elements(&desired.elements);
        let refilled_sets = find_changed_interval_sets(&layout, &element_changes);
        if !refilled_sets.is_empty() {
            // An interval set with any change is emptied and filled again. Such a set needs no
            // single removals, but all of its desired elements, even those that it had before.
            let is_refilled = |element: &SetElement| refilled_sets.contains(&element.set);
            element_changes.removed.retain(|element| !is_refilled(element));
            let must_add =
                |element: &SetElement| is_refilled(element) || !snapshot.elements.contains(element);
            element_changes.added = desired.elements.into_iter().filter(must_add).collect();
        }

        Self {
            table: layout,
            recreates_table: false,
            written: chain_changes.written,
            deleted: chain_changes.deleted,
            flushed: chain_changes.flushed,
            refilled: refilled_sets,
            element_changes,
            generation: 0,
        }
    }

    pub fn table_name(&self) -> &'static str {
        self.table.name
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.element_changes.added.is_empty() && !self.has_deletions()
    }

    pub fn changed_chain_names(&self) -> impl Iterator<Item = &String> {
        self.written.iter().map(|(name, _)| name).chain(&self.deleted)
    }

    /// Returns whether the patch removes any rule or element. Deleted chains count as flushed.
    pub(super) fn has_deletions(&self) -> bool {
        !self.flushed.is_empty()
            || !self.refilled.is_empty()
            || !self.element_changes.removed.is_empty()
    }
}

struct ChainChanges {
    written: Vec<NftChainContents>,
    deleted: BTreeSet<String>,
    flushed: BTreeSet<String>,
}

fn diff_chains(
    layout: &NftTable,
    snapshot: &NftTableSnapshot,
    desired: BTreeMap<String, Vec<NftRule>>,
) -> ChainChanges {
    let existing_names = snapshot.chains.keys();
    let deleted: BTreeSet<String> =
        existing_names.filter(|name| !desired.contains_key(*name)).cloned().collect();

    let mut written = Vec::new();
    let mut flushed = deleted.clone();
    for (name, rules) in desired {
        if snapshot.chain_has_exactly_these_rules(layout, &name, &rules) {
            continue;
        }
        if snapshot.chains.contains_key(&name) {
            flushed.insert(name.clone());
        }
        written.push((name, rules));
    }
    ChainChanges { written, deleted, flushed }
}

fn find_changed_interval_sets(layout: &NftTable, changes: &SetElementChanges) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for set in layout.sets.iter().filter(|set| set.has_ranges) {
        let mut changed_elements = changes.removed.iter().chain(&changes.added);
        if changed_elements.any(|element| element.set == set.name) {
            names.insert(set.name.clone());
        }
    }
    names
}

impl fmt::Display for NftTablePatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = format!("the nftables table {} {}", self.table.family, self.table_name());
        if self.recreates_table {
            return write!(f, "write {table}");
        }

        let chain_count = self.changed_chain_names().count();
        let element_count = self.element_changes.added.len() + self.element_changes.removed.len();
        write!(f, "change {chain_count} chains and {element_count} elements of {table}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::{NfHook, NftChain, NftDataType, NftExpr, NftSet, NftValue};

    fn port_to_link_elements(pairs: &[(u16, &str)]) -> Vec<SetElement> {
        let element = |&(port, link): &(u16, &str)| {
            SetElement::new("links", &[NftValue::Port(port)], &[NftValue::Link(link.into())])
        };
        pairs.iter().map(element).collect()
    }

    fn sample_table(term: NftExpr, elements: &[(u16, &str)]) -> NftTable {
        let chain = NftChain::new_filter_base_chain("only", NfHook::Forward, 10, vec![vec![term]]);
        NftTable {
            sets: vec![NftSet::new("links", &[NftDataType::Port], &[NftDataType::Link])],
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
        let removed = port_to_link_elements(&[(2, "b"), (3, "c")]);
        let added = port_to_link_elements(&[(2, "x"), (4, "d")]);
        let element_changes = NftTableDiff::Elements(SetElementChanges { removed, added });
        let mut snapshot = table_to_snapshot(&before);

        assert_eq!(snapshot.diff_against_desired(&before), None);
        assert_eq!(snapshot.diff_against_desired(&after), Some(element_changes));
        snapshot.sets = None;
        assert_eq!(snapshot.diff_against_desired(&after), None);
    }

    #[test]
    fn other_rules_or_sets_need_a_new_table() {
        let desired = sample_table(NftExpr::Accept, &[]);
        let other_rule = table_to_snapshot(&sample_table(NftExpr::Drop, &[]));
        let dormant = NftTableSnapshot { is_dormant: true, ..table_to_snapshot(&desired) };
        let no_sets = NftTableSnapshot { sets: Some([].into()), ..table_to_snapshot(&desired) };
        let set_instead_of_map = NftTableSnapshot {
            sets: Some([NftSet::new("links", &[NftDataType::Port], &[])].into()),
            ..table_to_snapshot(&desired)
        };
        let no_chains =
            NftTableSnapshot { sets: None, chains: BTreeMap::new(), ..table_to_snapshot(&desired) };

        for snapshot in [other_rule, dormant, no_sets, set_instead_of_map, no_chains] {
            assert_eq!(snapshot.diff_against_desired(&desired), Some(NftTableDiff::Definition));
        }
    }

    /// The digest of an empty rule covers only its chain's hook, or no bytes at all in a patched
    /// table.
    #[test]
    fn the_digests_are_those_of_the_released_versions() {
        let mut table = sample_table(NftExpr::Accept, &[]);
        table.chains[0].rules[0].terms.clear();
        assert_eq!(table_to_snapshot(&table).chains["only"], [" #690c9788"]);
        table.is_patched = true;
        assert_eq!(table_to_snapshot(&table).chains["only"], [" #e3b0c442"]);
    }
}
