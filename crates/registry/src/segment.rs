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

pub use crate::names::Names;
use crate::record::{AddressRecord, AttachmentRecord, decode, encode};
use crate::reservation::Seen;
use crate::{Registry, Reserving, Taken, keys, unchanged_since};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, NetworkName, NetworkSpec, VlanId};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest};

/// Up to so many entries are looked up one by one.
const FEW: usize = 64;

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
    pub fn of(record: &AttachmentRecord) -> Option<Self> {
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        match record.kind {
            LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
            _ if svlan.is_some() => None,
            _ => Some(Self::new(&record.link, record.access_vlan())),
        }
    }

    /// That of a network: its bridge, or else the link that it is named after.
    pub fn of_network(name: &NetworkName, spec: Option<&NetworkSpec>) -> Option<Self> {
        match spec.and_then(|spec| Some((spec.bridge.as_ref()?, spec.vlan))) {
            Some((bridge, vlan)) => Some(Self::new(bridge, vlan)),
            None if spec.is_some_and(NetworkSpec::is_routed) => None,
            None => Some(Self::new(&name.as_str().parse().ok()?, None)),
        }
    }

    /// The address space of attachments that name no network.
    pub fn space(&self) -> NetworkName {
        NetworkName::of_link(&self.link, self.vlan)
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
struct Elsewhere<'r> {
    space: NetworkName,
    ip: IpAddr,
    /// The attachment that takes it; none for a plain reservation.
    record: Option<&'r AttachmentRecord>,
    /// Whether it is reserved there as well.
    claims: bool,
}

impl Elsewhere<'_> {
    fn key(&self) -> Vec<u8> {
        keys::address(&self.space, self.ip)
    }

    fn is_free(&self) -> Compare {
        let (first, end) = keys::holders(&self.space, self.ip);
        Compare::missing(first).over(end)
    }

    /// Whether the existing record is no conflict: a replaced attachment may have been in another
    /// address space, and a reserved address may be used with --reserved.
    fn admits(&self, held: &AddressRecord) -> bool {
        self.record.is_some_and(|record| match &held.owner {
            Some(owner) => *owner == record.owner,
            None => held.is_reservation() && record.reserved.contains(&self.ip),
        })
    }

    /// Whether an existing record may be no conflict.
    fn may_admit(&self) -> bool {
        self.record.is_some_and(|record| {
            record.replaces.is_some() || record.restoring || record.reserved.contains(&self.ip)
        })
    }
}

/// The additional conditions of a transaction, by which its addresses have no other holder.
#[derive(Default)]
pub(super) struct Alone {
    pub compares: Vec<Compare>,
    /// Records them in the address spaces of this host's links too.
    pub ops: Vec<Op>,
}

/// The registered networks.
pub type Networks = [(NetworkName, NetworkSpec)];

/// Records that are reserved at once, each with its new addresses.
pub(super) type Fresh<'r> = [(&'r AttachmentRecord, &'r [IpAddr])];

impl<'a> Registry<'a> {
    /// The same with what is known of the links of this host.
    #[must_use]
    pub fn knowing(mut self, names: &'a Names) -> Self {
        self.names = Some(names);
        self
    }

    /// A segment in the one spelling by which it is compared.
    pub fn canonical(&self, segment: &Segment) -> Segment {
        match self.names {
            Some(names) => names.canonical(segment),
            None => Names::default().canonical(segment),
        }
    }

