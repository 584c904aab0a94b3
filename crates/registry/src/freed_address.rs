//! The addresses of tenants that were freed, as long as a host of the fabric may still know their previous holders.
//!
//! Such a record is written when the holder's record is gone or with it, so a host that has applied the record's revision has
//! forgotten the holder. An agent deletes it once all hosts have.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_store::{Op, Revision, Txn};

/// The length of the id that Docker gives a container as one of its names. A recreated container has another.
const SHORT_ID_LEN: usize = 12;

/// With more names, the holders count as unknown.
const MAX_OWNER_NAMES: usize = 64;

/// The holders that an address has had since all hosts knew of it. Without a host and names, they are not known or
/// were on several hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreedIpPreviousOwners {
    version: u32,
    pub host: String,
    names: BTreeSet<String>,
}

impl FreedIpPreviousOwners {
    pub fn from_attachment(record: &AttachmentRecord) -> Self {
        let mut names = record.access_list_names();
        names.retain(|name| {
            name.len() != SHORT_ID_LEN || !name.bytes().all(|it| it.is_ascii_hexdigit())
        });
        Self {
            version: RECORD_VERSION,
            host: record.owner.host.clone(),
            names,
        }
    }

    /// Whether an attachment has every right that the previous holder had, as a restarted container has.
    pub fn is_previous_owner(&self, record: &AttachmentRecord) -> bool {
        self.host == record.owner.host
            && !self.names.is_empty()
            && self.names.is_subset(&record.access_list_names())
    }
}

impl Registry<'_> {
    /// Has releases note the freed addresses, which only a fabric needs.
    #[must_use]
    pub fn with_freed_address_tracking(self, notes_freed: bool) -> Self {
        Self {
            notes_freed,
            ..self
        }
    }

    /// The previous holder of an address, and the revision at which it left.
    pub fn freed_address_record(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
    ) -> Result<Option<(FreedIpPreviousOwners, Revision)>> {
        let pair = self.kv.get(&keys::freed_address_key(tenant, ip))?;
        Ok(pair.map(|it| {
            (
                decode(&it.key, &it.value).unwrap_or_default(),
                it.mod_revision,
            )
        }))
    }

    fn freed_address_put_op(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
        holder: Option<FreedIpPreviousOwners>,
    ) -> Result<Op> {
        let earlier = self.freed_address_record(tenant, ip)?;
        let holder = holder.and_then(|mut now| {
            let earlier = earlier.map_or_else(|| now.clone(), |it| it.0);
            now.names.extend(earlier.names);
            (earlier.host == now.host && now.names.len() <= MAX_OWNER_NAMES).then_some(now)
        });
        let unknown = FreedIpPreviousOwners {
            version: RECORD_VERSION,
            ..FreedIpPreviousOwners::default()
        };
        Ok(Op::put(
            keys::freed_address_key(tenant, ip),
            encode(&holder.unwrap_or(unknown))?,
        ))
    }

    /// The operations that note those of these keys that are addresses of an attachment.
    pub fn freed_address_put_ops<'k>(
        &self,
        record: &AttachmentRecord,
        keys: impl IntoIterator<Item = &'k Vec<u8>>,
    ) -> Result<Vec<Op>> {
        let Some(tenant) = record.tenant.as_ref().filter(|_| self.notes_freed) else {
            return Ok(Vec::new());
        };
        let all = keys
            .into_iter()
            .filter_map(|key| keys::parse_network_and_ip(key));
        let own = all.filter(|(network, _)| record.network.as_ref() == Some(network));
        own.map(|(_, ip)| {
            self.freed_address_put_op(
                tenant,
                ip,
                Some(FreedIpPreviousOwners::from_attachment(record)),
            )
        })
        .collect()
    }

    /// Notes an address whose holder is not known.
    pub(super) fn record_freed_without_owner(&self, key: &[u8]) -> Result<()> {
        if let Some((network, ip)) = keys::parse_network_and_ip(key).filter(|_| self.notes_freed)
            && let Ok(Some(spec)) = self.network(&network)
            && let Some(tenant) = &spec.tenant
        {
            self.kv.txn(&Txn::unconditional([
                self.freed_address_put_op(tenant, ip, None)?
            ]))?;
        }
        Ok(())
    }
}
