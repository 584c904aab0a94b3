//! The chains of nf_tables, with their rules and sets.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfsock::Nfnetlink;
use super::own_table;
use super::rule::{Backend, Chain, Family, Table};
use super::state::{Filter, Policy};
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// `NF_INET_FORWARD` and `NF_BR_FORWARD` are the same number.
const HOOK_FORWARD: u32 = 2;

pub(super) fn nfproto(family: Family) -> u8 {
    match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    }
}

/// The filter table that iptables-nft uses; `None` if neither of its two chains is there.
///
/// Asks for the two by name, which does not grow dearer with the number of chains: a node
/// of a Kubernetes cluster has tens of thousands.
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
    let name = |body: &mut Writer| {
        body.string(NFTA_TABLE, Table::Filter.as_str());
        body.string(NFTA_CHAIN_NAME, chain.as_str());
    };
    nf.get(NFT_MSG_GETCHAIN, nfproto(family), name, |attrs| {
        Some(policy_at_forward(attrs))
    })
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
        family_name(self.family).unwrap_or_default()
    }

    pub(super) fn is_iptables(&self) -> bool {
        matches!(self.family, NFPROTO_IPV4 | NFPROTO_IPV6)
            && self.table == Table::Filter.as_str()
            && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.name.as_str())
    }
}

/// As nft spells it; none for a family that has no hooks for IP.
fn family_name(nfproto: u8) -> Option<&'static str> {
    match nfproto {
        NFPROTO_INET => Some("inet"),
        NFPROTO_BRIDGE => Some("bridge"),
        NFPROTO_IPV4 => Some("ip"),
        NFPROTO_IPV6 => Some("ip6"),
        _ => None,
    }
}

/// The family and name of each table that is in force, but netpipe's own.
pub(super) fn tables(nf: &mut Nfnetlink) -> KernelResult<Vec<(&'static str, String)>> {
    let read = |family, table: Attributes<'_>| {
        let is_awake = table.be32(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT == 0;
        let name = table.string(NFTA_TABLE)?;
        let name = (is_awake && !name.starts_with(own_table::PREFIX)).then_some(name)?;
        Some((family_name(family)?, name.to_owned()))
    };
    nf.dump(NFT_MSG_GETTABLE, 0, |_| {}, read)
}

/// The base chains of those tables.
pub(super) fn bases(nf: &mut Nfnetlink) -> KernelResult<Vec<BaseChain>> {
    let tables = tables(nf)?;
    let read = |family, chain: Attributes<'_>| {
        let table = (family_name(family)?, chain.string(NFTA_TABLE)?.to_owned());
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

/// The attributes of each rule of a chain in the table of `base`; none if it has gone meanwhile.
pub(super) fn rules(
    nf: &mut Nfnetlink,
    base: &BaseChain,
    chain: &str,
) -> KernelResult<Vec<Vec<u8>>> {
    let place = |body: &mut Writer| {
        body.string(NFTA_TABLE, &base.table);
        body.string(NFTA_RULE_CHAIN, chain);
    };
    let bytes = |_, rule: Attributes<'_>| Some(rule.0.to_vec());
    nf.dump(NFT_MSG_GETRULE, base.family, place, bytes)
}

fn write_set(body: &mut Writer, base: &BaseChain, set: &str) {
    body.string(NFTA_TABLE, &base.table);
    body.string(NFTA_SET_NAME, set);
}

pub(super) fn key_length(
    nf: &mut Nfnetlink,
    base: &BaseChain,
    set: &str,
) -> KernelResult<Option<usize>> {
    let name = |body: &mut Writer| write_set(body, base, set);
    nf.get(NFT_MSG_GETSET, base.family, name, |set| {
        Some(set.be32(NFTA_SET_KEY_LEN)? as usize)
    })
}

/// The attributes of the element that `key` describes, or of the range that holds it.
pub(super) fn element(
    nf: &mut Nfnetlink,
    base: &BaseChain,
    set: &str,
    key: impl FnOnce(&mut Writer),
) -> KernelResult<Option<Vec<u8>>> {
    let question = |body: &mut Writer| {
        write_set(body, base, set);
        body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
            list.nest(NFTA_LIST_ELEM, key);
        });
    };
    nf.get(NFT_MSG_GETSETELEM, base.family, question, |answer| {
        let list = answer.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
        list.find(NFTA_LIST_ELEM).map(<[u8]>::to_vec)
    })
}
