//! Tables of netpipe's that outlast the process that wrote them, in the calling thread's network
//! namespace.
//!
//! Others can flush such a table, or save and restore it, and nft then writes other expressions for the
//! same rule. So a rule is known by its comment, which ends with a digest of what netpipe wrote.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest, Sha256};

use super::expr::stored_comment;
use super::nfsock::{Nfnetlink, is_unsupported};
use super::set::{Edit, Element, Set};
use super::table::{At, Changes, Layer};
use super::term::Term;
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// With the digest, a comment stays below the 128 bytes that nft reads back.
const LONGEST_REASON: usize = 110;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftRule {
    /// For the reader of `nft list ruleset`; ASCII without double quotes.
    pub why: &'static str,
    pub terms: Vec<Term>,
}

impl NftRule {
    /// Its reason, and a digest of its expressions and of `place`.
    pub(super) fn comment(&self, place: &[u8]) -> String {
        let mut written = Writer::default();
        self.terms.iter().for_each(|term| term.write(&mut written));
        written.0.extend(place);
        let hash = Sha256::digest(&written.0);
        let digest = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
        format!("{:.LONGEST_REASON$} #{digest:08x}", self.why)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftChain {
    /// No keyword of nft's, such as `dnat`: it would not read the listing back.
    pub name: &'static str,
    /// With the priority; none for a chain that is jumped to.
    pub hook: Option<(At, i32)>,
    pub is_nat: bool,
    pub rules: Vec<NftRule>,
}

impl NftChain {
    /// Each rule's comment. The digest covers the hook too, so the rules alone tell a table of another
    /// version.
    fn comments(&self) -> impl Iterator<Item = String> {
        let mut place = vec![u8::from(self.is_nat)];
        if let Some((at, priority)) = self.hook {
            place.push(at as u8);
            place.extend(priority.to_be_bytes());
        }
        self.rules.iter().map(move |rule| rule.comment(&place))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTable {
    pub layer: Layer,
    pub name: &'static str,
    /// The table's comment.
    pub owner: String,
    pub chains: Vec<NftChain>,
    pub sets: Vec<Set>,
    /// The elements of all its sets.
    pub elements: BTreeSet<Element>,
}

impl NftTable {
    /// The comments of the rules of each chain that has any.
    fn comments(&self) -> BTreeMap<String, Vec<String>> {
        let chains = self.chains.iter().filter(|chain| !chain.rules.is_empty());
        chains
            .map(|chain| (chain.name.to_owned(), chain.comments().collect()))
            .collect()
    }
}

/// A table as the kernel has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    pub owner: Option<String>,
    is_dormant: bool,
    comments: BTreeMap<String, Vec<String>>,
    /// None if only the rules were read. Sets of types that netpipe does not know are left out.
    sets: Option<BTreeSet<Set>>,
    pub elements: BTreeSet<Element>,
}

/// How a table in the kernel differs from the wanted one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    /// It is dormant, or has other rules or sets, so it has to be replaced.
    Definition,
    Elements(Edit),
}

impl Found {
    /// Whether the table's comment names another owner.
    pub fn is_foreign(&self, owner: &str) -> bool {
        self.owner.as_ref().is_some_and(|found| found != owner)
    }

    /// Compares as much as was read. The owner does not count.
    pub fn difference(&self, wanted: &NftTable) -> Option<Difference> {
        if self.is_dormant || self.comments != wanted.comments() {
            return Some(Difference::Definition);
        }
        let fixed = wanted.sets.iter().filter(|set| !set.is_dynamic);
        if *self.sets.as_ref()? != fixed.cloned().collect() {
            return Some(Difference::Definition);
        }
        let (found, wanted) = (&self.elements, &wanted.elements);
        let edit = Edit {
            gone: found.difference(wanted).cloned().collect(),
            new: wanted.difference(found).cloned().collect(),
        };
        (edit != Edit::default()).then_some(Difference::Elements(edit))
    }
}

/// Reads a table's rules, and on request its sets and their elements. None also on a kernel without
/// nf_tables.
pub fn read(name: &str, with_elements: bool) -> KernelResult<Option<Found>> {
    read_in(Layer::Inet, name, with_elements)
}

/// The same for a table of any family. Only those of `inet` have sets.
pub fn read_in(layer: Layer, name: &str, with_elements: bool) -> KernelResult<Option<Found>> {
    let Some((mut nf, mut found)) = open(layer, name)? else {
        return Ok(None);
    };
    let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
    let rules = nf.dump(NFT_MSG_GETRULE, layer.number(), table, |_, rule| {
        let comment = rule.find(NFTA_RULE_USERDATA).and_then(stored_comment);
        let chain = rule.string(NFTA_RULE_CHAIN)?;
        Some((chain.to_owned(), comment.unwrap_or_default().to_owned()))
    })?;
    for (chain, comment) in rules {
        found.comments.entry(chain).or_default().push(comment);
    }
    if with_elements {
        let sets = nf.dump(NFT_MSG_GETSET, NFPROTO_INET, table, |_, set| Set::read(set))?;
        for set in &sets {
            found.elements.extend(elements(&mut nf, name, set)?);
        }
        found.sets = Some(sets.into_iter().collect());
    }
    Ok(Some(found))
}

pub(super) fn elements(nf: &mut Nfnetlink, table: &str, set: &Set) -> KernelResult<Vec<Element>> {
    let named = |body: &mut Writer| {
        body.string(NFTA_TABLE, table);
        body.string(NFTA_SET_NAME, &set.name);
    };
    let parts = nf.dump(NFT_MSG_GETSETELEM, NFPROTO_INET, named, |_, part| {
        let list = part.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
        let read = |(_, element)| set.read_element(Attributes(element));
        Some(Vec::from_iter(list.filter_map(read)))
    });
    Ok(parts?.into_iter().flatten().collect())
}

/// Whether the kernel has tables of a family. The answer takes some 15 ms.
pub fn has_layer(layer: Layer) -> bool {
    let changes = Changes(layer, "netpipe-trial");
    let chain = changes.new_chain("trial", Some((At::Output, 0)), false);
    let trial = [changes.new_table(""), chain].into_iter();
    let outcome = Nfnetlink::open().and_then(|mut nf| nf.rehearse(trial));
    !outcome.is_err_and(|error| matches!(error.errno, libc::ENOENT | libc::EOPNOTSUPP))
}

/// Replaces the whole table at once: no packet finds it missing or half made.
///
/// Some kernels cannot count connections, rewrite headers, assign helpers or reject. A rule that needs what the
/// kernel refuses keeps its comment and does nothing, so that the table still compares as equal.
pub fn write(table: &NftTable) -> KernelResult<()> {
    let Err(error) = write_without(table, |_| false) else {
        return Ok(());
    };
    let optional: [fn(&Term) -> bool; 4] = [
        Term::counts_connections,
        Term::rewrites,
        |term| term.helper().is_some(),
        Term::rejects,
    ];
    // Each bit of `choice` leaves out one of them.
    let works_without = |choice: u8| {
        let chosen = || {
            (0..)
                .zip(optional)
                .filter(|(bit, _)| choice >> bit & 1 == 1)
        };
        write_without(table, |term| chosen().any(|(_, is)| is(term))).is_ok()
    };
    let is_lack = matches!(error.errno, libc::ENOENT | libc::EOPNOTSUPP | libc::EPERM);
    if is_lack && (1..1 << optional.len()).any(works_without) {
        return Ok(());
    }
    Err(error)
}

pub(super) fn write_without(
    table: &NftTable,
    is_refused: impl Fn(&Term) -> bool,
) -> KernelResult<()> {
    let changes = Changes(table.layer, table.name);
    let mut nf = Nfnetlink::open()?;
    let mut batch = Vec::new();
    // After a deletion, closing the socket takes some 15 ms.
    if head(&mut nf, table.layer, table.name)?.is_some() {
        batch.extend(changes.delete_table());
    }
    batch.push(changes.new_table(&table.owner));
    let is_idle = |rule: &NftRule| rule.terms.iter().any(&is_refused);
    let rules = table.chains.iter().flat_map(|chain| &chain.rules);
    let used = rules
        .filter(|rule| !is_idle(rule))
        .flat_map(|rule| &rule.terms);
    let helpers = BTreeSet::from_iter(used.clone().filter_map(Term::helper));
    batch.extend(helpers.into_iter().map(|helper| changes.new_helper(helper)));
    // The kernel refuses a dynamic set without its rule.
    let is_filled = |set: &Set| {
        used.clone()
            .any(|term| matches!(term, Term::TooMany(name, ..) if *name == set.name))
    };
    let sets = table
        .sets
        .iter()
        .filter(|set| !set.is_dynamic || is_filled(set));
    batch.extend(changes.new_sets(&Vec::from_iter(sets.cloned())));
    let chains = table.chains.iter();
    batch.extend(chains.map(|chain| changes.new_chain(chain.name, chain.hook, chain.is_nat)));
    for chain in &table.chains {
        for (rule, comment) in chain.rules.iter().zip(chain.comments()) {
            let terms = if is_idle(rule) {
                &[Term::Count]
            } else {
                &rule.terms[..]
            };
            batch.push(changes.new_rule(chain.name, terms, Some(&comment)));
        }
    }
    // Last, because a verdict may name a chain.
    batch.extend(changes.new_elements(&table.elements));
    nf.batch(0, batch.into_iter())
}

/// Deletes and adds elements in one batch. If one to delete is missing, the error is ENOENT and nothing
/// changes.
pub fn edit(name: &str, edit: &Edit) -> KernelResult<()> {
    edit_by(Nfnetlink::open, name, edit)
}

/// The same, but the agent does not take it for news.
pub fn edit_quietly(name: &str, edit: &Edit) -> KernelResult<()> {
    edit_by(Nfnetlink::open_quiet, name, edit)
}

fn edit_by(open: fn() -> KernelResult<Nfnetlink>, name: &str, edit: &Edit) -> KernelResult<()> {
    if *edit == Edit::default() {
        return Ok(());
    }
    let changes = Changes(Layer::Inet, name);
    let mut batch = changes.delete_elements(&edit.gone);
    batch.extend(changes.new_elements(&edit.new));
    open()?.batch(0, batch.into_iter())
}

/// Whether there was such a table.
pub fn delete(name: &str) -> KernelResult<bool> {
    let Some((mut nf, _)) = open(Layer::Inet, name)? else {
        return Ok(false);
    };
    nf.batch(0, Changes(Layer::Inet, name).delete_table().into_iter())?;
    Ok(true)
}

/// A socket, and the table without its rules, if it is there.
fn open(layer: Layer, name: &str) -> KernelResult<Option<(Nfnetlink, Found)>> {
    let found = Nfnetlink::open()
        .and_then(|mut nf| Ok(head(&mut nf, layer, name)?.map(|found| (nf, found))));
    match found {
        Err(error) if is_unsupported(&error) => Ok(None),
        found => found,
    }
}

fn head(nf: &mut Nfnetlink, layer: Layer, name: &str) -> KernelResult<Option<Found>> {
    let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
    nf.get(NFT_MSG_GETTABLE, layer.number(), table, |table| {
        let owner = table.find(NFTA_TABLE_USERDATA).and_then(stored_comment);
        Some(Found {
            owner: owner.map(str::to_owned),
            is_dormant: table.be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT != 0,
            ..Found::default()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::super::{Type, Value};
    use super::*;

    fn links(pairs: &[(u16, &str)]) -> Vec<Element> {
        let element = |&(port, link): &(u16, &str)| {
            Element::new("links", &[Value::Port(port)], &[Value::Link(link.into())])
        };
        pairs.iter().map(element).collect()
    }

    fn table(term: Term, elements: &[(u16, &str)]) -> NftTable {
        let (why, terms) = ("a reason", vec![term]);
        NftTable {
            layer: Layer::Inet,
            name: "test",
            owner: String::new(),
            chains: vec![NftChain {
                name: "only",
                hook: None,
                is_nat: false,
                rules: vec![NftRule { why, terms }],
            }],
            sets: vec![Set::new("links", &[Type::Port], &[Type::Link])],
            elements: links(elements).into_iter().collect(),
        }
    }

    fn found(table: &NftTable) -> Found {
        Found {
            comments: table.comments(),
            sets: Some(table.sets.iter().cloned().collect()),
            elements: table.elements.clone(),
            ..Found::default()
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
        (others[4].sets, others[4].comments) = Default::default();
        for other in others {
            assert_eq!(other.difference(&wanted), Some(Difference::Definition));
        }
    }
}
