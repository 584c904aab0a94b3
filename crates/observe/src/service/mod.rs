//! The services of all tenants, as this host sees them. All views use this model, and its field names are those of
//! `--json`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use crate::list::{self, KernelLinkState};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::host;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{BackendState, ServiceCatalog, ServiceId, ServiceWithBackends};
use netpipe_spec::{
    NetworkName, PortMapping, PortProtocol, ServiceName, TenantName, escape_and_truncate,
    find_similar_name,
};
use netpipe_tenants::connections::{
    self, BackendConnectionCounts, HostConnectionCountsReport, ask_hosts_to_count_or_close_flows,
};
use netpipe_tenants::mesh::services::MeshBackend;
use netpipe_tenants::mesh::{self, unreachable_hosts};

#[derive(Debug, Default)]
pub struct AllServicesStatus {
    /// By tenant and name.
    pub all: Vec<ServiceView>,
    pub drained: BTreeSet<String>,
    states: BTreeMap<AttachmentId, BackendState>,
}

#[derive(Debug, Clone, Serialize)]
pub struct ServiceView {
    #[serde(rename = "service")]
    pub name: ServiceName,
    /// The first of its addresses, which is that of IPv4 if it has one.
    pub address: Option<IpAddr>,
    pub addresses: Vec<IpAddr>,
    pub tenant: TenantName,
    pub network: Option<NetworkName>,
    /// The ports that any of its backends publishes.
    pub ports: Vec<PortMapping>,
    pub conflicts: Vec<ServicePortTakenOnHost>,
    /// By host and name.
    pub backends: Vec<BackendView>,
}

/// A port on every host that something else holds on one of them.
#[derive(Debug, Clone, Serialize)]
pub struct ServicePortTakenOnHost {
    pub host: String,
    pub protocol: PortProtocol,
    pub port: u16,
    pub holder: String,
}

#[derive(Debug, Clone, Serialize)]
pub struct BackendView {
    pub target: String,
    pub host: String,
    pub addresses: Vec<IpAddr>,
    pub state: BackendState,
    /// None if its host has not been asked, or has not answered.
    pub connections: Option<usize>,
    /// Empty in all but its first service.
    pub ports: Vec<PortMapping>,
    #[serde(skip)]
    pub owner: AttachmentId,
}

impl AllServicesStatus {
    /// Reads the records, and asks no other host. A store without services costs one small read.
    pub fn read(ctx: &Context) -> Result<Self> {
        let catalog = ServiceCatalog::read(ctx.records.kv()?)?;
        let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        let backends = catalog.services.values().flat_map(|it| &it.backends);
        let mut states = BTreeMap::new();
        let mut own = Vec::new();
        for record in backends {
            let state = catalog.backend_state(record, &unreachable);
            let is_new = states.insert(record.owner.clone(), state).is_none();
            if is_new && record.owner.host == ctx.host && !record.is_unfinished() {
                own.push(record.clone());
            }
        }
        // Without an agent, or after a boot, nobody has recorded that a container is gone.
        let compared = list::read_attachment_link_states(ctx, own)?.into_iter();
        let gone = compared.filter(|one| one.kernel == KernelLinkState::Missing);
        states.extend(gone.map(|one| (one.record.owner, BackendState::Stopped)));
        let all = catalog.services.into_iter();
        let all = all.map(|(name, entry)| ServiceView::new(name, entry, &states));
        let mut services = Self {
            all: all.collect(),
            drained: catalog.drained.into_keys().collect(),
            states,
        };
        if ctx.records.is_offline() {
            let saved = mesh::read_saved_mesh(&ctx.state_dir)
                .unwrap_or_default()
                .services;
            services.drained.extend(saved.drained);
            services.add_cached_remote_backends(&saved.backends, &unreachable);
        }
        Ok(services)
    }

