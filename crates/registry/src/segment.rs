//! An address has one holder on a segment, across all of the segment's address spaces.
//!
//! An address space is the set of addresses recorded under one network name. A segment can have
//! several: the link's name, its alternative names, and the networks registered for it. So the
//! transaction that takes an address in one requires that it is in none of the others.
//!
//! The addresses of the hosts' own links are in one more: see [`crate::host_address`].
//!
//! An address of a network from outside the segment is also recorded in the link's address space on
//! this host, because no other attachment to the link would look for it in that network.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

pub use crate::link_names::LinkAltnameCache;
use crate::record::{AddressRecord, AttachmentRecord, decode, encode};
use crate::reservation::VersionedAddressRecord;
use crate::{AddressConflict, Registry, ReservationTxn, keys, prefix_unchanged_since_guard};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, NetworkName, NetworkSpec, VlanId};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest};

/// Up to so many entries are looked up one by one.
const MAX_SINGLE_LOOKUPS: usize = 64;

/// A broadcast domain: a bridge or a network interface, or one VLAN of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Segment {
    pub link: IfName,
    pub vlan: Option<VlanId>,
}

impl Segment {
    pub fn new(link: &IfName, vlan: Option<VlanId>) -> Self {
        let link = link.clone();
        Self { link, vlan }
    }

    /// That of an attachment, as its record spells it; none if its link cannot be shared.
    pub fn from_attachment(record: &AttachmentRecord) -> Option<Self> {
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        match record.kind {
            LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
            _ if svlan.is_some() => None,
            _ => Some(Self::new(&record.link, record.access_vlan())),
        }
    }

    /// That of a network: its bridge, or else the link that it is named after.
    pub fn from_network(name: &NetworkName, spec: Option<&NetworkSpec>) -> Option<Self> {
        match spec.and_then(|spec| Some((spec.bridge.as_ref()?, spec.vlan))) {
            Some((bridge, vlan)) => Some(Self::new(bridge, vlan)),
            None if spec.is_some_and(NetworkSpec::is_routed) => None,
            None => Some(Self::new(&name.as_str().parse().ok()?, None)),
        }
    }

    /// The address space of attachments that name no network.
    pub fn default_address_space(&self) -> NetworkName {
        NetworkName::default_for_link(&self.link, self.vlan)
    }
}

impl std::fmt::Display for Segment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.vlan {
            Some(id) => write!(f, "`{}` in VLAN {id}", self.link),
            None => write!(f, "`{}`", self.link),
        }
    }
}

/// An address that must be absent from another address space of its segment.
struct AddressUniquenessCheck<'r> {
    space: NetworkName,
    ip: IpAddr,
    /// The attachment that takes it; none for a plain reservation.
    record: Option<&'r AttachmentRecord>,
    /// Whether it is reserved there as well.
    claims: bool,
}

impl AddressUniquenessCheck<'_> {
    fn key(&self) -> Vec<u8> {
        keys::address_key(&self.space, self.ip)
    }

    fn absence_guard(&self) -> Compare {
        let (first, end) = keys::owners_of_one_ip_range(&self.space, self.ip);
        Compare::key_missing(first).with_range_end(end)
    }

    /// Whether the existing record is no conflict: a replaced attachment may have been in another
    /// address space, and a reserved address may be used with --reserved.
    fn is_compatible_with(&self, held: &AddressRecord) -> bool {
        self.record.is_some_and(|record| match &held.owner {
            Some(owner) => *owner == record.owner,
            None => held.is_reservation() && record.reserved.contains(&self.ip),
        })
    }

    /// Whether an existing record may be no conflict.
    fn may_accept_existing_record(&self) -> bool {
        self.record.is_some_and(|record| {
            record.replaces.is_some() || record.restoring || record.reserved.contains(&self.ip)
        })
    }
}

/// The additional conditions of a transaction, by which its addresses have no other holder.
#[derive(Default)]
pub(super) struct AddressUniquenessGuards {
    pub compares: Vec<Compare>,
    /// Records them in the address spaces of this host's links too.
    pub ops: Vec<Op>,
}

/// The registered networks.
pub type NamedNetworkSpecs = [(NetworkName, NetworkSpec)];

