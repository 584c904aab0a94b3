//! The record of a Compose service that has netpipe as its `provider`. Its *claims* name the bridge, network
//! and tunnel that the service uses, and say whether they were created for it.
//!
//! Each reserved address has a record of its own, with a note such as `netpipe:compose h1/shop/net spare`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::keyed_record::{KeyedRecord, decode_and_verify_key};
use crate::record::{AddressRecord, RECORD_VERSION, RecordState, encode};
use crate::reservation::VersionedAddressRecord;
use crate::{Registry, concurrent_change_error, keys};
use netpipe_base::Result;
use netpipe_spec::{
    ComposeName, IfName, NetworkName, NetworkSpec, OWNER_MARK_PREFIX, TunnelEncapParams,
};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Op, Txn};

/// The stored state of one Compose provider service on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeServiceRecord {
    pub version: u32,
    pub host: String,
    pub project: ComposeName,
    pub service: ComposeName,
    /// The service's progress: pending until all of its resources have existed once.
    pub state: RecordState,
    /// Whether the project has been taken down, while other users still need the remaining
    /// resources.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub leaving: bool,
    /// The kernel's ID of the host's boot, within which `host_cookie` is valid.
    pub boot_id: String,
    /// The cookie of the host's network namespace. Zero if unknown.
    #[serde(default)]
    pub host_cookie: u64,
    /// The service's options as written, as sorted `option=value` strings.
    #[serde(rename = "asked", default)]
    pub raw_options: Vec<String>,
    /// The new options that an unfinished `docker compose up` is applying.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub edit: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<BridgeClaim>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub network: Option<NetworkClaim>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tunnel: Option<TunnelClaim>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeClaim {
    pub name: IfName,
    #[serde(default)]
    pub ovs: bool,
    /// Whether the bridge was created for this service.
    #[serde(rename = "made", default)]
    pub created: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkClaim {
    pub name: NetworkName,
    /// The network's settings. A network with this name but other settings does not belong to this
    /// service.
    pub spec: NetworkSpec,
    /// Whether the network was created for this service.
    #[serde(rename = "made", default)]
    pub created: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelClaim {
    pub name: IfName,
    /// Whether the tunnel was created for this service.
    #[serde(rename = "made", default)]
    pub created: bool,
    /// The tunnel's encapsulation, or `None` while unknown. A tunnel with this name but another
    /// encapsulation does not belong to this service.
    #[serde(rename = "wire", skip_serializing_if = "Option::is_none", default)]
    pub encap: Option<TunnelEncapParams>,
}

impl KeyedRecord for ComposeServiceRecord {
    fn key(&self) -> Vec<u8> {
        keys::compose_service_key(&self.host, &self.project, &self.service)
    }
}

impl ComposeServiceRecord {
    /// Returns the record of a service that is coming up, and has no claims yet.
    pub fn new(
        host: &str,
        project: &ComposeName,
        service: &ComposeName,
        raw_options: &[String],
    ) -> Self {
        Self {
            version: RECORD_VERSION,
            host: host.to_owned(),
            project: project.clone(),
            service: service.clone(),
            state: RecordState::Pending,
            leaving: false,
            boot_id: String::new(),
            host_cookie: 0,
            raw_options: raw_options.to_vec(),
            edit: None,
            bridge: None,
            network: None,
            tunnel: None,
        }
    }

    /// Returns whether the service's options, or those of its unfinished edit, include `option=value`.
    pub fn has_recorded_or_pending_option(&self, option: &str) -> bool {
        let mut options = self.raw_options.iter().chain(self.edit.iter().flatten());
        options.any(|recorded| recorded == option)
    }

    /// Returns whether the service is being taken down, or has not yet come up completely.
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

    /// Returns the service's name for messages: `PROJECT/SERVICE`.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.project, self.service)
    }

    /// Builds the reservation note that marks an address as reserved by this service. The note
    /// starts with `netpipe:`, a prefix that users may not use in their own notes.
    pub fn reservation_note(&self, label: Option<&str>) -> String {
        let name = self.qualified_name();
        match label {
            Some(label) => format!("{OWNER_MARK_PREFIX}compose {}/{name} {label}", self.host),
            None => format!("{OWNER_MARK_PREFIX}compose {}/{name}", self.host),
        }
    }

    /// Returns the label under which this service has reserved an address.
    ///
    /// `Some(Some(label))` is a reservation with a label, and `Some(None)` one without. `None`
    /// means that this service did not reserve the address. The answer stays the same while a
    /// container uses the address, because the note remains.
    pub fn reservation_label<'a>(
        &self,
        address_record: &'a AddressRecord,
    ) -> Option<Option<&'a str>> {
        let note = address_record.note.as_deref()?;
        // The service's note without a label is a prefix of its notes with one. Requiring a space
        // after it keeps the service `net` from matching `net2`.
        match note.strip_prefix(&self.reservation_note(None))? {
            "" => Some(None),
            rest => rest.strip_prefix(' ').map(Some),
        }
    }

    fn has_reserved(&self, address_record: &AddressRecord) -> bool {
        self.reservation_label(address_record).is_some()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkScopedIp {
    pub network: NetworkName,
    pub ip: IpAddr,
}

impl NetworkScopedIp {
    pub fn new(network: &NetworkName, ip: IpAddr) -> Self {
        Self { network: network.clone(), ip }
    }

    fn key(&self) -> Vec<u8> {
        keys::address_key(&self.network, self.ip)
    }
}

impl std::fmt::Display for NetworkScopedIp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", self.ip, self.network)
    }
}

