//! The messages that build a table of netpipe's.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use std::time::Duration;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::expr::comment;
use super::helper::Helper;
use super::nfsock;
use super::set::{Element, Set, write_values};
use super::term::Term;
use super::uapi::*;
use crate::netlink::Request;
use crate::netlink::attribute::Writer;

/// The elements of one message, whose list must stay below 64 KiB. The longest possible element, a key of
/// 64 bytes with a jump to a chain of the longest name, has 356 bytes.
const ELEMENTS: usize = 180;

/// The family of a table: the packets that it sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layer {
    Inet,
    /// Its chains are at the input or the output.
    Arp,
    Bridge,
}

impl Layer {
    pub(super) fn number(self) -> u8 {
        match self {
            Self::Inet => NFPROTO_INET,
            Self::Arp => NFPROTO_ARP,
            Self::Bridge => NFPROTO_BRIDGE,
        }
    }

    /// ARP numbers its hooks on its own (linux/netfilter_arp.h).
    fn hook(self, at: At) -> u32 {
        match self {
            Self::Arp => u32::from(at == At::Output),
            Self::Inet | Self::Bridge => at as u32,
        }
    }
}

impl std::fmt::Display for Layer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::Arp => "arp",
            Self::Bridge => "bridge",
        })
    }
}

/// `NF_INET_*` of linux/netfilter.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// Writes the changes to the table of that name.
#[derive(Clone, Copy)]
pub(super) struct Changes<'a>(pub(super) Layer, pub(super) &'a str);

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

    pub(super) fn new_sets(self, sets: &[Set]) -> Vec<Request> {
        let new = |(id, set): (u32, &Set)| {
            self.change(NFT_MSG_NEWSET, NLM_F_CREATE, |body| set.write(id, body))
        };
        (1..).zip(sets).map(new).collect()
    }

    pub(super) fn new_helper(self, helper: Helper) -> Request {
        self.change(NFT_MSG_NEWOBJ, NLM_F_CREATE, |body| {
            helper.write_object(body);
        })
    }

    pub(super) fn flush_set(self, set: &str) -> Request {
        // Without a list, it deletes all.
        self.change(NFT_MSG_DELSETELEM, 0, |body| {
            body.string(NFTA_SET_NAME, set);
        })
    }

    pub(super) fn new_elements<'e>(
        self,
        elements: impl IntoIterator<Item = &'e Element>,
    ) -> Vec<Request> {
        self.elements(NFT_MSG_NEWSETELEM, NLM_F_CREATE, &Vec::from_iter(elements))
    }

    pub(super) fn delete_elements(self, elements: &[Element]) -> Vec<Request> {
        self.elements(NFT_MSG_DELSETELEM, 0, &Vec::from_iter(elements))
    }

    fn elements(self, kind: u16, flags: u16, elements: &[&Element]) -> Vec<Request> {
        let message = |part: &[&Element]| {
            self.change(kind, flags, |body| {
                body.string(NFTA_SET_NAME, &part[0].set);
                body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for element in part {
                        element.write(list, kind == NFT_MSG_NEWSETELEM);
                    }
                });
            })
        };
        let sets = elements.chunk_by(|left, right| left.set == right.set);
        sets.flat_map(|set| set.chunks(ELEMENTS))
            .map(message)
            .collect()
    }

    /// With a hook and a priority, a base chain that accepts what its rules leave.
    pub(super) fn new_chain(self, name: &str, hook: Option<(At, i32)>, is_nat: bool) -> Request {
        self.change(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
            body.string(NFTA_CHAIN_NAME, name);
            if let Some((at, priority)) = hook {
                let kind = match (at, priority) {
                    _ if is_nat => "nat",
                    // As in iptables, a packet whose mark changes there is routed again.
                    (At::Output, libc::NF_IP_PRI_MANGLE) => "route",
                    _ => "filter",
                };
                body.string(NFTA_CHAIN_TYPE, kind);
                body.nest(NFTA_CHAIN_HOOK, |hook| {
                    hook.be32(NFTA_HOOK_HOOKNUM, self.0.hook(at));
                    hook.be32(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
                });
            }
        })
    }

    pub(super) fn flush_chain(self, chain: &str) -> Request {
        // Without a handle, it deletes all rules.
        self.change(NFT_MSG_DELRULE, 0, |body| {
            body.string(NFTA_RULE_CHAIN, chain);
        })
    }

    pub(super) fn delete_chain(self, chain: &str) -> Request {
        self.change(NFT_MSG_DELCHAIN, 0, |body| {
            body.string(NFTA_CHAIN_NAME, chain);
        })
    }

    pub(super) fn new_timed_element(self, element: &Element, timeout: Duration) -> Request {
        let milliseconds = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.change(NFT_MSG_NEWSETELEM, NLM_F_CREATE, |body| {
            body.string(NFTA_SET_NAME, &element.set);
            body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                list.nest(NFTA_LIST_ELEM, |one| {
                    one.nest(NFTA_SET_ELEM_KEY, |key| write_values(&element.key, key));
                    one.put(NFTA_SET_ELEM_TIMEOUT, &milliseconds.to_be_bytes());
                });
            });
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
        nfsock::change(kind, flags, self.0.number(), |body| {
            body.string(NFTA_TABLE, self.1);
            rest(body);
        })
    }
}
