//! The services of all tenants, as this host sees them. A service is a load-balanced name and
//! address for containers, which are called its backends. The field names of the views are the keys
//! of `--json`.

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
    /// All services, sorted by tenant and name.
    pub all: Vec<ServiceView>,
    /// The names of the drained hosts, whose backends get no new connections.
    pub drained: BTreeSet<String>,
    /// The state of each attachment that is a backend.
    states: BTreeMap<AttachmentId, BackendState>,
}

#[derive(Debug, Clone, Serialize)]
pub struct ServiceView {
    #[serde(rename = "service")]
    pub name: ServiceName,
    /// The service's first address, which is its IPv4 address if it has one.
    pub address: Option<IpAddr>,
    pub addresses: Vec<IpAddr>,
    pub tenant: TenantName,
    pub network: Option<NetworkName>,
    /// The ports that any of the service's backends publishes.
    pub ports: Vec<PortMapping>,
    pub conflicts: Vec<ServicePortTakenOnHost>,
    /// The service's backends, sorted by host and name.
    pub backends: Vec<BackendView>,
}

/// A port that a service publishes on every host, but that something else uses on one host.
#[derive(Debug, Clone, Serialize)]
pub struct ServicePortTakenOnHost {
    pub host: String,
    pub protocol: PortProtocol,
    pub port: u16,
    /// A description of what uses the port.
    pub holder: String,
}

#[derive(Debug, Clone, Serialize)]
pub struct BackendView {
    pub target: String,
    pub host: String,
    pub addresses: Vec<IpAddr>,
    pub state: BackendState,
    /// The number of open connections. `None` if the backend's host was not queried or did not
    /// respond.
    pub connections: Option<usize>,
    /// The backend's published ports. If the container is a backend of several services, the ports
    /// are listed only under the first service.
    pub ports: Vec<PortMapping>,
    #[serde(skip)]
    pub owner: AttachmentId,
}

impl AllServicesStatus {
    /// Reads the services from the records, without querying other hosts. If there are no services,
    /// this costs one small read.
    pub fn read(ctx: &Context) -> Result<Self> {
        let catalog = ServiceCatalog::read(ctx.records.kv()?)?;
        let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        let backends = catalog
            .services
            .values()
            .flat_map(|service| &service.backends);
        let mut states = BTreeMap::new();
        let mut local_backends = Vec::new();
        for record in backends {
            let state = catalog.backend_state(record, &unreachable);
            let is_new = states.insert(record.owner.clone(), state).is_none();
            if is_new && record.owner.host == ctx.host && !record.is_unfinished() {
                local_backends.push(record.clone());
            }
        }

        // Mark a local backend as stopped if its link is missing. Without an agent, or after a
        // reboot, the records still list containers that no longer exist.
        for attachment in list::read_attachment_link_states(ctx, local_backends)? {
            if attachment.kernel == KernelLinkState::Missing {
                states.insert(attachment.record.owner, BackendState::Stopped);
            }
        }

        let views = catalog
            .services
            .into_iter()
            .map(|(name, entry)| ServiceView::new(name, entry, &states));
        let mut services = Self {
            all: views.collect(),
            drained: catalog.drained.into_keys().collect(),
            states,
        };

        // During an outage, add the other hosts' backends and drains that the agent last saved.
        if ctx.records.is_offline() {
            let saved = mesh::read_saved_mesh(&ctx.state_dir)
                .unwrap_or_default()
                .services;
            services.drained.extend(saved.drained);
            services.add_cached_remote_backends(&saved.backends, &unreachable);
        }
        Ok(services)
    }

    /// Adds the backends on other hosts while the store is offline. The local copy of the records
    /// lacks those backends, but the agent has saved the healthy ones in a file, from which it
    /// configures the routers.
    fn add_cached_remote_backends(
        &mut self,
        saved: &[MeshBackend],
        unreachable: &BTreeSet<String>,
    ) {
        for backend in saved
            .iter()
            .filter(|backend| !self.states.contains_key(&backend.owner))
        {
            let host = &backend.owner.host;
            let state = if unreachable.contains(host) {
                BackendState::Unreachable
            } else if self.drained.contains(host) {
                BackendState::Drained
            } else {
                BackendState::Healthy
            };

            for service in &mut self.all {
                let is_backed = service.tenant == backend.tenant
                    && service
                        .address
                        .is_some_and(|ip| backend.services.contains(&ip));
                if !is_backed {
                    continue;
                }
                service.backends.push(BackendView {
                    target: backend.owner.target.to_string(),
                    host: host.clone(),
                    addresses: backend.addresses.clone(),
                    state,
                    connections: None,
                    ports: Vec::new(),
                    owner: backend.owner.clone(),
                });
            }
        }
    }

    /// Returns an attachment's backend state, or `None` if the attachment is not a backend.
    pub fn backend_state(&self, owner: &AttachmentId) -> Option<BackendState> {
        self.states.get(owner).copied()
    }

