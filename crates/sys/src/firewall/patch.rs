//! A lasting table of the family `inet` that is too large to read or write as a whole for each change.
//!
//! Single chains and elements are read, compared and replaced. As in [`lasting`], a rule is known by
//! its comment.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::expr::stored_comment;
use super::lasting::{self, NftRule};
use super::nfsock::{Nfnetlink, is_unsupported};
use super::set::{Edit, Element, Set, Value, write_values};
use super::table::{At, Changes, Layer};
use super::term::Term;
use super::uapi::*;
use crate::netlink::attribute::{Attributes, Writer};
use crate::netlink::{KernelResult, Request};

/// The parts of a table that change only if it is replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub name: &'static str,
    /// The table's comment.
    pub owner: String,
    /// The chains that have a hook, each with that hook and its priority.
    pub bases: Vec<(&'static str, At, i32)>,
    /// Whether those chains translate addresses, and so see only the first packet of a connection.
    pub is_nat: bool,
    pub sets: Vec<Set>,
}

impl Layout {
    fn hook(&self, chain: &str) -> Option<(At, i32)> {
        let base = self.bases.iter().find(|(name, ..)| *name == chain);
        base.map(|&(_, at, priority)| (at, priority))
    }
}

/// Some wanted chains and elements of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pieces {
    pub chains: BTreeMap<String, Vec<NftRule>>,
    pub elements: BTreeSet<Element>,
}

/// Some chains, each as the comments of its rules, and some elements that the kernel has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seen {
    pub chains: BTreeMap<String, Vec<String>>,
    pub elements: BTreeSet<Element>,
}

/// One batch of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
    layout: Layout,
    /// Whether it creates or replaces the table.
    pub is_anew: bool,
    /// The chains to create, or to give other rules.
    pub written: BTreeMap<String, Vec<NftRule>>,
    /// The existing chains that are written or deleted.
    flushed: BTreeSet<String>,
    /// The sets of ranges that are emptied first. The kernel refuses bounds that overlap, even for a moment.
    refilled: BTreeSet<String>,
    pub edit: Edit,
}

fn comments(rules: &[NftRule]) -> impl Iterator<Item = String> {
    rules.iter().map(|rule| rule.comment(&[]))
}

impl Patch {
    /// Creates the table, in the place of any that is there.
    pub fn anew(layout: Layout, wanted: Pieces) -> Self {
        Self {
            is_anew: true,
            ..Self::between(layout, &Seen::default(), wanted)
        }
    }

    /// Turns the pieces that were seen into the wanted ones, and leaves the rest of the table alone.
    pub fn between(layout: Layout, seen: &Seen, wanted: Pieces) -> Self {
        let Pieces {
            mut chains,
            elements,
        } = wanted;
        let mut flushed = BTreeSet::from_iter(seen.chains.keys().cloned());
        chains.retain(|name, rules| {
            let found = seen.chains.get(name);
            let is_same = found.is_some_and(|found| comments(rules).eq(found.iter().cloned()));
            if is_same {
                flushed.remove(name);
            }
            !is_same
        });
        let ranges = layout.sets.iter().filter(|set| set.has_ranges);
        let differing = Vec::from_iter(seen.elements.symmetric_difference(&elements));
        let refilled = ranges.filter(|set| differing.iter().any(|it| it.set == set.name));
        let refilled = BTreeSet::from_iter(refilled.map(|set| set.name.clone()));
        let gone = seen.elements.difference(&elements);
        let is_new = |it: &&Element| refilled.contains(&it.set) || !seen.elements.contains(*it);
        let edit = Edit {
            gone: gone
                .filter(|it| !refilled.contains(&it.set))
                .cloned()
                .collect(),
            new: elements.iter().filter(is_new).cloned().collect(),
        };
        Self {
            layout,
            is_anew: false,
            written: chains,
            flushed,
            refilled,
            edit,
        }
    }

