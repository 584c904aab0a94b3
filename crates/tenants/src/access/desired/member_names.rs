//! Stores in nftables the names by which access lists refer to a tenant's members.
//!
//! A rule looks up a name's hash and the client's address in a set, so a starting container changes
//! no other's chain. The kernel cannot search that set by address, so the *owner map* is an index:
//! it has an address's owner at position 0, and the hashes of its names from position 1 on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::deny_log::{DENY_LOG_TIMEOUT, deny_log_sets};
use super::{NameHash, resolved_ips_set};
use crate::mesh::member::AccessListIdentity;
use netpipe_plan::router::stale::AddressOwnerChanges;
use netpipe_registry::record::AttachmentId;
use netpipe_sys::firewall::{
    IpFamily, NftDataType, NftExpr, NftSet, NftTablePatch, NftValue, PacketSide, SetElement,
    SetKeyField,
};

/// The bit of an ID hash that is set if the attachment is on this host.
const IS_LOCAL_BIT: u32 = 1;

const OWNER_POSITION: u32 = 0;

/// Identifies the attachment that owns an address.
///
/// The value must be as large as a name's hash, so that it fits the owner map. Each field is
/// therefore half of a hash: the first half of the port's, and the second half of the ID's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressOwnerHash {
    /// The hash of the name of the attachment's port on the router, which survives a rename.
    router_port_hash: u32,
    /// The hash of the attachment's ID, in which one bit is replaced by `IS_LOCAL_BIT`.
    id_hash: u32,
}

impl AddressOwnerHash {
    fn new(member: &AccessListIdentity, is_local: bool) -> Self {
        let port_name = member.port.as_ref().map_or("", |port| port.as_str());
        let NameHash([router_port_hash, _]) = NameHash::from_name(port_name);
        Self { router_port_hash, id_hash: Self::hash_attachment_id(&member.owner, is_local) }
    }

    fn hash_attachment_id(owner: &AttachmentId, is_local: bool) -> u32 {
        let NameHash([_, hash]) = NameHash::from_name(&owner.to_string());
        if is_local { hash | IS_LOCAL_BIT } else { hash & !IS_LOCAL_BIT }
    }

    /// `is_local` says whether the attachment `owner` is on this host.
    pub fn matches_attachment(self, owner: &AttachmentId, is_local: bool) -> bool {
        self.id_hash == Self::hash_attachment_id(owner, is_local)
    }

    pub fn is_local(self) -> bool {
        self.id_hash & IS_LOCAL_BIT != 0
    }
}

/// The owner and the hashed names of one address, as the access list table stores them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedAddressOwnership {
    pub owner: AddressOwnerHash,
    names: Vec<NameHash>,
}

/// Returns the set of names, whose key is the two halves of a name's hash, and an address.
pub(super) fn name_hash_and_ip_pairs_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Number, NftDataType::Number, NftDataType::Address(family)];
    NftSet::new(NftSet::name_with_family_suffix("names", family), &key, &[])
}

/// Returns the owner map, from an address and a position to two numbers.
pub(super) fn ip_to_owner_and_names_nft_map(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family), NftDataType::Number];
    NftSet::new(NftSet::name_with_family_suffix("holders", family), &key, &[NftDataType::Number; 2])
}

pub fn owner_map_key_at_position(ip: IpAddr, position: u32) -> (NftSet, Vec<NftValue>) {
    let key = vec![NftValue::Address(ip), NftValue::Number(position)];
    (ip_to_owner_and_names_nft_map(IpFamily::from_ip(ip)), key)
}

pub(super) fn match_ip_of_named_container(
    family: IpFamily,
    side: PacketSide,
    name: &str,
) -> NftExpr {
    let key = NameHash::from_name(name)
        .build_set_key_from_hash_and_fields(&[SetKeyField::Peer(family, side)]);
    NftExpr::In(name_hash_and_ip_pairs_set(family).name, key)
}

/// Returns the address in an element of the names set or of the owner map.
pub(super) fn ip_in_name_set_or_owner_map_element(element: &SetElement) -> Option<IpAddr> {
    match element.key[..] {
        // The owner map's key is an address and a position. A name's key is a hash and an address.
        [NftValue::Address(ip), NftValue::Number(_)] | [_, _, NftValue::Address(ip)] => Some(ip),
        _ => None,
    }
}

