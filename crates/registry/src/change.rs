//! The changes of the records, as the subscribers of the cache get them.

use std::cell::OnceCell;
use std::net::IpAddr;

use serde::de::DeserializeOwned;

use crate::host::AgentRecord;
use crate::query::may_have_listing;
use crate::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use crate::service::{ServiceId, ServiceRecord, may_be_backend};
use crate::{found, keys};
use netpipe_base::Result;
use netpipe_spec::NetworkName;

/// As [`netpipe_store::Change`], with typed records.
pub enum CacheEvent<'a> {
    Changed(&'a [u8], &'a RecordChange<'a>),
    /// Any record may have changed.
    Listed,
    Lost,
    Resumed,
}

/// The change of one key.
pub enum RecordChange<'a> {
    OwnAttachment(Versions<'a, AttachmentRecord>),
    /// An attachment of another host.
    OtherAttachment(Versions<'a, AttachmentRecord>),
    Address(NetworkName, IpAddr, Versions<'a, AddressRecord>),
    Network(NetworkName, Versions<'a, NetworkRecord>),
    Service(ServiceId, Versions<'a, ServiceRecord>),
    /// The drain of the host with this name.
    Drain(String, Versions<'a, ()>),
    /// The record of the ports that every host opens.
    FabricPorts,
    Agent(String, Versions<'a, AgentRecord>),
    /// A record of the fabric, such as a host or a token.
    Fabric,
    Other(Versions<'a, ()>),
}

/// A record before and after a change.
pub struct Versions<'a, T> {
    pub before: Version<'a, T>,
    pub now: Version<'a, T>,
}

/// A record that may be absent. It is decoded when the first subscriber asks for it, and only then.
pub struct Version<'a, T> {
    key: &'a [u8],
    pub bytes: Option<&'a [u8]>,
    read: fn(&[u8], &[u8]) -> Result<T>,
    decoded: OnceCell<Option<Box<T>>>,
}

impl<'a> RecordChange<'a> {
    /// The change of a key between two values, as the host `own` sees it.
    pub fn new(own: &str, key: &'a [u8], before: Option<&'a [u8]>, now: Option<&'a [u8]>) -> Self {
        let plain = Versions::new(key, before, now, |_, _| Ok(()));
        if key.starts_with(&keys::attachments(own)) {
            Self::OwnAttachment(Versions::of_attachment(key, before, now))
        } else if key.starts_with(&keys::all_attachments()) {
            Self::OtherAttachment(Versions::of_attachment(key, before, now))
        } else if let Some((network, ip)) = keys::parse_address(key) {
            Self::Address(network, ip, plain.typed())
        } else if let Some(name) = keys::parse_network(key) {
            Self::Network(name, plain.typed())
        } else if let Some(id) = keys::parse_service(key) {
            Self::Service(id, plain.typed())
        } else if let Some(host) = keys::parse_drain(key) {
            Self::Drain(host, plain)
        } else if let Some(host) = keys::parse_agent(key) {
            Self::Agent(host, plain.typed())
        } else if key == keys::fabric_ports() {
            Self::FabricPorts
        } else if key.starts_with(&keys::of_fabric()) {
            Self::Fabric
        } else {
            Self::Other(plain)
        }
    }
}

impl<'a, T> Versions<'a, T> {
    fn new(
        key: &'a [u8],
        before: Option<&'a [u8]>,
        now: Option<&'a [u8]>,
        read: fn(&[u8], &[u8]) -> Result<T>,
    ) -> Self {
        let [before, now] = [before, now].map(|bytes| Version {
            key,
            bytes,
            read,
            decoded: OnceCell::new(),
        });
        Self { before, now }
    }

    fn typed<U: DeserializeOwned>(&self) -> Versions<'a, U> {
        Versions::new(self.now.key, self.before.bytes, self.now.bytes, decode)
    }

    /// Before and after the change; none where the record is absent or unreadable.
    pub fn both(&self) -> [Option<&T>; 2] {
        [self.before.get(), self.now.get()]
    }
}

impl<'a> Versions<'a, AttachmentRecord> {
    pub fn of_attachment(key: &'a [u8], before: Option<&'a [u8]>, now: Option<&'a [u8]>) -> Self {
        Self::new(key, before, now, found::read)
    }

    /// As [`Self::both`], but only backends. Other attachments are not decoded.
    pub fn backends(&self) -> [Option<&AttachmentRecord>; 2] {
        [self.before.backend(), self.now.backend()]
    }
}

impl<T> Version<'_, T> {
    pub fn exists(&self) -> bool {
        self.bytes.is_some()
    }

    /// None if the record is absent or unreadable.
    pub fn get(&self) -> Option<&T> {
        let read = || (self.read)(self.key, self.bytes?).ok().map(Box::new);
        self.decoded.get_or_init(read).as_deref()
    }
}

impl Version<'_, AttachmentRecord> {
    pub fn backend(&self) -> Option<&AttachmentRecord> {
        self.bytes.filter(|it| may_be_backend(it))?;
        self.get().filter(|it| it.backend.is_some())
    }

    /// None unless it has a listing. Other attachments are not decoded.
    pub fn listed(&self) -> Option<&AttachmentRecord> {
        self.bytes.filter(|it| may_have_listing(it))?;
        self.get().filter(|it| it.listing.is_some())
    }
}
