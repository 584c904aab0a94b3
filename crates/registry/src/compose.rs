//! Records of the objects created for projects of Compose.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::keyed_record::KeyedRecord;
use crate::record::{AddressRecord, RecordState, encode};
use crate::reservation::VersionedAddressRecord;
use crate::{Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_spec::{
    ComposeName, IfName, NetworkName, NetworkSpec, OWNER_MARK_PREFIX, TunnelEncapParams,
};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Op, Txn};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeClaim {
    pub name: IfName,
    #[serde(default)]
    pub ovs: bool,
    #[serde(default)]
    pub made: bool,
    /// Its index on the host, which no other link of this boot has; zero while it is not known.
    #[serde(default)]
    pub index: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkClaim {
    pub name: NetworkName,
    /// Its properties: a network with others belongs to somebody else.
    pub spec: NetworkSpec,
    #[serde(default)]
    pub made: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelClaim {
    pub name: IfName,
    #[serde(default)]
    pub made: bool,
    /// Its encapsulation: a tunnel with another one belongs to somebody else. None while it is not
    /// known.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    #[serde(rename = "wire")]
    pub encap: Option<TunnelEncapParams>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeServiceRecord {
    pub version: u32,
    pub host: String,
    pub project: ComposeName,
    pub service: ComposeName,
    /// How far it has come: pending until all of it was there once.
    pub state: RecordState,
    /// Whether its project is down, and what is left is in use by others.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub leaving: bool,
    pub boot_id: String,
    /// The cookie of the host's namespace; zero if not known.
    #[serde(default)]
    pub host_cookie: u64,
    #[serde(default)]
    pub asked: Vec<String>,
    /// The options that an unfinished `up` is changing it to.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub edit: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<BridgeClaim>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub network: Option<NetworkClaim>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tunnel: Option<TunnelClaim>,
}

impl KeyedRecord for ComposeServiceRecord {
    fn key(&self) -> Vec<u8> {
        keys::compose_service_key(&self.host, &self.project, &self.service)
    }
}

impl ComposeServiceRecord {
    /// Whether the service is down, or not yet up.
    pub fn is_unfinished(&self) -> bool {
        self.leaving || self.state == RecordState::Pending
    }

    pub fn state_label(&self) -> &'static str {
        match self.state {
            _ if self.leaving => "leaving",
            RecordState::Pending => "pending",
            RecordState::Active => "active",
        }
    }

    /// The service as people name it: `PROJECT/SERVICE`.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.project, self.service)
    }

    /// The note on a service's reserved address, which names the service. No other note may start
    /// with netpipe's mark.
    pub fn reservation_note(&self, label: Option<&str>) -> String {
        let name = self.qualified_name();
        match label {
            Some(label) => format!("{OWNER_MARK_PREFIX}compose {}/{name} {label}", self.host),
            None => format!("{OWNER_MARK_PREFIX}compose {}/{name}", self.host),
        }
    }

    /// The label in such a note; none if the address is another's. An address that was left to an
    /// attachment still has the note.
    pub fn reservation_label<'a>(&self, held: &'a AddressRecord) -> Option<Option<&'a str>> {
        let note = held.note.as_deref()?;
        match note.strip_prefix(&self.reservation_note(None))? {
            "" => Some(None),
            rest => rest.strip_prefix(' ').map(Some),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkAndIp {
    pub network: NetworkName,
    pub ip: IpAddr,
}

impl NetworkAndIp {
    pub fn new(network: &NetworkName, ip: IpAddr) -> Self {
        Self {
            network: network.clone(),
            ip,
        }
    }

    fn key(&self) -> Vec<u8> {
        keys::address_key(&self.network, self.ip)
    }
}

impl std::fmt::Display for NetworkAndIp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", self.ip, self.network)
    }
}

