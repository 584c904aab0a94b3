//! An nftables table that exists only as long as the socket that created it.
//!
//! netpipe's DNS server uses such a table to redirect port 53 to itself. If that table outlived the
//! server, queries would go to a port on which nobody listens. And if a firewall reload removed the
//! table, the server would get no queries.
//!
//! With `NFT_TABLE_F_OWNER` (Linux 5.12), no other process can change the table, `flush ruleset`
//! skips it, and the kernel deletes it when the socket's last descriptor closes. So the table never
//! needs comparing, and its rules have no comments.
//!
//! `nft list ruleset` includes such a table, and the kernel would reject a whole saved ruleset that
//! names it. To avoid that, the table's name ends with a space, which nft prints but does not read
//! back. Loading a saved ruleset then creates a different table, which belongs to that nft process
//! and disappears when it exits.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use std::os::fd::OwnedFd;

use super::batch::TableBatch;
use super::{NftChain, NftFamily, TABLE_NAME_PREFIX};
use crate::firewall::nfnetlink::NfnetlinkSocket;
use crate::firewall::set::{NftSet, SetElement};
use crate::netlink::{KernelResult, NetlinkSocket};

/// A socket-owned table of the family `inet`, in the network namespace of the thread that created
/// it.
pub struct SocketOwnedTable {
    nf: NfnetlinkSocket,
    name: String,
}

/// Returns `netpipe-PURPOSE` followed by a space, which keeps a saved ruleset loadable.
fn table_name(purpose: &str) -> String {
    format!("{TABLE_NAME_PREFIX}{purpose} ")
}

impl SocketOwnedTable {
    /// Creates the table `netpipe-PURPOSE` with empty sets, and returns the socket that owns it.
    /// The caller keeps the table alive by holding that socket, and changes it with `from_socket`.
    pub fn create(purpose: &str, sets: &[NftSet], chains: &[NftChain]) -> KernelResult<OwnedFd> {
        let netlink = NetlinkSocket::open_protocol(libc::NETLINK_NETFILTER)?;
        let mut nf = NfnetlinkSocket::wrap_table_owning_socket(netlink);
        let name = table_name(purpose);

        let mut batch = TableBatch::new(NftFamily::Inet, &name);
        // A table without an owner comment belongs to the socket.
        batch.queue_table_creation(None);
        batch.queue_set_creations(sets);
        for chain in chains {
            batch.queue_chain_creation(chain.name, Some(chain), None);
            for rule in &chain.rules {
                batch.add_rule(chain.name, &rule.terms, None);
            }
        }

        batch.commit(&mut nf).and_then(|()| nf.netlink.duplicate_fd())
    }

    /// Wraps the socket that `create` returned for this `purpose`.
    pub fn from_socket(purpose: &str, socket: OwnedFd) -> KernelResult<Self> {
        let name = table_name(purpose);
        NetlinkSocket::from_fd(socket)
            .map(|netlink| Self { nf: NfnetlinkSocket::wrap_table_owning_socket(netlink), name })
    }

    /// Replaces the elements of these sets in one batch.
    pub fn replace_set_elements(
        &mut self,
        sets: &[NftSet],
        elements: &[SetElement],
    ) -> KernelResult<()> {
        let mut batch = TableBatch::new(NftFamily::Inet, &self.name);
        for set in sets {
            batch.queue_set_flush(&set.name);
        }
        batch.queue_set_element_additions(elements, None);
        batch.commit(&mut self.nf)
    }
}
