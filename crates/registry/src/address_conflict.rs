//! Addresses with more than one holder.
//!
//! A store that has lost records may give an address out a second time. Nobody is cut off for that: the
//! later claim is recorded as a rival of the holder, and takes its place when the holder goes. So the
//! address is never free while one of them has it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::record::{
    AddressRecord, AttachmentId, AttachmentRecord, RECORD_VERSION, RecordState, decode, encode,
};
use crate::reservation_note::ReservationNote;
use crate::{MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys, veth_index};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, NetworkName, OWNER_MARK_PREFIX, escape_and_truncate};
use netpipe_store::{Compare, Op, RangeRequest, Txn};
use netpipe_sys::link::Link;

impl AddressRecord {
    /// The holder, and after it its rivals.
    pub fn into_owners(mut self) -> Vec<Self> {
        let rivals = self.rival.take().map(|rival| rival.into_owners());
        let rivals = rivals.into_iter().flatten();
        std::iter::once(self).chain(rivals).collect()
    }

    /// The inverse of [`AddressRecord::into_owners`].
    pub(super) fn from_owners(all: Vec<Self>) -> Option<Self> {
        all.into_iter().rev().fold(None, |rival, one| {
            let rival = rival.map(Box::new);
            Some(Self { rival, ..one })
        })
    }

    /// The host of the holder; none for a reservation of `ip reserve`.
    pub fn owner_host(&self) -> Option<&str> {
        let owner = self.owner.as_ref().map(|owner| owner.host.as_str());
        let link = self.holder.as_ref().map(|link| link.host.as_str());
        owner.or(link).or_else(|| self.host_in_note())
    }

    /// The host whose engine has reserved the address.
    fn host_in_note(&self) -> Option<&str> {
        let note = self.note.as_deref()?;
        let named = match ReservationNote::from(note) {
            ReservationNote::Compose(service) => service,
            _ => note.strip_prefix(OWNER_MARK_PREFIX)?,
        };
        Some(named.split_once('/')?.0)
    }

    /// Whether it is only kept for the next start of one of Docker's containers.
    pub fn is_for_stopped_container(&self) -> bool {
        let note = self.note.as_deref().map(ReservationNote::from);
        self.owner.is_none()
            && matches!(note, Some(ReservationNote::Docker(_, holder)) if !holder.uses)
    }

    /// Whether the holder or a rival is of that host.
    pub fn has_owner_on_host(&self, host: &str) -> bool {
        self.owner_host() == Some(host)
            || self
                .rival
                .as_ref()
                .is_some_and(|it| it.has_owner_on_host(host))
    }

    /// Whether the holder or a rival is that attachment.
    pub(super) fn has_owner(&self, owner: &AttachmentId) -> bool {
        self.owner.as_ref() == Some(owner)
            || self.rival.as_ref().is_some_and(|it| it.has_owner(owner))
    }

    /// What is left of one holder without a host: a reservation that is not the host's stays.
    pub(super) fn without_owner_on_host(self, host: &str) -> Option<Self> {
        if self.owner_host() != Some(host) {
            return Some(self);
        }
        let stays = self.reserved && self.host_in_note() != Some(host);
        stays.then(|| Self::new_reservation(self.note))
    }

    /// The holder in words.
    pub fn describe_owner(&self) -> String {
        if let Some(link) = &self.holder {
            return link.to_string();
        }
        let note = self.note.as_deref().unwrap_or_default();
        match (&self.owner, ReservationNote::from(note)) {
            (Some(owner), _) => format!(
                "`{}` on `{}` of host `{}`",
                owner.ifname,
                owner.target,
                escape_and_truncate(&owner.host)
            ),
            (None, ReservationNote::Docker(host, holder)) => format!(
                "the container `{}` of Docker on host `{}`",
                escape_and_truncate(&holder.name),
                escape_and_truncate(host)
            ),
            (None, ReservationNote::Service(name)) => {
                format!("the service `{}`", escape_and_truncate(name))
            }
            (None, _) => match note.strip_prefix(OWNER_MARK_PREFIX) {
                Some(holder) if self.is_engine_reservation() => {
                    format!("`{}` of CNI", escape_and_truncate(holder))
                }
                Some(holder) => format!("`{}`", escape_and_truncate(holder)),
                None => "a reservation of `netpipe ip reserve`".into(),
            },
        }
    }
}

impl AttachmentRecord {
    /// The start of a record for [`Registry::adopt_attachment`], from the interface in the target. All optional fields
    /// have their defaults, as in a record of an earlier release.
    pub fn from_existing_link(
        owner: &AttachmentId,
        kind: LinkKind,
        link: &IfName,
        inside: &Link,
    ) -> Result<Self> {
        let fields = serde_json::json!({
            "version": RECORD_VERSION, "state": RecordState::Active, "boot_id": "", "netns_cookie": 0,
            "host": owner.host, "target": owner.target, "ifname": owner.ifname,
            "kind": kind, "link": link, "mac": inside.mac, "mtu": inside.mtu,
        });
        decode(&keys::attachment_key(owner), fields.to_string().as_bytes())
    }
}

/// The operation that leaves an address with these holders.
pub(super) fn build_set_owners_op(key: &[u8], holders: Vec<AddressRecord>) -> Result<Op> {
    Ok(match AddressRecord::from_owners(holders) {
        Some(held) => Op::put(key, encode(&held)?),
        None => Op::delete(key),
    })
}

/// An address of this host that has several holders, or no entry for the attachment that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisputedAddress {
    pub network: NetworkName,
    pub ip: IpAddr,
    /// Its recorded holders in all address spaces of its segment.
    pub holders: Vec<AddressRecord>,
    /// The attachment that has it, and is not among them.
    pub unlisted: Option<AttachmentId>,
}