type IpsByNetwork<'n> = BTreeMap<&'n NetworkName, Vec<IpAddr>>;

impl Registry<'_> {
    /// Returns the Compose provider services on this host, with a separate error for each
    /// unreadable record.
    pub fn list_compose_records(&self) -> Result<Vec<Result<ComposeServiceRecord>>> {
        let mut pairs = self.kv.get_prefix(&keys::one_host_compose_prefix(self.host))?;
        pairs.retain(|pair| !keys::is_compose_hooks_key(&pair.key));
        Ok(pairs.iter().map(decode_and_verify_key).collect())
    }

    /// Returns the addresses that the service has reserved in `network`, each with its label.
    pub fn list_compose_reserved_addresses(
        &self,
        service: &ComposeServiceRecord,
        network: &NetworkName,
    ) -> Result<Vec<(IpAddr, Option<String>)>> {
        let mut reservations = Vec::new();
        for (_network, ip, address_record) in self.used_addresses(Some(network))? {
            if address_record.is_reservation()
                && let Some(label) = service.reservation_label(&address_record)
            {
                reservations.push((ip, label.map(str::to_owned)));
            }
        }
        Ok(reservations)
    }

    /// Frees an address that the service reserved, and returns the address's record, or `None` if
    /// the service has no such reservation. An address that is in use stays with its attachment,
    /// and is freed when that attachment is detached.
    pub fn free_compose_reservation(
        &self,
        service: &ComposeServiceRecord,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<AddressRecord>> {
        let key = keys::address_key(network, ip);
        let is_own_reservation = |address_record: &AddressRecord| {
            address_record.is_reservation() && service.has_reserved(address_record)
        };
        self.update_address_if(
            &key,
            is_own_reservation,
            VersionedAddressRecord::into_end_reservation_op,
            DiskSyncMode::Now,
        )
    }

    /// In one transaction, replaces the service's record, reserves the addresses in `to_reserve`
    /// with their notes, and frees the addresses in `to_free`. Returns `false` if another process
    /// took one of the addresses first.
    ///
    /// # Errors
    /// Fails if the stored record no longer matches `before`, or if the store fails.
    pub fn commit_compose_record_with_addresses(
        &self,
        before: &ComposeServiceRecord,
        after: &ComposeServiceRecord,
        to_reserve: &[(NetworkScopedIp, String)],
        to_free: &[NetworkScopedIp],
    ) -> Result<bool> {
        let guard = RecordUnchangedCondition::new(before.key(), before)?;
        let mut txn = Txn::unconditional([Op::put(after.key(), encode(after)?)]);
        let new_ips = self.add_address_reservations_to_txn(after, to_reserve, &mut txn)?;
        self.add_reservation_releases_to_txn(after, to_free, &mut txn)?;
        self.add_segment_ips_free_guards_to_txn(new_ips, &mut txn)?;

        if self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Now)? {
            return Ok(true);
        }

        // If the service's record is unchanged, then one of the addresses caused the failure.
        if self.get_record(&before.key())?.as_ref() == Some(before) {
            Ok(false)
        } else {
            Err(concurrent_change_error())
        }
    }

    /// Extends `txn` to reserve each address with its note. An address that `service` has already
    /// reserved gets the new note, and any other address must be free. Returns those other addresses.
    fn add_address_reservations_to_txn<'n>(
        &self,
        service: &ComposeServiceRecord,
        to_reserve: &'n [(NetworkScopedIp, String)],
        txn: &mut Txn,
    ) -> Result<IpsByNetwork<'n>> {
        let mut new_ips = IpsByNetwork::new();
        for (address, note) in to_reserve {
            let key = address.key();
            let own_reservation = self.read_compose_reservation(service, &key)?;
            let reservation = build_ip_reservation_record(note, own_reservation.as_ref());
            txn.success.push(Op::put(key.clone(), encode(&reservation)?));

            if let Some(own_reservation) = own_reservation {
                txn.compares.push(own_reservation.revision_unchanged_txn_guard());
            } else {
                txn.compares.push(Compare::key_missing_txn_guard(key));
                new_ips.entry(&address.network).or_default().push(address.ip);
            }
        }
        Ok(new_ips)
    }

    fn add_reservation_releases_to_txn(
        &self,
        service: &ComposeServiceRecord,
        to_free: &[NetworkScopedIp],
        txn: &mut Txn,
    ) -> Result<()> {
        for address in to_free {
            if let Some(existing) = self.read_compose_reservation(service, &address.key())? {
                txn.compares.push(existing.revision_unchanged_txn_guard());
                txn.success.push(existing.into_end_reservation_op()?);
            }
        }
        Ok(())
    }

    /// Makes `txn` require that `new_ips` are also free in the other networks on the same layer 2
    /// segment.
    fn add_segment_ips_free_guards_to_txn(
        &self,
        new_ips: IpsByNetwork<'_>,
        txn: &mut Txn,
    ) -> Result<()> {
        // A transaction may have just `MAX_TXN_OPS` comparisons, and two are still to come. One
        // guards the service's record. The store client adds the other, so that a request whose
        // response was lost cannot be applied later.
        const COMPARES_ADDED_LATER: usize = 2;

        for (network, ips) in new_ips {
            let spare_compares =
                (MAX_TXN_OPS - COMPARES_ADDED_LATER).saturating_sub(txn.compares.len());
            txn.compares.extend(self.build_ips_unused_txn_guards(
                &self.other_address_spaces_on_same_segment(network)?,
                &ips,
                spare_compares,
            )?);
        }
        Ok(())
    }

    /// Reads the address record at `key`. Returns `None` if it is missing or does not have the
    /// reservation note of `service`.
    fn read_compose_reservation(
        &self,
        service: &ComposeServiceRecord,
        key: &[u8],
    ) -> Result<Option<VersionedAddressRecord>> {
        let stored = self.read_versioned_address(key)?;
        Ok(stored.filter(|address| service.has_reserved(&address.record)))
    }

    pub fn address_record(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Option<AddressRecord>> {
        self.get_decoded(&keys::address_key(network, ip))
    }
}

/// Builds the record of a reserved address. An existing reservation gets the new note, and stays
/// with the attachment that uses it, if any.
fn build_ip_reservation_record(
    note: &str,
    existing: Option<&VersionedAddressRecord>,
) -> AddressRecord {
    let address_record = AddressRecord::new_reservation(Some(note.to_owned()));
    match existing.and_then(|existing| existing.record.owner.as_ref()) {
        Some(owner) => address_record.with_attachment_using_reservation(owner),
        None => address_record,
    }
}
