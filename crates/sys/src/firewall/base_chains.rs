//! The tables and base chains of nf_tables that belong to other programs.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::accept_rule::{FirewallBackend, IpFamily, IptablesChainName, IptablesFilterTable};
use super::forward_state::{ChainPolicy, FilterTableForwardPolicy};
use super::nfnetlink::NfnetlinkSocket;
use super::table::{TABLE_NAME_PREFIX, nfproto_to_nft_family_name};
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::AttributeReader;

/// `NF_INET_FORWARD` and `NF_BR_FORWARD` are the same number.
const HOOK_FORWARD: u32 = 2;

/// The filter table that iptables-nft uses; `None` if neither of its two chains is there.
///
/// Asks for the two chains by name, because a node of a Kubernetes cluster has tens of thousands of chains.
pub(super) fn read_filter_forward_policy(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<Option<FilterTableForwardPolicy>> {
    let forward = query_chain_policy(nf, family, IptablesChainName::Forward)?;
    let docker_user = query_chain_policy(nf, family, IptablesChainName::DockerUser)?;
    Ok(
        (forward.is_some() || docker_user.is_some()).then(|| FilterTableForwardPolicy {
            backend: FirewallBackend::Nft,
            forward_policy: forward.flatten(),
            docker_user: docker_user.is_some(),
        }),
    )
}

/// Whether the policy of that table's FORWARD drops packets.
pub(super) fn is_forward_policy_drop(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<bool> {
    let forward = query_chain_policy(nf, family, IptablesChainName::Forward)?;
    Ok(forward.flatten() == Some(ChainPolicy::Drop))
}

fn query_chain_policy(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
    chain: IptablesChainName,
) -> KernelResult<Option<Option<ChainPolicy>>> {
    let mut table = nf.table_reader(family.nfproto(), IptablesFilterTable::Filter.as_str());
    table.get_chain(chain.as_str(), &|chain| Some(parse_forward_policy(chain)))
}

/// A base chain's policy, if it is hooked where packets are forwarded.
fn parse_forward_policy(chain: AttributeReader<'_>) -> Option<ChainPolicy> {
    let hook = chain
        .find_nested(NFTA_CHAIN_HOOK)?
        .find_be32(NFTA_HOOK_HOOKNUM)?;
    let drops = chain.find_be32(NFTA_CHAIN_POLICY) == Some(NF_DROP);
    (hook == HOOK_FORWARD).then_some(if drops {
        ChainPolicy::Drop
    } else {
        ChainPolicy::Accept
    })
}

/// A chain that is hooked into the way of packets.
#[derive(Debug, Clone)]
pub(super) struct BaseChain {
    pub(super) family: u8,
    pub(super) table: String,
    pub(super) name: String,
    pub(super) hook: u32,
    /// Whether its policy drops.
    pub(super) drops: bool,
}

impl BaseChain {
    pub(super) fn family_name(&self) -> &'static str {
        nfproto_to_nft_family_name(self.family)
    }

    pub(super) fn is_iptables_filter_chain(&self) -> bool {
        matches!(self.family, NFPROTO_IPV4 | NFPROTO_IPV6)
            && self.table == IptablesFilterTable::Filter.as_str()
            && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.name.as_str())
    }
}

/// The family and name of each active table that has hooks for IP, except netpipe's own.
pub(super) fn list_foreign_tables(
    nf: &mut NfnetlinkSocket,
) -> KernelResult<Vec<(&'static str, String)>> {
    let read = |family, table: AttributeReader<'_>| {
        let is_awake = table.find_be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT == 0;
        let name = table.find_str(NFTA_TABLE)?;
        let sees_ip = matches!(
            family,
            NFPROTO_INET | NFPROTO_BRIDGE | NFPROTO_IPV4 | NFPROTO_IPV6
        );
        let counts = is_awake && sees_ip && !name.starts_with(TABLE_NAME_PREFIX);
        counts.then(|| (nfproto_to_nft_family_name(family), name.to_owned()))
    };
    nf.dump(NFT_MSG_GETTABLE, 0, |_| {}, read)
}

/// The base chains of those tables.
pub(super) fn list_foreign_base_chains(nf: &mut NfnetlinkSocket) -> KernelResult<Vec<BaseChain>> {
    let tables = list_foreign_tables(nf)?;
    let read = |family, chain: AttributeReader<'_>| {
        let table = (
            nfproto_to_nft_family_name(family),
            chain.find_str(NFTA_TABLE)?.to_owned(),
        );
        tables.contains(&table).then_some(BaseChain {
            family,
            table: table.1,
            name: chain.find_str(NFTA_CHAIN_NAME)?.to_owned(),
            hook: chain
                .find_nested(NFTA_CHAIN_HOOK)?
                .find_be32(NFTA_HOOK_HOOKNUM)?,
            drops: chain.find_be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
        })
    };
    nf.dump(NFT_MSG_GETCHAIN, 0, |_| {}, read)
}
