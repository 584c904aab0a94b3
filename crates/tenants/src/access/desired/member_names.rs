//! Stores the names by which access lists refer to a tenant's containers, as hashes in one nftables
//! set per IP family.
//!
//! The kernel cannot look up that set's elements by address. So the owner map serves as an index:
//! for each address, it has the owning attachment at position 0 and the names from position 1 on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::deny_log::{DENY_LOG_TIMEOUT, deny_log_sets};
use super::{NameHash, resolved_ips_set};
use crate::mesh::member::AttachmentIdAndAccessListNames;
use netpipe_plan::router::stale::VacatedAndTakenAddresses;
use netpipe_registry::record::AttachmentId;
use netpipe_sys::firewall::{
    IpFamily, NftDataType, NftExpr, NftSet, NftTablePatch, NftValue, PacketSide, SetElement,
    SetKeyField,
};

/// The bit of an ID hash that is set if the attachment is on this host.
const IS_LOCAL_BIT: u32 = 1;

/// The position at which the owner map stores an address's owner. The map's key is an address and a
/// position.
const OWNER_POSITION: u32 = 0;

/// Identifies the attachment that owns an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressOwnerHash {
    /// The hash of the name of the attachment's port on the router, which survives a rename.
    router_port_hash: u32,
    /// The hash of the attachment's ID, in which one bit is replaced by `IS_LOCAL_BIT`.
    id_hash: u32,
}

impl AddressOwnerHash {
    fn new(member: &AttachmentIdAndAccessListNames, is_local: bool) -> Self {
        let port_name = member.port.as_ref().map_or("", |port| port.as_str());
        let NameHash([router_port_hash, _]) = NameHash::from_name(port_name);
        Self {
            router_port_hash,
            id_hash: Self::hash_attachment_id(&member.owner, is_local),
        }
    }

    fn hash_attachment_id(owner: &AttachmentId, is_local: bool) -> u32 {
        let NameHash([_, hash]) = NameHash::from_name(&owner.to_string());
        if is_local {
            hash | IS_LOCAL_BIT
        } else {
            hash & !IS_LOCAL_BIT
        }
    }

    /// Returns whether this is the hash of the attachment `owner`. `is_local` says whether that
    /// attachment is on this host.
    pub fn matches_attachment(self, owner: &AttachmentId, is_local: bool) -> bool {
        self.id_hash == Self::hash_attachment_id(owner, is_local)
    }

    pub fn is_local(self) -> bool {
        self.id_hash & IS_LOCAL_BIT != 0
    }
}

/// The owner and the hashed names of one address, as the access list table stores them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressOwnerAndNames {
    pub owner: AddressOwnerHash,
    names: Vec<NameHash>,
}

pub(super) fn name_hash_and_ip_pairs_set(family: IpFamily) -> NftSet {
    let key = [
        NftDataType::Number,
        NftDataType::Number,
        NftDataType::Address(family),
    ];
    NftSet::new(NftSet::name_with_family_suffix("names", family), &key, &[])
}

pub(super) fn ip_to_owner_and_names_nft_map(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family), NftDataType::Number];
    NftSet::new(
        NftSet::name_with_family_suffix("holders", family),
        &key,
        &[NftDataType::Number; 2],
    )
}

/// Returns the owner map, and the key of the entry for `ip` at `position`.
pub fn owner_map_key_at_position(ip: IpAddr, position: u32) -> (NftSet, Vec<NftValue>) {
    let key = vec![NftValue::Address(ip), NftValue::Number(position)];
    (ip_to_owner_and_names_nft_map(IpFamily::from_ip(ip)), key)
}

/// Matches a connection whose `side` is a container with this name.
pub(super) fn match_member_name(family: IpFamily, side: PacketSide, name: &str) -> NftExpr {
    let key = NameHash::from_name(name).lookup_key_with(&[SetKeyField::Peer(family, side)]);
    NftExpr::In(name_hash_and_ip_pairs_set(family).name, key)
}