    /// The name of its table.
    pub fn table(&self) -> &'static str {
        self.layout.name
    }

    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.edit.new.is_empty() && !self.deletes()
    }

    /// The chains that it deletes.
    pub fn list_deleted(&self) -> Vec<&String> {
        let flushed = self.flushed.iter();
        Vec::from_iter(flushed.filter(|name| !self.written.contains_key(*name)))
    }

    fn deletes(&self) -> bool {
        !(self.flushed.is_empty() && self.refilled.is_empty() && self.edit.gone.is_empty())
    }

    /// A rule with a term that `is_refused` keeps its comment, and only counts.
    fn requests(&self, is_refused: fn(&Term) -> bool) -> Vec<Request> {
        let changes = Changes(Layer::Inet, self.layout.name);
        let mut batch = Vec::new();
        if self.is_anew {
            batch.push(changes.new_table(&self.layout.owner));
            batch.extend(changes.new_sets(&self.layout.sets));
        }
        batch.extend(self.flushed.iter().map(|name| changes.flush_chain(name)));
        batch.extend(self.refilled.iter().map(|name| changes.flush_set(name)));
        batch.extend(changes.delete_elements(&self.edit.gone));
        for name in self.written.keys().filter(|it| !self.flushed.contains(*it)) {
            batch.push(changes.new_chain(name, self.layout.hook(name), self.layout.is_nat));
        }
        for (name, rules) in &self.written {
            for (rule, comment) in rules.iter().zip(comments(rules)) {
                let terms = match rule.terms.iter().any(is_refused) {
                    true => &[Term::Count],
                    false => &rule.terms[..],
                };
                batch.push(changes.new_rule(name, terms, Some(&comment)));
            }
        }
        batch.extend(changes.new_elements(&self.edit.new));
        let deleted = self.list_deleted().into_iter();
        batch.extend(deleted.map(|name| changes.delete_chain(name)));
        batch
    }
}

impl fmt::Display for Patch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.layout.name;
        if self.is_anew {
            return write!(f, "write the nftables table inet {name}");
        }
        let chains = self.written.len() + self.list_deleted().len();
        let elements = self.edit.new.len() + self.edit.gone.len();
        write!(
            f,
            "change {chains} chains and {elements} elements of the nftables table inet {name}"
        )
    }
}

/// Applies a patch in the calling thread's network namespace, as a whole or not at all. Unless it is anew, the
/// agent does not take it for news.
///
/// Some kernels cannot reject or limit a rate. Such rules then do nothing, so a table must not depend on them to
/// stop a packet.
pub fn apply(patch: &Patch) -> KernelResult<()> {
    let replaces = patch.is_anew && OpenTable::open(patch.layout.name)?.is_some();
    let mut nf = match patch.is_anew {
        true => Nfnetlink::open()?,
        false => Nfnetlink::open_quiet()?,
    };
    let mut without = |is_refused: fn(&Term) -> bool| {
        let old = replaces.then(|| Changes(Layer::Inet, patch.layout.name).delete_table());
        nf.batch(
            0,
            old.into_iter().flatten().chain(patch.requests(is_refused)),
        )
    };
    let optional: [fn(&Term) -> bool; 3] = [Term::counts_connections, Term::rejects, |term| {
        term.counts_connections() || term.rejects()
    }];
    let done = without(|_| false).or_else(|error| {
        let is_lack = matches!(error.errno, libc::ENOENT | libc::EOPNOTSUPP);
        let works = is_lack && optional.into_iter().any(|it| without(it).is_ok());
        works.then_some(()).ok_or(error)
    });
    if patch.deletes() {
        nf.close_later();
    }
    done
}

/// An existing table, in the network namespace of the thread that opened it.
pub struct OpenTable {
    pub(super) nf: Nfnetlink,
    pub(super) name: &'static str,
    pub is_dormant: bool,
    /// The number of its chains and sets.
    pub size: usize,
}

impl OpenTable {
    /// None also on a kernel without nf_tables.
    pub fn open(name: &'static str) -> KernelResult<Option<Self>> {
        let found = Nfnetlink::open_quiet().and_then(|mut nf| {
            let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
            let head = nf.get(NFT_MSG_GETTABLE, NFPROTO_INET, table, |table| {
                table.be32(NFTA_TABLE_FLAGS).zip(table.be32(NFTA_TABLE_USE))
            })?;
            Ok(head.map(|(flags, size)| Self {
                nf,
                name,
                is_dormant: flags & NFT_TABLE_F_DORMANT != 0,
                size: size as usize,
            }))
        });
        match found {
            Err(error) if is_unsupported(&error) => Ok(None),
            found => found,
        }
    }

