//! Lists attachment records.
//!
//! A record can be unreadable, for example because a newer netpipe wrote it. Failing the whole list
//! would hide all others, and skipping it would make its interface look abandoned. So an
//! `AttachmentList` has both the readable records and the errors.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Mutex, OnceLock};

use crate::port::NicPortRecord;
use crate::record::{AttachmentId, AttachmentRecord, decode};
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_spec::Target;
use netpipe_store::{KeyValue, RangeRequest};

#[derive(Debug, Default)]
pub struct AttachmentList {
    pub records: Vec<AttachmentRecord>,
    pub unreadable: Vec<UnreadableAttachment>,
}

/// An attachment key whose value is not a valid record for that key, or was written by a newer
/// netpipe.
#[derive(Debug)]
pub struct UnreadableAttachment {
    pub key: String,
    /// The attachment that the key names. `None` if the key is malformed too.
    pub owner: Option<AttachmentId>,
    pub error: Error,
}

impl std::fmt::Display for UnreadableAttachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.error)?;
        for hint in self.error.hints() {
            write!(f, "; {hint}")?;
        }
        Ok(())
    }
}

impl AttachmentList {
    pub(super) fn from_key_values(pairs: &[KeyValue]) -> Self {
        let mut list = Self::default();
        for pair in pairs {
            match decode_attachment(&pair.key, &pair.value) {
                Ok(record) => list.records.push(record),
                Err(error) => list.unreadable.push(UnreadableAttachment {
                    key: String::from_utf8_lossy(&pair.key).into_owned(),
                    owner: keys::parse_attachment_id(&pair.key),
                    error,
                }),
            }
        }
        list
    }
}

impl Registry<'_> {
    pub fn attachments(&self) -> Result<AttachmentList> {
        let pairs = self.kv.get_prefix(&keys::one_host_attachments_prefix(self.host))?;
        Ok(AttachmentList::from_key_values(&pairs))
    }

    pub fn remote_attachments(&self) -> Result<AttachmentList> {
        let local_prefix = keys::one_host_attachments_prefix(self.host);
        let mut pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        pairs.retain(|pair| !pair.key.starts_with(&local_prefix));
        Ok(AttachmentList::from_key_values(&pairs))
    }

    /// Returns the attachments of one target on this host, listing unreadable records separately.
    pub fn attachment_list_of_target(&self, target: &Target) -> Result<AttachmentList> {
        let pairs = self.kv.get_prefix(&keys::target_attachments_prefix(self.host, target))?;
        Ok(AttachmentList::from_key_values(&pairs))
    }

    pub fn target_has_attachments(&self, target: &Target) -> Result<bool> {
        let request = RangeRequest::for_prefix(keys::target_attachments_prefix(self.host, target))
            .with_limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct AllHostsLinkRecords {
    pub attachments: AttachmentList,
    pub tunnels: Vec<TunnelRecord>,
    pub ports: Vec<NicPortRecord>,
    /// The error messages for unreadable tunnel and port records. `attachments` has its own list.
    pub unreadable: Vec<String>,
}

impl Registry<'_> {
    pub fn read_all_hosts_records(&self) -> Result<AllHostsLinkRecords> {
        let attachments = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        let tunnels = self.list_records(&keys::every_host_tunnels_prefix())?;
        let ports = self.list_records(&keys::all_nic_ports_prefix())?;

        let mut unreadable = Vec::new();
        Ok(AllHostsLinkRecords {
            attachments: AttachmentList::from_key_values(&attachments),
            tunnels: keep_readable_and_collect_errors(tunnels, &mut unreadable),
            ports: keep_readable_and_collect_errors(ports, &mut unreadable),
            unreadable,
        })
    }
}

fn keep_readable_and_collect_errors<T>(
    results: Vec<Result<T>>,
    errors: &mut Vec<String>,
) -> Vec<T> {
    let mut readable = Vec::new();
    for result in results {
        match result {
            Ok(record) => readable.push(record),
            Err(error) => errors.push(error.to_string()),
        }
    }
    readable
}

/// Decodes an attachment record, and checks that the record belongs under `key`.
pub fn decode_attachment(key: &[u8], value: &[u8]) -> Result<AttachmentRecord> {
    let record = decode_through_cache(key, value)?;
    if keys::attachment_key(&record.owner) == key {
        Ok(record)
    } else {
        // Reject a misplaced record: later updates would be written to the key that the record
        // names, not to this key.
        Err(Error::failed(format!(
            "the record `{}` belongs to another attachment, `{}`",
            netpipe_spec::escape_and_truncate(&String::from_utf8_lossy(key)),
            record.owner
        ))
        .with_hint("another program wrote it; delete it if nothing needs it"))
    }
}

fn decode_through_cache(key: &[u8], value: &[u8]) -> Result<AttachmentRecord> {
    let Some(cache) = DECODE_CACHE.get() else {
        return decode(key, value);
    };

    let mut cache = lock_ignoring_poison(cache);
    match cache.entry(value.into()) {
        Entry::Occupied(cached) => Ok(cached.get().clone()),
        Entry::Vacant(vacant) => Ok(vacant.insert(decode(key, value)?).clone()),
    }
}

/// Decoded attachment records, keyed by their stored bytes, so that an entry can never be stale.
static DECODE_CACHE: OnceLock<Mutex<BTreeMap<Vec<u8>, AttachmentRecord>>> = OnceLock::new();

/// Makes this process decode each distinct valid attachment record only once. The cache never
/// shrinks, so long-running servers must not call this function.
pub fn enable_decode_cache() {
    DECODE_CACHE.get_or_init(Mutex::default);
}
