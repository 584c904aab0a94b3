//! The traffic that access lists have denied or watched, on all hosts.
//!
//! Each host reports its raw `deny_log`. The host that asks puts names to the addresses, and judges each pair again by
//! the lists as they are now.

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
use netpipe_registry::record::decode;
use netpipe_registry::{host, keys};
use netpipe_spec::{Target, escape_and_truncate, find_similar_name};
use netpipe_tenants::access::desired::{DENY_LOG_BURST, MAX_DENY_LOG_ENTRIES};
use netpipe_tenants::mesh;
use tenant_attachments::TenantAttachmentIndex;

/// The notes of all hosts that have answered, and the records to read them by.
pub struct CollectedDenyLogs {
    members: TenantAttachmentIndex,
    notes: BTreeMap<String, HostDenyLog>,
    pub gaps: Vec<HostWithIncompleteDenyLog>,
}

/// A host whose traffic is missing, or some of it.
#[derive(Debug, Serialize)]
pub struct HostWithIncompleteDenyLog {
    pub host: String,
    pub why: String,
}

impl CollectedDenyLogs {
    fn from_local_log(ctx: &Context, notes: HostDenyLog) -> Result<Self> {
        Ok(Self {
            members: TenantAttachmentIndex::read(ctx)?.with_stopped_containers(ctx)?,
            notes: [(ctx.host.clone(), notes)].into(),
            gaps: Vec::new(),
        })
    }

    /// Asks all hosts, and warns of each gap.
    pub fn collect_from_all_hosts(ctx: &Context) -> Result<Self> {
        let mut survey = Self::from_local_log(ctx, HostDenyLog::read(ctx)?)?;
        if ctx.records.is_offline() {
            let mut others = mesh::read_fabric_hosts(ctx)?
                .0
                .into_keys()
                .collect::<BTreeSet<_>>();
            others.remove(&ctx.host);
            for host in others {
                survey.add_gap(&host, "was not asked, because the store does not answer");
            }
        } else {
            survey.fetch_remote_logs(ctx)?;
        }
        survey.add_log_limit_gaps();
        survey.add_ended_containers();
        for gap in &survey.gaps {
            ctx.warn(gap.why.clone());
        }
        Ok(survey)
    }

    fn add_gap(&mut self, host: &str, why: &str) {
        let host = host.to_owned();
        let why = format!("host `{}` {why}", escape_and_truncate(&host));
        self.gaps.push(HostWithIncompleteDenyLog { host, why });
    }

    /// Only a host with lists has notes. The other hosts of those tenants may have sent probes of `trace`.
    fn fetch_remote_logs(&mut self, ctx: &Context) -> Result<()> {
        let others = || {
            let all = self.members.all.iter();
            all.filter(|member| member.host() != ctx.host)
        };
        let guarding = others().filter(|member| member.has_access_list());
        let guarding = BTreeSet::from_iter(guarding.map(|member| member.host().to_owned()));
        let tenants = self.members.tenants_with_access_lists();
        let beside = others().filter(|member| tenants.contains(&member.tenant));
        let mut asked = BTreeSet::from_iter(beside.map(|member| member.host().to_owned()));
        if asked.is_empty() {
            return Ok(());
        }
        let agents = host::list_running_agents(ctx.records.kv()?)?;
        asked.retain(|host| agents.contains_key(host));
        let (answers, failure) =
            match ctx
                .records
                .publish_query_and_wait(HostQueryKind::Denied, &asked, &ctx.interrupt)
            {
                Ok(answers) => (answers, None),
                Err(error) => (BTreeMap::new(), Some(error)),
            };
        ctx.interrupt.fail_if_interrupted()?;
        for (host, value) in answers {
            if let Ok(notes) = decode(&keys::query_response_key(&host), &value) {
                self.notes.insert(host, notes);
            }
        }
        for host in guarding {
            let why = match &failure {
                _ if self.notes.contains_key(&host) => continue,
                _ if !asked.contains(&host) => "did not answer, because no agent runs there".into(),
                Some(error) => format!("could not be asked: {error}"),
                None => "did not answer in time".to_owned(),
            };
            self.add_gap(&host, &format!("{why}; run `netpipe denied` on that host"));
        }
        Ok(())
    }

    /// Adds the containers that have ended, if a pair has their address or a suggestion has to repeat their labels.
    fn add_ended_containers(&mut self) {
        let pairs = self.notes.values().flat_map(|it| &it.pairs);
        let mut noted = BTreeSet::new();
        for pair in pairs {
            noted.insert((&pair.tenant, pair.own));
            if let deny_log::LoggedPeer::Member(client) = pair.other {
                noted.insert((&pair.tenant, client));
            }
        }
        let ended = self.notes.values().flat_map(|it| &it.ended);
        self.members.add_ended_containers(ended.filter(|record| {
            let is_composed = record.dns.as_ref().is_some_and(|it| it.compose.is_some());
            let is_noted = record.tenant_addresses().any(|it| noted.contains(&it));
            is_noted || is_composed && !record.own_access_lists().is_empty()
        }));
    }

    fn add_log_limit_gaps(&mut self) {
        let mut all = BTreeSet::new();
        for (host, notes) in &self.notes {
            for (tenant, own) in &notes.full {
                let why = match own {
                    None => format!(
                        "has recorded {MAX_DENY_LOG_ENTRIES} pairs of tenant `{tenant}`, which is the limit, \
                         and records no new ones until some expire"
                    ),
                    Some(ip) => format!(
                        "has recorded {DENY_LOG_BURST} pairs or more for a list of `{}`, and may \
                         have missed others: it now adds only one a minute",
                        self.members.name_or_address(tenant, *ip)
                    ),
                };
                all.insert((host.clone(), why));
            }
            if notes.left_out > 0 {
                let why = format!(
                    "has {} more pairs than fit into its answer; run `netpipe denied` on that host",
                    notes.left_out
                );
                all.insert((host.clone(), why));
            }
        }
        for (host, why) in all {
            self.add_gap(&host, &why);
        }
    }

    /// Whether any container has a list; with a target, any container of its tenants.
    pub fn has_access_lists(&self, target: Option<&Target>) -> bool {
        let tenants = self.members.tenants_with_access_lists();
        let mut all = self.members.all.iter();
        all.any(|one| {
            tenants.contains(&one.tenant) && target.is_none_or(|it| one.matches_target(it))
        })
    }

    /// Refuses a target that no tenant has on any host.
    pub fn require_known_target(&self, target: &Target) -> Result<()> {
        if self
            .members
            .all
            .iter()
            .any(|one| one.matches_target(target))
        {
            return Ok(());
        }
        let word = target.to_string();
        let names = self.members.all.iter().map(|one| one.label.as_str());
        let hint = find_similar_name(&word, names).map_or_else(
            || "see the containers of all hosts: netpipe ls --all-hosts".to_owned(),
            |name| format!("did you mean `{name}`?"),
        );
        let word = escape_and_truncate(&word);
        Err(
            Error::not_found(format!("no tenant has a container or service `{word}`"))
                .with_hint(hint),
        )
    }
}
