//! Lists the attachments of the other hosts from their records, without contacting the hosts.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::host;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{TenantName, escape_and_truncate};

#[derive(Debug)]
pub struct RemoteHostAttachments {
    pub name: String,
    /// Whether the host's agent is running. If not, the host may be off and its records out of
    /// date.
    pub has_agent: bool,
    pub attachments: Vec<AttachmentRecord>,
}

impl RemoteHostAttachments {
    /// Splits the host's attachments by tenant. Attachments without a tenant are dropped.
    pub fn split_by_tenant(self) -> BTreeMap<TenantName, Self> {
        let mut by_tenant = BTreeMap::new();
        for record in self.attachments {
            let Some(tenant) = record.tenant.clone() else {
                continue;
            };
            let tenant_share = by_tenant.entry(tenant).or_insert_with(|| Self {
                name: self.name.clone(),
                has_agent: self.has_agent,
                attachments: Vec::new(),
            });
            tenant_share.attachments.push(record);
        }
        by_tenant
    }
}

/// Returns the other hosts that have an attachment matching `filter`, sorted by name. Warns about
/// unreadable records.
pub fn list_by_host(
    ctx: &Context,
    filter: impl Fn(&AttachmentRecord) -> bool,
) -> Result<Vec<RemoteHostAttachments>> {
    let listing = ctx.registry()?.remote_attachments()?;
    for broken in &listing.unreadable {
        ctx.warn(broken.to_string());
    }

    let mut by_host: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for record in listing.records.into_iter().filter(filter) {
        by_host.entry(record.owner.host.clone()).or_default().push(record);
    }
    if by_host.is_empty() {
        return Ok(Vec::new());
    }

    let agents = host::list_running_agents(ctx.records.kv()?)?;
    let to_host = |(name, attachments)| RemoteHostAttachments {
        has_agent: agents.contains_key(&name),
        name,
        attachments,
    };
    Ok(by_host.into_iter().map(to_host).collect())
}

/// Warns about each host without a running agent, because its records may be out of date.
pub fn warn_of_missing_agents(ctx: &Context, hosts: &[RemoteHostAttachments]) {
    for host in hosts.iter().filter(|host| !host.has_agent) {
        ctx.warn(format!(
            "no agent is running on host `{}`, so its containers may have stopped",
            escape_and_truncate(&host.name)
        ));
    }
}