    /// All chains, and the elements that have no timeout. None if the layout differs.
    pub fn read_all(&mut self, layout: &Layout) -> KernelResult<Option<Seen>> {
        let name = self.name;
        let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
        let sets = self
            .nf
            .dump(NFT_MSG_GETSET, NFPROTO_INET, table, |_, found| {
                layout.sets.iter().find(|set| set.is(found))
            })?;
        let chains = self
            .nf
            .dump(NFT_MSG_GETCHAIN, NFPROTO_INET, table, |_, chain| {
                let own = chain.string(NFTA_CHAIN_NAME)?;
                let hook = chain.inside(NFTA_CHAIN_HOOK).and_then(|hook| {
                    let place = hook
                        .be32(NFTA_HOOK_HOOKNUM)
                        .zip(hook.be32(NFTA_HOOK_PRIORITY));
                    place.zip(chain.be32(NFTA_CHAIN_POLICY))
                });
                let wanted = layout
                    .hook(own)
                    .map(|(at, priority)| ((at as u32, priority.cast_unsigned()), NF_ACCEPT));
                (chain.string(NFTA_TABLE)? == name).then(|| (own.to_owned(), hook == wanted))
            })?;
        let has_hooks = chains.iter().all(|(_, is_as_wanted)| *is_as_wanted);
        if self.is_dormant || sets.len() != layout.sets.len() || !has_hooks {
            return Ok(None);
        }
        let mut seen = Seen::default();
        // Any change of any table spoils a dump of several datagrams, so each chain is read on its own.
        for (chain, _) in chains {
            let comments = self.comments(&chain)?;
            seen.chains.insert(chain, comments);
        }
        for set in sets.into_iter().filter(|set| !set.expires) {
            seen.elements.extend(self.read_set(set)?);
        }
        Ok(Some(seen))
    }

    /// The comments of a chain's rules, if the chain exists.
    pub fn read_chain(&mut self, chain: &str) -> KernelResult<Option<Vec<String>>> {
        let (comments, name) = (self.comments(chain)?, self.name);
        if !comments.is_empty() {
            return Ok(Some(comments));
        }
        let named = |body: &mut Writer| {
            body.string(NFTA_TABLE, name);
            body.string(NFTA_CHAIN_NAME, chain);
        };
        self.nf
            .get(NFT_MSG_GETCHAIN, NFPROTO_INET, named, |_| Some(Vec::new()))
    }

    pub fn read_set(&mut self, set: &Set) -> KernelResult<Vec<Element>> {
        lasting::elements(&mut self.nf, self.name, set)
    }

    pub fn get_element(&mut self, set: &Set, key: &[Value]) -> KernelResult<Option<Element>> {
        self.element(&set.name, key, |found| set.read_element(found))
    }

    /// The packets that a chain's first rule has counted.
    pub fn get_packets(&mut self, chain: &str) -> KernelResult<u64> {
        let counts = self.rules(chain, |rule| {
            let mut all = rule.inside(NFTA_RULE_EXPRESSIONS)?;
            all.find_map(|(_, expression)| packets(Attributes(expression)))
        })?;
        Ok(counts.first().copied().unwrap_or(0))
    }

    fn comments(&mut self, chain: &str) -> KernelResult<Vec<String>> {
        self.rules(chain, |rule| {
            let comment = rule.find(NFTA_RULE_USERDATA).and_then(stored_comment);
            Some(comment.unwrap_or_default().to_owned())
        })
    }

    fn rules<T>(
        &mut self,
        chain: &str,
        read: impl Fn(Attributes<'_>) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        let name = self.name;
        let place = |body: &mut Writer| {
            body.string(NFTA_TABLE, name);
            body.string(NFTA_RULE_CHAIN, chain);
        };
        self.nf
            .dump(NFT_MSG_GETRULE, NFPROTO_INET, place, |_, rule| read(rule))
    }

    pub(super) fn element<T>(
        &mut self,
        set: &str,
        key: &[Value],
        read: impl Fn(Attributes<'_>) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        let name = self.name;
        let question = |body: &mut Writer| {
            body.string(NFTA_TABLE, name);
            body.string(NFTA_SET_NAME, set);
            body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                list.nest(NFTA_LIST_ELEM, |element| {
                    element.nest(NFTA_SET_ELEM_KEY, |data| write_values(key, data));
                });
            });
        };
        self.nf
            .get(NFT_MSG_GETSETELEM, NFPROTO_INET, question, |answer| {
                read(
                    answer
                        .inside(NFTA_SET_ELEM_LIST_ELEMENTS)?
                        .inside(NFTA_LIST_ELEM)?,
                )
            })
    }
}

/// The packets of an expression that is a counter.
pub(super) fn packets(expression: Attributes<'_>) -> Option<u64> {
    let data = expression.inside(NFTA_EXPR_DATA);
    let data = data.filter(|_| expression.string(NFTA_EXPR_NAME) == Some("counter"));
    data?.be64(NFTA_COUNTER_PACKETS)
}
