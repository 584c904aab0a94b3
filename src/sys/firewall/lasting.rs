//! Tables of netpipe's that outlast the process that wrote them, in the calling thread's network
//! namespace.
//!
//! Others can flush such a table, or save and restore it, and nft then writes other expressions for the
//! same rule. So a rule is known by its comment, which ends with a digest of what netpipe wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use sha2::{Digest, Sha256};

use super::expr::{NFTA_DATA_VALUE, NFTA_RULE_USERDATA, stored_comment};
use super::nfchain::{
    NFPROTO_INET, NFT_MSG_GETRULE, NFT_MSG_GETSETELEM, NFT_MSG_GETTABLE, NFT_TABLE_F_DORMANT,
};
use super::nfsock::{Nfnetlink, is_unsupported};
use super::port_map::{Forward, PortMap};
use super::rule::Family;
use super::table::{
    At, Changes, Element, NFTA_RULE_CHAIN, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY,
    NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_NAME, NFTA_TABLE, NFTA_TABLE_FLAGS, NFTA_TABLE_USERDATA,
};
use super::term::{Set, Term};
use crate::sys::netlink::attribute::{Attributes, Writer, ip, octets};
use crate::sys::netlink::{KernelResult, Request};

/// With the digest, a comment stays below the 128 bytes that nft reads back.
const LONGEST_REASON: usize = 110;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastingRule {
    /// For the reader of `nft list ruleset`; ASCII without double quotes.
    pub why: &'static str,
    pub terms: Vec<Term>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastingChain {
    /// No keyword of nft's, such as `dnat`: it would not read the listing back.
    pub name: &'static str,
    /// With the priority; none for a chain that is jumped to.
    pub hook: Option<(At, i32)>,
    pub is_nat: bool,
    pub rules: Vec<LastingRule>,
}

impl LastingChain {
    /// Each rule's comment. The digest covers the hook too, so the rules alone tell a table of another
    /// version.
    fn comments(&self) -> impl Iterator<Item = String> {
        let mut place = vec![u8::from(self.is_nat)];
        if let Some((at, priority)) = self.hook {
            place.push(at as u8);
            place.extend(priority.to_be_bytes());
        }
        self.rules.iter().map(move |rule| {
            let mut written = Writer::default();
            rule.terms.iter().for_each(|term| term.write(&mut written));
            written.0.extend(&place);
            let hash = Sha256::digest(&written.0);
            let digest = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
            format!("{:.LONGEST_REASON$} #{digest:08x}", rule.why)
        })
    }
}

/// A table of the family `inet`. Without a set, it has every [`PortMap`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastingTable {
    pub name: &'static str,
    /// The table's comment.
    pub owner: String,
    pub chains: Vec<LastingChain>,
    /// A set of single addresses, with its elements. Its stem is [`ADDRESSES`].
    pub set: Option<(Set, BTreeSet<IpAddr>)>,
}

/// The stem of a table's set of addresses.
pub const ADDRESSES: &str = "hosts";

/// A table as the kernel has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub owner: Option<String>,
    is_dormant: bool,
    /// Those of the rules of each chain that has any.
    comments: BTreeMap<String, Vec<String>>,
    /// The elements of its set, if they were read.
    addresses: BTreeSet<IpAddr>,
}

impl Found {
    /// Whether it is in force and has these rules and addresses and no others, whoever owns it.
    pub fn is(&self, wanted: &LastingTable) -> bool {
        let mut addresses = wanted.set.iter().map(|(_, all)| all);
        self.has_rules_of(wanted) && addresses.all(|all| *all == self.addresses)
    }

    pub fn has_rules_of(&self, wanted: &LastingTable) -> bool {
        let chains = wanted.chains.iter().filter(|chain| !chain.rules.is_empty());
        let comments: BTreeMap<String, Vec<String>> = chains
            .map(|chain| (chain.name.to_owned(), chain.comments().collect()))
            .collect();
        !self.is_dormant && self.comments == comments
    }
}

/// None also on a kernel without nf_tables.
pub fn read(name: &str) -> KernelResult<Option<Found>> {
    let Some((mut nf, mut found)) = open(name)? else {
        return Ok(None);
    };
    let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
    let rules = nf.dump(NFT_MSG_GETRULE, NFPROTO_INET, table, |_, rule| {
        let comment = rule.find(NFTA_RULE_USERDATA).and_then(stored_comment);
        let chain = rule.string(NFTA_RULE_CHAIN)?;
        Some((chain.to_owned(), comment.unwrap_or_default().to_owned()))
    })?;
    for (chain, comment) in rules {
        found.comments.entry(chain).or_default().push(comment);
    }
    Ok(Some(found))
}

/// The same with the elements of its set.
pub fn read_with_set(name: &str) -> KernelResult<Option<Found>> {
    let Some(mut found) = read(name)? else {
        return Ok(None);
    };
    let mut nf = Nfnetlink::open()?;
    for family in Family::ALL {
        let (stem, ends) = (ADDRESSES, &[]);
        let set = Set { stem, family, ends }.name();
        let address = |element: Attributes<'_>| ip(part(element, NFTA_SET_ELEM_KEY)?);
        found
            .addresses
            .extend(elements(&mut nf, name, &set, address)?);
    }
    Ok(Some(found))
}

