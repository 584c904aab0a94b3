//! A table that lasts as long as the socket that created it.
//!
//! With `NFT_TABLE_F_OWNER` (Linux 5.12), nobody else can change the table, `flush ruleset` skips it, and
//! the kernel removes it with the last descriptor of that socket. So it is never compared, and has no comments.
//!
//! `nft list ruleset` lists such a table, and the kernel refuses a whole ruleset that names it. So the table's name
//! ends with a space, which nft prints and does not read back. Loading a saved ruleset then creates another table,
//! which belongs to that nft process and ends with it.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use std::os::fd::OwnedFd;

use super::batch::TableBatch;
use super::{Layer, NftChain, PREFIX};
use crate::firewall::nfsock::Nfnetlink;
use crate::firewall::set::{Element, Set};
use crate::netlink::{KernelResult, NetlinkSocket};

/// A table of the family `inet`, in the network namespace of the thread that created it.
pub struct OwnTable {
    nf: Nfnetlink,
    name: String,
}

impl OwnTable {
    /// Creates the table `netpipe-PURPOSE` with empty sets, and returns its socket.
    pub fn create(purpose: &str, sets: &[Set], chains: &[NftChain]) -> KernelResult<OwnedFd> {
        let (mut nf, name) = (Nfnetlink::open()?, format!("{PREFIX}{purpose} "));
        let mut batch = TableBatch::new(Layer::Inet, &name);
        batch.new_table(None);
        batch.new_sets(sets);
        for chain in chains {
            batch.new_chain(chain.name, Some(chain), None);
            for rule in &chain.rules {
                batch.new_rule(chain.name, &rule.terms, None);
            }
        }
        batch.commit(&mut nf).and_then(|()| nf.0.descriptor())
    }

    pub fn of(purpose: &str, socket: OwnedFd) -> KernelResult<Self> {
        let name = format!("{PREFIX}{purpose} ");
        NetlinkSocket::adopt(socket).map(|it| Self {
            nf: Nfnetlink(it),
            name,
        })
    }

    /// Replaces the elements of these sets in one batch.
    pub fn fill(&mut self, sets: &[Set], elements: &[Element]) -> KernelResult<()> {
        let mut batch = TableBatch::new(Layer::Inet, &self.name);
        sets.iter().for_each(|set| batch.flush_set(&set.name));
        batch.new_elements(elements, None);
        batch.commit(&mut self.nf)
    }
}
