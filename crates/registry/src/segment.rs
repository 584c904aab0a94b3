//! Keeps two containers on the same layer 2 network from getting the same address.
//!
//! An address is claimed by creating a key such as `addresses/lan/10.0.0.5`, and the keys under one
//! network's name form an *address space*. Several spaces can share one segment. Those of the bridge
//! `br0` include:
//!
//! - `lan` and `lab`, if these networks are both on `br0`.
//! - `br0`, the *default space*, for containers that are attached without naming a network.
//! - `br0@`, for the addresses of the bridge itself.
//! - `br0@h1`, the *per-host space* of the host `h1`, which is explained below.
//!
//! So the transaction that claims `10.0.0.5` in `lan` also requires it to be absent from the
//! segment's other spaces.
//!
//! An attachment may also name a network that belongs to another segment, where its neighbours would
//! not look. Its addresses then get an *extra entry* in the per-host space.
//!
//! A transaction has room for just 128 comparisons. If there are too many addresses and spaces, it
//! requires instead that each whole space is unchanged since it was read, or even all addresses.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::rc::Rc;

pub use crate::link_names::LinkAltnameCache;
use crate::record::{AddressRecord, AttachmentRecord, decode, encode};
use crate::{AddressConflict, Registry, ReservationTxn, keys, prefix_unchanged_since_guard};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, NetworkName, NetworkSpec, VlanId};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest};

/// The maximum number of address entries that are looked up individually in a local store. For more
/// entries, the address spaces are read whole.
const MAX_SINGLE_LOOKUPS: usize = 64;

/// A broadcast domain: a bridge or a network interface, or one VLAN on such a link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Segment {
    pub link: IfName,
    pub vlan: Option<VlanId>,
}

impl Segment {
    pub fn new(link: &IfName, vlan: Option<VlanId>) -> Self {
        Self { link: link.clone(), vlan }
    }

    /// Returns an attachment's segment, with the link named as in the record. A trunk counts as
    /// having no VLAN.
    ///
    /// Returns `None` for a dummy, veth or routed link, which is not on a bridge or NIC of the
    /// host, and for a link with an outer VLAN tag.
    pub fn from_attachment(record: &AttachmentRecord) -> Option<Self> {
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        match record.kind {
            LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
            _ if svlan.is_some() => None,
            _ => Some(Self::new(&record.link, record.access_vlan())),
        }
    }

    /// Returns a network's segment: its bridge or card and VLAN, or else the link that it is named
    /// after. Returns `None` for a routed network, and if the name cannot be a link's.
    pub fn layer2_segment_of_network(
        name: &NetworkName,
        spec: Option<&NetworkSpec>,
    ) -> Option<Self> {
        if let Some(spec) = spec {
            if let Some(link) = spec.host_link() {
                return Some(Self::new(link, spec.vlan));
            }
            if spec.is_routed() {
                return None;
            }
        }

        let link = name.as_str().parse().ok()?;
        Some(Self { link, vlan: None })
    }

    /// Returns the address space of the segment's attachments that do not name a network.
    pub fn default_address_space(&self) -> NetworkName {
        NetworkName::default_network_name_for_link(&self.link, self.vlan)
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

/// A new address that must be absent from another address space of its segment.
struct AddressUniquenessCheck<'r> {
    space: NetworkName,
    ip: IpAddr,
    /// The attachment that is reserving the address. `None` for a plain reservation.
    record: Option<&'r AttachmentRecord>,
    /// Whether the address must also be recorded in `space`, because the attachment's network is on
    /// another segment.
    needs_extra_entry: bool,
}

impl AddressUniquenessCheck<'_> {
    fn key(&self) -> Vec<u8> {
        keys::address_key(&self.space, self.ip)
    }

    /// Builds the condition that the address has no owner in `space`. Besides the address's own
    /// key, the range covers the keys below it, where hosts record the addresses of their links.
    fn build_ip_unowned_txn_guard(&self) -> Compare {
        let (first, end) = keys::key_range_for_owners_of_ip(&self.space, self.ip);
        Compare::key_missing_txn_guard(first).with_range_end(end)
    }

