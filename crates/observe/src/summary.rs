//! The summary that `netpipe status` shows. The field names are the keys of `status --json`.
//!
//! A user needs this summary most when something is broken, so building it cannot fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use crate::fabric::{self, FabricHostRole, FabricHostStatus, FabricStatus};
use crate::finding::{Finding, serialize_as_brief_json};
use crate::health::HealthReport;
use crate::host_list;
use netpipe_context::Context;
use netpipe_registry::Registry;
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

        let registry = ctx.registry().ok();
        let is_online = registry.is_some() && !ctx.records.is_offline();
        let attachments = match &registry {
            Some(registry) => read_attachments_of_all_hosts(registry),
            None => Vec::new(),
        };
        let fabric_status = match &health.fabric {
            Some(Ok(status)) => Some(status),
            _ => None,
        };
        let fabric_hosts = fabric_status.map_or(&[][..], |status| &status.hosts);

        let mut hosts = Vec::new();
        for name in list_host_names(ctx, fabric_status, is_online) {
            let fabric_host = fabric_hosts.iter().find(|host| host.name == name);
            hosts.push(summarise_host(name, fabric_host, health, &attachments, &problems));
        }
        let networks = match &registry {
            Some(registry) if is_online => count_containers_per_network(registry, &attachments),
            _ => Vec::new(),
        };
        let store = StoreHealthSummary {
            place: describe_store_location(ctx),
            answers: is_online,
            copies: list_up_to_date_managers(fabric_hosts),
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
            networks,
            services: health.services.all.iter().map(summarise_service).collect(),
            problems,
            warnings,
        }
    }
}

fn read_attachments_of_all_hosts(registry: &Registry<'_>) -> Vec<AttachmentRecord> {
    match registry.read_all_hosts_records() {
        Ok(snapshot) => snapshot.attachments.records,
        Err(_) => Vec::new(),
    }
}

/// Returns the names of this host and the fabric's hosts. Without the fabric's status, reads the
/// other names from the shared store, if that is online.
fn list_host_names(
    ctx: &Context,
    fabric_status: Option<&FabricStatus>,
    is_online: bool,
) -> BTreeSet<String> {
    let mut names = BTreeSet::from([ctx.host.clone()]);
    if let Some(status) = fabric_status {
        names.extend(status.hosts.iter().map(|host| host.name.clone()));
    } else if is_online && ctx.records.is_shared() {
        names.extend(host_list::list_with_agents(ctx).unwrap_or_default().into_keys());
    }
    names
}

/// Builds the row of the host `name`. `fabric_host` is the host's entry in the fabric's status.
fn summarise_host(
    name: String,
    fabric_host: Option<&FabricHostStatus>,
    health: &HealthReport,
    attachments: &[AttachmentRecord],
    problems: &[Finding],
) -> PerHostStatusRow {
    let probe = fabric_host.and_then(|host| host.probe);
    PerHostStatusRow {
        address: fabric_host.map(|host| host.address),
        manager: fabric_host.is_some_and(|host| host.role != FabricHostRole::Host),
        drained: health.services.drained.contains(&name),
        // `small` says whether a small ping returned.
        reachable: probe.map(|probe| probe.small),
        containers: count_containers(attachments, |record| record.owner.host == name),
        problems: problems.iter().filter(|problem| problem.host.as_ref() == Some(&name)).count(),
        name,
    }
}

fn count_containers_per_network(
    registry: &Registry<'_>,
    attachments: &[AttachmentRecord],
) -> Vec<NetworkContainerCount> {
    // An attachment's network need not be registered, and then has no tenant.
    let mut tenants_by_network: BTreeMap<_, _> =
        attachments.iter().filter_map(|record| Some((record.network.clone()?, None))).collect();
    for (name, spec) in registry.list_decodable_networks().unwrap_or_default() {
        tenants_by_network.insert(name, spec.tenant);
    }

    let mut networks = Vec::new();
    for (name, tenant) in tenants_by_network {
        let containers =
            count_containers(attachments, |record| record.network.as_ref() == Some(&name));
        networks.push(NetworkContainerCount { name, tenant, containers });
    }
    networks
}

fn list_up_to_date_managers(hosts: &[FabricHostStatus]) -> Vec<String> {
    hosts
        .iter()
        .filter(|host| host.member_keeps_up == Some(true))
        .map(|host| host.name.clone())
        .collect()
}

fn count_containers(
    attachments: &[AttachmentRecord],
    filter: impl Fn(&AttachmentRecord) -> bool,
) -> usize {
    let containers: BTreeSet<_> = attachments
        .iter()
        // The host itself can be attached to a network, but is not a container.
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
