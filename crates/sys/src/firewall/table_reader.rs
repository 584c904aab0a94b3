//! Questions to the kernel about one table of nf_tables, whoever owns it. A table, chain or set that is missing has no
//! contents.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfnetlink::NfnetlinkSocket;
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

/// Decodes the attributes of one object, or skips the object.
type DecodeFn<'a, T> = &'a dyn Fn(AttributeReader<'_>) -> Option<T>;

pub(super) struct NftTableReader<'a> {
    nf: &'a mut NfnetlinkSocket,
    /// One of `NFPROTO_*`.
    family: u8,
    name: &'a str,
}

impl NfnetlinkSocket {
    pub(super) fn table_reader<'a>(&'a mut self, family: u8, name: &'a str) -> NftTableReader<'a> {
        let nf = self;
        NftTableReader { nf, family, name }
    }
}

/// Writes the name of a table, and of one of its chains or sets as the attribute `kind`.
fn table_and_object_name_writer(
    table: &str,
    kind: u16,
    name: &str,
) -> impl Fn(&mut AttributeWriter) {
    move |body| {
        body.put_str(NFTA_TABLE, table);
        body.put_str(kind, name);
    }
}

impl NftTableReader<'_> {
    /// The attributes of the table itself.
    pub(super) fn get_table<T>(&mut self, decode: DecodeFn<'_, T>) -> KernelResult<Option<T>> {
        let table = |body: &mut AttributeWriter| body.put_str(NFTA_TABLE, self.name);
        self.nf
            .get_object(NFT_MSG_GETTABLE, self.family, table, decode)
    }

    /// All chains, rules or sets, by the type of the message that asks for them.
    pub(super) fn list_objects<T>(
        &mut self,
        kind: u16,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let table = |body: &mut AttributeWriter| body.put_str(NFTA_TABLE, self.name);
        // The kernel answers with the chains of all tables.
        let is_own = |it: AttributeReader<'_>| it.find_str(NFTA_TABLE) == Some(self.name);
        let decode = |_, it: AttributeReader<'_>| is_own(it).then(|| decode(it))?;
        self.nf.dump(kind, self.family, table, decode)
    }

    pub(super) fn get_chain<T>(
        &mut self,
        name: &str,
        read: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let chain = table_and_object_name_writer(self.name, NFTA_CHAIN_NAME, name);
        self.nf
            .get_object(NFT_MSG_GETCHAIN, self.family, chain, read)
    }

    pub(super) fn list_rules<T>(
        &mut self,
        chain: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let chain = table_and_object_name_writer(self.name, NFTA_RULE_CHAIN, chain);
        let decode = |_, rule: AttributeReader<'_>| decode(rule);
        self.nf.dump(NFT_MSG_GETRULE, self.family, chain, decode)
    }

    pub(super) fn get_set<T>(
        &mut self,
        name: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let set = table_and_object_name_writer(self.name, NFTA_SET_NAME, name);
        self.nf.get_object(NFT_MSG_GETSET, self.family, set, decode)
    }

    pub(super) fn list_set_elements<T>(
        &mut self,
        set: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let set = table_and_object_name_writer(self.name, NFTA_SET_NAME, set);
        let decode = |_, part: AttributeReader<'_>| {
            let list = part.find_nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            let elements = list.filter_map(|(_, element)| decode(AttributeReader(element)));
            Some(Vec::from_iter(elements))
        };
        let parts = self.nf.dump(NFT_MSG_GETSETELEM, self.family, set, decode)?;
        Ok(parts.into_iter().flatten().collect())
    }

    /// The element whose key `key` writes, or the range that contains that key.
    pub(super) fn get_set_element<T>(
        &mut self,
        set: &str,
        key: impl FnOnce(&mut AttributeWriter),
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let question = |body: &mut AttributeWriter| {
            table_and_object_name_writer(self.name, NFTA_SET_NAME, set)(body);
            body.put_nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                list.put_nested(NFTA_LIST_ELEM, |it| it.put_nested(NFTA_SET_ELEM_KEY, key));
            });
        };
        let first = |answer: AttributeReader<'_>| {
            let list = answer.find_nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            decode(list.find_nested(NFTA_LIST_ELEM)?)
        };
        self.nf
            .get_object(NFT_MSG_GETSETELEM, self.family, question, first)
    }
}
