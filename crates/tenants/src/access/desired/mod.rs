//! Builds the nftables table that enforces a tenant's access lists in its router, as a pure
//! function of the records. Each list becomes a chain, to which a verdict map leads from the
//! container's address. `docs/design/access.md` explains the design.

mod base_ruleset;
mod container_guard;
mod deny_log;
mod full_ruleset;
mod lan;
mod list_chains;
mod member_names;
mod resolved_ips;
mod simultaneous_open;

pub use base_ruleset::{
    base_chain_and_set_count, build_base_ruleset, build_nft_table_skeleton, lan_and_host_sets,
};
pub use container_guard::{GUARD_EXIT_CHAIN, GUARD_TABLE};
pub(super) use container_guard::{
    GuardedLink, LABELS_MARK_CHAIN, build_filter_table_from_label_acls,
    build_in_container_filter_table,
};
pub use deny_log::{
    DENY_LOG_BURST, DENY_LOG_TIMEOUT, DeniedFlowLogEntry, DeniedPacketTotals, MAX_DENY_LOG_ENTRIES,
    deny_log_sets,
};
pub use full_ruleset::{AccessTableInputs, describe_access_list_drift, has_access_lists};
pub use lan::{HOST_LOOPBACK_SNAT_ADDRESS, HostLanAddresses};
pub use list_chains::{
    add_desired_chains_for_attachment_ip, chain_names_for_address,
    exempt_lost_network_chains_from_patch, nft_set_keys_for_address,
};
pub use member_names::{
    AddressOwnerHash, HashedAddressOwnership, find_ips_changing_owner_in_patch,
    owner_map_key_at_position,
};
pub use netpipe_spec::access::PRIVATE_SUBNETS;
pub use resolved_ips::{
    AllowedDnsAnswer, RESOLVED_IP_TIMEOUT, ResolvedDestination, resolved_ips_set,
};

use sha2::{Digest as _, Sha256};

use netpipe_sys::firewall::{
    IpFamily, NftDataType, NftExpr, NftSet, NftValue, NftVerdict, PacketSide, SetKeyField,
};

pub const TABLE_NAME: &str = "netpipe-access";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessDirection {
    In,
    Out,
}

impl AccessDirection {
    const BOTH: [Self; 2] = [Self::In, Self::Out];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }

    /// Returns the side of a connection that this list protects: the server for inbound lists, the
    /// client for outbound lists.
    fn connection_side_protected_by_list(self) -> PacketSide {
        match self {
            Self::In => PacketSide::Destination,
            Self::Out => PacketSide::Source,
        }
    }
}

/// A 64-bit hash of a name, for use in set keys. Every host and command computes the same hash, so
/// names need no allocated numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NameHash([u32; 2]);

impl NameHash {
    fn from_name(name: &str) -> Self {
        let hash = Sha256::digest(name);
        let word = |offset: usize| {
            u32::from_be_bytes([hash[offset], hash[offset + 1], hash[offset + 2], hash[offset + 3]])
        };
        Self([word(0), word(4)])
    }

    fn to_nft_values(self) -> [NftValue; 2] {
        self.0.map(NftValue::Number)
    }

    fn build_set_key_from_hash_and_fields(self, rest: &[SetKeyField]) -> Vec<SetKeyField> {
        [&self.0.map(SetKeyField::Number)[..], rest].concat()
    }
}

/// Returns the verdict map from an address that has an access list to the list's chain.
fn address_to_chain_map(direction: AccessDirection, family: IpFamily) -> NftSet {
    let name = NftSet::name_with_family_suffix(&format!("lists-{}", direction.as_str()), family);
    NftSet::new(name, &[NftDataType::Address(family)], &[NftDataType::Verdict])
}

/// Colons are replaced, because nft cannot parse them in a name.
fn chain_name_for_ip_or_subnet(
    direction: AccessDirection,
    ip_or_subnet: impl std::fmt::Display,
) -> String {
    format!("{}-{ip_or_subnet}", direction.as_str()).replace(':', "_")
}

fn goto_verdict(chain: String) -> NftExpr {
    NftExpr::Verdict(NftVerdict::Goto(chain))
}

fn match_initial_syn() -> [NftExpr; 2] {
    const TCP_FLAGS_OFFSET: u32 = 13;
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    [
        NftExpr::Protocol(libc::IPPROTO_TCP as u8),
        NftExpr::Bits(TCP_FLAGS_OFFSET, vec![SYN | ACK], vec![SYN]),
    ]
}

fn icmp_protocol_number(family: IpFamily) -> u8 {
    match family {
        IpFamily::V4 => libc::IPPROTO_ICMP as u8,
        IpFamily::V6 => libc::IPPROTO_ICMPV6 as u8,
    }
}

#[cfg(test)]
mod tests;