impl Registry<'_> {
    /// The services of projects on this host; each unreadable record is an error of its own.
    pub fn list_compose_records(&self) -> Result<Vec<Result<ComposeServiceRecord>>> {
        let mut services =
            self.list_records::<ComposeServiceRecord>(&keys::one_host_compose_prefix(self.host))?;
        services.retain(|record| {
            !record
                .as_ref()
                .is_ok_and(|it| it.service.as_str() == keys::COMPOSE_HOOKS_KEY_PART)
        });
        Ok(services)
    }

    pub fn compose_reservations(
        &self,
        record: &ComposeServiceRecord,
        network: &NetworkName,
    ) -> Result<Vec<(IpAddr, Option<String>)>> {
        let taken = self.used_addresses(Some(network))?;
        let reservation = taken.iter().filter(|(_, _, held)| held.is_reservation());
        let own = reservation.filter_map(|(_, ip, held)| {
            let label = record.reservation_label(held)?;
            Some((*ip, label.map(Into::into)))
        });
        Ok(own.collect())
    }

    /// Frees a service's reserved address, and returns its record. One that is in use is left to
    /// its attachment, and freed with it.
    pub fn free_compose_reservation(
        &self,
        record: &ComposeServiceRecord,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<AddressRecord>> {
        let key = keys::address_key(network, ip);
        let own = |held: &AddressRecord| {
            held.is_reservation() && record.reservation_label(held).is_some()
        };
        self.update_address_if(
            &key,
            own,
            VersionedAddressRecord::into_end_reservation_op,
            DiskSyncMode::Now,
        )
    }

    /// Replaces a record, reserves the `new` addresses with their notes and frees others, in one
    /// transaction. Returns false if another process took one of them first.
    ///
    /// # Errors
    /// If the record is not as the caller saw it, or the store fails.
    pub fn commit_compose_record(
        &self,
        before: &ComposeServiceRecord,
        after: &ComposeServiceRecord,
        new: &[(NetworkAndIp, String)],
        free: &[NetworkAndIp],
    ) -> Result<bool> {
        let read = RecordGuard::new(before.key(), before)?;
        let mut compares = Vec::new();
        let mut fresh = BTreeMap::<_, Vec<_>>::new();
        let mut ops = vec![Op::put(after.key(), encode(after)?)];
        for (address, note) in new {
            let key = address.key();
            let seen = self.read_compose_reservation(after, &key)?;
            ops.push(Op::put(
                key.clone(),
                encode(&build_ip_reservation_record(note, seen.as_ref()))?,
            ));
            compares.push(match seen {
                Some(seen) => seen.unchanged_guard(),
                None => {
                    fresh.entry(&address.network).or_default().push(address.ip);
                    Compare::key_missing(key)
                }
            });
        }
        for address in free {
            if let Some(seen) = self.read_compose_reservation(after, &address.key())? {
                compares.push(seen.unchanged_guard());
                ops.push(seen.into_end_reservation_op()?);
            }
        }
        for (network, ips) in fresh {
            // Leaves room for the condition that bars a change without an answer.
            let room = (MAX_TXN_OPS - 2).saturating_sub(compares.len());
            compares.extend(self.build_absence_guards(
                &self.sibling_address_spaces(network)?,
                &ips,
                room,
            )?);
        }
        if self.commit_if_unchanged(&[read], Txn::when(compares).then(ops), DiskSyncMode::Now)? {
            return Ok(true);
        }
        if self.get_record(&before.key())?.as_ref() == Some(before) {
            Ok(false)
        } else {
            Err(concurrent_change_error())
        }
    }

    fn read_compose_reservation(
        &self,
        record: &ComposeServiceRecord,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        let seen = self.read_versioned_address(key)?;
        Ok(seen.filter(|seen| record.reservation_label(&seen.held).is_some()))
    }

    pub fn address_record(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<AddressRecord>> {
        self.get_decoded(&keys::address_key(network, ip))
    }
}

/// The record of a reserved address. An existing reservation gets the new note and keeps its owner.
fn build_ip_reservation_record(note: &str, seen: Option<&VersionedAddressRecord>) -> AddressRecord {
    let held = AddressRecord::new_reservation(Some(note.to_owned()));
    match seen.and_then(|seen| seen.held.owner.as_ref()) {
        Some(owner) => held.with_borrower(owner),
        None => held,
    }
}