    /// Returns whether the attachment may take the address despite its `existing` record.
    ///
    /// It may if it already owns the address, as when it replaces its earlier record, or if it
    /// requested the reserved address with `--reserved`.
    fn may_take_ip_despite_existing_record(&self, existing: &AddressRecord) -> bool {
        self.record.is_some_and(|record| match &existing.owner {
            Some(owner) => *owner == record.owner,
            None => existing.is_reservation() && record.reserved.contains(&self.ip),
        })
    }

    /// Returns whether the attachment might be allowed to take the address even if the address
    /// already has a record. Only then does that record have to be read.
    fn might_take_already_recorded_ip(&self) -> bool {
        self.record.is_some_and(|record| {
            // An existing record may be the attachment's own if the attachment replaces an earlier
            // version of itself, or is being recreated by a repair (`restoring`). It may also be a
            // reservation that was requested with `--reserved`.
            record.replaces.is_some() || record.restoring || record.reserved.contains(&self.ip)
        })
    }
}

enum UniquenessPlan<'r> {
    Checks(Vec<AddressUniquenessCheck<'r>>),
    /// Two of the attachments would have the same address on one segment.
    AddressRequestedTwice,
}

/// The extra comparisons and writes by which a transaction ensures that its new addresses have no
/// other owner.
#[derive(Default)]
pub(super) struct AddressUniquenessGuards {
    pub compares: Vec<Compare>,
    /// The writes that also record the addresses in the per-host address spaces of their links.
    pub ops: Vec<Op>,
}

pub type NamedNetworkSpecs = [(NetworkName, NetworkSpec)];

pub(super) type NewAddressesByAttachment<'r> = [(&'r AttachmentRecord, &'r [IpAddr])];

impl<'a> Registry<'a> {
    /// Adds a cache of the alternative names of this host's links, so that different names for one
    /// segment are recognised.
    #[must_use]
    pub fn with_link_altname_cache(mut self, names: &'a LinkAltnameCache) -> Self {
        self.altname_cache = Some(names);
        self
    }

    /// Returns the normalised form of a segment, in which segments can be compared.
    ///
    /// An alternative name of the link becomes its primary name, and the bridge's default VLAN
    /// becomes no VLAN.
    pub fn canonical_segment(&self, segment: &Segment) -> Segment {
        match self.altname_cache {
            Some(names) => names.canonical_segment(segment),
            None => LinkAltnameCache::default().canonical_segment(segment),
        }
    }