    /// The local copy lacks the other hosts' backends, but the agent has saved the healthy ones for the routers.
    fn add_cached_remote_backends(
        &mut self,
        saved: &[MeshBackend],
        unreachable: &BTreeSet<String>,
    ) {
        for offer in saved
            .iter()
            .filter(|it| !self.states.contains_key(&it.owner))
        {
            let host = &offer.owner.host;
            let state = match (unreachable.contains(host), self.drained.contains(host)) {
                (true, _) => BackendState::Unreachable,
                (false, true) => BackendState::Drained,
                (false, false) => BackendState::Healthy,
            };
            let of_tenant = self.all.iter_mut().filter(|it| it.tenant == offer.tenant);
            for service in
                of_tenant.filter(|it| it.address.is_some_and(|ip| offer.services.contains(&ip)))
            {
                service.backends.push(BackendView {
                    target: offer.owner.target.to_string(),
                    host: host.clone(),
                    addresses: offer.addresses.clone(),
                    state,
                    connections: None,
                    ports: Vec::new(),
                    owner: offer.owner.clone(),
                });
            }
        }
    }

    /// The state of an attachment, if it is a backend.
    pub fn backend_state(&self, owner: &AttachmentId) -> Option<BackendState> {
        self.states.get(owner).copied()
    }

    /// Keeps the one service of this name.
    pub fn retain_named_service(&mut self, name: &str, tenant: Option<&TenantName>) -> Result<()> {
        let bare: ServiceName = name.split('.').next().unwrap_or(name).parse()?;
        let all = &mut self.all;
        all.retain(|one| tenant.is_none_or(|it| one.tenant == *it));
        let names = all.iter().map(|one| one.name.as_str());
        let hint = find_similar_name(bare.as_str(), names).map_or_else(
            || "see all services: netpipe service list".to_owned(),
            |name| format!("did you mean `{name}`?"),
        );
        all.retain(|one| one.matches_name(name));
        match (&all[..], tenant) {
            ([_], _) => Ok(()),
            ([], None) => {
                Err(Error::not_found(format!("no tenant has a service `{name}`")).with_hint(hint))
            }
            ([], Some(tenant)) => Err(Error::not_found(format!(
                "tenant `{tenant}` has no service `{name}`"
            ))
            .with_hint(hint)),
            ([first, ..], _) => {
                let tenants = netpipe_spec::join_with_commas(all.iter().map(|one| &one.tenant));
                let error = format!("several tenants have a service `{name}`: {tenants}");
                let tenant = &first.tenant;
                let hint = format!("choose one: netpipe service show {bare} --tenant {tenant}");
                Err(Error::usage(error).with_hint(hint))
            }
        }
    }

    /// Counts the connections of this host's backends.
    pub fn load_local_connection_counts(&mut self, ctx: &Context) -> Result<()> {
        self.set_connection_counts(&connections::count_backend_connections(ctx)?);
        Ok(())
    }

    /// Asks all hosts that matter for their connections and their taken ports, and warns of each that does not answer.
    pub fn fetch_host_reports(&mut self, ctx: &Context) -> Result<()> {
        let backends = self.all.iter().flat_map(|one| &one.backends);
        let mut hosts = BTreeSet::from_iter(backends.map(|one| one.host.clone()));
        let mut ports = self.all.iter().flat_map(|one| &one.ports);
        if ports.any(|port| port.fabric) {
            hosts.extend(host::list_running_agents(ctx.records.kv()?)?.into_keys());
            hosts.insert(ctx.host.clone());
        }
        let mut reports = ask_hosts_to_count_or_close_flows(ctx, HostQueryKind::Services, &hosts)?;
        for host in hosts {
            match reports.remove(&host) {
                Some(report) => self.merge_host_report(&host, report),
                None if ctx.records.is_offline() => {}
                None => ctx.warn(format!(
                    "the agent of host `{}` does not answer, so its connections and ports are unknown",
                    escape_and_truncate(&host)
                )),
            }
        }
        Ok(())
    }

    fn merge_host_report(&mut self, host: &str, mut report: HostConnectionCountsReport) {
        report.connections.retain(|one| one.owner.host == host);
        self.set_connection_counts(&report.connections);
        for conflict in report.conflicts.into_iter().filter(|it| !it.is_open) {
            let mut all = self.all.iter_mut();
            let its = all.find(|it| it.tenant == conflict.tenant && it.name == conflict.service);
            if let Some(service) = its {
                service.conflicts.push(ServicePortTakenOnHost {
                    host: host.to_owned(),
                    protocol: conflict.protocol,
                    port: conflict.port,
                    holder: conflict.holder,
                });
            }
        }
    }

