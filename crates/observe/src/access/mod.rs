//! Collects from all hosts the traffic that access lists have denied, for `netpipe denied` and
//! `netpipe graph --access`. A log that is missing or incomplete is reported as a gap, not an
//! error.
//!
//! A log entry is a *flow*, which messages call a pair. Its *owner* is the container whose list has
//! logged it, and the other end is the *peer*.

pub mod access_graph;
mod denied_flow;
pub mod denied_rows;
mod deny_log;
pub(super) mod probe_log;
pub mod suggest;
pub(super) mod tenant_attachments;

pub use deny_log::publish_deny_log;
pub use tenant_attachments::AccessVerdict;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use deny_log::HostDenyLog;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::decode;
use netpipe_registry::{host, keys};
use netpipe_spec::{Target, escape_and_truncate, find_similar_name};
use netpipe_tenants::access::desired::{DENY_LOG_BURST, MAX_DENY_LOG_ENTRIES};
use netpipe_tenants::mesh;
use tenant_attachments::{AttachmentAccessProfile, TenantAttachmentIndex};

pub struct CollectedDenyLogs {
    attachments: TenantAttachmentIndex,
    /// The deny logs, by host name.
    logs: BTreeMap<String, HostDenyLog>,
    /// The hosts whose logs are missing or incomplete. A host has one entry for each reason.
    pub gaps: Vec<DenyLogGap>,
}

#[derive(Debug, Serialize)]
pub struct DenyLogGap {
    pub host: String,
    pub why: String,
}

impl CollectedDenyLogs {
    fn from_local_log(ctx: &Context, log: HostDenyLog) -> Result<Self> {
        Ok(Self {
            attachments: TenantAttachmentIndex::read(ctx)?.with_stopped_container_names(ctx)?,
            logs: [(ctx.host.clone(), log)].into(),
            gaps: Vec::new(),
        })
    }

    pub fn collect_from_all_hosts(ctx: &Context) -> Result<Self> {
        let mut collected = Self::from_local_log(ctx, HostDenyLog::read(ctx)?)?;

        // Queries travel through the store, so while it is unreachable, the log of every other host
        // is reported as missing.
        if ctx.records.is_offline() {
            let FabricHosts(fabric_hosts) = mesh::read_fabric_hosts(ctx)?;
            for host in fabric_hosts.keys().filter(|host| **host != ctx.host) {
                collected.note_incomplete_host_log(
                    host,
                    "was not queried, because the store does not respond",
                );
            }
        } else {
            collected.fetch_remote_logs(ctx)?;
        }

        collected.note_hosts_that_hit_log_limits();
        collected.index_relevant_exited_containers();
        for gap in &collected.gaps {
            ctx.warn(gap.why.clone());
        }
        Ok(collected)
    }

    fn note_incomplete_host_log(&mut self, host: &str, reason: &str) {
        let host = host.to_owned();
        let reason = format!("host `{}` {reason}", escape_and_truncate(&host));
        self.gaps.push(DenyLogGap { host, why: reason });
    }

    /// Fetches the deny logs of other hosts. A host is queried if its agent is running and it has a
    /// container in a tenant that uses access lists. This includes hosts with no access list of
    /// their own, because their logs record the probes that `netpipe trace` sent.
    fn fetch_remote_logs(&mut self, ctx: &Context) -> Result<()> {
        let tenants = self.attachments.tenants_with_access_lists();
        let mut queried_hosts = self.other_hosts_with_matching_attachment(ctx, |attachment| {
            tenants.contains(&attachment.tenant)
        });
        if queried_hosts.is_empty() {
            return Ok(());
        }
        let agents = host::list_running_agents(ctx.records.kv()?)?;
        queried_hosts.retain(|host| agents.contains_key(host));

        // A failed query is not fatal: its logs are reported as missing below. Only an interrupt
        // makes the command fail.
        let query_error = self.fetch_deny_logs_from_hosts(ctx, &queried_hosts).err();
        ctx.interrupt.fail_if_interrupted()?;

        // A log is reported as missing only if its host has an access list.
        for host in
            self.other_hosts_with_matching_attachment(ctx, AttachmentAccessProfile::has_access_list)
        {
            if self.logs.contains_key(&host) {
                continue;
            }
            let reason = if !queried_hosts.contains(&host) {
                "did not respond, because no agent runs there".to_owned()
            } else if let Some(error) = &query_error {
                format!("could not be queried: {error}")
            } else {
                "did not respond in time".to_owned()
            };
            self.note_incomplete_host_log(
                &host,
                &format!("{reason}; run `netpipe denied` on that host"),
            );
        }
        Ok(())
    }

