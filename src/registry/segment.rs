//! An address has one holder on a segment, across all of the segment's address spaces.
//!
//! An address space is the set of addresses recorded under one network name. A segment can have
//! several: the link's name, its alternative names, and the networks registered for it. So the
//! transaction that takes an address in one requires that it is in none of the others.
//!
//! An address of a network from outside the segment is also recorded in the link's address space on
//! this host, because no other attachment to the link would look for it in that network.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use super::networks::Decoded;
use super::record::{AddressRecord, AttachmentRecord, encode};
use super::reservation::Seen;
use super::{Registry, Reserving, Taken, keys};
use crate::error::Result;
use crate::spec::{IfName, LinkKind, NetworkName, VlanId};
use crate::sys::link::Link;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, CompareOp, CompareTarget, Op, RangeRequest, prefix_end};

/// The alternative names of this host's links, as far as they were looked up, and the networks that
/// may belong to their segments.
#[derive(Debug, Default)]
pub struct Names {
    links: RefCell<Links>,
    pub(super) networks: Decoded,
}

#[derive(Debug, Default)]
struct Links {
    /// By the kernel's name.
    known: HashMap<IfName, Known>,
    /// The kernel's name by each other one.
    others: HashMap<IfName, IfName>,
}

#[derive(Debug)]
struct Known {
    others: Vec<IfName>,
    /// The VLAN that ports of the bridge are in unless they are put into another.
    pvid: Option<VlanId>,
}

impl Names {
    pub fn learn(&self, link: &Link) {
        let Ok(name) = link.name.parse::<IfName>() else {
            return;
        };
        let others = link.other_names.iter().filter_map(|name| name.parse().ok());
        let others: Vec<IfName> = others.collect();
        let links = &mut *self.links.borrow_mut();
        let named = others.iter().map(|other| (other.clone(), name.clone()));
        links.others.extend(named);
        let pvid = link.default_pvid;
        links.known.insert(name, Known { others, pvid });
    }

    /// Whether it is the kernel's name of a link that was looked up.
    pub fn is_kernels(&self, name: &IfName) -> bool {
        self.links.borrow().known.contains_key(name)
    }

    /// Whether it is another name of a link that was looked up.
    pub fn is_other(&self, name: &IfName) -> bool {
        self.links.borrow().others.contains_key(name)
    }

    /// All names of a link, the kernel's first.
    pub fn all_of(&self, name: &IfName) -> Vec<IfName> {
        let links = self.links.borrow();
        let known = links.known.get(name);
        let others = known.into_iter().flat_map(|known| &known.others);
        std::iter::once(name).chain(others).cloned().collect()
    }

    /// The canonical name of an address space's segment: the kernel's name of the link, with the
    /// VLAN unless it is the ports' default.
    fn segment(&self, space: &NetworkName) -> NetworkName {
        let links = self.links.borrow();
        for (name, vlan) in links_in(space) {
            let name = links.others.get(&name).unwrap_or(&name);
            if let Some(known) = links.known.get(name) {
                let own = known.pvid.map(|id| id.to_string());
                let vlan = vlan.filter(|id| own.as_deref() != Some(*id));
                return of_link(name, vlan).unwrap_or_else(|| space.clone());
            }
        }
        space.clone()
    }