    fn set_connection_counts(&mut self, counted: &[BackendConnectionCounts]) {
        let counts = BTreeMap::from_iter(counted.iter().map(|one| (&one.owner, one.open)));
        for backend in self.all.iter_mut().flat_map(|one| &mut one.backends) {
            let count = counts.get(&backend.owner).copied();
            backend.connections = count.or(backend.connections);
        }
    }
}

impl ServiceView {
    fn new(
        (tenant, name): ServiceId,
        entry: ServiceWithBackends,
        states: &BTreeMap<AttachmentId, BackendState>,
    ) -> Self {
        let first = entry.backends.first();
        let copy = first.and_then(|record| record.services().find(|it| it.name == name));
        let copy = copy.map(|it| &it.addresses);
        let recorded = entry.record.as_ref().map(|it| &it.addresses);
        let mut addresses = recorded.or(copy).cloned().unwrap_or_default();
        addresses.sort_unstable();
        let backend = |record: AttachmentRecord| BackendView {
            target: record.owner.target.to_string(),
            host: record.owner.host.clone(),
            addresses: record
                .static_and_leased_addresses()
                .iter()
                .map(|it| it.ip())
                .collect(),
            state: states
                .get(&record.owner)
                .copied()
                .unwrap_or(BackendState::Stopped),
            connections: None,
            ports: if record.published_ports_service() == Some(&name) {
                record.publish.clone()
            } else {
                Vec::new()
            },
            owner: record.owner,
        };
        let backends = Vec::from_iter(entry.backends.into_iter().map(backend));
        let mut ports = Vec::new();
        for port in backends.iter().flat_map(|one| &one.ports) {
            if !ports.contains(port) {
                ports.push(*port);
            }
        }
        Self {
            name,
            address: addresses.first().copied(),
            addresses,
            tenant,
            network: entry.record.map(|it| it.network),
            ports,
            conflicts: Vec::new(),
            backends,
        }
    }

    /// Whether this is its name, alone or followed by its tenant or network.
    pub fn matches_name(&self, name: &str) -> bool {
        let (name, scope) = name.split_once('.').unwrap_or((name, self.tenant.as_str()));
        name.eq_ignore_ascii_case(self.name.as_str())
            && (scope == self.tenant.as_str() || self.network.iter().any(|it| it.as_str() == scope))
    }

    pub fn healthy_backends(&self) -> impl Iterator<Item = &BackendView> {
        self.backends.iter().filter(|one| one.is_healthy())
    }

    /// Such as `2 of 3 healthy`.
    pub fn format_healthy_count(&self) -> String {
        match self.backends.len() {
            0 => "no backend".to_owned(),
            all => format!("{} of {all} healthy", self.healthy_backends().count()),
        }
    }

    /// The command that shows it.
    pub fn show_command_hint(&self) -> String {
        let name = &self.name;
        let tenant = &self.tenant;
        format!("netpipe service show {name} --tenant {tenant}")
    }
}

impl BackendView {
    pub fn is_healthy(&self) -> bool {
        self.state == BackendState::Healthy
    }
}

/// Why none of these backends gets a connection, such as `no healthy backend (1 unhealthy, 2 drained)`.
pub fn no_healthy_backend_message<'b>(
    backends: impl IntoIterator<Item = &'b BackendView>,
) -> String {
    let counts = count_backends_by_state(backends).into_iter();
    let counts = Vec::from_iter(counts.map(|(state, count)| format!("{count} {}", state.as_str())));
    if counts.is_empty() {
        "no backend".to_owned()
    } else {
        format!("no healthy backend ({})", counts.join(", "))
    }
}

pub fn count_backends_by_state<'b>(
    backends: impl IntoIterator<Item = &'b BackendView>,
) -> BTreeMap<BackendState, usize> {
    let mut counts = BTreeMap::new();
    for backend in backends {
        *counts.entry(backend.state).or_default() += 1;
    }
    counts
}
