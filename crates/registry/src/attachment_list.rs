//! Reading many attachments, of which some may not be readable: one odd record must not
//! hide the others.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Mutex, OnceLock};

use crate::port::NicPortRecord;
use crate::record::{AttachmentId, AttachmentRecord, decode};
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_spec::Target;
use netpipe_store::{KeyValue, RangeRequest};

/// The attachments by their stored text, so no entry is ever stale.
static DECODE_CACHE: OnceLock<Mutex<BTreeMap<Vec<u8>, AttachmentRecord>>> = OnceLock::new();

/// Has this process decode each attachment only once. Nothing is freed, so servers must not call it.
pub fn enable_decode_cache() {
    DECODE_CACHE.get_or_init(Mutex::default);
}

/// The attachments in a range of keys.
#[derive(Debug, Default)]
pub struct AttachmentList {
    pub records: Vec<AttachmentRecord>,
    pub broken: Vec<UnreadableAttachment>,
}

/// An attachment's key with a value that is no record of it, or a newer program's.
#[derive(Debug)]
pub struct UnreadableAttachment {
    pub key: String,
    pub owner: Option<AttachmentId>,
    pub error: Error,
}

impl std::fmt::Display for UnreadableAttachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.error)?;
        let mut hints = self.error.hints().iter();
        hints.try_for_each(|hint| write!(f, "; {hint}"))
    }
}

impl AttachmentList {
    pub(super) fn from_key_values(pairs: &[KeyValue]) -> Self {
        let mut found = Self::default();
        for pair in pairs {
            match decode_attachment(&pair.key, &pair.value) {
                Ok(record) => found.records.push(record),
                Err(error) => found.broken.push(UnreadableAttachment {
                    key: String::from_utf8_lossy(&pair.key).into_owned(),
                    owner: keys::parse_attachment_id(&pair.key),
                    error,
                }),
            }
        }
        found
    }
}

/// The attachment that a key and its value stand for.
pub fn decode_attachment(key: &[u8], value: &[u8]) -> Result<AttachmentRecord> {
    let record = match DECODE_CACHE.get().map(lock_ignoring_poison).as_mut() {
        Some(all) => match all.entry(value.into()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(decode(key, value)?).clone(),
        },
        None => decode(key, value)?,
    };
    if keys::attachment_key(&record.owner) == key {
        Ok(record)
    } else {
        // Later changes of a record use its own key.
        Err(Error::failed(format!(
            "the record `{}` is of another attachment, `{}`",
            netpipe_spec::escape_and_truncate(&String::from_utf8_lossy(key)),
            record.owner
        ))
        .with_hint("something else wrote it; delete it if nothing needs it"))
    }
}

impl Registry<'_> {
    pub fn attachments(&self) -> Result<AttachmentList> {
        let pairs = self
            .kv
            .get_prefix(&keys::one_host_attachments_prefix(self.host))?;
        Ok(AttachmentList::from_key_values(&pairs))
    }

    /// The attachments of all other hosts.
    pub fn remote_attachments(&self) -> Result<AttachmentList> {
        let own = keys::one_host_attachments_prefix(self.host);
        let mut pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        pairs.retain(|pair| !pair.key.starts_with(&own));
        Ok(AttachmentList::from_key_values(&pairs))
    }

    /// The attachments of one target of this host, those that cannot be read included.
    pub fn attachment_list_of_target(&self, target: &Target) -> Result<AttachmentList> {
        let pairs = self
            .kv
            .get_prefix(&keys::target_attachments_prefix(self.host, target))?;
        Ok(AttachmentList::from_key_values(&pairs))
    }

    pub fn target_has_attachments(&self, target: &Target) -> Result<bool> {
        let request = RangeRequest::for_prefix(keys::target_attachments_prefix(self.host, target))
            .with_limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct AllHostsAttachmentsTunnelsPorts {
    pub attachments: AttachmentList,
    pub tunnels: Vec<TunnelRecord>,
    pub ports: Vec<NicPortRecord>,
    pub broken: Vec<String>,
}

fn keep_readable_and_collect_errors<T>(all: Vec<Result<T>>, broken: &mut Vec<String>) -> Vec<T> {
    let noted = |one: Result<T>| one.map_err(|error| broken.push(error.to_string())).ok();
    all.into_iter().filter_map(noted).collect()
}

impl Registry<'_> {
    pub fn read_all_hosts_records(&self) -> Result<AllHostsAttachmentsTunnelsPorts> {
        let mut broken = Vec::new();
        Ok(AllHostsAttachmentsTunnelsPorts {
            attachments: AttachmentList::from_key_values(
                &self.kv.get_prefix(&keys::all_attachments_prefix())?,
            ),
            tunnels: keep_readable_and_collect_errors(
                self.list_records(&keys::every_host_tunnels_prefix())?,
                &mut broken,
            ),
            ports: keep_readable_and_collect_errors(
                self.list_records(&keys::all_nic_ports_prefix())?,
                &mut broken,
            ),
            broken,
        })
    }
}
