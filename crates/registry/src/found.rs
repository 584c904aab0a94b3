//! Reading many attachments, of which some may not be readable: one odd record must not
//! hide the others.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Mutex, OnceLock};

use crate::port::PortRecord;
use crate::record::{AttachmentRecord, Owner, decode};
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::{Error, Result, locked};
use netpipe_spec::Target;
use netpipe_store::{KeyValue, RangeRequest};

/// The attachments by their stored text, so no entry is ever stale.
static DECODED: OnceLock<Mutex<BTreeMap<Vec<u8>, AttachmentRecord>>> = OnceLock::new();

/// Has this process decode each attachment only once. Nothing is freed, so servers must not call it.
pub fn cache_decoding() {
    DECODED.get_or_init(Mutex::default);
}

/// The attachments in a range of keys.
#[derive(Debug, Default)]
pub struct AttachmentList {
    pub records: Vec<AttachmentRecord>,
    pub broken: Vec<Broken>,
}

/// An attachment's key with a value that is no record of it, or a newer program's.
#[derive(Debug)]
pub struct Broken {
    pub key: String,
    pub owner: Option<Owner>,
    pub error: Error,
}

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.error)?;
        let mut hints = self.error.hints().iter();
        hints.try_for_each(|hint| write!(f, "; {hint}"))
    }
}

impl AttachmentList {
    pub(super) fn of(pairs: &[KeyValue]) -> Self {
        let mut found = Self::default();
        for pair in pairs {
            match read(&pair.key, &pair.value) {
                Ok(record) => found.records.push(record),
                Err(error) => found.broken.push(Broken {
                    key: String::from_utf8_lossy(&pair.key).into_owned(),
                    owner: keys::parse_attachment(&pair.key),
                    error,
                }),
            }
        }
        found
    }
}

/// The attachment that a key and its value stand for.
pub fn read(key: &[u8], value: &[u8]) -> Result<AttachmentRecord> {
    let record = match DECODED.get().map(locked).as_mut() {
        Some(all) => match all.entry(value.into()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(decode(key, value)?).clone(),
        },
        None => decode(key, value)?,
    };
    match keys::attachment(&record.owner) == key {
        true => Ok(record),
        // Later changes of a record use its own key.
        false => Err(Error::failed(format!(
            "the record `{}` is of another attachment, `{}`",
            netpipe_spec::shown(&String::from_utf8_lossy(key)),
            record.owner
        ))
        .hint("something else wrote it; delete it if nothing needs it")),
    }
}

impl Registry<'_> {
    pub fn attachments(&self) -> Result<AttachmentList> {
        let pairs = self.kv.prefix(&keys::attachments(self.host))?;
        Ok(AttachmentList::of(&pairs))
    }

    /// The attachments of all other hosts.
    pub fn attachments_elsewhere(&self) -> Result<AttachmentList> {
        let own = keys::attachments(self.host);
        let mut pairs = self.kv.prefix(&keys::all_attachments())?;
        pairs.retain(|pair| !pair.key.starts_with(&own));
        Ok(AttachmentList::of(&pairs))
    }

    /// The attachments of one target of this host, those that cannot be read included.
    pub fn all_of_target(&self, target: &Target) -> Result<AttachmentList> {
        let pairs = self.kv.prefix(&keys::of_target(self.host, target))?;
        Ok(AttachmentList::of(&pairs))
    }

    pub fn knows(&self, target: &Target) -> Result<bool> {
        let request = RangeRequest::prefix(keys::of_target(self.host, target)).limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct Everything {
    pub attachments: AttachmentList,
    pub tunnels: Vec<TunnelRecord>,
    pub ports: Vec<PortRecord>,
    pub broken: Vec<String>,
}

fn readable<T>(all: Vec<Result<T>>, broken: &mut Vec<String>) -> Vec<T> {
    let noted = |one: Result<T>| one.map_err(|error| broken.push(error.to_string())).ok();
    all.into_iter().filter_map(noted).collect()
}

impl Registry<'_> {
    pub fn everything(&self) -> Result<Everything> {
        let mut broken = Vec::new();
        Ok(Everything {
            attachments: AttachmentList::of(&self.kv.prefix(&keys::all_attachments())?),
            tunnels: readable(self.singles(&keys::all_tunnels())?, &mut broken),
            ports: readable(self.singles(&keys::all_ports())?, &mut broken),
            broken,
        })
    }
}
