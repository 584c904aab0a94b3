//! The changes of the records, as the subscribers of the cache get them.

use std::cell::OnceCell;
use std::net::IpAddr;

use serde::de::DeserializeOwned;

use crate::host::AgentRecord;
use crate::query::may_have_discovery_listing;
use crate::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use crate::service::{ServiceId, ServiceRecord, may_be_service_backend};
use crate::{attachment_list, keys};
use netpipe_base::Result;
use netpipe_spec::NetworkName;

/// As [`netpipe_store::KvCacheEvent`], with typed records.
pub enum RecordCacheEvent<'a> {
    Changed(&'a [u8], &'a RecordChange<'a>),
    /// Any record may have changed.
    Listed,
    Lost,
    Resumed,
}

/// The change of one key.
pub enum RecordChange<'a> {
    OwnAttachment(RecordBeforeAndAfter<'a, AttachmentRecord>),
    /// An attachment of another host.
    OtherAttachment(RecordBeforeAndAfter<'a, AttachmentRecord>),
    Address(NetworkName, IpAddr, RecordBeforeAndAfter<'a, AddressRecord>),
    Network(NetworkName, RecordBeforeAndAfter<'a, NetworkRecord>),
    Service(ServiceId, RecordBeforeAndAfter<'a, ServiceRecord>),
    /// The drain of the host with this name.
    Drain(String, RecordBeforeAndAfter<'a, ()>),
    /// The record of the ports that every host opens.
    FabricPorts,
    Agent(String, RecordBeforeAndAfter<'a, AgentRecord>),
    /// A record of the fabric, such as a host or a token.
    Fabric,
    Other(RecordBeforeAndAfter<'a, ()>),
}

/// A record before and after a change.
pub struct RecordBeforeAndAfter<'a, T> {
    pub before: LazyRecord<'a, T>,
    pub now: LazyRecord<'a, T>,
}

/// A record that may be absent. It is decoded when the first subscriber asks for it, and only then.
pub struct LazyRecord<'a, T> {
    key: &'a [u8],
    pub bytes: Option<&'a [u8]>,
    read: fn(&[u8], &[u8]) -> Result<T>,
    decoded: OnceCell<Option<Box<T>>>,
}

impl<'a> RecordChange<'a> {
    /// The change of a key between two values, as the host `own` sees it.
    pub fn new(own: &str, key: &'a [u8], before: Option<&'a [u8]>, now: Option<&'a [u8]>) -> Self {
        let plain = RecordBeforeAndAfter::new(key, before, now, |_, _| Ok(()));
        if key.starts_with(&keys::one_host_attachments_prefix(own)) {
            Self::OwnAttachment(RecordBeforeAndAfter::for_attachment(key, before, now))
        } else if key.starts_with(&keys::all_attachments_prefix()) {
            Self::OtherAttachment(RecordBeforeAndAfter::for_attachment(key, before, now))
        } else if let Some((network, ip)) = keys::parse_network_and_ip(key) {
            Self::Address(network, ip, plain.with_record_type())
        } else if let Some(name) = keys::parse_network_name(key) {
            Self::Network(name, plain.with_record_type())
        } else if let Some(id) = keys::parse_tenant_and_service_name(key) {
            Self::Service(id, plain.with_record_type())
        } else if let Some(host) = keys::parse_drained_host(key) {
            Self::Drain(host, plain)
        } else if let Some(host) = keys::parse_agent_key_host(key) {
            Self::Agent(host, plain.with_record_type())
        } else if key == keys::fabric_ports_key() {
            Self::FabricPorts
        } else if key.starts_with(&keys::fabric_prefix()) {
            Self::Fabric
        } else {
            Self::Other(plain)
        }
    }
}

impl<'a, T> RecordBeforeAndAfter<'a, T> {
    fn new(
        key: &'a [u8],
        before: Option<&'a [u8]>,
        now: Option<&'a [u8]>,
        read: fn(&[u8], &[u8]) -> Result<T>,
    ) -> Self {
        let [before, now] = [before, now].map(|bytes| LazyRecord {
            key,
            bytes,
            read,
            decoded: OnceCell::new(),
        });
        Self { before, now }
    }

    fn with_record_type<U: DeserializeOwned>(&self) -> RecordBeforeAndAfter<'a, U> {
        RecordBeforeAndAfter::new(self.now.key, self.before.bytes, self.now.bytes, decode)
    }

    /// Before and after the change; none where the record is absent or unreadable.
    pub fn before_and_after(&self) -> [Option<&T>; 2] {
        [self.before.get(), self.now.get()]
    }
}

impl<'a> RecordBeforeAndAfter<'a, AttachmentRecord> {
    pub fn for_attachment(key: &'a [u8], before: Option<&'a [u8]>, now: Option<&'a [u8]>) -> Self {
        Self::new(key, before, now, attachment_list::decode_attachment)
    }

    /// As [`Self::before_and_after`], but only backends. Other attachments are not decoded.
    pub fn backend_before_and_after(&self) -> [Option<&AttachmentRecord>; 2] {
        [self.before.get_if_backend(), self.now.get_if_backend()]
    }
}

impl<T> LazyRecord<'_, T> {
    pub fn exists(&self) -> bool {
        self.bytes.is_some()
    }

    /// None if the record is absent or unreadable.
    pub fn get(&self) -> Option<&T> {
        let read = || (self.read)(self.key, self.bytes?).ok().map(Box::new);
        self.decoded.get_or_init(read).as_deref()
    }
}

impl LazyRecord<'_, AttachmentRecord> {
    pub fn get_if_backend(&self) -> Option<&AttachmentRecord> {
        self.bytes.filter(|it| may_be_service_backend(it))?;
        self.get().filter(|it| it.backend.is_some())
    }

    /// None unless it has a listing. Other attachments are not decoded.
    pub fn get_if_has_listing(&self) -> Option<&AttachmentRecord> {
        self.bytes.filter(|it| may_have_discovery_listing(it))?;
        self.get().filter(|it| it.listing.is_some())
    }
}