/// Returns the address in an element of the names set or of the owner map.
pub(super) fn address_in_element(element: &SetElement) -> Option<IpAddr> {
    match element.key[..] {
        [NftValue::Address(ip), NftValue::Number(_)] | [_, _, NftValue::Address(ip)] => Some(ip),
        _ => None,
    }
}

impl AddressOwnerAndNames {
    pub fn new(member: &AttachmentIdAndAccessListNames, is_local: bool) -> Self {
        Self {
            owner: AddressOwnerHash::new(member, is_local),
            names: member
                .names
                .iter()
                .map(|name| NameHash::from_name(name))
                .collect(),
        }
    }

    /// Parses sorted elements of the owner map into each address's owner and names.
    pub fn parse_map_elements<'e>(
        elements: impl IntoIterator<Item = &'e SetElement>,
    ) -> BTreeMap<IpAddr, Self> {
        let mut ownerships: BTreeMap<IpAddr, Self> = BTreeMap::new();
        for element in elements {
            use NftValue::{Address, Number};
            let (&[Address(ip), Number(position)], &[Number(high), Number(low)]) =
                (&element.key[..], &element.value[..])
            else {
                continue;
            };

            if position == OWNER_POSITION {
                let owner = AddressOwnerHash {
                    router_port_hash: high,
                    id_hash: low,
                };
                let names = Vec::new();
                ownerships.insert(ip, Self { owner, names });
            } else if let Some(ownership) = ownerships.get_mut(&ip) {
                ownership.names.push(NameHash([high, low]));
            }
        }
        ownerships
    }

    /// Returns, for each name of `ip`, the nftables set of names and the key of that name's
    /// element.
    pub fn name_set_keys(&self, ip: IpAddr) -> impl Iterator<Item = (NftSet, Vec<NftValue>)> {
        self.names.iter().map(move |name| {
            let key = [&name.to_nft_values()[..], &[NftValue::Address(ip)]].concat();
            (name_hash_and_ip_pairs_set(IpFamily::from_ip(ip)), key)
        })
    }

    /// Returns the elements for `ip` in both the owner map and the set of names.
    pub fn build_set_elements(&self, ip: IpAddr) -> Vec<SetElement> {
        let owner_digest = NameHash([self.owner.router_port_hash, self.owner.id_hash]);
        let digests = std::iter::once(&owner_digest).chain(&self.names);
        let index_elements = (OWNER_POSITION..).zip(digests).map(|(position, digest)| {
            let (set, key) = owner_map_key_at_position(ip, position);
            SetElement::new(set.name, &key, &digest.to_nft_values())
        });
        let name_elements = self
            .name_set_keys(ip)
            .map(|(set, key)| SetElement::new(set.name, &key, &[]));
        index_elements.chain(name_elements).collect()
    }
}

/// Returns the addresses that `patch` takes from their owners, or gives to new owners. Owners are
/// compared by their router port, so renaming an owner does not count as a change.
pub fn find_ips_changing_owner_in_patch(patch: &NftTablePatch) -> VacatedAndTakenAddresses {
    let ips_and_ports = |elements: &[SetElement]| -> BTreeSet<_> {
        AddressOwnerAndNames::parse_map_elements(elements)
            .into_iter()
            .map(|(ip, ownership)| (ip, ownership.owner.router_port_hash))
            .collect()
    };
    let removed = ips_and_ports(&patch.element_changes.removed);
    let added = ips_and_ports(&patch.element_changes.added);

    let vacated = BTreeSet::from_iter(removed.difference(&added).map(|(ip, _)| *ip));
    let removed_local = AddressOwnerAndNames::parse_map_elements(&patch.element_changes.removed)
        .into_iter()
        .filter(|(_, ownership)| ownership.owner.is_local());
    VacatedAndTakenAddresses {
        ended: removed_local
            .map(|(ip, _)| ip)
            .filter(|ip| vacated.contains(ip))
            .collect(),
        resolved_address_sets: IpFamily::ALL.map(resolved_ips_set).into(),
        vacated,
        taken: added.difference(&removed).map(|(ip, _)| *ip).collect(),
        pair_sets: Vec::from_iter(deny_log_sets()),
        pair_timeout: DENY_LOG_TIMEOUT,
    }
}