    /// The registered networks. Those of a newer netpipe that cannot be read are left out.
    pub fn readable_networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        let all = self.each_network()?.into_iter();
        let read = all.filter_map(|(name, record)| Some((name, record.ok()?.spec)));
        Ok(read.collect())
    }

    /// The address spaces of a segment, given the registered networks.
    pub fn spaces_among(&self, segment: &Segment, networks: &Networks) -> Vec<NetworkName> {
        let segment = self.canonical(segment);
        let mut all = match self.names {
            Some(names) => names.spaces(&segment, self.host),
            None => Names::default().spaces(&segment, self.host),
        };
        all.extend(self.registered_for(&segment.space(), networks));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The networks of the bridge whose segment has this address space. A VLAN interface with the
    /// usual name, such as `br0.10`, shares it with that VLAN of the bridge.
    fn registered_for(&self, space: &NetworkName, networks: &Networks) -> Vec<NetworkName> {
        let is_there = |spec: &NetworkSpec| {
            let own = spec
                .bridge
                .as_ref()
                .map(|link| Segment::new(link, spec.vlan));
            own.is_some_and(|own| self.canonical(&own).space() == *space)
        };
        let found = networks.iter().filter(|(_, spec)| is_there(spec));
        found.map(|(name, _)| name.clone()).collect()
    }

    /// The address spaces of a link's segment in that VLAN.
    pub fn spaces_on(&self, link: &IfName, vlan: Option<VlanId>) -> Result<Vec<NetworkName>> {
        Ok(self.spaces_among(&Segment::new(link, vlan), &self.readable_networks()?))
    }

    /// The address spaces of a network's segment, including its own.
    pub fn spaces_with(&self, network: &NetworkName) -> Result<Vec<NetworkName>> {
        let networks = self.readable_networks()?;
        let known = networks.iter().find(|(name, _)| name == network);
        let mut all = match Segment::of_network(network, known.map(|(_, spec)| spec)) {
            Some(segment) => self.spaces_among(&segment, &networks),
            None => self.registered_for(network, &networks),
        };
        if !all.contains(network) {
            all.push(network.clone());
        }
        Ok(all)
    }

    /// The entries of these addresses, each in one address space.
    pub(super) fn entries_at<'n>(
        &self,
        places: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<KeyValue>> {
        let places: BTreeSet<_> = places.collect();
        if self.copy.is_some() || places.len() <= FEW {
            let ranges = places.iter().map(|(space, ip)| keys::holders(space, *ip));
            return self.ranges(ranges.map(|(first, end)| RangeRequest::range(first, end)));
        }
        // The records are at hand, in a file or in memory.
        let spaces: BTreeSet<_> = places.iter().map(|(space, _)| *space).collect();
        let whole = |space: &NetworkName| RangeRequest::prefix(keys::addresses(space));
        let mut pairs = self.ranges(spaces.into_iter().map(whole))?;
        pairs.retain(|pair| {
            let place = keys::parse_address(&pair.key);
            place.is_some_and(|(space, ip)| places.contains(&(&space, ip)))
        });
        Ok(pairs)
    }

    /// All holders of these addresses, each in one address space. An entry that cannot be read counts
    /// as a reservation.
    pub fn holders<'n>(
        &self,
        places: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<Taken>> {
        let taken = |pair: &KeyValue| {
            let (space, ip) = keys::parse_address(&pair.key)?;
            let held = decode(&pair.key, &pair.value);
            let held = held.unwrap_or_else(|_| AddressRecord::reservation(None));
            let all = held.holders().into_iter();
            Some(all.map(move |held| self.taken_by(held, &space, ip)))
        };
        let pairs = self.entries_at(places)?;
        Ok(pairs.iter().filter_map(taken).flatten().collect())
    }

    /// The holder of an address on a network's segment, with the address space that records it.
    pub fn holder_on(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<(NetworkName, AddressRecord)>> {
        let spaces = self.spaces_with(network)?;
        let mut found = self
            .holders(spaces.iter().map(|space| (space, ip)))?
            .into_iter();
        Ok(found.next().map(|taken| (taken.network, taken.held)))
    }

    /// The other address spaces of a network's segment.
    pub(super) fn spaces_beside(&self, network: &NetworkName) -> Result<Vec<NetworkName>> {
        let mut others = self.spaces_with(network)?;
        others.retain(|space| space != network);
        Ok(others)
    }

    /// At most `room` conditions that the addresses to reserve are in none of these address spaces.
    pub(super) fn absent_from(
        &self,
        others: &[NetworkName],
        ips: &[IpAddr],
        room: usize,
    ) -> Result<Vec<Compare>> {
        let each = ips
            .iter()
            .flat_map(|ip| others.iter().map(|other| (*ip, other)));
        let all: Vec<_> = each
            .map(|(ip, space)| Elsewhere {
                space: space.clone(),
                ip,
                record: None,
                claims: false,
            })
            .collect();
        match all.len() > room {
            true => self.unchanged(&all),
            false => Ok(all.iter().map(Elsewhere::is_free).collect()),
        }
    }

    /// Whether an attachment is in a network that is not of its segment.
    pub(super) fn is_elsewhere(&self, record: &AttachmentRecord) -> Result<bool> {
        let own = own_space(record);
        if own == record.network {
            return Ok(false);
        }
        let (Some(network), Some(_)) = (&record.network, own) else {
            return Ok(false);
        };
        let all = self.spaces_on(&record.link, record.access_vlan())?;
        Ok(!all.contains(network))
    }

    /// Where else on their segments the new addresses could be. None if two of the records
    /// would have the same one.
    fn elsewhere<'r>(&self, fresh: &Fresh<'r>) -> Result<Option<Vec<Elsewhere<'r>>>> {
        if fresh
            .iter()
            .all(|(record, _)| Segment::of(record).is_none())
        {
            return Ok(Some(Vec::new()));
        }
        let networks = self.readable_networks()?;
        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for (record, ips) in fresh {
            let (Some(own), Some(network)) = (Segment::of(record), &record.network) else {
                continue;
            };
            let segment = self.canonical(&own);
            let mut spaces = self.spaces_among(&segment, &networks);
            let is_foreign = !spaces.contains(network);
            // Under the name that the record has, by which it is given back.
            let held = spaces_of(record);
            let on_host = spaces
                .iter()
                .find(|one| *one != network && held.contains(*one));
            let on_host = on_host.cloned();
            spaces.retain(|space| space != network);
            for ip in *ips {
                if !seen.insert((segment.space(), *ip)) {
                    return Ok(None);
                }
                all.extend(spaces.iter().map(|space| Elsewhere {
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
    pub(super) fn alone(&self, fresh: &Fresh<'_>, room: usize) -> Result<Option<Alone>> {
        let Some(all) = self.elsewhere(fresh)? else {
            return Ok(None);
        };
        if all.len() > room {
            let (compares, ops) = (self.unchanged(&all)?, Vec::new());
            return Ok(Some(Alone { compares, ops }));
        }
        let mut alone = Alone::default();
        for one in &all {
            let key = one.key();
            let seen = match one.may_admit() {
                true => self.seen(&key)?.filter(|seen| one.admits(&seen.held)),
                false => None,
            };
            // An existing entry already belongs to this attachment.
            if let Some(record) = one.record.filter(|_| one.claims && seen.is_none()) {
                let held = AddressRecord {
                    of: record.network.clone(),
                    ..AddressRecord::owned_by(&record.owner)
                };
                alone.ops.push(Op::put(key.clone(), encode(&held)?));
            }
            let missing = || one.is_free();
            alone
                .compares
                .push(seen.as_ref().map_or_else(missing, Seen::unchanged));
        }
        Ok(Some(alone))
    }

    /// One condition for each address space instead of each address: nothing in it has changed since it was read.
    fn unchanged(&self, all: &[Elsewhere<'_>]) -> Result<Vec<Compare>> {
        let mut conditions = Vec::new();
        let mut spaces: Vec<&NetworkName> = all.iter().map(|one| &one.space).collect();
        spaces.sort_unstable();
        spaces.dedup();
        for space in spaces {
            let prefix = keys::addresses(space);
            let read = self.kv.range(&RangeRequest::prefix(prefix.clone()))?;
            let taken = read
                .kvs
                .iter()
                .filter_map(|pair| keys::parse_address(&pair.key));
            let taken: HashSet<_> = taken.map(|(_, ip)| ip).collect();
            let here = all.iter().filter(|one| one.space == *space);
            for one in here {
                let key = one.key();
                if taken.contains(&one.ip)
                    && !self.seen(&key)?.is_some_and(|seen| one.admits(&seen.held))
                {
                    // This condition fails, and the caller then looks up the holder.
                    return Ok(vec![one.is_free()]);
                }
            }
            conditions.push(unchanged_since(prefix, read.revision));
        }
        Ok(conditions)
    }

    /// The holder of one of the new addresses in another address space of its segment.
    pub(super) fn taken_elsewhere(&self, fresh: &Fresh<'_>) -> Result<Option<Taken>> {
        for one in self.elsewhere(fresh)?.into_iter().flatten() {
            let mut found = self
                .holders([(&one.space, one.ip)].into_iter())?
                .into_iter();
            if let Some(taken) = found.find(|taken| !one.admits(&taken.held)) {
                return Ok(Some(taken));
            }
        }
        Ok(None)
    }
}

fn own_space(record: &AttachmentRecord) -> Option<NetworkName> {
    Segment::of(record).map(|segment| segment.space())
}

/// The address spaces that may hold an attachment's addresses. The name of the link's space on this
/// host omits the ports' default VLAN.
pub(super) fn spaces_of(record: &AttachmentRecord) -> BTreeSet<NetworkName> {
    let Some(network) = &record.network else {
        return BTreeSet::new();
    };
    let mut all = BTreeSet::from([network.clone()]);
    if let Some(own) = own_space(record).filter(|own| own != network) {
        let plain = NetworkName::of_link(&record.link, None);
        all.extend([own, plain].map(|one| one.on_host(&record.owner.host)));
    }
    all
}

/// For how many more conditions a reservation has room, with one left by which a client of a
/// shared store bars a change that nobody answered for.
pub(super) fn room(all: &Reserving) -> usize {
    (MAX_TXN_OPS - 1).saturating_sub(all.txn.compares.len() + all.read.len())
}
