//! The summary that `netpipe status` shows: hosts, store, backup, networks, services and all
//! problems. The field names are the keys of `status --json`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Serialize;

use crate::fabric::{self, FabricHostRole};
use crate::finding::{Finding, serialize_as_brief_json};
use crate::health::HealthReport;
use crate::host_list;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, ServiceName, TenantName};

#[derive(Debug, Serialize)]
pub struct StatusSummary {
    /// Whether there is no problem. Warnings do not count.
    pub ok: bool,
    pub hosts: Vec<PerHostStatusRow>,
    pub store: StoreHealthSummary,
    /// The times of the latest backups, or `None` without a fabric or while the store is
    /// unreachable.
    pub backup: Option<fabric::LatestBackupTimes>,
    pub networks: Vec<NetworkContainerCount>,
    pub services: Vec<ServiceSummary>,
    #[serde(serialize_with = "serialize_as_brief_json")]
    pub problems: Vec<Finding>,
    #[serde(serialize_with = "serialize_as_brief_json")]
    pub warnings: Vec<Finding>,
}

#[derive(Debug, Serialize)]
pub struct PerHostStatusRow {
    pub name: String,
    pub address: Option<IpAddr>,
    pub manager: bool,
    pub drained: bool,
    /// Whether a probe through the tunnel reached the host, or `None` if the host was not probed.
    pub reachable: Option<bool>,
    pub containers: usize,
    pub problems: usize,
}

#[derive(Debug, Serialize)]
pub struct StoreHealthSummary {
    /// Where the store is: `embedded`, `managers`, or the URLs of an etcd cluster.
    pub place: String,
    /// Whether the store responds.
    pub answers: bool,
    /// The names of the managers whose copy of the store is up to date.
    pub copies: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct NetworkContainerCount {
    pub name: NetworkName,
    pub tenant: Option<TenantName>,
    pub containers: usize,
}

#[derive(Debug, Serialize)]
pub struct ServiceSummary {
    pub name: ServiceName,
    pub tenant: TenantName,
    pub healthy: usize,
    pub backends: usize,
}

impl StatusSummary {
    /// Builds the summary. Data that cannot be read is omitted, because `health` already reports
    /// the failure as a problem.
    pub fn read(ctx: &Context, health: &HealthReport) -> Self {
        let (problems, warnings): (Vec<_>, _) = health
            .root_causes()
            .into_iter()
            .filter(Finding::is_problem_or_warning)
            .partition(Finding::is_problem);

        // Read the attachments of all hosts, to count containers.
        let registry = ctx.registry().ok();
        let online_registry = match &registry {
            Some(registry) if !ctx.records.is_offline() => Some(registry),
            _ => None,
        };
        let attachments = registry
            .as_ref()
            .and_then(|registry| registry.read_all_hosts_records().ok())
            .map_or_else(Vec::new, |records| records.attachments.records);

        let fabric_status = health
            .fabric
            .as_ref()
            .and_then(|result| result.as_ref().ok());
        let fabric_hosts = || fabric_status.iter().flat_map(|status| &status.hosts);
        let is_online = online_registry.is_some();

        // Take the host names from the fabric's status. If that status is unavailable, read them
        // from the shared store.
        let mut host_names: BTreeSet<String> =
            fabric_hosts().map(|host| host.name.clone()).collect();
        if is_online && fabric_status.is_none() && ctx.records.is_shared() {
            host_names.extend(
                host_list::list_with_agents(ctx)
                    .unwrap_or_default()
                    .into_keys(),
            );
        }
        host_names.insert(ctx.host.clone());

        // Build a row for each host.
        let mut hosts = Vec::new();
        for name in host_names {
            let fabric_host = fabric_hosts().find(|host| host.name == name);
            hosts.push(PerHostStatusRow {
                address: fabric_host.map(|host| host.address),
                manager: fabric_host.is_some_and(|host| host.role != FabricHostRole::Host),
                drained: health.services.drained.contains(&name),
                reachable: fabric_host.and_then(|host| Some(host.probe?.small)),
                containers: count_containers(&attachments, |record| record.owner.host == name),
                problems: problems
                    .iter()
                    .filter(|problem| problem.host.as_ref() == Some(&name))
                    .count(),
                name,
            });
        }

        // Summarise the networks, the store and the backups.
        let network_specs = online_registry
            .and_then(|registry| registry.readable_networks().ok())
            .unwrap_or_default();
        let networks = network_specs
            .into_iter()
            .map(|(name, spec)| NetworkContainerCount {
                containers: count_containers(&attachments, |record| {
                    record.network.as_ref() == Some(&name)
                }),
                tenant: spec.tenant,
                name,
            });

        let up_to_date_managers = fabric_hosts().filter(|host| host.member_keeps_up == Some(true));
        let store = StoreHealthSummary {
            place: describe_store_location(ctx),
            answers: is_online,
            copies: up_to_date_managers.map(|host| host.name.clone()).collect(),
        };
        let backup = match &ctx.membership {
            Some(membership) if is_online => fabric::LatestBackupTimes::read(ctx, membership).ok(),
            _ => None,
        };

        Self {
            ok: problems.is_empty(),
            hosts,
            store,
            backup,
            networks: networks.collect(),
            services: health.services.all.iter().map(summarise_service).collect(),
            problems,
            warnings,
        }
    }
}

/// Counts the distinct containers that have an attachment matching `filter`.
fn count_containers(
    attachments: &[AttachmentRecord],
    filter: impl Fn(&AttachmentRecord) -> bool,
) -> usize {
    let containers: BTreeSet<_> = attachments
        .iter()
        .filter(|record| filter(record) && !record.is_host_target())
        .map(|record| (&record.owner.host, &record.owner.target))
        .collect();
    containers.len()
}

fn describe_store_location(ctx: &Context) -> String {
    match &ctx.membership {
        Some(membership) if membership.etcd.is_none() => "managers".into(),
        _ => ctx.settings.describe_store(),
    }
}

fn summarise_service(service: &crate::service::ServiceView) -> ServiceSummary {
    ServiceSummary {
        name: service.name.clone(),
        tenant: service.tenant.clone(),
        healthy: service.healthy_backends().count(),
        backends: service.backends.len(),
    }
}