impl HashedAddressOwnership {
    pub fn new(member: &AccessListIdentity, is_local: bool) -> Self {
        Self {
            owner: AddressOwnerHash::new(member, is_local),
            names: member.names.iter().map(|name| NameHash::from_name(name)).collect(),
        }
    }

    /// Parses sorted elements of the owner map into each address's owner and names.
    pub fn parse_owner_map_into_ip_ownerships<'e>(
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
                let owner = AddressOwnerHash { router_port_hash: high, id_hash: low };
                let names = Vec::new();
                ownerships.insert(ip, Self { owner, names });
            } else if let Some(ownership) = ownerships.get_mut(&ip) {
                ownership.names.push(NameHash([high, low]));
            }
        }
        ownerships
    }

    pub fn name_hash_and_ip_set_keys(
        &self,
        ip: IpAddr,
    ) -> impl Iterator<Item = (NftSet, Vec<NftValue>)> {
        self.names.iter().map(move |name| {
            let key = [&name.to_nft_values()[..], &[NftValue::Address(ip)]].concat();
            (name_hash_and_ip_pairs_set(IpFamily::from_ip(ip)), key)
        })
    }

    /// Returns the elements for `ip` in both the owner map and the set of names.
    pub fn build_set_elements(&self, ip: IpAddr) -> Vec<SetElement> {
        let owner_value = [self.owner.router_port_hash, self.owner.id_hash].map(NftValue::Number);
        let name_values = self.names.iter().map(|name| name.to_nft_values());
        let map_values = std::iter::once(owner_value).chain(name_values);

        let mut elements = Vec::new();
        for (position, value) in (OWNER_POSITION..).zip(map_values) {
            let (map, key) = owner_map_key_at_position(ip, position);
            elements.push(SetElement::new(map.name, &key, &value));
        }
        for (set, key) in self.name_hash_and_ip_set_keys(ip) {
            elements.push(SetElement::new(set.name, &key, &[]));
        }
        elements
    }
}

/// Returns the addresses that `patch` takes from their owners, or gives to new owners. Owners are
/// compared by their router port, so renaming an owner does not count as a change.
pub fn find_ips_changing_owner_in_patch(patch: &NftTablePatch) -> AddressOwnerChanges {
    let old_owners =
        HashedAddressOwnership::parse_owner_map_into_ip_ownerships(&patch.element_changes.removed);
    let new_owners =
        HashedAddressOwnership::parse_owner_map_into_ip_ownerships(&patch.element_changes.added);

    let vacated = ips_missing_or_on_other_router_port(&old_owners, &new_owners);
    let taken = ips_missing_or_on_other_router_port(&new_owners, &old_owners);
    let was_local = |ip: &IpAddr| old_owners.get(ip).is_some_and(|old| old.owner.is_local());
    let vacated_on_this_host = vacated.iter().copied().filter(was_local).collect();

    AddressOwnerChanges {
        // A container that leaves this host loses the addresses that DNS has resolved for it.
        ended: vacated_on_this_host,
        resolved_address_sets: IpFamily::ALL.map(resolved_ips_set).into(),
        vacated,
        // A new owner does not inherit the address's entries in the deny log.
        taken,
        pair_sets: Vec::from_iter(deny_log_sets()),
        pair_timeout: DENY_LOG_TIMEOUT,
    }
}

/// Returns the addresses in `owners` that `others` lacks, or gives to another router port.
fn ips_missing_or_on_other_router_port(
    owners: &BTreeMap<IpAddr, HashedAddressOwnership>,
    others: &BTreeMap<IpAddr, HashedAddressOwnership>,
) -> BTreeSet<IpAddr> {
    let mut ips = BTreeSet::new();
    for (ip, ownership) in owners {
        let other_port = others.get(ip).map(|other| other.owner.router_port_hash);
        if other_port != Some(ownership.owner.router_port_hash) {
            ips.insert(*ip);
        }
    }
    ips
}