/// Records that are reserved at once, each with its new addresses.
pub(super) type RecordsWithNewAddresses<'r> = [(&'r AttachmentRecord, &'r [IpAddr])];

impl<'a> Registry<'a> {
    /// The same with what is known of the links of this host.
    #[must_use]
    pub fn with_link_names(mut self, names: &'a LinkAltnameCache) -> Self {
        self.names = Some(names);
        self
    }

    /// A segment in the one spelling by which it is compared.
    pub fn canonical_segment(&self, segment: &Segment) -> Segment {
        match self.names {
            Some(names) => names.canonical_segment(segment),
            None => LinkAltnameCache::default().canonical_segment(segment),
        }
    }

    /// The registered networks. Those of a newer netpipe that cannot be read are left out.
    pub fn readable_networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        let all = self.network_record_results()?.into_iter();
        let read = all.filter_map(|(name, record)| Some((name, record.ok()?.spec)));
        Ok(read.collect())
    }

    /// The address spaces of a segment, given the registered networks.
    pub fn segment_address_spaces(
        &self,
        segment: &Segment,
        networks: &NamedNetworkSpecs,
    ) -> Vec<NetworkName> {
        let segment = self.canonical_segment(segment);
        let mut all = match self.names {
            Some(names) => names.link_address_spaces(&segment, self.host),
            None => LinkAltnameCache::default().link_address_spaces(&segment, self.host),
        };
        all.extend(self.networks_on_segment(&segment.default_address_space(), networks));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The networks of the bridge whose segment has this address space. A VLAN interface with the
    /// usual name, such as `br0.10`, shares it with that VLAN of the bridge.
    fn networks_on_segment(
        &self,
        space: &NetworkName,
        networks: &NamedNetworkSpecs,
    ) -> Vec<NetworkName> {
        let is_there = |spec: &NetworkSpec| {
            let own = spec
                .bridge
                .as_ref()
                .map(|link| Segment::new(link, spec.vlan));
            own.is_some_and(|own| self.canonical_segment(&own).default_address_space() == *space)
        };
        let found = networks.iter().filter(|(_, spec)| is_there(spec));
        found.map(|(name, _)| name.clone()).collect()
    }

    /// The address spaces of a link's segment in that VLAN.
    pub fn link_address_spaces(
        &self,
        link: &IfName,
        vlan: Option<VlanId>,
    ) -> Result<Vec<NetworkName>> {
        Ok(self.segment_address_spaces(&Segment::new(link, vlan), &self.readable_networks()?))
    }

    /// The address spaces of a network's segment, including its own.
    pub fn network_address_spaces(&self, network: &NetworkName) -> Result<Vec<NetworkName>> {
        let networks = self.readable_networks()?;
        let known = networks.iter().find(|(name, _)| name == network);
        let mut all = match Segment::from_network(network, known.map(|(_, spec)| spec)) {
            Some(segment) => self.segment_address_spaces(&segment, &networks),
            None => self.networks_on_segment(network, &networks),
        };
        if !all.contains(network) {
            all.push(network.clone());
        }
        Ok(all)
    }

    /// The entries of these addresses, each in one address space.
    pub(super) fn read_address_entries<'n>(
        &self,
        places: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<KeyValue>> {
        let places: BTreeSet<_> = places.collect();
        if self.copy.is_some() || places.len() <= MAX_SINGLE_LOOKUPS {
            let ranges = places
                .iter()
                .map(|(space, ip)| keys::owners_of_one_ip_range(space, *ip));
            return self
                .read_ranges(ranges.map(|(first, end)| RangeRequest::for_range(first, end)));
        }
        // The records are at hand, in a file or in memory.
        let spaces: BTreeSet<_> = places.iter().map(|(space, _)| *space).collect();
        let whole =
            |space: &NetworkName| RangeRequest::for_prefix(keys::network_addresses_prefix(space));
        let mut pairs = self.read_ranges(spaces.into_iter().map(whole))?;
        pairs.retain(|pair| {
            let place = keys::parse_network_and_ip(&pair.key);
            place.is_some_and(|(space, ip)| places.contains(&(&space, ip)))
        });
        Ok(pairs)
    }

    /// All holders of these addresses, each in one address space. An entry that cannot be read counts
    /// as a reservation.
    pub fn find_address_owners<'n>(
        &self,
        places: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<AddressConflict>> {
        let taken = |pair: &KeyValue| {
            let (space, ip) = keys::parse_network_and_ip(&pair.key)?;
            let held = decode(&pair.key, &pair.value);
            let held = held.unwrap_or_else(|_| AddressRecord::new_reservation(None));
            let all = held.into_owners().into_iter();
            Some(all.map(move |held| self.build_address_conflict(held, &space, ip)))
        };
        let pairs = self.read_address_entries(places)?;
        Ok(pairs.iter().filter_map(taken).flatten().collect())
    }

    /// The holder of an address on a network's segment, with the address space that records it.
    pub fn find_owner_on_segment(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<(NetworkName, AddressRecord)>> {
        let spaces = self.network_address_spaces(network)?;
        let mut found = self
            .find_address_owners(spaces.iter().map(|space| (space, ip)))?
            .into_iter();
        Ok(found.next().map(|taken| (taken.network, taken.held)))
    }

    /// The other address spaces of a network's segment.
    pub(super) fn sibling_address_spaces(&self, network: &NetworkName) -> Result<Vec<NetworkName>> {
        let mut others = self.network_address_spaces(network)?;
        others.retain(|space| space != network);
        Ok(others)
    }

    /// At most `room` conditions that the addresses to reserve are in none of these address spaces.
    pub(super) fn build_absence_guards(
        &self,
        others: &[NetworkName],
        ips: &[IpAddr],
        room: usize,
    ) -> Result<Vec<Compare>> {
        let each = ips
            .iter()
            .flat_map(|ip| others.iter().map(|other| (*ip, other)));
        let all: Vec<_> = each
            .map(|(ip, space)| AddressUniquenessCheck {
                space: space.clone(),
                ip,
                record: None,
                claims: false,
            })
            .collect();
        if all.len() > room {
            self.build_space_unchanged_guards(&all)
        } else {
            Ok(all
                .iter()
                .map(AddressUniquenessCheck::absence_guard)
                .collect())
        }
    }

    /// Whether an attachment is in a network that is not of its segment.
    pub(super) fn is_network_on_other_segment(&self, record: &AttachmentRecord) -> Result<bool> {
        let own = default_address_space(record);
        if own == record.network {
            return Ok(false);
        }
        let (Some(network), Some(_)) = (&record.network, own) else {
            return Ok(false);
        };
        let all = self.link_address_spaces(&record.link, record.access_vlan())?;
        Ok(!all.contains(network))
    }

    /// Where else on their segments the new addresses could be. None if two of the records
    /// would have the same one.
    fn sibling_addresses_to_check<'r>(
        &self,
        fresh: &RecordsWithNewAddresses<'r>,
    ) -> Result<Option<Vec<AddressUniquenessCheck<'r>>>> {
        if fresh
            .iter()
            .all(|(record, _)| Segment::from_attachment(record).is_none())
        {
            return Ok(Some(Vec::new()));
        }
        let networks = self.readable_networks()?;
        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for (record, ips) in fresh {
            let (Some(own), Some(network)) = (Segment::from_attachment(record), &record.network)
            else {
                continue;
            };
            let segment = self.canonical_segment(&own);
            let mut spaces = self.segment_address_spaces(&segment, &networks);
            let is_foreign = !spaces.contains(network);
            // Under the name that the record has, by which it is given back.
            let held = attachment_address_spaces(record);
            let on_host = spaces
                .iter()
                .find(|one| *one != network && held.contains(*one));
            let on_host = on_host.cloned();
            spaces.retain(|space| space != network);
            for ip in *ips {
                if !seen.insert((segment.default_address_space(), *ip)) {
                    return Ok(None);
                }
                all.extend(spaces.iter().map(|space| AddressUniquenessCheck {
                    space: space.clone(),
                    ip: *ip,
                    record: Some(record),
                    claims: is_foreign && on_host.as_ref() == Some(space),
                }));
            }
        }
        Ok(Some(all))
    }

    /// The conditions that the new addresses are not used elsewhere on their segments, if there is
    /// `room` for them. None if two of the records would have the same address.
    pub(super) fn build_uniqueness_guards(
        &self,
        fresh: &RecordsWithNewAddresses<'_>,
        room: usize,
    ) -> Result<Option<AddressUniquenessGuards>> {
        let Some(all) = self.sibling_addresses_to_check(fresh)? else {
            return Ok(None);
        };
        if all.len() > room {
            let compares = self.build_space_unchanged_guards(&all)?;
            let ops = Vec::new();
            return Ok(Some(AddressUniquenessGuards { compares, ops }));
        }
        let mut alone = AddressUniquenessGuards::default();
        for one in &all {
            let key = one.key();
            let seen = if one.may_accept_existing_record() {
                self.read_versioned_address(&key)?
                    .filter(|seen| one.is_compatible_with(&seen.held))
            } else {
                None
            };
            // An existing entry already belongs to this attachment.
            if let Some(record) = one.record.filter(|_| one.claims && seen.is_none()) {
                let held = AddressRecord {
                    of: record.network.clone(),
                    ..AddressRecord::new_owned_by(&record.owner)
                };
                alone.ops.push(Op::put(key.clone(), encode(&held)?));
            }
            let missing = || one.absence_guard();
            alone.compares.push(
                seen.as_ref()
                    .map_or_else(missing, VersionedAddressRecord::unchanged_guard),
            );
        }
        Ok(Some(alone))
    }

    /// One condition for each address space instead of each address: nothing in it has changed since it was read.
    fn build_space_unchanged_guards(
        &self,
        all: &[AddressUniquenessCheck<'_>],
    ) -> Result<Vec<Compare>> {
        let mut conditions = Vec::new();
        let mut spaces: Vec<&NetworkName> = all.iter().map(|one| &one.space).collect();
        spaces.sort_unstable();
        spaces.dedup();
        for space in spaces {
            let prefix = keys::network_addresses_prefix(space);
            let read = self.kv.range(&RangeRequest::for_prefix(prefix.clone()))?;
            let taken = read
                .kvs
                .iter()
                .filter_map(|pair| keys::parse_network_and_ip(&pair.key));
            let taken: HashSet<_> = taken.map(|(_, ip)| ip).collect();
            let here = all.iter().filter(|one| one.space == *space);
            for one in here {
                let key = one.key();
                if taken.contains(&one.ip)
                    && !self
                        .read_versioned_address(&key)?
                        .is_some_and(|seen| one.is_compatible_with(&seen.held))
                {
                    // This condition fails, and the caller then looks up the holder.
                    return Ok(vec![one.absence_guard()]);
                }
            }
            conditions.push(prefix_unchanged_since_guard(prefix, read.revision));
        }
        Ok(conditions)
    }

    /// The holder of one of the new addresses in another address space of its segment.
    pub(super) fn find_sibling_space_conflict(
        &self,
        fresh: &RecordsWithNewAddresses<'_>,
    ) -> Result<Option<AddressConflict>> {
        for one in self
            .sibling_addresses_to_check(fresh)?
            .into_iter()
            .flatten()
        {
            let mut found = self
                .find_address_owners([(&one.space, one.ip)].into_iter())?
                .into_iter();
            if let Some(taken) = found.find(|taken| !one.is_compatible_with(&taken.held)) {
                return Ok(Some(taken));
            }
        }
        Ok(None)
    }
}

fn default_address_space(record: &AttachmentRecord) -> Option<NetworkName> {
    Segment::from_attachment(record).map(|segment| segment.default_address_space())
}

/// The address spaces that may hold an attachment's addresses. The name of the link's space on this
/// host omits the ports' default VLAN.
pub(super) fn attachment_address_spaces(record: &AttachmentRecord) -> BTreeSet<NetworkName> {
    let Some(network) = &record.network else {
        return BTreeSet::new();
    };
    let mut all = BTreeSet::from([network.clone()]);
    if let Some(own) = default_address_space(record).filter(|own| own != network) {
        let plain = NetworkName::default_for_link(&record.link, None);
        all.extend([own, plain].map(|one| one.with_host_suffix(&record.owner.host)));
    }
    all
}

/// For how many more conditions a reservation has room, with one left by which a client of a
/// shared store bars a change that nobody answered for.
pub(super) fn remaining_txn_compares(all: &ReservationTxn) -> usize {
    (MAX_TXN_OPS - 1).saturating_sub(all.txn.compares.len() + all.read.len())
}
