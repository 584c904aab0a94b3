//! Addresses with more than one holder.
//!
//! A store that has lost records may give an address out a second time. Nobody is cut off for that: the
//! later claim is recorded as a rival of the holder, and takes its place when the holder goes. So the
//! address is never free while one of them has it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::note::Note;
use crate::record::{AddressRecord, AttachmentRecord, Owner, State, VERSION, decode, encode};
use crate::{Registry, TRIES, keys, veths, was_faster};
use netpipe_base::Result;
use netpipe_spec::{IfName, LinkKind, MARK, NetworkName, shown};
use netpipe_store::{Compare, Op, RangeRequest, Txn};
use netpipe_sys::link::Link;

impl AddressRecord {
    /// The holder, and after it its rivals.
    pub fn holders(mut self) -> Vec<Self> {
        let rivals = self.rival.take().map(|rival| rival.holders());
        let rivals = rivals.into_iter().flatten();
        std::iter::once(self).chain(rivals).collect()
    }

    /// The inverse of [`AddressRecord::holders`].
    pub(super) fn of_holders(all: Vec<Self>) -> Option<Self> {
        all.into_iter().rev().fold(None, |rival, one| {
            let rival = rival.map(Box::new);
            Some(Self { rival, ..one })
        })
    }

    /// The host of the holder; none for a reservation of `ip reserve`.
    pub fn host(&self) -> Option<&str> {
        let owner = self.owner.as_ref().map(|owner| owner.host.as_str());
        let link = self.holder.as_ref().map(|link| link.host.as_str());
        owner.or(link).or_else(|| self.noted_host())
    }

    /// The host whose engine has reserved the address.
    fn noted_host(&self) -> Option<&str> {
        let note = self.note.as_deref()?;
        let named = match Note::from(note) {
            Note::Compose(service) => service,
            _ => note.strip_prefix(MARK)?,
        };
        Some(named.split_once('/')?.0)
    }

    /// Whether it is only kept for the next start of one of Docker's containers.
    pub fn is_of_stopped(&self) -> bool {
        let note = self.note.as_deref().map(Note::from);
        self.owner.is_none() && matches!(note, Some(Note::Docker(_, holder)) if !holder.uses)
    }

    /// Whether the holder or a rival is of that host.
    pub fn involves(&self, host: &str) -> bool {
        self.host() == Some(host) || self.rival.as_ref().is_some_and(|it| it.involves(host))
    }

    /// Whether the holder or a rival is that attachment.
    pub(super) fn lists(&self, owner: &Owner) -> bool {
        self.owner.as_ref() == Some(owner) || self.rival.as_ref().is_some_and(|it| it.lists(owner))
    }

    /// What is left of one holder without a host: a reservation that is not the host's stays.
    pub(super) fn without_host(self, host: &str) -> Option<Self> {
        if self.host() != Some(host) {
            return Some(self);
        }
        let stays = self.reserved && self.noted_host() != Some(host);
        stays.then(|| Self::reservation(self.note))
    }

    /// The holder in words.
    pub fn described(&self) -> String {
        if let Some(link) = &self.holder {
            return link.to_string();
        }
        let note = self.note.as_deref().unwrap_or_default();
        match (&self.owner, Note::from(note)) {
            (Some(owner), _) => format!(
                "`{}` on `{}` of host `{}`",
                owner.ifname,
                owner.target,
                shown(&owner.host)
            ),
            (None, Note::Docker(host, holder)) => format!(
                "the container `{}` of Docker on host `{}`",
                shown(&holder.name),
                shown(host)
            ),
            (None, Note::Service(name)) => format!("the service `{}`", shown(name)),
            (None, _) => match note.strip_prefix(MARK) {
                Some(holder) if self.is_engines() => format!("`{}` of CNI", shown(holder)),
                Some(holder) => format!("`{}`", shown(holder)),
                None => "a reservation of `netpipe ip reserve`".into(),
            },
        }
    }
}

impl AttachmentRecord {
    /// The start of a record for [`Registry::adopt`], from the interface in the target. All optional fields have
    /// their defaults, as in a record of an earlier release.
    pub fn minimal(owner: &Owner, kind: LinkKind, link: &IfName, inside: &Link) -> Result<Self> {
        let fields = serde_json::json!({
            "version": VERSION, "state": State::Active, "boot_id": "", "netns_cookie": 0,
            "host": owner.host, "target": owner.target, "ifname": owner.ifname,
            "kind": kind, "link": link, "mac": inside.mac, "mtu": inside.mtu,
        });
        decode(&keys::attachment(owner), fields.to_string().as_bytes())
    }
}

/// The operation that leaves an address with these holders.
pub(super) fn written(key: &[u8], holders: Vec<AddressRecord>) -> Result<Op> {
    Ok(match AddressRecord::of_holders(holders) {
        Some(held) => Op::put(key, encode(&held)?),
        None => Op::delete(key),
    })
}