    /// Returns the registered networks, skipping records that cannot be read, such as a newer
    /// netpipe's.
    pub fn list_decodable_networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        self.cached_decodable_networks().map(Rc::unwrap_or_clone)
    }

    /// Works like [`Registry::list_decodable_networks`], but does not copy a snapshot's records.
    pub fn cached_decodable_networks(&self) -> Result<Rc<Vec<(NetworkName, NetworkSpec)>>> {
        self.decode_once("readable networks", || {
            let results = self.list_networks_with_decode_errors()?.into_iter();
            Ok(Vec::from_iter(results.filter_map(|(name, record)| Some((name, record.ok()?.spec)))))
        })
    }

    /// Returns all address spaces of a segment, sorted, given the registered `networks`.
    pub fn segment_address_spaces(
        &self,
        segment: &Segment,
        networks: &NamedNetworkSpecs,
    ) -> Vec<NetworkName> {
        let segment = self.canonical_segment(segment);
        let mut spaces = match self.altname_cache {
            Some(names) => names.link_address_spaces(&segment, self.host),
            None => LinkAltnameCache::default().link_address_spaces(&segment, self.host),
        };
        spaces.extend(self.networks_on_segment(&segment.default_address_space(), networks));

        spaces.sort_unstable();
        spaces.dedup();
        spaces
    }

    /// Returns the networks on one layer 2 segment, which is identified by its default address
    /// space `space`. A VLAN interface named like `br0.10` has the same default space as VLAN 10 of
    /// the bridge `br0`.
    fn networks_on_segment(
        &self,
        space: &NetworkName,
        networks: &NamedNetworkSpecs,
    ) -> Vec<NetworkName> {
        // This rules out most networks without building their spaces' names.
        let may_name_space = |link: &IfName| {
            space.as_str().starts_with(link.as_str())
                || self.altname_cache.is_some_and(|names| names.is_altname(link))
        };
        let is_on_segment = |spec: &NetworkSpec| {
            let link = spec.host_link().filter(|link| may_name_space(link));
            let segment = link.map(|link| Segment::new(link, spec.vlan));
            segment.is_some_and(|segment| {
                self.canonical_segment(&segment).default_address_space() == *space
            })
        };

        networks
            .iter()
            .filter(|(_, spec)| is_on_segment(spec))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub fn link_address_spaces(
        &self,
        link: &IfName,
        vlan: Option<VlanId>,
    ) -> Result<Vec<NetworkName>> {
        Ok(self
            .segment_address_spaces(&Segment::new(link, vlan), &self.cached_decodable_networks()?))
    }

    /// Returns the address spaces of a network's segment, including the network itself.
    pub fn address_spaces_on_segment_of_network(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<NetworkName>> {
        let networks = self.cached_decodable_networks()?;
        let registered = networks.iter().find(|(name, _)| name == network);

        let mut spaces =
            match Segment::layer2_segment_of_network(network, registered.map(|(_, spec)| spec)) {
                Some(segment) => self.segment_address_spaces(&segment, &networks),
                // The network has no segment of its own, but its name may be the default space of other
                // networks' segment.
                None => self.networks_on_segment(network, &networks),
            };

        // A routed network, for example, is not among the spaces found so far.
        if !spaces.contains(network) {
            spaces.push(network.clone());
        }
        Ok(spaces)
    }

    /// Reads the stored entries of the given addresses, each in the address space that it is paired
    /// with.
    pub(super) fn read_address_entries<'n>(
        &self,
        lookups: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<KeyValue>> {
        let lookups: BTreeSet<_> = lookups.collect();
        // Look the addresses up one by one if there are few, or if whole spaces would have to come
        // over the network. `local_copy` is set for a shared store that has no cache in memory.
        if self.local_copy.is_some() || lookups.len() <= MAX_SINGLE_LOOKUPS {
            let ranges =
                lookups.iter().map(|(space, ip)| keys::key_range_for_owners_of_ip(space, *ip));
            return self
                .read_ranges(ranges.map(|(first, end)| RangeRequest::for_range(first, end)));
        }

        // A registry without a local copy has a store that is itself local or in memory, so reading
        // whole address spaces is cheap.
        let spaces: BTreeSet<_> = lookups.iter().map(|(space, _)| *space).collect();
        let whole_space = |space: &NetworkName| {
            RangeRequest::for_prefix(keys::network_addresses_key_prefix(space))
        };
        let mut pairs = self.read_ranges(spaces.into_iter().map(whole_space))?;
        pairs.retain(|pair| {
            let address = keys::parse_network_and_ip(&pair.key);
            address.is_some_and(|(space, ip)| lookups.contains(&(&space, ip)))
        });
        Ok(pairs)
    }

    /// Returns all owners of the given addresses, each in the address space that it is paired with.
    /// An unreadable entry counts as a reservation.
    pub fn find_address_owners<'n>(
        &self,
        lookups: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<AddressConflict>> {
        let owners = self.read_ip_owners_with_address_space(lookups)?.into_iter();
        Ok(Vec::from_iter(
            owners.map(|(space, ip, owner)| self.build_address_conflict(owner, &space, ip)),
        ))
    }

    /// Returns the owners of [`Registry::find_address_owners`], each with the space of its entry.
    pub fn read_ip_owners_with_address_space<'n>(
        &self,
        lookups: impl Iterator<Item = (&'n NetworkName, IpAddr)>,
    ) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
        let mut owners = Vec::new();
        for pair in self.read_address_entries(lookups)? {
            let Some((space, ip)) = keys::parse_network_and_ip(&pair.key) else {
                continue;
            };
            let record = decode(&pair.key, &pair.value)
                .unwrap_or_else(|_| AddressRecord::new_reservation(None));
            for owner in record.into_owners() {
                owners.push((space.clone(), ip, owner));
            }
        }
        Ok(owners)
    }

    /// Returns the first owner of `ip` on a network's segment, with the address space in which it
    /// is recorded.
    pub fn find_ip_owner_on_segment(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<(NetworkName, AddressRecord)>> {
        let spaces = self.address_spaces_on_segment_of_network(network)?;
        let mut conflicts =
            self.find_address_owners(spaces.iter().map(|space| (space, ip)))?.into_iter();
        Ok(conflicts.next().map(|conflict| (conflict.network, conflict.existing)))
    }

    pub(super) fn other_address_spaces_on_same_segment(
        &self,
        network: &NetworkName,
    ) -> Result<Vec<NetworkName>> {
        let mut spaces = self.address_spaces_on_segment_of_network(network)?;
        spaces.retain(|space| space != network);
        Ok(spaces)
    }

    /// Builds comparisons that require `ips` to be absent from all of `spaces`. If that would take
    /// more than `max_compares`, builds one comparison per address space instead.
    pub(super) fn build_ips_unused_txn_guards(
        &self,
        spaces: &[NetworkName],
        ips: &[IpAddr],
        max_compares: usize,
    ) -> Result<Vec<Compare>> {
        let checks: Vec<_> = ips
            .iter()
            .flat_map(|ip| spaces.iter().map(|space| (*ip, space)))
            .map(|(ip, space)| AddressUniquenessCheck {
                space: space.clone(),
                ip,
                record: None,
                needs_extra_entry: false,
            })
            .collect();

        if checks.len() > max_compares {
            self.build_address_space_unchanged_guards(&checks, max_compares)
        } else {
            Ok(checks.iter().map(AddressUniquenessCheck::build_ip_unowned_txn_guard).collect())
        }
    }

    /// Returns whether an attachment's network does not belong to the segment of the attachment's
    /// link.
    pub(super) fn is_network_on_other_segment_than_link(
        &self,
        record: &AttachmentRecord,
    ) -> Result<bool> {
        let (Some(network), Some(default_space)) =
            (&record.network, default_address_space_of_attachment(record))
        else {
            return Ok(false);
        };
        // The default space always belongs to the segment, so the networks need not be read.
        if *network == default_space {
            return Ok(false);
        }

        let spaces = self.link_address_spaces(&record.link, record.access_vlan())?;
        Ok(!spaces.contains(network))
    }

    /// Returns a check for each new address in each other address space of its segment.
    fn plan_ip_uniqueness_checks<'r>(
        &self,
        new_addresses: &NewAddressesByAttachment<'r>,
    ) -> Result<UniquenessPlan<'r>> {
        // Links without a segment, such as routed ones, need no checks, so the networks need not
        // even be read.
        let has_any_segment =
            new_addresses.iter().any(|(record, _)| Segment::from_attachment(record).is_some());
        if !has_any_segment {
            return Ok(UniquenessPlan::Checks(Vec::new()));
        }

        let networks = self.list_decodable_networks()?;
        let mut seen_addresses = HashSet::new();
        let mut checks = Vec::new();
        for &(record, ips) in new_addresses {
            let (Some(record_segment), Some(network)) =
                (Segment::from_attachment(record), &record.network)
            else {
                continue;
            };
            let segment = self.canonical_segment(&record_segment);
            let spaces = self.segment_address_spaces(&segment, &networks);
            let extra_space = per_host_space_for_second_ip_record(record, network, &spaces);

            for &ip in ips {
                // The store cannot reveal a clash between two attachments of the same transaction,
                // so look for one here. The default space's name stands for the segment.
                if !seen_addresses.insert((segment.default_address_space(), ip)) {
                    return Ok(UniquenessPlan::AddressRequestedTwice);
                }
                // The attachment's own network is left out, because the transaction that reserves
                // the address there already requires it to be free.
                for space in spaces.iter().filter(|space| *space != network) {
                    checks.push(AddressUniquenessCheck {
                        space: space.clone(),
                        ip,
                        record: Some(record),
                        needs_extra_entry: extra_space == Some(space),
                    });
                }
            }
        }
        Ok(UniquenessPlan::Checks(checks))
    }

    /// Builds the guards that keep the new addresses unique on their segments. Returns `None` if
    /// two of the records would have the same address.
    ///
    /// If more than `max_compares` comparisons would be needed, whole address spaces are guarded
    /// instead, and no extra entries are written.
    pub(super) fn build_ip_uniqueness_txn_guards(
        &self,
        new_addresses: &NewAddressesByAttachment<'_>,
        max_compares: usize,
    ) -> Result<Option<AddressUniquenessGuards>> {
        let UniquenessPlan::Checks(checks) = self.plan_ip_uniqueness_checks(new_addresses)? else {
            return Ok(None);
        };

        if checks.len() > max_compares {
            let compares = self.build_address_space_unchanged_guards(&checks, max_compares)?;
            let ops = Vec::new();
            return Ok(Some(AddressUniquenessGuards { compares, ops }));
        }

        let mut guards = AddressUniquenessGuards::default();
        for check in &checks {
            let key = check.key();
            // Look for an existing entry that does not conflict with the attachment. Any other
            // entry is treated as absent here, so that the absence guard below makes the
            // transaction fail.
            let compatible_entry = if check.might_take_already_recorded_ip() {
                self.read_versioned_address(&key)?
                    .filter(|existing| check.may_take_ip_despite_existing_record(&existing.record))
            } else {
                None
            };

            // Write the entry only if no compatible entry exists. Such an entry is this
            // attachment's own, or a reservation that it may use.
            if check.needs_extra_entry
                && compatible_entry.is_none()
                && let Some(record) = check.record
            {
                let entry = AddressRecord {
                    actual_network: record.network.clone(),
                    ..AddressRecord::new_address_record_for_owner(&record.owner)
                };
                guards.ops.push(Op::put(key, encode(&entry)?));
            }

            guards.compares.push(match &compatible_entry {
                Some(existing) => existing.revision_unchanged_txn_guard(),
                None => check.build_ip_unowned_txn_guard(),
            });
        }
        Ok(Some(guards))
    }

    /// Builds one comparison per address space instead of per address: nothing in the space may
    /// have been written since it was read. If even those are too many, one covers all spaces.
    ///
    /// If an address is already taken, the result is a single comparison that will fail, so that
    /// the caller goes on to look up the owner.
    fn build_address_space_unchanged_guards(
        &self,
        checks: &[AddressUniquenessCheck<'_>],
        max_compares: usize,
    ) -> Result<Vec<Compare>> {
        let spaces: BTreeSet<&NetworkName> = checks.iter().map(|check| &check.space).collect();

        let mut compares = Vec::new();
        let mut oldest_revision = i64::MAX;
        for space in spaces {
            let prefix = keys::network_addresses_key_prefix(space);
            let response = self.kv.range(&RangeRequest::for_prefix(prefix.clone()))?;
            if let Some(failed_check) =
                self.find_failed_ip_uniqueness_check(checks, space, &response.kvs)?
            {
                return Ok(vec![failed_check.build_ip_unowned_txn_guard()]);
            }
            oldest_revision = oldest_revision.min(response.revision);
            compares.push(prefix_unchanged_since_guard(prefix, response.revision));
        }

        if compares.len() > max_compares {
            compares =
                vec![prefix_unchanged_since_guard(keys::all_addresses_prefix(), oldest_revision)];
        }
        Ok(compares)
    }

    /// Returns the first check for `space` whose address is among the space's `entries`, and may not
    /// be taken.
    fn find_failed_ip_uniqueness_check<'c, 'r>(
        &self,
        checks: &'c [AddressUniquenessCheck<'r>],
        space: &NetworkName,
        entries: &[KeyValue],
    ) -> Result<Option<&'c AddressUniquenessCheck<'r>>> {
        let used_ips: HashSet<_> = entries
            .iter()
            .filter_map(|pair| keys::parse_network_and_ip(&pair.key))
            .map(|(_, ip)| ip)
            .collect();

        for check in checks {
            if check.space != *space || !used_ips.contains(&check.ip) {
                continue;
            }
            let existing = self.read_versioned_address(&check.key())?;
            let is_compatible = existing.is_some_and(|existing| {
                check.may_take_ip_despite_existing_record(&existing.record)
            });
            if !is_compatible {
                return Ok(Some(check));
            }
        }
        Ok(None)
    }

    /// Returns the conflict for a new address that has an owner in another address space of its
    /// segment, if any.
    pub(super) fn find_ip_conflict_in_other_address_space(
        &self,
        new_addresses: &NewAddressesByAttachment<'_>,
    ) -> Result<Option<AddressConflict>> {
        let UniquenessPlan::Checks(checks) = self.plan_ip_uniqueness_checks(new_addresses)? else {
            return Ok(None);
        };
        for check in checks {
            for conflict in self.find_address_owners(std::iter::once((&check.space, check.ip)))? {
                if !check.may_take_ip_despite_existing_record(&conflict.existing) {
                    return Ok(Some(conflict));
                }
            }
        }
        Ok(None)
    }
}

