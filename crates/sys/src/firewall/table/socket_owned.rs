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
use super::{NftChain, NftFamily, TABLE_NAME_PREFIX};
use crate::firewall::nfnetlink::NfnetlinkSocket;
use crate::firewall::set::{NftSet, SetElement};
use crate::netlink::{KernelResult, NetlinkSocket};

/// A table of the family `inet`, in the network namespace of the thread that created it.
pub struct SocketOwnedTable {
    nf: NfnetlinkSocket,
    name: String,
}

impl SocketOwnedTable {
    /// Creates the table `netpipe-PURPOSE` with empty sets, and returns its socket.
    pub fn create(purpose: &str, sets: &[NftSet], chains: &[NftChain]) -> KernelResult<OwnedFd> {
        let mut nf = NfnetlinkSocket::open()?;
        let name = format!("{TABLE_NAME_PREFIX}{purpose} ");
        let mut batch = TableBatch::new(NftFamily::Inet, &name);
        batch.add_table(None);
        batch.add_sets(sets);
        for chain in chains {
            batch.add_chain(chain.name, Some(chain), None);
            for rule in &chain.rules {
                batch.add_rule(chain.name, &rule.terms, None);
            }
        }
        batch.commit(&mut nf).and_then(|()| nf.0.duplicate_fd())
    }

    pub fn from_socket(purpose: &str, socket: OwnedFd) -> KernelResult<Self> {
        let name = format!("{TABLE_NAME_PREFIX}{purpose} ");
        NetlinkSocket::from_fd(socket).map(|it| Self {
            nf: NfnetlinkSocket(it),
            name,
        })
    }

    /// Replaces the elements of these sets in one batch.
    pub fn replace_set_elements(
        &mut self,
        sets: &[NftSet],
        elements: &[SetElement],
    ) -> KernelResult<()> {
        let mut batch = TableBatch::new(NftFamily::Inet, &self.name);
        sets.iter().for_each(|set| batch.flush_set(&set.name));
        batch.add_elements(elements, None);
        batch.commit(&mut self.nf)
    }
}
