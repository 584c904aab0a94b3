//! The tables and base chains of nf_tables that belong to other programs.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfsock::Nfnetlink;
use super::rule::{Backend, Chain, Family, Table};
use super::state::{Filter, Policy};
use super::table::{PREFIX, family_name};
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::Attributes;

/// `NF_INET_FORWARD` and `NF_BR_FORWARD` are the same number.
const HOOK_FORWARD: u32 = 2;

/// The filter table that iptables-nft uses; `None` if neither of its two chains is there.
///
/// Asks for the two chains by name, because a node of a Kubernetes cluster has tens of thousands of chains.
pub(super) fn filter(nf: &mut Nfnetlink, family: Family) -> KernelResult<Option<Filter>> {
    let forward = ask(nf, family, Chain::Forward)?;
    let docker_user = ask(nf, family, Chain::DockerUser)?;
    Ok(
        (forward.is_some() || docker_user.is_some()).then(|| Filter {
            backend: Backend::Nft,
            forward_policy: forward.flatten(),
            docker_user: docker_user.is_some(),
        }),
    )
}

/// Whether the policy of that table's FORWARD drops packets.
pub(super) fn drops(nf: &mut Nfnetlink, family: Family) -> KernelResult<bool> {
    let forward = ask(nf, family, Chain::Forward)?;
    Ok(forward.flatten() == Some(Policy::Drop))
}

fn ask(nf: &mut Nfnetlink, family: Family, chain: Chain) -> KernelResult<Option<Option<Policy>>> {
    let mut table = nf.table(family.nfproto(), Table::Filter.as_str());
    table.chain(chain.as_str(), &|chain| Some(policy_at_forward(chain)))
}

/// A base chain's policy, if it is hooked where packets are forwarded.
fn policy_at_forward(chain: Attributes<'_>) -> Option<Policy> {
    let hook = chain.inside(NFTA_CHAIN_HOOK)?.be32(NFTA_HOOK_HOOKNUM)?;
    let drops = chain.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP);
    (hook == HOOK_FORWARD).then_some(if drops { Policy::Drop } else { Policy::Accept })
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
        family_name(self.family)
    }

    pub(super) fn is_iptables(&self) -> bool {
        matches!(self.family, NFPROTO_IPV4 | NFPROTO_IPV6)
            && self.table == Table::Filter.as_str()
            && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.name.as_str())
    }
}

/// The family and name of each active table that has hooks for IP, except netpipe's own.
pub(super) fn tables(nf: &mut Nfnetlink) -> KernelResult<Vec<(&'static str, String)>> {
    let read = |family, table: Attributes<'_>| {
        let is_awake = table.be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT == 0;
        let name = table.string(NFTA_TABLE)?;
        let sees_ip = matches!(
            family,
            NFPROTO_INET | NFPROTO_BRIDGE | NFPROTO_IPV4 | NFPROTO_IPV6
        );
        let counts = is_awake && sees_ip && !name.starts_with(PREFIX);
        counts.then(|| (family_name(family), name.to_owned()))
    };
    nf.dump(NFT_MSG_GETTABLE, 0, |_| {}, read)
}

/// The base chains of those tables.
pub(super) fn bases(nf: &mut Nfnetlink) -> KernelResult<Vec<BaseChain>> {
    let tables = tables(nf)?;
    let read = |family, chain: Attributes<'_>| {
        let table = (family_name(family), chain.string(NFTA_TABLE)?.to_owned());
        tables.contains(&table).then_some(BaseChain {
            family,
            table: table.1,
            name: chain.string(NFTA_CHAIN_NAME)?.to_owned(),
            hook: chain.inside(NFTA_CHAIN_HOOK)?.be32(NFTA_HOOK_HOOKNUM)?,
            drops: chain.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
        })
    };
    nf.dump(NFT_MSG_GETCHAIN, 0, |_| {}, read)
}
