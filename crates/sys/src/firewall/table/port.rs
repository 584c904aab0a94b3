//! The table of the family `netdev` that filters what one port receives, before a bridge or Open vSwitch sees it.
//!
//! Each port has its own table, so ports need no common lock. The table outlasts the port, and recent kernels
//! apply it to the next link of that name.

use super::batch::TableBatch;
use super::{Layer, NftChain, NftTable, read};
use crate::firewall::expr::stored_comment;
use crate::firewall::nfsock::{Nfnetlink, is_unsupported};
use crate::firewall::uapi::*;
use crate::link;
use crate::netlink::attribute::Attributes;
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::IfName;

const PREFIX: &str = "netpipe-port-";

pub struct PortTable<'a>(pub &'a IfName);

fn comments(chain: &NftChain) -> Vec<String> {
    NftTable::new(PREFIX, String::new(), Vec::new()).comments(chain.name, &chain.rules)
}

/// Asks the kernel. One without nf_tables has nothing.
fn ask<T: Default>(question: impl FnOnce(Nfnetlink) -> KernelResult<T>) -> KernelResult<T> {
    match Nfnetlink::open().and_then(question) {
        Err(error) if is_unsupported(&error) => Ok(T::default()),
        answer => answer,
    }
}

impl PortTable<'_> {
    /// The ports that have a table, whether they still exist or not.
    pub fn list() -> KernelResult<Vec<IfName>> {
        let port = |_, it: Attributes<'_>| {
            it.string(NFTA_TABLE)?.strip_prefix(PREFIX)?;
            stored_comment(it.find(NFTA_TABLE_USERDATA)?)?.parse().ok()
        };
        ask(|mut nf| nf.dump(NFT_MSG_GETTABLE, NFPROTO_NETDEV, |_| {}, port))
    }

    /// Escapes the characters that nft could not read back.
    pub fn name(&self) -> String {
        let escaped = self.0.as_str().chars().map(|it| match it {
            _ if it.is_ascii_alphanumeric() || "-_.".contains(it) => it.to_string(),
            _ => format!("/{:x}", u32::from(it)),
        });
        format!("{PREFIX}{}", String::from_iter(escaped))
    }

    fn handle(&self) -> KernelResult<Option<u64>> {
        let handle = |it: Attributes<'_>| it.be64(NFTA_TABLE_HANDLE);
        ask(|mut nf| nf.table(NFPROTO_NETDEV, &self.name()).head(&handle))
    }

    pub fn is_present(&self) -> bool {
        matches!(self.handle(), Ok(Some(_)))
    }

    /// Whether the table is active, and has exactly the rules of these chains.
    pub fn has_chains(&self, chains: &[NftChain]) -> KernelResult<bool> {
        let (name, wanted) = (self.name(), chains.iter().flat_map(comments));
        ask(|mut nf| {
            let mut table = nf.table(NFPROTO_NETDEV, &name);
            let found = table.all(NFT_MSG_GETRULE, &|rule| Some(read::comment(rule)))?;
            Ok(wanted.eq(found) && table.head(&|it| it.be32(NFTA_TABLE_FLAGS))? == Some(0))
        })
    }

    /// Creates or replaces the table. The chain with a hook gets the port's frames, and drops them by default.
    pub fn write(&self, chains: &[NftChain]) -> KernelResult<()> {
        let name = self.name();
        let mut batch = TableBatch::new(Layer::Netdev, &name);
        if self.is_present() {
            batch.delete_table();
        }
        batch.new_table(Some(self.0.as_str()));
        for chain in chains {
            batch.new_chain(chain.name, Some(chain), Some(self.0.as_str()));
            for (rule, comment) in chain.rules.iter().zip(comments(chain)) {
                batch.new_rule(chain.name, &rule.terms, Some(&comment));
            }
        }
        batch.commit(&mut Nfnetlink::open_as(true)?)
    }

    /// Deletes the table if its port no longer exists.
    pub fn delete_unused(&self, host: &mut NetlinkSocket) -> KernelResult<()> {
        // If the port returns after this look, its new table has another handle.
        let (Some(handle), None) = (self.handle()?, link::find(host, self.0.as_str())?) else {
            return Ok(());
        };
        self.delete_by_handle(handle)
    }

    pub fn delete(&self) -> KernelResult<()> {
        self.handle()?
            .map_or(Ok(()), |handle| self.delete_by_handle(handle))
    }

    fn delete_by_handle(&self, handle: u64) -> KernelResult<()> {
        let name = self.name();
        let handle = handle.to_be_bytes();
        let mut batch = TableBatch::new(Layer::Netdev, &name);
        batch.push(NFT_MSG_DELTABLE, 0, |it| it.put(NFTA_TABLE_HANDLE, &handle));
        match batch.commit(&mut Nfnetlink::open_as(true)?) {
            Err(error) if error.errno == libc::ENOENT => Ok(()),
            done => done,
        }
    }
}
