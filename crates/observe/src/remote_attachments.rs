//! The attachments of the other hosts that share the store, as their records describe them.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::host;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{TenantName, escape_and_truncate};

#[derive(Debug)]
pub struct RemoteHostAttachments {
    pub name: String,
    /// Without an agent, nothing keeps the host's records current: it may be off.
    pub has_agent: bool,
    pub attachments: Vec<AttachmentRecord>,
}

impl RemoteHostAttachments {
    /// The same host for each tenant, with only that tenant's attachments.
    pub fn split_by_tenant(self) -> BTreeMap<TenantName, Self> {
        let mut all = BTreeMap::new();
        for record in self.attachments {
            let Some(tenant) = record.tenant.clone() else {
                continue;
            };
            let part = all.entry(tenant).or_insert_with(|| Self {
                name: self.name.clone(),
                has_agent: self.has_agent,
                attachments: Vec::new(),
            });
            part.attachments.push(record);
        }
        all
    }
}

/// The other hosts that have a chosen attachment, by name. Warns about unreadable records.
pub fn list_by_host(
    ctx: &Context,
    chosen: impl Fn(&AttachmentRecord) -> bool,
) -> Result<Vec<RemoteHostAttachments>> {
    let found = ctx.registry()?.remote_attachments()?;
    for broken in &found.broken {
        ctx.warn(broken.to_string());
    }
    let mut all: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for record in found.records.into_iter().filter(chosen) {
        let of_host = all.entry(record.owner.host.clone()).or_default();
        of_host.push(record);
    }
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let agents = host::list_running_agents(ctx.records.kv()?)?;
    let host = |(name, attachments)| RemoteHostAttachments {
        has_agent: agents.contains_key(&name),
        name,
        attachments,
    };
    Ok(all.into_iter().map(host).collect())
}

/// Warns about each of these hosts whose records may be out of date.
pub fn warn_of_missing_agents(ctx: &Context, hosts: &[RemoteHostAttachments]) {
    for host in hosts.iter().filter(|host| !host.has_agent) {
        ctx.warn(format!(
            "no agent runs on host `{}`, so its containers may have stopped",
            escape_and_truncate(&host.name)
        ));
    }
}
