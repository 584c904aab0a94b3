//! Queries one nf_tables table, whichever program owns it.
//!
//! Each method takes a function that decodes an object's raw attributes. Another program may delete
//! an object at any moment, so a missing table, chain or set is empty or `None`, not an error.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfnetlink::NfnetlinkSocket;
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

/// A function that decodes one object's attributes, or returns `None` to skip the object.
type DecodeFn<'a, T> = &'a dyn Fn(AttributeReader<'_>) -> Option<T>;

pub(super) struct NftTableReader<'a> {
    nf: &'a mut NfnetlinkSocket,
    /// The table's family, as an `NFPROTO_*` value.
    family: u8,
    name: &'a str,
}

impl NfnetlinkSocket {
    pub(super) fn table_reader<'a>(&'a mut self, family: u8, name: &'a str) -> NftTableReader<'a> {
        NftTableReader { nf: self, family, name }
    }
}

/// Returns a function that writes the table's name, followed by a chain or set name as the
/// attribute `name_attribute`.
fn table_and_object_name_writer(
    table: &str,
    name_attribute: u16,
    name: &str,
) -> impl Fn(&mut AttributeWriter) {
    move |body| {
        body.put_str(NFTA_TABLE, table);
        body.put_str(name_attribute, name);
    }
}

impl NftTableReader<'_> {
    pub(super) fn get_table<T>(&mut self, decode: DecodeFn<'_, T>) -> KernelResult<Option<T>> {
        let write_request = |body: &mut AttributeWriter| body.put_str(NFTA_TABLE, self.name);
        self.nf.get_object(NFT_MSG_GETTABLE, self.family, write_request, decode)
    }

    /// Lists all of the table's chains, rules or sets. `kind` is the `NFT_MSG_GET*` message type.
    pub(super) fn list_objects<T>(
        &mut self,
        kind: u16,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let write_request = |body: &mut AttributeWriter| body.put_str(NFTA_TABLE, self.name);
        // Filter by table name, because the kernel dumps the chains of all tables.
        let decode_reply = |_, object: AttributeReader<'_>| {
            let is_in_table = object.find_str(NFTA_TABLE) == Some(self.name);
            if is_in_table { decode(object) } else { None }
        };
        self.nf.dump(kind, self.family, write_request, decode_reply)
    }

    pub(super) fn get_chain<T>(
        &mut self,
        name: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let write_request = table_and_object_name_writer(self.name, NFTA_CHAIN_NAME, name);
        self.nf.get_object(NFT_MSG_GETCHAIN, self.family, write_request, decode)
    }

    pub(super) fn list_rules<T>(
        &mut self,
        chain: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let write_request = table_and_object_name_writer(self.name, NFTA_RULE_CHAIN, chain);
        let decode_reply = |_, rule: AttributeReader<'_>| decode(rule);
        self.nf.dump(NFT_MSG_GETRULE, self.family, write_request, decode_reply)
    }

    pub(super) fn get_set<T>(
        &mut self,
        name: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let write_request = table_and_object_name_writer(self.name, NFTA_SET_NAME, name);
        self.nf.get_object(NFT_MSG_GETSET, self.family, write_request, decode)
    }

    pub(super) fn list_set_elements<T>(
        &mut self,
        set: &str,
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Vec<T>> {
        let write_request = table_and_object_name_writer(self.name, NFTA_SET_NAME, set);
        let decode_reply = |_, message: AttributeReader<'_>| {
            let list = message.find_nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            let elements = list.filter_map(|(_, element)| decode(AttributeReader(element)));
            Some(Vec::from_iter(elements))
        };
        let messages =
            self.nf.dump(NFT_MSG_GETSETELEM, self.family, write_request, decode_reply)?;
        Ok(messages.into_iter().flatten().collect())
    }

    /// Looks up the set element for the key that `key` writes. In an interval set, returns the
    /// range that contains the key.
    pub(super) fn get_set_element<T>(
        &mut self,
        set: &str,
        key: impl FnOnce(&mut AttributeWriter),
        decode: DecodeFn<'_, T>,
    ) -> KernelResult<Option<T>> {
        let write_request = |body: &mut AttributeWriter| {
            body.put_str(NFTA_TABLE, self.name);
            body.put_str(NFTA_SET_NAME, set);
            body.put_nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                list.put_nested(NFTA_LIST_ELEM, |element| {
                    element.put_nested(NFTA_SET_ELEM_KEY, key);
                });
            });
        };
        let decode_first = |reply: AttributeReader<'_>| {
            let list = reply.find_nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            decode(list.find_nested(NFTA_LIST_ELEM)?)
        };
        self.nf.get_object(NFT_MSG_GETSETELEM, self.family, write_request, decode_first)
    }
}