/// Returns the per-host space, such as `br0@h1`, in which the attachment's addresses must be
/// recorded a second time. That is needed only if its `network` is not among the `segment_spaces`
/// of its link.
fn per_host_space_for_second_ip_record<'s>(
    record: &AttachmentRecord,
    network: &NetworkName,
    segment_spaces: &'s [NetworkName],
) -> Option<&'s NetworkName> {
    if segment_spaces.contains(network) {
        return None;
    }

    // A link may have several names, each with its own per-host address space. Choose the space for
    // the name in the attachment's record, because the address is later freed under that name.
    let record_spaces = attachment_address_spaces(record);
    segment_spaces.iter().find(|space| record_spaces.contains(*space))
}

fn default_address_space_of_attachment(record: &AttachmentRecord) -> Option<NetworkName> {
    Segment::from_attachment(record).map(|segment| segment.default_address_space())
}

/// Returns the address spaces that may hold an attachment's addresses: its network, and its link's
/// per-host space.
///
/// The per-host space is listed both with and without the VLAN in its name, because the name omits
/// the VLAN if that is the bridge's default VLAN. The set is empty if the attachment's addresses
/// are not registered.
pub(super) fn attachment_address_spaces(record: &AttachmentRecord) -> BTreeSet<NetworkName> {
    let Some(network) = &record.network else {
        return BTreeSet::new();
    };

    let mut spaces = BTreeSet::from([network.clone()]);
    // The addresses may also be recorded in the link's per-host space, unless the attachment's
    // network is its segment's default space.
    if let Some(default_space) =
        default_address_space_of_attachment(record).filter(|default_space| default_space != network)
    {
        let without_vlan = NetworkName::default_network_name_for_link(&record.link, None);
        spaces.extend(
            [default_space, without_vlan].map(|space| space.with_host_suffix(&record.owner.host)),
        );
    }
    spaces
}

/// Returns how many more comparisons fit into a reservation's transaction.
///
/// One slot is left free, because the store client adds a comparison so that a request whose
/// response was lost cannot be applied later.
pub(super) fn count_free_compare_slots_in_txn(reservation: &ReservationTxn) -> usize {
    (MAX_TXN_OPS - 1).saturating_sub(reservation.txn.compares.len() + reservation.guards.len())
}
