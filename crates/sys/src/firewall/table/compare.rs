//! Compares what was read of a table with what is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::take;

use super::read::SeenTable;
use super::{NftRule, NftTable};
use crate::firewall::set::{Edit, Element};

/// How a small table in the kernel differs from the wanted one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    /// The table is dormant, or has other rules or sets, so it has to be replaced.
    Definition,
    Elements(Edit),
}

impl SeenTable {
    /// Compares as much of a small table as was read. The owner does not count.
    pub fn difference(&self, wanted: &NftTable) -> Option<Difference> {
        let mut chains = wanted.chains.iter().filter(|it| !it.rules.is_empty());
        let has_rules = chains.clone().count() == self.chains.len()
            && chains.all(|chain| self.has_chain(wanted, chain.name, &chain.rules));
        let sets = wanted
            .sets
            .iter()
            .filter(|set| !set.is_dynamic && !set.expires);
        if self.is_dormant || !has_rules || *self.sets.as_ref()? != sets.cloned().collect() {
            return Some(Difference::Definition);
        }
        let edit = self.edit(&wanted.elements);
        (edit != Edit::default()).then_some(Difference::Elements(edit))
    }

    fn has_chain(&self, table: &NftTable, name: &str, rules: &[NftRule]) -> bool {
        let found = self.chains.get(name);
        found.is_some_and(|found| *found == table.comments(name, rules))
    }

    fn edit(&self, wanted: &BTreeSet<Element>) -> Edit {
        Edit {
            gone: self.elements.difference(wanted).cloned().collect(),
            new: wanted.difference(&self.elements).cloned().collect(),
        }
    }
}

/// Some wanted chains and elements of a large table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pieces {
    pub chains: BTreeMap<String, Vec<NftRule>>,
    pub elements: BTreeSet<Element>,
}

/// One batch of changes to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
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
    pub edit: Edit,
    /// The mark of the connections that the table [allows from now on](super::remembering).
    pub(super) generation: u32,
}

impl Patch {
    /// Creates or replaces a small table.
    pub(super) fn whole(table: NftTable) -> Self {
        let mut patch = Self::anew(table, Pieces::default());
        let chains = patch.table.chains.iter_mut();
        patch.written = Vec::from_iter(chains.map(|it| (it.name.into(), take(&mut it.rules))));
        patch.edit.new.extend(take(&mut patch.table.elements));
        patch
    }

    /// Creates or replaces a large table.
    pub fn anew(layout: NftTable, wanted: Pieces) -> Self {
        Self {
            is_anew: true,
            ..Self::between(layout, &SeenTable::default(), wanted)
        }
    }

    /// Turns the pieces that were seen into the wanted ones, and leaves the rest of the table alone.
    pub fn between(layout: NftTable, seen: &SeenTable, mut wanted: Pieces) -> Self {
        let mut deleted = BTreeSet::from_iter(seen.chains.keys().cloned());
        deleted.retain(|name| !wanted.chains.contains_key(name));
        let mut written = Vec::from_iter(take(&mut wanted.chains));
        written.retain(|(name, rules)| !seen.has_chain(&layout, name, rules));
        let changed = written.iter().map(|(name, _)| name).chain(&deleted);
        let flushed = changed.filter(|name| seen.chains.contains_key(*name));

        let mut edit = seen.edit(&wanted.elements);
        let differs = |set: &String| edit.gone.iter().chain(&edit.new).any(|it| it.set == *set);
        let ranges = layout.sets.iter().filter(|set| set.has_ranges);
        let refilled = BTreeSet::from_iter(ranges.map(|set| set.name.clone()).filter(differs));
        if !refilled.is_empty() {
            edit.gone.retain(|it| !refilled.contains(&it.set));
            let is_new = |it: &Element| refilled.contains(&it.set) || !seen.elements.contains(it);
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
    pub fn table(&self) -> &'static str {
        self.table.name
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.edit.new.is_empty() && !self.deletes()
    }

    /// The chains that the patch writes or deletes.
    pub fn list_chains(&self) -> impl Iterator<Item = &String> {
        let written = self.written.iter().map(|(name, _)| name);
        written.chain(&self.deleted)
    }

    pub(super) fn deletes(&self) -> bool {
        !(self.flushed.is_empty() && self.refilled.is_empty() && self.edit.gone.is_empty())
    }
}

impl fmt::Display for Patch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = format!("the nftables table {} {}", self.table.layer, self.table());
        if self.is_anew {
            return write!(f, "write {table}");
        }
        let chains = self.list_chains().count();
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
    use crate::firewall::{At, NftChain, Set, Term, Type, Value};

    fn links(pairs: &[(u16, &str)]) -> Vec<Element> {
        let element = |&(port, link): &(u16, &str)| {
            Element::new("links", &[Value::Port(port)], &[Value::Link(link.into())])
        };
        pairs.iter().map(element).collect()
    }

    fn table(term: Term, elements: &[(u16, &str)]) -> NftTable {
        let chain = NftChain::base("only", At::Forward, 10, vec![vec![term]]);
        NftTable {
            sets: vec![Set::new("links", &[Type::Port], &[Type::Link])],
            elements: links(elements).into_iter().collect(),
            ..NftTable::new("test", String::new(), vec![chain])
        }
    }

    fn found(table: &NftTable) -> SeenTable {
        let comments = table.comments("only", &table.chains[0].rules);
        SeenTable {
            chains: [("only".into(), comments)].into(),
            sets: Some(table.sets.iter().cloned().collect()),
            elements: table.elements.clone(),
            ..SeenTable::default()
        }
    }

    #[test]
    fn only_the_elements_that_were_read_and_differ_are_edited() {
        let before = table(Term::Accept, &[(1, "a"), (2, "b"), (3, "c")]);
        let after = table(Term::Accept, &[(1, "a"), (2, "x"), (4, "d")]);
        let (gone, new) = (links(&[(2, "b"), (3, "c")]), links(&[(2, "x"), (4, "d")]));
        let edit = Difference::Elements(Edit { gone, new });
        let mut found = found(&before);
        assert_eq!(found.difference(&before), None);
        assert_eq!(found.difference(&after), Some(edit));
        found.sets = None;
        assert_eq!(found.difference(&after), None);
    }

    #[test]
    fn other_rules_or_sets_need_a_new_table() {
        let wanted = table(Term::Accept, &[]);
        let mut others = [&wanted; 5].map(found);
        others[0] = found(&table(Term::Drop, &[]));
        others[1].is_dormant = true;
        others[2].sets = Some([].into());
        others[3].sets = Some([Set::new("links", &[Type::Port], &[])].into());
        (others[4].sets, others[4].chains) = Default::default();
        for other in others {
            assert_eq!(other.difference(&wanted), Some(Difference::Definition));
        }
    }

    /// A rule without terms has the digest of its chain's hook alone, or of no bytes in a large table.
    #[test]
    fn the_digests_are_those_of_the_released_versions() {
        let mut table = table(Term::Accept, &[]);
        table.chains[0].rules[0].terms.clear();
        assert_eq!(found(&table).chains["only"], [" #690c9788"]);
        table.is_patched = true;
        assert_eq!(found(&table).chains["only"], [" #e3b0c442"]);
    }
}