    /// This host's address spaces for a segment, one for each name of its link.
    fn on_host(&self, segment: &NetworkName, host: &str) -> Vec<NetworkName> {
        let mut all = vec![segment.on_host(host)];
        for (name, vlan) in links_in(segment) {
            let names = self.all_of(&name).into_iter();
            all.extend(names.filter_map(|name| Some(of_link(&name, vlan)?.on_host(host))));
        }
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The address spaces named after a segment's link.
    fn own_spaces(&self, segment: &NetworkName) -> Vec<NetworkName> {
        let mut all = vec![segment.clone()];
        for (name, vlan) in links_in(segment) {
            let pvid = self
                .links
                .borrow()
                .known
                .get(&name)
                .and_then(|one| one.pvid);
            let pvid = pvid.filter(|_| vlan.is_none()).map(|id| id.to_string());
            for name in self.all_of(&name) {
                all.extend(of_link(&name, vlan));
                all.extend(pvid.as_deref().and_then(|id| of_link(&name, Some(id))));
            }
        }
        all
    }
}

/// The ways to split an address space's name into a link and a VLAN.
fn links_in(space: &NetworkName) -> impl Iterator<Item = (IfName, Option<&str>)> {
    let text = space.as_str();
    let whole = text.parse().ok().map(|name| (name, None));
    let split = text.rsplit_once('.');
    let split = split.and_then(|(name, vlan)| Some((name.parse().ok()?, Some(vlan))));
    whole.into_iter().chain(split)
}

/// As [`NetworkName::of_link`], of a VLAN as text.
fn of_link(name: &IfName, vlan: Option<&str>) -> Option<NetworkName> {
    match vlan {
        Some(id) => format!("{name}.{id}").parse().ok(),
        None => Some(NetworkName::of_link(name, None)),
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

    /// Whether the existing record is no conflict: a replaced attachment may have been in another
    /// address space, and a reserved address may be used with --reserved.
    fn admits(&self, held: &AddressRecord) -> bool {
        self.record.is_some_and(|record| match &held.owner {
            Some(owner) => *owner == record.owner,
            None => record.reserved.contains(&self.ip),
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

/// Records that are reserved at once, each with its new addresses.
pub(super) type Fresh<'r> = [(&'r AttachmentRecord, &'r [IpAddr])];

impl<'a> Registry<'a> {
    /// The same with what is known of the links of this host.
    #[must_use]
    pub fn knowing(mut self, names: &'a Names) -> Self {
        self.names = Some(names);
        self
    }

    fn segment(&self, space: &NetworkName) -> NetworkName {
        self.names
            .map_or_else(|| space.clone(), |names| names.segment(space))
    }

    /// The networks that are registered for a bridge, each with its segment. Those of a newer
    /// netpipe that cannot be read are left out.
    fn bridged(&self) -> Result<Vec<(NetworkName, NetworkName)>> {
        let all = self.each_network()?.into_iter();
        let read = all.filter_map(|(name, record)| Some((name, record.ok()?.spec)));
        let bridged = read.filter_map(|(name, spec)| {
            let own = NetworkName::of_link(spec.bridge.as_ref()?, spec.vlan);
            Some((name, self.segment(&own)))
        });
        Ok(bridged.collect())
    }

    fn spaces_among(
        &self,
        segment: &NetworkName,
        bridged: &[(NetworkName, NetworkName)],
    ) -> Vec<NetworkName> {
        let mut all = match self.names {
            Some(names) => names.own_spaces(segment),
            None => vec![segment.clone()],
        };
        match self.names {
            Some(names) => all.extend(names.on_host(segment, self.host)),
            None => all.push(segment.on_host(self.host)),
        }
        let networks = bridged.iter().filter(|(_, of)| of == segment);
        all.extend(networks.map(|(name, _)| name.clone()));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The address spaces of a link's segment in that VLAN.
    pub fn spaces_on(&self, link: &IfName, vlan: Option<VlanId>) -> Result<Vec<NetworkName>> {
        let segment = self.segment(&NetworkName::of_link(link, vlan));
        Ok(self.spaces_among(&segment, &self.bridged()?))
    }

    /// The address spaces of a network's segment, including its own.
    pub fn spaces_with(&self, network: &NetworkName) -> Result<Vec<NetworkName>> {
        let bridged = self.bridged()?;
        let mut known = bridged.iter();
        let segment = match known.find(|(name, _)| name == network) {
            Some((_, segment)) => segment.clone(),
            None => self.segment(network),
        };
        let mut all = self.spaces_among(&segment, &bridged);
        if !all.contains(network) {
            all.push(network.clone());
        }
        Ok(all)
    }

    /// The holder of an address on a network's segment, with the address space that records it.
    pub fn holder_on(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<(NetworkName, AddressRecord)>> {
        for space in self.spaces_with(network)? {
            if let Some(held) = self.holder(&space, ip)? {
                return Ok(Some((space, held)));
            }
        }
        Ok(None)
    }

    /// At most `room` conditions that the addresses to reserve are in no other address space of a
    /// network's segment.
    pub(super) fn beside(
        &self,
        network: &NetworkName,
        ips: &[IpAddr],
        room: usize,
    ) -> Result<Vec<Compare>> {
        let mut others = self.spaces_with(network)?;
        others.retain(|space| space != network);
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
            false => Ok(all.iter().map(|one| Compare::missing(one.key())).collect()),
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
        let bridged = self.bridged()?;
        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for (record, ips) in fresh {
            let (Some(own), Some(network)) = (own_space(record), &record.network) else {
                continue;
            };
            let segment = self.segment(&own);
            let mut spaces = self.spaces_among(&segment, &bridged);
            let is_foreign = !spaces.contains(network);
            // Under the name that the record has, by which it is given back.
            let held = spaces_of(record);
            let on_host = spaces
                .iter()
                .find(|one| *one != network && held.contains(*one));
            let on_host = on_host.cloned();
            spaces.retain(|space| space != network);
            for ip in *ips {
                if !seen.insert((segment.clone(), *ip)) {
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
            // One that is there already is its own.
            if let Some(record) = one.record.filter(|_| one.claims && seen.is_none()) {
                let held = AddressRecord {
                    of: record.network.clone(),
                    ..AddressRecord::owned_by(&record.owner)
                };
                alone.ops.push(Op::put(key.clone(), encode(&held)?));
            }
            let missing = || Compare::missing(key.clone());
            alone
                .compares
                .push(seen.as_ref().map_or_else(missing, Seen::unchanged));
        }
        Ok(Some(alone))
    }

    /// The same in one condition for each register: nothing in it has changed since it was read.
    fn unchanged(&self, all: &[Elsewhere<'_>]) -> Result<Vec<Compare>> {
        let mut conditions = Vec::new();
        let mut spaces: Vec<&NetworkName> = all.iter().map(|one| &one.space).collect();
        spaces.sort_unstable();
        spaces.dedup();
        for space in spaces {
            let prefix = keys::addresses(space);
            let read = self.kv.range(&RangeRequest::prefix(prefix.clone()))?;
            let taken: HashSet<_> = read.kvs.iter().map(|pair| pair.key.as_slice()).collect();
            let here = all.iter().filter(|one| one.space == *space);
            for one in here {
                let key = one.key();
                if taken.contains(key.as_slice())
                    && !self.seen(&key)?.is_some_and(|seen| one.admits(&seen.held))
                {
                    // It fails, and who has the address is looked up.
                    return Ok(vec![Compare::missing(key)]);
                }
            }
            let since = CompareTarget::Mod(read.revision + 1);
            let same = Compare::new(prefix.clone(), CompareOp::Less, since);
            conditions.push(same.over(prefix_end(&prefix)));
        }
        Ok(conditions)
    }

    /// The holder of one of the new addresses in another address space of its segment.
    pub(super) fn taken_elsewhere(&self, fresh: &Fresh<'_>) -> Result<Option<Taken>> {
        for one in self.elsewhere(fresh)?.into_iter().flatten() {
            let held = self.holder(&one.space, one.ip)?;
            if let Some(held) = held.filter(|held| !one.admits(held)) {
                return Ok(Some(self.taken_by(held, &one.space, one.ip)));
            }
        }
        Ok(None)
    }
}

/// The address space named after an attachment's link, as the record spells it; none if the link
/// cannot be shared.
pub(super) fn own_space(record: &AttachmentRecord) -> Option<NetworkName> {
    let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
    match record.kind {
        LinkKind::Dummy | LinkKind::Veth => None,
        _ if svlan.is_some() => None,
        _ => Some(NetworkName::of_link(&record.link, record.access_vlan())),
    }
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