/// The elements of the table's maps; none if it is not there.
pub fn forwards(name: &str) -> KernelResult<BTreeSet<Forward>> {
    let mut all = BTreeSet::new();
    let Some((mut nf, _)) = open(name)? else {
        return Ok(all);
    };
    for map in PortMap::all() {
        all.extend(elements(&mut nf, name, map.name(), read_element)?);
    }
    Ok(all)
}

/// A set that is missing has none.
fn elements<T>(
    nf: &mut Nfnetlink,
    table: &str,
    set: &str,
    read: impl Fn(Attributes<'_>) -> Option<T>,
) -> KernelResult<Vec<T>> {
    let named = |body: &mut Writer| {
        body.string(NFTA_TABLE, table);
        body.string(NFTA_SET_NAME, set);
    };
    let parts = nf.dump(NFT_MSG_GETSETELEM, NFPROTO_INET, named, |_, part| {
        let list = part.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
        Some(Vec::from_iter(
            list.filter_map(|(_, element)| read(Attributes(element))),
        ))
    });
    match parts {
        Err(error) if error.errno == libc::ENOENT => Ok(Vec::new()),
        parts => Ok(parts?.into_iter().flatten().collect()),
    }
}

/// Replaces the whole table at once: no packet finds it missing or half made.
pub fn write(table: &LastingTable, forwards: &BTreeSet<Forward>) -> KernelResult<()> {
    let changes = Changes(table.name);
    let mut nf = Nfnetlink::open()?;
    let mut batch = Vec::new();
    // After a deletion, closing the socket takes some 15 ms.
    if head(&mut nf, table.name)?.is_some() {
        batch.extend(changes.delete_table());
    }
    batch.push(changes.new_table(&table.owner));
    if let Some((set, all)) = &table.set {
        batch.push(changes.new_set(1, &set.name(), set.key(), None));
        let elements: Vec<Element> = all.iter().map(|one| (octets(*one), None)).collect();
        batch.extend(changes.new_elements(&set.name(), &elements));
    } else {
        for (id, map) in (1..).zip(PortMap::all()) {
            batch.push(changes.new_set(id, map.name(), map.key(), Some(map.value())));
        }
    }
    let chains = table.chains.iter();
    batch.extend(chains.map(|chain| changes.new_chain(chain.name, chain.hook, chain.is_nat)));
    for chain in &table.chains {
        for (rule, comment) in chain.rules.iter().zip(chain.comments()) {
            batch.push(changes.new_rule(chain.name, &rule.terms, Some(&comment)));
        }
    }
    batch.extend(additions(changes, &forwards.iter()));
    nf.batch(0, batch.into_iter())
}

/// Deletes and adds elements at once. One of `gone` that is not there is ENOENT, and nothing changes.
pub fn edit(name: &str, gone: &[Forward], new: &[Forward]) -> KernelResult<()> {
    let changes = Changes(name);
    let mut batch = Vec::new();
    for map in PortMap::all() {
        let gone = gone.iter().filter(|one| one.map() == map);
        let keys: Vec<Element> = gone.map(|one| (one.key(), None)).collect();
        batch.extend(changes.delete_elements(map.name(), &keys));
    }
    batch.extend(additions(changes, &new.iter()));
    if batch.is_empty() {
        return Ok(());
    }
    Nfnetlink::open()?.batch(0, batch.into_iter())
}

/// Whether there was such a table.
pub fn delete(name: &str) -> KernelResult<bool> {
    let Some((mut nf, _)) = open(name)? else {
        return Ok(false);
    };
    nf.batch(0, Changes(name).delete_table().into_iter())?;
    Ok(true)
}

fn additions<'f>(
    changes: Changes<'_>,
    forwards: &(impl Iterator<Item = &'f Forward> + Clone),
) -> Vec<Request> {
    let of_map = |map: PortMap| {
        let own = forwards.clone().filter(|one| one.map() == map);
        let elements: Vec<Element> = own.map(|one| (one.key(), Some(one.value()))).collect();
        changes.new_elements(map.name(), &elements)
    };
    PortMap::all().flat_map(of_map).collect()
}

/// A socket, and the table without its rules, if it is there.
fn open(name: &str) -> KernelResult<Option<(Nfnetlink, Found)>> {
    let found =
        Nfnetlink::open().and_then(|mut nf| Ok(head(&mut nf, name)?.map(|found| (nf, found))));
    match found {
        Err(error) if is_unsupported(&error) => Ok(None),
        found => found,
    }
}

fn head(nf: &mut Nfnetlink, name: &str) -> KernelResult<Option<Found>> {
    let table = |body: &mut Writer| body.string(NFTA_TABLE, name);
    nf.get(NFT_MSG_GETTABLE, NFPROTO_INET, table, |table| {
        let owner = table.find(NFTA_TABLE_USERDATA).and_then(stored_comment);
        Some(Found {
            owner: owner.map(str::to_owned),
            is_dormant: table.be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT != 0,
            comments: BTreeMap::new(),
            addresses: BTreeSet::new(),
        })
    })
}

fn part(element: Attributes<'_>, kind: u16) -> Option<&[u8]> {
    element.inside(kind)?.find(NFTA_DATA_VALUE)
}

fn read_element(element: Attributes<'_>) -> Option<Forward> {
    Forward::read(
        part(element, NFTA_SET_ELEM_KEY)?,
        part(element, NFTA_SET_ELEM_DATA)?,
    )
}
