//! The `netdev` table `netpipe-port-<PORT>`, which filters the frames that one port receives, for
//! port security. Its ingress hook sees a frame before a bridge or Open vSwitch does, so the same
//! table works for both.
//!
//! Each port has its own table, so ports need no shared lock. The table outlives its port, and
//! recent kernels apply it to the next link that has the same name.

use super::batch::TableBatch;
use super::{NftChain, NftFamily, NftTable, read};
use crate::firewall::accept_rule_codec::parse_userdata_comment;
use crate::firewall::nfnetlink::{AgentRecheck, NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::uapi::*;
use crate::link;
use crate::netlink::attribute::AttributeReader;
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::IfName;

const PORT_TABLE_PREFIX: &str = "netpipe-port-";

/// The ingress table of the port with this name. The table need not exist.
pub struct PortIngressTable<'a>(pub &'a IfName);

/// Returns the comments that identify the chain's rules. They are computed for a table without
/// chains, so their digests cover only the rules and not the hook.
fn rule_comments_with_digest(chain: &NftChain) -> Vec<String> {
    let empty_table = NftTable::new(PORT_TABLE_PREFIX, String::new(), Vec::new());
    empty_table.rule_comments_with_digest(chain.name, &chain.rules)
}

fn escape_table_name_char(c: char) -> String {
    if c.is_ascii_alphanumeric() || "-_.".contains(c) {
        c.to_string()
    } else {
        format!("/{:x}", u32::from(c))
    }
}

/// Runs `query` on a new netfilter socket. Returns the default value if the kernel lacks nf_tables.
fn query_or_default_if_no_nftables<T: Default>(
    query: impl FnOnce(NfnetlinkSocket) -> KernelResult<T>,
) -> KernelResult<T> {
    match NfnetlinkSocket::open().and_then(query) {
        Err(error) if is_nftables_unsupported(&error) => Ok(T::default()),
        result => result,
    }
}

impl PortIngressTable<'_> {
    /// Lists the ports that have an ingress table, including ports that no longer exist.
    pub fn list_ports_with_table() -> KernelResult<Vec<IfName>> {
        let parse_port = |_, table: AttributeReader<'_>| {
            if !table.find_str(NFTA_TABLE)?.starts_with(PORT_TABLE_PREFIX) {
                return None;
            }
            // The table's comment is the port's unescaped name.
            let comment = parse_userdata_comment(table.find(NFTA_TABLE_USERDATA)?)?;
            comment.parse().ok()
        };
        query_or_default_if_no_nftables(|mut nf| {
            nf.dump(NFT_MSG_GETTABLE, NFPROTO_NETDEV, |_| {}, parse_port)
        })
    }

    fn port_name(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the table's name, with characters that nft could not read back escaped.
    pub fn table_name(&self) -> String {
        let escaped = self.port_name().chars().map(escape_table_name_char);
        format!("{PORT_TABLE_PREFIX}{}", String::from_iter(escaped))
    }

    /// Returns the kernel's handle of the table, or `None` if the table does not exist or the
    /// kernel lacks nf_tables.
    fn get_table_handle(&self) -> KernelResult<Option<u64>> {
        let parse_handle = |table: AttributeReader<'_>| table.find_be64(NFTA_TABLE_HANDLE);
        query_or_default_if_no_nftables(|mut nf| {
            nf.table_reader(NFPROTO_NETDEV, &self.table_name()).get_table(&parse_handle)
        })
    }

    pub fn is_present(&self) -> bool {
        matches!(self.get_table_handle(), Ok(Some(_)))
    }

    /// Returns whether the table is active on the port, and has exactly the rules of `chains`.
    pub fn has_exact_rules(&self, chains: &[NftChain]) -> KernelResult<bool> {
        let name = self.table_name();
        let expected_comments: Vec<String> =
            chains.iter().flat_map(rule_comments_with_digest).collect();
        query_or_default_if_no_nftables(|mut nf| {
            let mut table = nf.table_reader(NFPROTO_NETDEV, &name);
            let comments = table
                .list_objects(NFT_MSG_GETRULE, &|rule| Some(read::parse_rule_comment(rule)))?;
            if comments != expected_comments {
                return Ok(false);
            }

            // When a link goes, Linux 6.12 keeps its chain but never hooks it again
            // (`nft_netdev_event` in net/netfilter/nft_chain_filter.c).
            let is_on_port = |chain: AttributeReader<'_>| {
                Some(
                    chain.find_nested(NFTA_CHAIN_HOOK)?.find_str(NFTA_HOOK_DEV)?
                        == self.port_name(),
                )
            };
            for chain in chains.iter().filter(|chain| chain.hook.is_some()) {
                if table.get_chain(chain.name, &is_on_port)? != Some(true) {
                    return Ok(false);
                }
            }

            let flags = table.get_table(&|table| table.find_be32(NFTA_TABLE_FLAGS))?;
            // netpipe sets no table flags, so any flag, such as `dormant`, counts as a difference.
            Ok(flags == Some(0))
        })
    }

    /// Creates or replaces the table. The chain that has a hook receives the port's frames, and has
    /// policy drop.
    pub fn create_or_replace(&self, chains: &[NftChain]) -> KernelResult<()> {
        let name = self.table_name();
        let mut batch = TableBatch::new(NftFamily::Netdev, &name);
        if self.is_present() {
            batch.delete_table();
        }
        batch.queue_table_creation(Some(self.port_name()));

        for chain in chains {
            batch.queue_chain_creation(chain.name, Some(chain), Some(self.port_name()));
            for (rule, comment) in chain.rules.iter().zip(rule_comments_with_digest(chain)) {
                batch.add_rule(chain.name, &rule.terms, Some(&comment));
            }
        }

        batch.commit(&mut NfnetlinkSocket::open_with_agent_recheck_mode(AgentRecheck::Skip)?)
    }

    /// Deletes the table if its port no longer exists.
    pub fn delete_if_port_gone(&self, host: &mut NetlinkSocket) -> KernelResult<()> {
        // Delete by handle: if the port is recreated after this check, its new table has a
        // different handle.
        let handle = self.get_table_handle()?;
        let is_port_gone = link::find(host, self.port_name())?.is_none();
        match handle {
            Some(handle) if is_port_gone => self.delete_by_handle(handle),
            _ => Ok(()),
        }
    }

    pub fn delete(&self) -> KernelResult<()> {
        self.get_table_handle()?.map_or(Ok(()), |handle| self.delete_by_handle(handle))
    }

    fn delete_by_handle(&self, handle: u64) -> KernelResult<()> {
        let name = self.table_name();
        let handle = handle.to_be_bytes();
        let mut batch = TableBatch::new(NftFamily::Netdev, &name);
        batch.push_request(NFT_MSG_DELTABLE, 0, |body| {
            body.put(NFTA_TABLE_HANDLE, &handle);
        });
        match batch.commit(&mut NfnetlinkSocket::open_with_agent_recheck_mode(AgentRecheck::Skip)?)
        {
            // Another process has deleted or replaced the table since its handle was read.
            Err(error) if error.errno == libc::ENOENT => Ok(()),
            result => result,
        }
    }
}
