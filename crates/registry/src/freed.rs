//! The addresses of tenants that were freed, as long as a host of the fabric may still know their previous holders.
//!
//! Such a record is written when the holder's record is gone or with it, so a host that has applied the record's revision has
//! forgotten the holder. An agent deletes it once all hosts have.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_store::{Op, Revision, Txn};

/// The length of the id that Docker gives a container as one of its names. A recreated container has another.
const SHORT_ID: usize = 12;

/// With more names, the holders count as unknown.
const MOST_NAMES: usize = 64;

/// The holders that an address has had since all hosts knew of it. Without a host and names, they are not known or
/// were on several hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freed {
    version: u32,
    pub host: String,
    names: BTreeSet<String>,
}

impl Freed {
    pub fn of(record: &AttachmentRecord) -> Self {
        let mut names = record.names();
        names.retain(|name| {
            name.len() != SHORT_ID || !name.bytes().all(|it| it.is_ascii_hexdigit())
        });
        Self {
            version: VERSION,
            host: record.owner.host.clone(),
            names,
        }
    }

    /// Whether an attachment has every right that the previous holder had, as a restarted container has.
    pub fn is_back_as(&self, record: &AttachmentRecord) -> bool {
        self.host == record.owner.host
            && !self.names.is_empty()
            && self.names.is_subset(&record.names())
    }
}

impl Registry<'_> {
    /// Has releases note the freed addresses, which only a fabric needs.
    #[must_use]
    pub fn noting_freed(self, notes_freed: bool) -> Self {
        Self {
            notes_freed,
            ..self
        }
    }

    /// The previous holder of an address, and the revision at which it left.
    pub fn freed(&self, tenant: &TenantName, ip: IpAddr) -> Result<Option<(Freed, Revision)>> {
        let pair = self.kv.get(&keys::freed(tenant, ip))?;
        Ok(pair.map(|it| {
            (
                decode(&it.key, &it.value).unwrap_or_default(),
                it.mod_revision,
            )
        }))
    }

    fn note_freed(&self, tenant: &TenantName, ip: IpAddr, holder: Option<Freed>) -> Result<Op> {
        let earlier = self.freed(tenant, ip)?;
        let holder = holder.and_then(|mut now| {
            let earlier = earlier.map_or_else(|| now.clone(), |it| it.0);
            now.names.extend(earlier.names);
            (earlier.host == now.host && now.names.len() <= MOST_NAMES).then_some(now)
        });
        let unknown = Freed {
            version: VERSION,
            ..Freed::default()
        };
        Ok(Op::put(
            keys::freed(tenant, ip),
            encode(&holder.unwrap_or(unknown))?,
        ))
    }

    /// The operations that note those of these keys that are addresses of an attachment.
    pub fn notes_of<'k>(
        &self,
        record: &AttachmentRecord,
        keys: impl IntoIterator<Item = &'k Vec<u8>>,
    ) -> Result<Vec<Op>> {
        let Some(tenant) = record.tenant.as_ref().filter(|_| self.notes_freed) else {
            return Ok(Vec::new());
        };
        let all = keys.into_iter().filter_map(|key| keys::parse_address(key));
        let own = all.filter(|(network, _)| record.network.as_ref() == Some(network));
        own.map(|(_, ip)| self.note_freed(tenant, ip, Some(Freed::of(record))))
            .collect()
    }

    /// Notes an address whose holder is not known.
    pub(super) fn note_lost(&self, key: &[u8]) -> Result<()> {
        if let Some((network, ip)) = keys::parse_address(key).filter(|_| self.notes_freed)
            && let Ok(Some(spec)) = self.network(&network)
            && let Some(tenant) = &spec.tenant
        {
            self.kv
                .txn(&Txn::all([self.note_freed(tenant, ip, None)?]))?;
        }
        Ok(())
    }
}
