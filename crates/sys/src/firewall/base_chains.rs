//! Lists the nf_tables tables and base chains that belong to other programs.
//!
//! A packet must survive each base chain on its way, so a drop policy in any of them can stop
//! netpipe's traffic. The policy of iptables' `FORWARD` chain decides whether netpipe adds accept
//! rules; the other chains are listed to tell the user which one is in the way.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::accept_rule::{FirewallBackend, IpFamily, IptablesChainName, IptablesFilterTable};
use super::forward_state::{ChainPolicy, FilterTableForwardPolicy};
use super::nfnetlink::NfnetlinkSocket;
use super::table::{TABLE_NAME_PREFIX, nfproto_to_nft_family_name};
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::AttributeReader;

/// The forward hook's number, which is the same for `NF_INET_FORWARD` and `NF_BR_FORWARD`.
const HOOK_FORWARD: u32 = 2;

/// Reads the FORWARD policy of the `filter` table that iptables-nft uses. Returns `None` if the
/// table has neither a FORWARD nor a DOCKER-USER chain.
///
/// Queries the two chains by name, because a Kubernetes node can have tens of thousands of chains.
pub(super) fn read_filter_forward_policy(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<Option<FilterTableForwardPolicy>> {
    let forward = query_filter_forward_chain_state(nf, family, IptablesChainName::Forward)?;
    let docker_user = query_filter_forward_chain_state(nf, family, IptablesChainName::DockerUser)?;
    let has_docker_user = docker_user != ChainState::Missing;
    if forward == ChainState::Missing && !has_docker_user {
        return Ok(None);
    }

    let forward_policy = match forward {
        ChainState::OnForwardHook(policy) => Some(policy),
        ChainState::Missing | ChainState::NotOnForwardHook => None,
    };
    Ok(Some(FilterTableForwardPolicy {
        backend: FirewallBackend::Nft,
        forward_policy,
        docker_user: has_docker_user,
    }))
}

/// Returns whether the FORWARD chain of the iptables-nft `filter` table has policy DROP.
pub(super) fn is_forward_policy_drop(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<bool> {
    let forward = query_filter_forward_chain_state(nf, family, IptablesChainName::Forward)?;
    Ok(forward == ChainState::OnForwardHook(ChainPolicy::Drop))
}

#[derive(PartialEq)]
enum ChainState {
    Missing,
    NotOnForwardHook,
    OnForwardHook(ChainPolicy),
}

fn query_filter_forward_chain_state(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
    chain: IptablesChainName,
) -> KernelResult<ChainState> {
    let mut table = nf.table_reader(family.nfproto(), IptablesFilterTable::Filter.as_str());
    let state = table.get_chain(chain.as_str(), &|chain| match parse_forward_policy(chain) {
        Some(policy) => Some(ChainState::OnForwardHook(policy)),
        None => Some(ChainState::NotOnForwardHook),
    })?;
    Ok(state.unwrap_or(ChainState::Missing))
}

/// Returns a chain's policy, or `None` unless it is a base chain on the forward hook.
fn parse_forward_policy(chain: AttributeReader<'_>) -> Option<ChainPolicy> {
    let hook = chain.find_nested(NFTA_CHAIN_HOOK)?.find_be32(NFTA_HOOK_HOOKNUM)?;
    if hook != HOOK_FORWARD {
        return None;
    }

    match chain.find_be32(NFTA_CHAIN_POLICY) {
        Some(NF_DROP) => Some(ChainPolicy::Drop),
        _ => Some(ChainPolicy::Accept),
    }
}

/// An nf_tables chain that is attached to a netfilter hook.
#[derive(Debug, Clone)]
pub(super) struct BaseChain {
    pub(super) family: u8,
    pub(super) table: String,
    pub(super) name: String,
    pub(super) hook: u32,
    /// Whether the chain's policy is to drop packets.
    pub(super) drops: bool,
}

impl BaseChain {
    pub(super) fn family_name(&self) -> &'static str {
        nfproto_to_nft_family_name(self.family)
    }

    /// Returns whether this is one of the three built-in chains of the `filter` table of iptables
    /// or ip6tables.
    pub(super) fn is_iptables_filter_chain(&self) -> bool {
        matches!(self.family, NFPROTO_IPV4 | NFPROTO_IPV6)
            && self.table == IptablesFilterTable::Filter.as_str()
            && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.name.as_str())
    }
}

/// Lists the family and name of each active table that can see IP packets, except netpipe's own
/// tables.
pub(super) fn list_foreign_tables(
    nf: &mut NfnetlinkSocket,
) -> KernelResult<Vec<(&'static str, String)>> {
    let parse = |family, table: AttributeReader<'_>| {
        let is_active = table.find_be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT == 0;
        let name = table.find_str(NFTA_TABLE)?;
        let sees_ip = matches!(family, NFPROTO_INET | NFPROTO_BRIDGE | NFPROTO_IPV4 | NFPROTO_IPV6);
        let is_listed = is_active && sees_ip && !name.starts_with(TABLE_NAME_PREFIX);
        is_listed.then(|| (nfproto_to_nft_family_name(family), name.to_owned()))
    };

    nf.dump(NFT_MSG_GETTABLE, 0, |_| {}, parse)
}

/// Lists the base chains of all active tables that can see IP packets, except netpipe's own tables.
pub(super) fn list_foreign_base_chains(nf: &mut NfnetlinkSocket) -> KernelResult<Vec<BaseChain>> {
    let tables = list_foreign_tables(nf)?;
    let parse = |family, chain: AttributeReader<'_>| {
        let table = chain.find_str(NFTA_TABLE)?.to_owned();
        let is_foreign = tables.contains(&(nfproto_to_nft_family_name(family), table.clone()));
        is_foreign.then_some(BaseChain {
            family,
            table,
            name: chain.find_str(NFTA_CHAIN_NAME)?.to_owned(),
            hook: chain.find_nested(NFTA_CHAIN_HOOK)?.find_be32(NFTA_HOOK_HOOKNUM)?,
            drops: chain.find_be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
        })
    };

    nf.dump(NFT_MSG_GETCHAIN, 0, |_| {}, parse)
}
