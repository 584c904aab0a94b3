//! Questions to the kernel about one table of nf_tables, whoever owns it. A table, chain or set that is missing has no
//! contents.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfsock::Nfnetlink;
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// Decodes the attributes of one object, or skips the object.
type Decode<'a, T> = &'a dyn Fn(Attributes<'_>) -> Option<T>;

pub(super) struct TableReader<'a> {
    nf: &'a mut Nfnetlink,
    /// One of `NFPROTO_*`.
    family: u8,
    name: &'a str,
}

impl Nfnetlink {
    pub(super) fn table<'a>(&'a mut self, family: u8, name: &'a str) -> TableReader<'a> {
        let nf = self;
        TableReader { nf, family, name }
    }
}

/// Writes the name of a table, and of one of its chains or sets as the attribute `kind`.
fn part_of(table: &str, kind: u16, name: &str) -> impl Fn(&mut Writer) {
    move |body| {
        body.string(NFTA_TABLE, table);
        body.string(kind, name);
    }
}

impl TableReader<'_> {
    /// The attributes of the table itself.
    pub(super) fn head<T>(&mut self, decode: Decode<'_, T>) -> KernelResult<Option<T>> {
        let table = |body: &mut Writer| body.string(NFTA_TABLE, self.name);
        self.nf.get(NFT_MSG_GETTABLE, self.family, table, decode)
    }

    /// All chains, rules or sets, by the type of the message that asks for them.
    pub(super) fn all<T>(&mut self, kind: u16, decode: Decode<'_, T>) -> KernelResult<Vec<T>> {
        let table = |body: &mut Writer| body.string(NFTA_TABLE, self.name);
        // The kernel answers with the chains of all tables.
        let is_own = |it: Attributes<'_>| it.string(NFTA_TABLE) == Some(self.name);
        let decode = |_, it: Attributes<'_>| is_own(it).then(|| decode(it))?;
        self.nf.dump(kind, self.family, table, decode)
    }

    pub(super) fn chain<T>(&mut self, name: &str, read: Decode<'_, T>) -> KernelResult<Option<T>> {
        let chain = part_of(self.name, NFTA_CHAIN_NAME, name);
        self.nf.get(NFT_MSG_GETCHAIN, self.family, chain, read)
    }

    pub(super) fn rules<T>(&mut self, chain: &str, decode: Decode<'_, T>) -> KernelResult<Vec<T>> {
        let chain = part_of(self.name, NFTA_RULE_CHAIN, chain);
        let decode = |_, rule: Attributes<'_>| decode(rule);
        self.nf.dump(NFT_MSG_GETRULE, self.family, chain, decode)
    }

    pub(super) fn set<T>(&mut self, name: &str, decode: Decode<'_, T>) -> KernelResult<Option<T>> {
        let set = part_of(self.name, NFTA_SET_NAME, name);
        self.nf.get(NFT_MSG_GETSET, self.family, set, decode)
    }

    pub(super) fn elements<T>(&mut self, set: &str, decode: Decode<'_, T>) -> KernelResult<Vec<T>> {
        let set = part_of(self.name, NFTA_SET_NAME, set);
        let decode = |_, part: Attributes<'_>| {
            let list = part.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            let elements = list.filter_map(|(_, element)| decode(Attributes(element)));
            Some(Vec::from_iter(elements))
        };
        let parts = self.nf.dump(NFT_MSG_GETSETELEM, self.family, set, decode)?;
        Ok(parts.into_iter().flatten().collect())
    }

    /// The element whose key `key` writes, or the range that contains that key.
    pub(super) fn element<T>(
        &mut self,
        set: &str,
        key: impl FnOnce(&mut Writer),
        decode: Decode<'_, T>,
    ) -> KernelResult<Option<T>> {
        let question = |body: &mut Writer| {
            part_of(self.name, NFTA_SET_NAME, set)(body);
            body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                list.nest(NFTA_LIST_ELEM, |it| it.nest(NFTA_SET_ELEM_KEY, key));
            });
        };
        let first = |answer: Attributes<'_>| {
            let list = answer.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            decode(list.inside(NFTA_LIST_ELEM)?)
        };
        self.nf
            .get(NFT_MSG_GETSETELEM, self.family, question, first)
    }
}