    /// Removes all services from `self.all` except the service called `name`, in `tenant` if that
    /// is given. Fails if no service or several services match.
    pub fn retain_named_service(&mut self, name: &str, tenant: Option<&TenantName>) -> Result<()> {
        let bare_name: ServiceName = name.split('.').next().unwrap_or(name).parse()?;
        let services = &mut self.all;
        services.retain(|service| tenant.is_none_or(|tenant| service.tenant == *tenant));
        let names = services.iter().map(|service| service.name.as_str());
        let hint = match find_similar_name(bare_name.as_str(), names) {
            Some(name) => format!("did you mean `{name}`?"),
            None => "see all services: netpipe service list".to_owned(),
        };

        services.retain(|service| service.matches_name(name));
        match (&services[..], tenant) {
            ([_], _) => Ok(()),
            ([], None) => {
                Err(Error::not_found(format!("no tenant has a service `{name}`")).with_hint(hint))
            }
            ([], Some(tenant)) => Err(Error::not_found(format!(
                "tenant `{tenant}` has no service `{name}`"
            ))
            .with_hint(hint)),
            ([first, ..], _) => {
                let tenants =
                    netpipe_spec::join_with_commas(services.iter().map(|service| &service.tenant));
                let message = format!("several tenants have a service `{name}`: {tenants}");
                let tenant = &first.tenant;
                let hint =
                    format!("choose one: netpipe service show {bare_name} --tenant {tenant}");
                Err(Error::usage(message).with_hint(hint))
            }
        }
    }

    /// Counts the connections of this host's backends.
    pub fn load_local_connection_counts(&mut self, ctx: &Context) -> Result<()> {
        self.set_connection_counts(&connections::count_backend_connections(ctx)?);
        Ok(())
    }

    /// Queries hosts for their connection counts and port conflicts. Only hosts with backends are
    /// queried, unless a port is published on all hosts. Warns about each host that does not
    /// respond, unless the store is offline.
    pub fn fetch_host_reports(&mut self, ctx: &Context) -> Result<()> {
        let backends = self.all.iter().flat_map(|service| &service.backends);
        let mut hosts = BTreeSet::from_iter(backends.map(|backend| backend.host.clone()));
        let mut ports = self.all.iter().flat_map(|service| &service.ports);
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
                    "the agent of host `{}` does not respond, so its connections and ports are \
                     unknown",
                    escape_and_truncate(&host)
                )),
            }
        }
        Ok(())
    }

    /// Stores the connection counts that `host` reports for its own backends, and its port
    /// conflicts.
    fn merge_host_report(&mut self, host: &str, mut report: HostConnectionCountsReport) {
        report
            .connections
            .retain(|counts| counts.owner.host == host);
        self.set_connection_counts(&report.connections);
        for conflict in report
            .conflicts
            .into_iter()
            .filter(|conflict| !conflict.is_open)
        {
            let service = self.all.iter_mut().find(|service| {
                service.tenant == conflict.tenant && service.name == conflict.service
            });
            if let Some(service) = service {
                service.conflicts.push(ServicePortTakenOnHost {
                    host: host.to_owned(),
                    protocol: conflict.protocol,
                    port: conflict.port,
                    holder: conflict.holder,
                });
            }
        }
    }

    fn set_connection_counts(&mut self, reported: &[BackendConnectionCounts]) {
        let counts = BTreeMap::from_iter(reported.iter().map(|entry| (&entry.owner, entry.open)));
        for backend in self
            .all
            .iter_mut()
            .flat_map(|service| &mut service.backends)
        {
            if let Some(&count) = counts.get(&backend.owner) {
                backend.connections = Some(count);
            }
        }
    }
}

impl ServiceView {
    fn new(
        (tenant, name): ServiceId,
        entry: ServiceWithBackends,
        states: &BTreeMap<AttachmentId, BackendState>,
    ) -> Self {
        // Without a record of the service, take its addresses from a backend's record.
        let addresses_in_backend = entry
            .backends
            .first()
            .and_then(|record| record.services().find(|service| service.name == name))
            .map(|service| &service.addresses);
        let recorded = entry.record.as_ref().map(|record| &record.addresses);
        let mut addresses = recorded
            .or(addresses_in_backend)
            .cloned()
            .unwrap_or_default();
        addresses.sort_unstable();

        let to_backend_view = |record: AttachmentRecord| BackendView {
            target: record.owner.target.to_string(),
            host: record.owner.host.clone(),
            addresses: record
                .static_and_leased_addresses()
                .iter()
                .map(|address| address.ip())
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
        let backends = Vec::from_iter(entry.backends.into_iter().map(to_backend_view));

        let mut ports = Vec::new();
        for port in backends.iter().flat_map(|backend| &backend.ports) {
            if !ports.contains(port) {
                ports.push(*port);
            }
        }

        Self {
            name,
            address: addresses.first().copied(),
            addresses,
            tenant,
            network: entry.record.map(|record| record.network),
            ports,
            conflicts: Vec::new(),
            backends,
        }
    }

    /// Returns whether `name` is the service's name, alone or as `NAME.TENANT` or `NAME.NETWORK`.
    pub fn matches_name(&self, name: &str) -> bool {
        let (name, scope) = name.split_once('.').unwrap_or((name, self.tenant.as_str()));
        let is_in_scope = scope == self.tenant.as_str()
            || self.network.iter().any(|network| network.as_str() == scope);
        name.eq_ignore_ascii_case(self.name.as_str()) && is_in_scope
    }

    pub fn healthy_backends(&self) -> impl Iterator<Item = &BackendView> {
        self.backends.iter().filter(|backend| backend.is_healthy())
    }

    /// Formats the number of healthy backends, such as `2 of 3 healthy`.
    pub fn format_healthy_count(&self) -> String {
        match self.backends.len() {
            0 => "no backend".to_owned(),
            total => format!("{} of {total} healthy", self.healthy_backends().count()),
        }
    }

    /// Returns the `netpipe service show` command for this service.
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

/// Explains why none of these backends gets a connection, such as
/// `no healthy backend (1 unhealthy, 2 drained)`.
pub fn no_healthy_backend_message<'b>(
    backends: impl IntoIterator<Item = &'b BackendView>,
) -> String {
    let counts: Vec<_> = count_backends_by_state(backends)
        .into_iter()
        .map(|(state, count)| format!("{count} {}", state.as_str()))
        .collect();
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