impl Registry<'_> {
    /// Changes the holders of an address by compare-and-swap.
    pub fn update_address_owners(
        &self,
        key: &[u8],
        change: impl Fn(&mut Vec<AddressRecord>),
    ) -> Result<()> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let seen = self.read_versioned_address(key)?;
            let revision = seen.as_ref().map_or(0, |seen| seen.revision);
            let before = seen.map(|seen| seen.held.into_owners()).unwrap_or_default();
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(());
            }
            let txn = Txn::when([Compare::mod_revision_equals(key, revision)]);
            if self
                .kv
                .txn(&txn.then([build_set_owners_op(key, after)?]))?
                .succeeded
            {
                return Ok(());
            }
        }
        Err(concurrent_change_error())
    }

    /// Lists an attachment among the holders of its addresses, after those that are there.
    pub fn add_as_address_owner(&self, record: &AttachmentRecord) -> Result<()> {
        let (Some(network), owner) = (&record.network, &record.owner) else {
            return Ok(());
        };
        for ip in record.all_addresses().map(ipnetwork::IpNetwork::ip) {
            self.update_address_owners(&keys::address_key(network, ip), |all| {
                if all.iter().any(|one| one.owner.as_ref() == Some(owner)) {
                    return;
                }
                let is_lent =
                    |one: &AddressRecord| record.reserved.contains(&ip) && one.owner.is_none();
                match all.iter_mut().find(|one| is_lent(one)) {
                    Some(lent) => *lent = lent.clone().with_borrower(owner),
                    None => all.push(AddressRecord::new_owned_by(owner)),
                }
            })?;
        }
        Ok(())
    }

    /// Records an attachment that the kernel has already, whoever else has its addresses.
    pub fn adopt_attachment(&self, record: &AttachmentRecord) -> Result<()> {
        let key = keys::attachment_key(&record.owner);
        let mut ops = veth_index::build_update_ops(None, record)?;
        ops.push(Op::put(key.clone(), encode(record)?));
        ops.push(crate::build_link_user_put_op(record));
        let txn = Txn::when([Compare::key_missing(key)]).then(ops);
        if self.kv.txn(&txn)?.succeeded {
            self.add_as_address_owner(record)
        } else {
            Err(concurrent_change_error())
        }
    }

    /// The disputed ones among the addresses of these attachments, and among the keys `others`.
    pub fn find_disputed_addresses(
        &self,
        records: &[AttachmentRecord],
        mut others: BTreeSet<Vec<u8>>,
    ) -> Result<Vec<DisputedAddress>> {
        let mut segments: BTreeMap<&NetworkName, Vec<NetworkName>> = BTreeMap::new();
        let mut had = Vec::new();
        for record in records.iter().filter(|one| !one.is_unfinished()) {
            let Some(network) = &record.network else {
                continue;
            };
            if !segments.contains_key(network) {
                segments.insert(network, self.network_address_spaces(network)?);
            }
            let spaces = segments.get(network).into_iter().flatten();
            // Leased addresses are left out: an expired lease may belong to another attachment by now.
            for ip in record.addresses.iter().map(ipnetwork::IpNetwork::ip) {
                let keys: Vec<_> = spaces.clone().map(|it| keys::address_key(it, ip)).collect();
                for key in &keys {
                    others.remove(key);
                }
                had.push((record, network, ip, keys));
            }
        }
        let wanted = had.iter().flat_map(|(.., keys)| keys).chain(&others);
        let mut found = BTreeMap::new();
        for pair in self.read_ranges(wanted.cloned().map(RangeRequest::for_key))? {
            // `gc` and `ip list` report an unreadable record.
            let held = decode::<AddressRecord>(&pair.key, &pair.value).ok();
            found.insert(pair.key, held);
        }
        let mut all = Vec::new();
        for (record, network, ip, keys) in had {
            let entries = keys.iter().filter_map(|key| found.get(key).cloned());
            let Some(entries) = entries.collect::<Option<Vec<_>>>() else {
                continue;
            };
            let one = detect_address_dispute(record, network, ip, entries);
            let new = one.filter(|one| !all.contains(one));
            all.extend(new);
        }
        for key in &others {
            if let Some(Some(held)) = found.remove(key)
                && let Some((network, ip)) = keys::parse_network_and_ip(key)
                && held.rival.is_some()
                && held.has_owner_on_host(self.host)
            {
                all.push(DisputedAddress {
                    network,
                    ip,
                    holders: held.into_owners(),
                    unlisted: None,
                });
            }
        }
        Ok(all)
    }
}

/// The dispute about an attachment's address, given the entries for it on its segment.
fn detect_address_dispute(
    record: &AttachmentRecord,
    network: &NetworkName,
    ip: IpAddr,
    entries: Vec<AddressRecord>,
) -> Option<DisputedAddress> {
    let mut holders: Vec<AddressRecord> = Vec::new();
    for one in entries.into_iter().flat_map(AddressRecord::into_owners) {
        let is_lent = one.owner.is_none() && record.reserved.contains(&ip);
        let is_known = one.owner.is_some() && holders.iter().any(|it| it.owner == one.owner);
        holders.extend((!is_lent && !is_known).then_some(one));
    }
    let mut owners = holders.iter().map(|one| one.owner.as_ref());
    let is_listed = owners.any(|owner| owner == Some(&record.owner));
    (!is_listed || holders.len() > 1).then(|| DisputedAddress {
        network: network.clone(),
        ip,
        holders,
        unlisted: (!is_listed).then(|| record.owner.clone()),
    })
}
