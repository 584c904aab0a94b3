//! A table of nf_tables that is netpipe's alone, and lasts as long as its socket.
//!
//! With `NFT_TABLE_F_OWNER` (Linux 5.12), nobody else can change the table, `flush ruleset` skips it, and
//! the kernel removes it when the process ends, also by SIGKILL.
//!
//! The kernel refuses a whole ruleset that names such a table, and `nft list ruleset` lists it. So the
//! table's name ends with a space, which nft prints and does not read back. A saved ruleset then makes
//! another table, which belongs to that nft and ends with it.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::expr::{NFTA_DATA_VALUE, NFTA_LIST_ELEM, NFTA_RULE_EXPRESSIONS};
use super::nfchain::NFPROTO_INET;
use super::nfsock::{self, Nfnetlink};
use super::term::{Set, Term};
use crate::sys::netlink::attribute::{Writer, octets};
use crate::sys::netlink::{KernelResult, Request};

/// The start of the names of such tables. They stop no packets, so nobody has to look into them.
pub(super) const PREFIX: &str = "netpipe-";

const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_NEWRULE: u16 = 6;
const NFT_MSG_NEWSET: u16 = 9;
const NFT_MSG_NEWSETELEM: u16 = 12;
const NFT_MSG_DELSETELEM: u16 = 14;

/// Every message names its table by this attribute.
const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;

/// The elements of one message, whose list must stay below 64 KiB.
const ELEMENTS: usize = 1000;

/// `NF_INET_*` of linux/netfilter.h.
#[derive(Debug, Clone, Copy)]
pub enum At {
    Prerouting = 0,
    Input = 1,
    Output = 3,
}

/// A base chain that accepts what its rules leave.
pub struct OwnChain {
    pub name: &'static str,
    pub hook: At,
    pub priority: i32,
    pub is_nat: bool,
    pub rules: Vec<Vec<Term>>,
}

/// A table of the family `inet`, in the network namespace of the thread that made it.
pub struct OwnTable {
    nf: Nfnetlink,
    name: String,
}

impl OwnTable {
    /// Makes the table `netpipe-PURPOSE` with empty sets, as a whole or not at all.
    pub fn create(purpose: &str, sets: &[Set], chains: &[OwnChain]) -> KernelResult<Self> {
        let mut table = Self {
            nf: Nfnetlink::open()?,
            name: format!("{PREFIX}{purpose} "),
        };
        let flags = |body: &mut Writer| body.be32(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        let mut batch = vec![table.change(NFT_MSG_NEWTABLE, NLM_F_CREATE | NLM_F_EXCL, flags)];
        for (id, set) in (1..).zip(sets) {
            batch.push(table.change(NFT_MSG_NEWSET, NLM_F_CREATE, |body| {
                body.string(NFTA_SET_NAME, &set.name());
                body.be32(NFTA_SET_KEY_TYPE, set.key_type());
                body.be32(NFTA_SET_KEY_LEN, set.key_length());
                body.be32(NFTA_SET_ID, id);
            }));
        }
        batch.extend(chains.iter().flat_map(|chain| table.chain(chain)));
        table.commit(batch)?;
        Ok(table)
    }

    /// Replaces the elements of these sets at once. An element has an address for each end of its set.
    pub fn fill(&mut self, sets: &[(Set, Vec<Vec<IpAddr>>)]) -> KernelResult<()> {
        let mut batch = Vec::new();
        for (set, elements) in sets {
            let name = |body: &mut Writer| body.string(NFTA_SET_NAME, &set.name());
            // Without a list, it deletes all.
            batch.push(self.change(NFT_MSG_DELSETELEM, 0, name));
            for part in elements.chunks(ELEMENTS) {
                batch.push(self.change(NFT_MSG_NEWSETELEM, NLM_F_CREATE, |body| {
                    name(body);
                    body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                        part.iter().for_each(|one| write_element(list, one));
                    });
                }));
            }
        }
        self.commit(batch)
    }

    fn chain(&self, chain: &OwnChain) -> Vec<Request> {
        let head = self.change(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
            body.string(NFTA_CHAIN_NAME, chain.name);
            body.string(NFTA_CHAIN_TYPE, if chain.is_nat { "nat" } else { "filter" });
            body.nest(NFTA_CHAIN_HOOK, |hook| {
                hook.be32(NFTA_HOOK_HOOKNUM, chain.hook as u32);
                hook.be32(NFTA_HOOK_PRIORITY, chain.priority.cast_unsigned());
            });
        });
        let rules = chain.rules.iter().map(|terms| {
            self.change(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |body| {
                body.string(NFTA_RULE_CHAIN, chain.name);
                body.nest(NFTA_RULE_EXPRESSIONS, |list| {
                    terms.iter().for_each(|term| term.write(list));
                });
            })
        });
        std::iter::once(head).chain(rules).collect()
    }

    fn change(&self, kind: u16, flags: u16, rest: impl FnOnce(&mut Writer)) -> Request {
        nfsock::change(kind, flags, NFPROTO_INET, |body| {
            body.string(NFTA_TABLE, &self.name);
            rest(body);
        })
    }

    /// Others' changes do not matter to this table, and generation 0 stands for any.
    fn commit(&mut self, batch: Vec<Request>) -> KernelResult<()> {
        self.nf.batch(0, batch.into_iter())
    }
}

fn write_element(list: &mut Writer, addresses: &[IpAddr]) {
    let key: Vec<u8> = addresses.iter().copied().flat_map(octets).collect();
    list.nest(NFTA_LIST_ELEM, |element| {
        element.nest(NFTA_SET_ELEM_KEY, |data| data.put(NFTA_DATA_VALUE, &key));
    });
}
