//! The table of the family `netdev` that filters what one port receives, before a bridge or Open vSwitch sees it.
//!
//! Each port has its own table, so ports need no common lock. The table outlasts the port, and recent kernels
//! apply it to the next link of that name.

use super::batch::TableBatch;
use super::{NftChain, NftFamily, NftTable, read};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::{NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::uapi::*;
use crate::link;
use crate::netlink::attribute::AttributeReader;
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::IfName;

const PORT_TABLE_PREFIX: &str = "netpipe-port-";

pub struct PortIngressTable<'a>(pub &'a IfName);

fn rule_comments_with_digest(chain: &NftChain) -> Vec<String> {
    NftTable::new(PORT_TABLE_PREFIX, String::new(), Vec::new())
        .rule_comments_with_digest(chain.name, &chain.rules)
}

/// Asks the kernel. One without nf_tables has nothing.
fn query_or_default_if_no_nftables<T: Default>(
    question: impl FnOnce(NfnetlinkSocket) -> KernelResult<T>,
) -> KernelResult<T> {
    match NfnetlinkSocket::open().and_then(question) {
        Err(error) if is_nftables_unsupported(&error) => Ok(T::default()),
        answer => answer,
    }
}

impl PortIngressTable<'_> {
    /// The ports that have a table, whether they still exist or not.
    pub fn list_ports_with_table() -> KernelResult<Vec<IfName>> {
        let port = |_, it: AttributeReader<'_>| {
            it.find_str(NFTA_TABLE)?.strip_prefix(PORT_TABLE_PREFIX)?;
            parse_userdata_comment(it.find(NFTA_TABLE_USERDATA)?)?
                .parse()
                .ok()
        };
        query_or_default_if_no_nftables(|mut nf| {
            nf.dump(NFT_MSG_GETTABLE, NFPROTO_NETDEV, |_| {}, port)
        })
    }

    /// Escapes the characters that nft could not read back.
    pub fn table_name(&self) -> String {
        let escaped = self.0.as_str().chars().map(|it| match it {
            _ if it.is_ascii_alphanumeric() || "-_.".contains(it) => it.to_string(),
            _ => format!("/{:x}", u32::from(it)),
        });
        format!("{PORT_TABLE_PREFIX}{}", String::from_iter(escaped))
    }

    fn get_table_handle(&self) -> KernelResult<Option<u64>> {
        let handle = |it: AttributeReader<'_>| it.find_be64(NFTA_TABLE_HANDLE);
        query_or_default_if_no_nftables(|mut nf| {
            nf.table_reader(NFPROTO_NETDEV, &self.table_name())
                .get_table(&handle)
        })
    }

    pub fn is_present(&self) -> bool {
        matches!(self.get_table_handle(), Ok(Some(_)))
    }

    /// Whether the table is active, and has exactly the rules of these chains.
    pub fn has_exact_rules(&self, chains: &[NftChain]) -> KernelResult<bool> {
        let name = self.table_name();
        let wanted = chains.iter().flat_map(rule_comments_with_digest);
        query_or_default_if_no_nftables(|mut nf| {
            let mut table = nf.table_reader(NFPROTO_NETDEV, &name);
            let found = table.list_objects(NFT_MSG_GETRULE, &|rule| {
                Some(read::parse_rule_comment(rule))
            })?;
            Ok(wanted.eq(found)
                && table.get_table(&|it| it.find_be32(NFTA_TABLE_FLAGS))? == Some(0))
        })
    }

    /// Creates or replaces the table. The chain with a hook gets the port's frames, and drops them by default.
    pub fn create_or_replace(&self, chains: &[NftChain]) -> KernelResult<()> {
        let name = self.table_name();
        let mut batch = TableBatch::new(NftFamily::Netdev, &name);
        if self.is_present() {
            batch.delete_table();
        }
        batch.add_table(Some(self.0.as_str()));
        for chain in chains {
            batch.add_chain(chain.name, Some(chain), Some(self.0.as_str()));
            for (rule, comment) in chain.rules.iter().zip(rule_comments_with_digest(chain)) {
                batch.add_rule(chain.name, &rule.terms, Some(&comment));
            }
        }
        batch.commit(&mut NfnetlinkSocket::open_optionally_ignored_by_agent(
            true,
        )?)
    }

    /// Deletes the table if its port no longer exists.
    pub fn delete_if_port_gone(&self, host: &mut NetlinkSocket) -> KernelResult<()> {
        // If the port returns after this look, its new table has another handle.
        let (Some(handle), None) = (self.get_table_handle()?, link::find(host, self.0.as_str())?)
        else {
            return Ok(());
        };
        self.delete_by_handle(handle)
    }

    pub fn delete(&self) -> KernelResult<()> {
        self.get_table_handle()?
            .map_or(Ok(()), |handle| self.delete_by_handle(handle))
    }

    fn delete_by_handle(&self, handle: u64) -> KernelResult<()> {
        let name = self.table_name();
        let handle = handle.to_be_bytes();
        let mut batch = TableBatch::new(NftFamily::Netdev, &name);
        batch.push_request(NFT_MSG_DELTABLE, 0, |it| it.put(NFTA_TABLE_HANDLE, &handle));
        match batch.commit(&mut NfnetlinkSocket::open_optionally_ignored_by_agent(
            true,
        )?) {
            Err(error) if error.errno == libc::ENOENT => Ok(()),
            done => done,
        }
    }
}
