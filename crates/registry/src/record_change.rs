//! Turns a changed key of the agent's cache into a typed event.
//!
//! Most subscribers ignore most changes, so the old and new values stay raw JSON until one of them
//! asks, and are then decoded once for all.

use std::cell::OnceCell;
use std::net::IpAddr;

use serde::de::DeserializeOwned;

use crate::host::AgentRecord;
use crate::query::raw_json_may_have_discovery_listing;
use crate::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use crate::service::{ServiceId, ServiceRecord, raw_json_may_be_service_backend};
use crate::{attachment_list, keys};
use netpipe_base::Result;
use netpipe_spec::NetworkName;

/// A cache event like [`netpipe_store::KvCacheEvent`], but with typed records.
pub enum RecordCacheEvent<'a> {
    Changed(&'a [u8], &'a RecordChange<'a>),
    /// The cache was reloaded, so any record may have changed.
    Listed,
    /// The connection to the store was lost, so the cache may become outdated.
    Lost,
    /// The connection to the store is back.
    Resumed,
}

pub enum RecordChange<'a> {
    OwnAttachment(RecordTransition<'a, AttachmentRecord>),
    OtherAttachment(RecordTransition<'a, AttachmentRecord>),
    Address(NetworkName, IpAddr, RecordTransition<'a, AddressRecord>),
    Network(NetworkName, RecordTransition<'a, NetworkRecord>),
    Service(ServiceId, RecordTransition<'a, ServiceRecord>),
    /// The drain record of the named host, which stops new connections to that host's backends.
    Drain(String, RecordTransition<'a, ()>),
    /// The record of the ports that are published on every host.
    FabricPorts,
    /// The record of the named host's running agent.
    Agent(String, RecordTransition<'a, AgentRecord>),
    /// A record of the fabric, such as its settings or a host's enrolment.
    Fabric,
    Other(RecordTransition<'a, ()>),
}

pub struct RecordTransition<'a, T> {
    pub before: LazyRecord<'a, T>,
    pub now: LazyRecord<'a, T>,
}

/// A record that may be absent, and that is decoded only when a subscriber first reads it.
pub struct LazyRecord<'a, T> {
    key: &'a [u8],
    pub bytes: Option<&'a [u8]>,
    decode: fn(&[u8], &[u8]) -> Result<T>,
    decoded: OnceCell<Option<Box<T>>>,
}

impl<'a> RecordChange<'a> {
    pub fn new(
        own_host: &str,
        key: &'a [u8],
        before: Option<&'a [u8]>,
        now: Option<&'a [u8]>,
    ) -> Self {
        // The raw values, with a decoder that does nothing. `with_other_decoded_record_type` adds a real decoder.
        let untyped = RecordTransition::new(key, before, now, |_, _| Ok(()));

        if key.starts_with(&keys::one_host_attachments_prefix(own_host)) {
            Self::OwnAttachment(RecordTransition::for_attachment(key, before, now))
        } else if key.starts_with(&keys::all_attachments_prefix()) {
            Self::OtherAttachment(RecordTransition::for_attachment(key, before, now))
        } else if let Some((network, ip)) = keys::parse_network_and_ip(key) {
            Self::Address(network, ip, untyped.with_other_decoded_record_type())
        } else if let Some(name) = keys::parse_network_name(key) {
            Self::Network(name, untyped.with_other_decoded_record_type())
        } else if let Some(id) = keys::parse_tenant_and_service_name(key) {
            Self::Service(id, untyped.with_other_decoded_record_type())
        } else if let Some(host) = keys::parse_drained_host(key) {
            Self::Drain(host, untyped)
        } else if let Some(host) = keys::parse_agent_key_host(key) {
            Self::Agent(host, untyped.with_other_decoded_record_type())
        } else if key == keys::fabric_ports_key() {
            Self::FabricPorts
        } else if key.starts_with(&keys::fabric_prefix()) {
            Self::Fabric
        } else {
            Self::Other(untyped)
        }
    }
}

impl<'a, T> RecordTransition<'a, T> {
    fn new(
        key: &'a [u8],
        before: Option<&'a [u8]>,
        now: Option<&'a [u8]>,
        decode_record: fn(&[u8], &[u8]) -> Result<T>,
    ) -> Self {
        let [before, now] = [before, now].map(|bytes| LazyRecord {
            key,
            bytes,
            decode: decode_record,
            decoded: OnceCell::new(),
        });
        Self { before, now }
    }

    fn with_other_decoded_record_type<U: DeserializeOwned>(&self) -> RecordTransition<'a, U> {
        RecordTransition::new(self.now.key, self.before.bytes, self.now.bytes, decode)
    }

    /// Returns the record before and after the change, with `None` where it is absent or
    /// unreadable.
    pub fn before_and_after(&self) -> [Option<&T>; 2] {
        [self.before.get(), self.now.get()]
    }
}

impl<'a> RecordTransition<'a, AttachmentRecord> {
    pub fn for_attachment(key: &'a [u8], before: Option<&'a [u8]>, now: Option<&'a [u8]>) -> Self {
        Self::new(key, before, now, attachment_list::decode_attachment)
    }

    /// Returns the record before and after the change, like [`Self::before_and_after`], but only
    /// where it is a service backend. Most other attachments are not decoded.
    pub fn backend_before_and_after(&self) -> [Option<&AttachmentRecord>; 2] {
        [self.before.attachment_if_service_backend(), self.now.attachment_if_service_backend()]
    }
}

impl<T> LazyRecord<'_, T> {
    pub fn exists(&self) -> bool {
        self.bytes.is_some()
    }

    /// Returns the decoded record, or `None` if it is absent or unreadable.
    pub fn get(&self) -> Option<&T> {
        let decode_record = || (self.decode)(self.key, self.bytes?).ok().map(Box::new);
        self.decoded.get_or_init(decode_record).as_deref()
    }
}

impl LazyRecord<'_, AttachmentRecord> {
    pub fn attachment_if_service_backend(&self) -> Option<&AttachmentRecord> {
        if !self.bytes.is_some_and(raw_json_may_be_service_backend) {
            return None;
        }
        self.get().filter(|record| record.backend.is_some())
    }

    /// Returns the attachment if it has a discovery listing. Most other attachments are not
    /// decoded.
    pub fn attachment_if_listed_in_discovery(&self) -> Option<&AttachmentRecord> {
        if !self.bytes.is_some_and(raw_json_may_have_discovery_listing) {
            return None;
        }
        self.get().filter(|record| record.listing.is_some())
    }
}
