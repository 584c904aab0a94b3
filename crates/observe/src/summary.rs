//! The hosts, store, backup, networks and services in a few numbers, with all problems. The field names are those of
//! `status --json`.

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
    /// None without a fabric.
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
    /// Whether packets pass the tunnel to it; none if none were sent.
    pub reachable: Option<bool>,
    pub containers: usize,
    pub problems: usize,
}

#[derive(Debug, Serialize)]
pub struct StoreHealthSummary {
    /// `embedded`, `managers`, or the URLs of an etcd.
    pub place: String,
    pub answers: bool,
    /// The managers that have the latest data.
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
    /// Leaves out whatever cannot be read, because a problem already says why.
    pub fn read(ctx: &Context, health: &HealthReport) -> Self {
        let all = health
            .root_causes()
            .into_iter()
            .filter(Finding::is_problem_or_warning);
        let (problems, warnings): (Vec<_>, _) = all.partition(Finding::is_problem);
        let registry = ctx.registry().ok();
        let current = registry.as_ref().filter(|_| !ctx.records.is_offline());
        let attachments = registry
            .as_ref()
            .and_then(|it| it.read_all_hosts_records().ok());
        let attachments = attachments.map_or_else(Vec::new, |it| it.attachments.records);
        let count = |is_its: &dyn Fn(&AttachmentRecord) -> bool| {
            let own = attachments
                .iter()
                .filter(|it| is_its(it) && !it.is_host_target());
            BTreeSet::from_iter(own.map(|it| (&it.owner.host, &it.owner.target))).len()
        };
        let status = health.fabric.as_ref().and_then(|it| it.as_ref().ok());
        let of_fabric = || status.iter().flat_map(|it| &it.hosts);
        let mut names = BTreeSet::from_iter(of_fabric().map(|it| it.name.clone()));
        if current.is_some() && status.is_none() && ctx.records.is_shared() {
            names.extend(
                host_list::list_with_agents(ctx)
                    .unwrap_or_default()
                    .into_keys(),
            );
        }
        names.insert(ctx.host.clone());
        let services = &health.services;
        let host = |name: String| {
            let found = of_fabric().find(|it| it.name == name);
            PerHostStatusRow {
                address: found.map(|it| it.address),
                manager: found.is_some_and(|it| it.role != FabricHostRole::Host),
                drained: services.drained.contains(&name),
                reachable: found.and_then(|it| Some(it.probe?.small)),
                containers: count(&|it| it.owner.host == name),
                problems: problems
                    .iter()
                    .filter(|it| it.host.as_ref() == Some(&name))
                    .count(),
                name,
            }
        };
        let networks = current
            .and_then(|it| it.readable_networks().ok())
            .unwrap_or_default();
        let network =
            |(name, spec): (NetworkName, netpipe_spec::NetworkSpec)| NetworkContainerCount {
                containers: count(&|it| it.network.as_ref() == Some(&name)),
                tenant: spec.tenant,
                name,
            };
        let service = |it: &crate::service::ServiceView| ServiceSummary {
            name: it.name.clone(),
            tenant: it.tenant.clone(),
            healthy: it.healthy_backends().count(),
            backends: it.backends.len(),
        };
        let copies = of_fabric().filter(|it| it.member_keeps_up == Some(true));
        Self {
            ok: problems.is_empty(),
            hosts: names.into_iter().map(host).collect(),
            store: StoreHealthSummary {
                place: match &ctx.membership {
                    Some(own) if own.etcd.is_none() => "managers".into(),
                    _ => ctx.settings.describe_store(),
                },
                answers: current.is_some(),
                copies: copies.map(|it| it.name.clone()).collect(),
            },
            backup: current
                .and_then(|_| fabric::LatestBackupTimes::read(ctx, ctx.membership.as_ref()?).ok()),
            networks: networks.into_iter().map(network).collect(),
            services: services.all.iter().map(service).collect(),
            problems,
            warnings,
        }
    }
}
