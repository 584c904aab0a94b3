//! The messages that build a table of netpipe's, of the family `inet`.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::expr::{
    NFTA_DATA_VALUE, NFTA_LIST_ELEM, NFTA_RULE_EXPRESSIONS, NFTA_RULE_USERDATA, comment,
};
use super::nfchain::NFPROTO_INET;
use super::nfsock;
use super::rule::Family;
use super::term::Term;
use crate::sys::netlink::Request;
use crate::sys::netlink::attribute::Writer;

const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_NEWRULE: u16 = 6;
const NFT_MSG_NEWSET: u16 = 9;
const NFT_MSG_NEWSETELEM: u16 = 12;
const NFT_MSG_DELSETELEM: u16 = 14;

/// Every message names its table by this attribute.
pub(super) const NFTA_TABLE: u16 = 1;
pub(super) const NFTA_TABLE_FLAGS: u16 = 2;
pub(super) const NFTA_TABLE_USERDATA: u16 = 6;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
pub(super) const NFTA_RULE_CHAIN: u16 = 2;
pub(super) const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DATA_TYPE: u16 = 6;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_ID: u16 = 10;
const NFT_SET_MAP: u32 = 8;
pub(super) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
pub(super) const NFTA_SET_ELEM_KEY: u16 = 1;
pub(super) const NFTA_SET_ELEM_DATA: u16 = 2;

/// The elements of one message, whose list must stay below 64 KiB. The longest has 64 bytes.
const ELEMENTS: usize = 1000;

/// `NF_INET_*` of linux/netfilter.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// The type of a set's keys or a map's values.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    /// nft's number, by which it shows the elements.
    kind: u32,
    /// In bytes. Each part fills whole registers of four.
    length: u32,
}

impl Layout {
    pub(super) const PROTOCOL: Self = Self {
        kind: 12,
        length: 4,
    };
    pub(super) const PORT: Self = Self {
        kind: 13,
        length: 4,
    };

    pub(super) fn address(family: Family) -> Self {
        match family {
            Family::V4 => Self { kind: 7, length: 4 },
            Family::V6 => Self {
                kind: 8,
                length: 16,
            },
        }
    }

    /// A tuple. Each part has six bits of its number.
    pub(super) fn of(parts: impl IntoIterator<Item = Self>) -> Self {
        let empty = Self { kind: 0, length: 0 };
        parts.into_iter().fold(empty, |all, part| Self {
            kind: all.kind << 6 | part.kind,
            length: all.length + part.length,
        })
    }
}

/// A key, and in a map its value.
pub(super) type Element = (Vec<u8>, Option<Vec<u8>>);

/// Writes the changes to the table of that name.
#[derive(Clone, Copy)]
pub(super) struct Changes<'a>(pub(super) &'a str);

impl Changes<'_> {
    /// A table that ends with the socket that made it.
    pub(super) fn new_owned_table(self) -> Request {
        self.change(NFT_MSG_NEWTABLE, NLM_F_CREATE | NLM_F_EXCL, |body| {
            body.be32(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        })
    }

    pub(super) fn new_table(self, remark: &str) -> Request {
        self.change(NFT_MSG_NEWTABLE, NLM_F_CREATE | NLM_F_EXCL, |body| {
            body.put(NFTA_TABLE_USERDATA, &comment(remark));
        })
    }

    /// Deletes the table with all that is in it. It is made first, in case it has just gone.
    pub(super) fn delete_table(self) -> [Request; 2] {
        [
            self.change(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {}),
            self.change(NFT_MSG_DELTABLE, 0, |_| {}),
        ]
    }

    /// `id` tells the new sets of a batch apart. With `value`, it is a map.
    pub(super) fn new_set(
        self,
        id: u32,
        name: &str,
        key: Layout,
        value: Option<Layout>,
    ) -> Request {
        self.change(NFT_MSG_NEWSET, NLM_F_CREATE, |body| {
            body.string(NFTA_SET_NAME, name);
            body.be32(NFTA_SET_KEY_TYPE, key.kind);
            body.be32(NFTA_SET_KEY_LEN, key.length);
            body.be32(NFTA_SET_ID, id);
            if let Some(value) = value {
                body.be32(NFTA_SET_FLAGS, NFT_SET_MAP);
                body.be32(NFTA_SET_DATA_TYPE, value.kind);
                body.be32(NFTA_SET_DATA_LEN, value.length);
            }
        })
    }

    pub(super) fn flush_set(self, set: &str) -> Request {
        // Without a list, it deletes all.
        self.change(NFT_MSG_DELSETELEM, 0, |body| {
            body.string(NFTA_SET_NAME, set);
        })
    }

    pub(super) fn new_elements(self, set: &str, elements: &[Element]) -> Vec<Request> {
        self.elements(NFT_MSG_NEWSETELEM, NLM_F_CREATE, set, elements)
    }

    pub(super) fn delete_elements(self, set: &str, elements: &[Element]) -> Vec<Request> {
        self.elements(NFT_MSG_DELSETELEM, 0, set, elements)
    }

    fn elements(self, kind: u16, flags: u16, set: &str, elements: &[Element]) -> Vec<Request> {
        let message = |part: &[Element]| {
            self.change(kind, flags, |body| {
                body.string(NFTA_SET_NAME, set);
                body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    part.iter().for_each(|one| write_element(list, one));
                });
            })
        };
        elements.chunks(ELEMENTS).map(message).collect()
    }

    /// With a hook and a priority, a base chain that accepts what its rules leave.
    pub(super) fn new_chain(self, name: &str, hook: Option<(At, i32)>, is_nat: bool) -> Request {
        self.change(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
            body.string(NFTA_CHAIN_NAME, name);
            if let Some((at, priority)) = hook {
                body.string(NFTA_CHAIN_TYPE, if is_nat { "nat" } else { "filter" });
                body.nest(NFTA_CHAIN_HOOK, |hook| {
                    hook.be32(NFTA_HOOK_HOOKNUM, at as u32);
                    hook.be32(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
                });
            }
        })
    }

    pub(super) fn new_rule(self, chain: &str, terms: &[Term], remark: Option<&str>) -> Request {
        self.change(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |body| {
            body.string(NFTA_RULE_CHAIN, chain);
            body.nest(NFTA_RULE_EXPRESSIONS, |list| {
                terms.iter().for_each(|term| term.write(list));
            });
            if let Some(remark) = remark {
                body.put(NFTA_RULE_USERDATA, &comment(remark));
            }
        })
    }

    fn change(self, kind: u16, flags: u16, rest: impl FnOnce(&mut Writer)) -> Request {
        nfsock::change(kind, flags, NFPROTO_INET, |body| {
            body.string(NFTA_TABLE, self.0);
            rest(body);
        })
    }
}

fn write_element(list: &mut Writer, (key, value): &Element) {
    list.nest(NFTA_LIST_ELEM, |element| {
        element.nest(NFTA_SET_ELEM_KEY, |data| data.put(NFTA_DATA_VALUE, key));
        if let Some(value) = value {
            element.nest(NFTA_SET_ELEM_DATA, |data| data.put(NFTA_DATA_VALUE, value));
        }
    });
}