/// An address of this host that has several holders, or no entry for the attachment that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disputed {
    pub network: NetworkName,
    pub ip: IpAddr,
    /// Its recorded holders in all address spaces of its segment.
    pub holders: Vec<AddressRecord>,
    /// The attachment that has it, and is not among them.
    pub unlisted: Option<Owner>,
}

impl Registry<'_> {
    /// Changes the holders of an address by compare-and-swap.
    pub fn change_holders(
        &self,
        key: &[u8],
        change: impl Fn(&mut Vec<AddressRecord>),
    ) -> Result<()> {
        for _ in 0..TRIES {
            let seen = self.seen(key)?;
            let revision = seen.as_ref().map_or(0, |seen| seen.revision);
            let before = seen.map(|seen| seen.held.holders()).unwrap_or_default();
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(());
            }
            let txn = Txn::when([Compare::mod_revision(key, revision)]);
            if self.kv.txn(&txn.then([written(key, after)?]))?.succeeded {
                return Ok(());
            }
        }
        Err(was_faster())
    }

    /// Lists an attachment among the holders of its addresses, after those that are there.
    pub fn claim_addresses(&self, record: &AttachmentRecord) -> Result<()> {
        let (Some(network), owner) = (&record.network, &record.owner) else {
            return Ok(());
        };
        for ip in record.all_addresses().map(ipnetwork::IpNetwork::ip) {
            self.change_holders(&keys::address(network, ip), |all| {
                if all.iter().any(|one| one.owner.as_ref() == Some(owner)) {
                    return;
                }
                let is_lent =
                    |one: &AddressRecord| record.reserved.contains(&ip) && one.owner.is_none();
                match all.iter_mut().find(|one| is_lent(one)) {
                    Some(lent) => *lent = lent.clone().used_by(owner),
                    None => all.push(AddressRecord::owned_by(owner)),
                }
            })?;
        }
        Ok(())
    }

    /// Records an attachment that the kernel has already, whoever else has its addresses.
    pub fn adopt(&self, record: &AttachmentRecord) -> Result<()> {
        let key = keys::attachment(&record.owner);
        let mut ops = veths::moved(None, record)?;
        ops.push(Op::put(key.clone(), encode(record)?));
        ops.push(crate::user_entry(record));
        let txn = Txn::when([Compare::missing(key)]).then(ops);
        match self.kv.txn(&txn)?.succeeded {
            true => self.claim_addresses(record),
            false => Err(was_faster()),
        }
    }

    /// The disputed ones among the addresses of these attachments, and among the keys `others`.
    pub fn disputed(
        &self,
        records: &[AttachmentRecord],
        mut others: BTreeSet<Vec<u8>>,
    ) -> Result<Vec<Disputed>> {
        let mut segments: BTreeMap<&NetworkName, Vec<NetworkName>> = BTreeMap::new();
        let mut had = Vec::new();
        for record in records.iter().filter(|one| !one.is_unfinished()) {
            let Some(network) = &record.network else {
                continue;
            };
            if !segments.contains_key(network) {
                segments.insert(network, self.spaces_with(network)?);
            }
            let spaces = segments.get(network).into_iter().flatten();
            // Leased addresses are left out: an expired lease may belong to another attachment by now.
            for ip in record.addresses.iter().map(ipnetwork::IpNetwork::ip) {
                let keys: Vec<_> = spaces.clone().map(|it| keys::address(it, ip)).collect();
                for key in &keys {
                    others.remove(key);
                }
                had.push((record, network, ip, keys));
            }
        }
        let wanted = had.iter().flat_map(|(.., keys)| keys).chain(&others);
        let mut found = BTreeMap::new();
        for pair in self.ranges(wanted.cloned().map(RangeRequest::key))? {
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
            let one = judged(record, network, ip, entries);
            let new = one.filter(|one| !all.contains(one));
            all.extend(new);
        }
        for key in &others {
            if let Some(Some(held)) = found.remove(key)
                && let Some((network, ip)) = keys::parse_address(key)
                && held.rival.is_some()
                && held.involves(self.host)
            {
                all.push(Disputed {
                    network,
                    ip,
                    holders: held.holders(),
                    unlisted: None,
                });
            }
        }
        Ok(all)
    }
}

/// The dispute about an attachment's address, given the entries for it on its segment.
fn judged(
    record: &AttachmentRecord,
    network: &NetworkName,
    ip: IpAddr,
    entries: Vec<AddressRecord>,
) -> Option<Disputed> {
    let mut holders: Vec<AddressRecord> = Vec::new();
    for one in entries.into_iter().flat_map(AddressRecord::holders) {
        let is_lent = one.owner.is_none() && record.reserved.contains(&ip);
        let is_known = one.owner.is_some() && holders.iter().any(|it| it.owner == one.owner);
        holders.extend((!is_lent && !is_known).then_some(one));
    }
    let mut owners = holders.iter().map(|one| one.owner.as_ref());
    let is_listed = owners.any(|owner| owner == Some(&record.owner));
    (!is_listed || holders.len() > 1).then(|| Disputed {
        network: network.clone(),
        ip,
        holders,
        unlisted: (!is_listed).then(|| record.owner.clone()),
    })
}
