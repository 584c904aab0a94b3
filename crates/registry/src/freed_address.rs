//! Remembers who last had a freed IP address, until all hosts have heard that it was freed.
//!
//! A host that has not yet learnt of a container's removal would apply that container's access
//! rights to the next owner of its address. So in a fabric, releasing an address leaves a
//! freed-address record, written when the owner's record is deleted or afterwards. A host that has
//! applied the store's changes up to that record's revision has forgotten the owner. Once all hosts
//! have, the agent deletes the record.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::record::{AttachmentRecord, RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_store::{Op, Revision, Txn};

/// The length of the short ID that Docker gives a container as one of its names.
const SHORT_ID_LEN: usize = 12;

/// The maximum number of names stored for an address's previous owners. With more names, the owners
/// are recorded as unknown.
const MAX_OWNER_NAMES: usize = 64;

/// The previous owners of a freed IP address. They are recorded because the routers on some hosts
/// may still associate the address with them. If `host` and `names` are empty, the owners are
/// unknown or were on several hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreedIpPreviousOwners {
    version: u32,
    /// The host on which the previous owners ran.
    pub host: String,
    /// The names by which access lists matched the previous owners.
    names: BTreeSet<String>,
}

/// Returns whether `name` has the form of a Docker container's short ID.
fn is_short_container_id(name: &str) -> bool {
    name.len() == SHORT_ID_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl FreedIpPreviousOwners {
    fn unknown() -> Self {
        Self { version: RECORD_VERSION, ..Self::default() }
    }

    pub fn from_attachment(record: &AttachmentRecord) -> Self {
        // Leave out the container's ID, because a recreated container has a different ID.
        let mut names = record.names_matched_by_access_lists();
        names.retain(|name| !is_short_container_id(name));

        Self { version: RECORD_VERSION, host: record.owner.host.clone(), names }
    }

    /// Adds the names of an `earlier` record of the same address. Returns `None` if the owners
    /// were on different hosts, or have too many names.
    fn merged_with(mut self, earlier: Option<Self>) -> Option<Self> {
        if let Some(earlier) = earlier {
            if earlier.host != self.host {
                return None;
            }
            self.names.extend(earlier.names);
        }
        (self.names.len() <= MAX_OWNER_NAMES).then_some(self)
    }

    /// Returns whether the attachment `record` can count as the address's previous owner, as a
    /// restarted container does.
    ///
    /// It must be on the same host and have all of the previous owners' names, which gives it the
    /// same access rights. Returns `false` if the previous owners are unknown.
    pub fn is_previous_owner(&self, record: &AttachmentRecord) -> bool {
        self.host == record.owner.host
            && !self.names.is_empty()
            && self.names.is_subset(&record.names_matched_by_access_lists())
    }
}

impl Registry<'_> {
    /// Sets whether releasing an address writes a freed-address record, which only a fabric needs.
    #[must_use]
    pub fn with_freed_address_tracking(self, enabled: bool) -> Self {
        Self { records_freed_addresses: enabled, ..self }
    }

    /// Returns the previous owners of a freed address, and the revision at which the address was
    /// freed.
    ///
    /// `None` means that the address has no freed-address record. An unreadable record counts as
    /// unknown owners.
    pub fn read_previous_owners_of_freed_ip(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
    ) -> Result<Option<(FreedIpPreviousOwners, Revision)>> {
        let stored = self.kv.get(&keys::freed_address_key(tenant, ip))?;
        Ok(stored
            .map(|pair| (decode(&pair.key, &pair.value).unwrap_or_default(), pair.mod_revision)))
    }

    /// Builds the write of an address's freed-address record, merged with any earlier record.
    /// `owners` is `None` if the previous owner is unknown.
    fn build_freed_address_put_op(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
        owners: Option<FreedIpPreviousOwners>,
    ) -> Result<Op> {
        // A record may remain from the last time that the address was freed. Some host may then
        // still associate the address with that earlier owner, so its names are kept too.
        let earlier =
            self.read_previous_owners_of_freed_ip(tenant, ip)?.map(|(earlier, _)| earlier);
        let owners = owners
            .and_then(|owners| owners.merged_with(earlier))
            .unwrap_or_else(FreedIpPreviousOwners::unknown);

        Ok(Op::put(keys::freed_address_key(tenant, ip), encode(&owners)?))
    }

    /// Builds the operations that write a freed-address record for each of the `address_keys` that
    /// belongs to the attachment's network. Returns no operations outside a tenant, or if tracking
    /// is off.
    pub fn build_freed_address_put_ops<'k>(
        &self,
        record: &AttachmentRecord,
        address_keys: impl IntoIterator<Item = &'k Vec<u8>>,
    ) -> Result<Vec<Op>> {
        let Some(tenant) = &record.tenant else {
            return Ok(Vec::new());
        };
        if !self.records_freed_addresses {
            return Ok(Vec::new());
        }

        let mut ops = Vec::new();
        for key in address_keys {
            if let Some((network, ip)) = keys::parse_network_and_ip(key)
                && record.network.as_ref() == Some(&network)
            {
                let owners = FreedIpPreviousOwners::from_attachment(record);
                ops.push(self.build_freed_address_put_op(tenant, ip, Some(owners))?);
            }
        }
        Ok(ops)
    }

    /// Records the address at `key` as freed, with an unknown previous owner. Does nothing if
    /// tracking is off, or the address is not in a tenant's network.
    pub(super) fn record_ip_freed_by_unknown_owner(&self, key: &[u8]) -> Result<()> {
        if self.records_freed_addresses
            && let Some((network, ip)) = keys::parse_network_and_ip(key)
            && let Ok(Some(spec)) = self.network(&network)
            && let Some(tenant) = &spec.tenant
        {
            let put = self.build_freed_address_put_op(tenant, ip, None)?;
            self.kv.txn(&Txn::unconditional([put]))?;
        }
        Ok(())
    }
}
