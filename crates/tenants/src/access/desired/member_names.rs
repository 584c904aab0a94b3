//! The names of a tenant's members, as elements of one set.
//!
//! The kernel cannot find the elements of an address in that set. So an index has, for each address, its holder at
//! position 0 and its names from position 1 on.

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

/// The attachment for which an address has its elements: a word for its port, and one for its owner. The lowest bit
/// is set if it is on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressOwnerHash(NameHash);

impl AddressOwnerHash {
    fn new(member: &AttachmentIdAndAccessListNames, is_local: bool) -> Self {
        let NameHash([port, _]) =
            NameHash::from_name(member.port.as_ref().map_or("", |it| it.as_str()));
        Self(NameHash([
            port,
            Self::hash_attachment_id(&member.owner, is_local),
        ]))
    }

    fn hash_attachment_id(owner: &AttachmentId, is_local: bool) -> u32 {
        NameHash::from_name(&owner.to_string()).0[1] & !1 | u32::from(is_local)
    }

    pub fn matches_attachment(self, owner: &AttachmentId, is_local: bool) -> bool {
        self.0.0[1] == Self::hash_attachment_id(owner, is_local)
    }

    pub fn is_local(self) -> bool {
        self.0.0[1] & 1 == 1
    }

    fn router_port_hash(self) -> u32 {
        self.0.0[0]
    }
}

/// The holder and the names of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressOwnerAndNames {
    pub holder: AddressOwnerHash,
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

/// The index, and the key of an address's position in it.
pub fn owner_map_key_at_position(ip: IpAddr, position: u32) -> (NftSet, Vec<NftValue>) {
    let key = vec![NftValue::Address(ip), NftValue::Number(position)];
    (ip_to_owner_and_names_nft_map(IpFamily::from_ip(ip)), key)
}

/// Matches a connection whose `end` has this name.
pub(super) fn match_member_name(family: IpFamily, end: PacketSide, name: &str) -> NftExpr {
    let key = NameHash::from_name(name).lookup_key_with(&[SetKeyField::Peer(family, end)]);
    NftExpr::In(name_hash_and_ip_pairs_set(family).name, key)
}

/// The address that an element of the names or of the index is about.
pub(super) fn address_in_element(element: &SetElement) -> Option<IpAddr> {
    match element.key[..] {
        [NftValue::Address(ip), NftValue::Number(_)] | [_, _, NftValue::Address(ip)] => Some(ip),
        _ => None,
    }
}

impl AddressOwnerAndNames {
    pub fn new(member: &AttachmentIdAndAccessListNames, is_local: bool) -> Self {
        Self {
            holder: AddressOwnerHash::new(member, is_local),
            names: member
                .names
                .iter()
                .map(|name| NameHash::from_name(name))
                .collect(),
        }
    }

    /// The holdings in the sorted elements of the index.
    pub fn parse_map_elements<'e>(
        elements: impl IntoIterator<Item = &'e SetElement>,
    ) -> BTreeMap<IpAddr, Self> {
        let mut all: BTreeMap<IpAddr, Self> = BTreeMap::new();
        for element in elements {
            use NftValue::{Address, Number};
            let (&[Address(ip), Number(position)], &[Number(high), Number(low)]) =
                (&element.key[..], &element.value[..])
            else {
                continue;
            };
            let digest = NameHash([high, low]);
            if position == 0 {
                let holder = AddressOwnerHash(digest);
                let names = Vec::new();
                all.insert(ip, Self { holder, names });
            } else if let Some(holding) = all.get_mut(&ip) {
                holding.names.push(digest);
            }
        }
        all
    }

    /// The keys of its names, each with its set.
    pub fn name_set_keys(&self, ip: IpAddr) -> impl Iterator<Item = (NftSet, Vec<NftValue>)> {
        self.names.iter().map(move |name| {
            let key = [&name.to_nft_values()[..], &[NftValue::Address(ip)]].concat();
            (name_hash_and_ip_pairs_set(IpFamily::from_ip(ip)), key)
        })
    }

    pub fn build_set_elements(&self, ip: IpAddr) -> Vec<SetElement> {
        let digests = std::iter::once(&self.holder.0).chain(&self.names);
        let index = (0..).zip(digests).map(|(position, digest)| {
            let (set, key) = owner_map_key_at_position(ip, position);
            SetElement::new(set.name, &key, &digest.to_nft_values())
        });
        let names = self.name_set_keys(ip);
        let names = names.map(|(set, key)| SetElement::new(set.name, &key, &[]));
        index.chain(names).collect()
    }
}

/// The addresses that a patch takes from their holders, or gives to new ones. A renamed holder keeps its address.
pub fn find_ips_changing_owner_in_patch(patch: &NftTablePatch) -> VacatedAndTakenAddresses {
    let holders = |elements: &[SetElement]| {
        let all = AddressOwnerAndNames::parse_map_elements(elements).into_iter();
        BTreeSet::from_iter(all.map(|(ip, it)| (ip, it.holder.router_port_hash())))
    };
    let gone = holders(&patch.edit.gone);
    let new = holders(&patch.edit.new);
    let vacated = BTreeSet::from_iter(gone.difference(&new).map(|it| it.0));
    let local = AddressOwnerAndNames::parse_map_elements(&patch.edit.gone)
        .into_iter()
        .filter(|(_, it)| it.holder.is_local());
    VacatedAndTakenAddresses {
        ended: local
            .map(|(ip, _)| ip)
            .filter(|ip| vacated.contains(ip))
            .collect(),
        learnt: IpFamily::ALL.map(resolved_ips_set).into(),
        vacated,
        taken: new.difference(&gone).map(|it| it.0).collect(),
        notes: Vec::from_iter(deny_log_sets()),
        noted_for: DENY_LOG_TIMEOUT,
    }
}