    fn other_hosts_with_matching_attachment(
        &self,
        ctx: &Context,
        is_selected: impl Fn(&AttachmentAccessProfile) -> bool,
    ) -> BTreeSet<String> {
        self.attachments
            .all
            .iter()
            .filter(|attachment| attachment.host() != ctx.host && is_selected(attachment))
            .map(|attachment| attachment.host().to_owned())
            .collect()
    }

    fn fetch_deny_logs_from_hosts(
        &mut self,
        ctx: &Context,
        hosts: &BTreeSet<String>,
    ) -> Result<()> {
        let responses =
            ctx.records.publish_query_and_wait(HostQueryKind::Denied, hosts, &ctx.interrupt)?;
        for (host, value) in responses {
            if let Ok(log) = decode(&keys::denied_traffic_response_key(&host), &value) {
                self.logs.insert(host, log);
            }
        }
        Ok(())
    }

    /// Adds an exited container to the attachment index if a logged flow has the container's
    /// address, or if `denied --suggest` must repeat the container's Compose labels.
    fn index_relevant_exited_containers(&mut self) {
        let flows = self.logs.values().flat_map(|log| &log.flows);
        let mut logged_addresses = BTreeSet::new();
        for flow in flows {
            logged_addresses.insert((&flow.tenant, flow.container_ip));
            if let deny_log::LoggedPeer::Member(client) = flow.peer {
                logged_addresses.insert((&flow.tenant, client));
            }
        }

        let ended = self.logs.values().flat_map(|log| &log.ended);
        let relevant = ended.filter(|record| {
            let is_logged =
                record.tenant_addresses().any(|address| logged_addresses.contains(&address));
            let is_compose_service = record.dns.as_ref().is_some_and(|dns| dns.compose.is_some());
            let has_compose_labels = is_compose_service && !record.own_access_lists().is_empty();
            is_logged || has_compose_labels
        });
        self.attachments.add_ended_containers(relevant);
    }

    fn note_hosts_that_hit_log_limits(&mut self) {
        let mut gaps = BTreeSet::new();
        for (host, log) in &self.logs {
            for (tenant, container_ip) in &log.limit_hits {
                let reason = match container_ip {
                    // Without a container, the limit is that of the whole log of the tenant's
                    // router.
                    None => format!(
                        "has recorded {MAX_DENY_LOG_ENTRIES} pairs of tenant `{tenant}`, which \
                         is the limit, and records no new ones until some expire"
                    ),
                    Some(ip) => format!(
                        "has recorded {DENY_LOG_BURST} pairs or more for a list of `{}`, and may \
                         have missed others: it now adds only one a minute",
                        self.attachments.container_name_or_ip_text(tenant, *ip)
                    ),
                };
                gaps.insert((host.clone(), reason));
            }
            if log.left_out > 0 {
                let reason = format!(
                    "has {} more pairs than fit into its response; run `netpipe denied` on that \
                     host",
                    log.left_out
                );
                gaps.insert((host.clone(), reason));
            }
        }

        for (host, reason) in gaps {
            self.note_incomplete_host_log(&host, &reason);
        }
    }

    /// Returns whether any tenant uses access lists. With a `target`, returns whether that target
    /// is in such a tenant, even if it has no list of its own.
    pub fn has_access_lists(&self, target: Option<&Target>) -> bool {
        let tenants = self.attachments.tenants_with_access_lists();
        self.attachments.all.iter().any(|attachment| {
            tenants.contains(&attachment.tenant)
                && target.is_none_or(|target| attachment.matches_target(target))
        })
    }

    /// Fails if no tenant on any host has a container or service that matches `target`.
    pub fn require_known_target(&self, target: &Target) -> Result<()> {
        let attachments = &self.attachments.all;
        if attachments.iter().any(|attachment| attachment.matches_target(target)) {
            return Ok(());
        }

        let name = target.to_string();
        let names = attachments.iter().map(|attachment| attachment.label.as_str());
        let hint = match find_similar_name(&name, names) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => "see the containers of all hosts: netpipe ls --all-hosts".to_owned(),
        };
        let name = escape_and_truncate(&name);
        Err(Error::not_found(format!("no tenant has a container or service `{name}`"))
            .with_hint(hint))
    }
}
