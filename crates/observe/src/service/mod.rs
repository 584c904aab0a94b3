//! The load-balanced services of all tenants, as `netpipe service list`, `netpipe status` and the
//! metrics show them.
//!
//! The services and the backends' states come from the store. Only a backend's own host knows its
//! open connections, so `fetch_connections_and_port_conflicts` asks for those separately. The field names of the
//! views are the keys of `--json`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use crate::list::{self, KernelLinkState};
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::host;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{BackendState, ServiceCatalog, ServiceCatalogEntry, ServiceId};
use netpipe_spec::{
    EngineProgram, NetworkName, PortMapping, PortProtocol, ServiceName, TenantName,
    escape_and_truncate, find_similar_name,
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
    #[serde(skip)]
    pub program: EngineProgram,
}

impl AllServicesStatus {
    /// Reads the services from the records, without querying other hosts. Without services,
    /// fabric-wide ports and drained hosts, this costs one small read.
    pub fn read(ctx: &Context) -> Result<Self> {
        let catalog = ServiceCatalog::read(ctx.records.kv()?)?;
        let unreachable_host_names = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        let states = read_backend_states(ctx, &catalog, &unreachable_host_names)?;

        let views = catalog
            .services
            .into_iter()
            .map(|(name, entry)| ServiceView::new(name, entry, &states));
        let mut services =
            Self { all: views.collect(), drained: catalog.drained.into_keys().collect(), states };

        if ctx.records.is_offline() {
            let saved = mesh::read_saved_mesh(&ctx.state_dir).unwrap_or_default().services;
            services.drained.extend(saved.drained);
            services.add_cached_remote_backends(&saved.backends, &unreachable_host_names);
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
            // A backend that already has a state is known from this host's own records.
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
                // `backend.services` has the addresses of the backend's services.
                let is_backed = service.tenant == backend.tenant
                    && service.address.is_some_and(|ip| backend.services.contains(&ip));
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
                    // Such a backend is healthy or drained, so no hint names its engine.
                    program: EngineProgram::Docker,
                });
            }
        }
    }

    pub fn backend_state(&self, owner: &AttachmentId) -> Option<BackendState> {
        self.states.get(owner).copied()
    }

    /// Removes all services from `self.all` except the service called `name`, in `tenant` if that
    /// is given. Fails if no service or several services match.
    pub fn retain_named_service(&mut self, name: &str, tenant: Option<&TenantName>) -> Result<()> {
        // `name` may be qualified, as in `api.shop`. The hints use the part before the dot.
        let bare_name: ServiceName = name.split('.').next().unwrap_or(name).parse()?;
        let services = &mut self.all;
        services.retain(|service| tenant.is_none_or(|tenant| service.tenant == *tenant));
        // Choose the hint now, while the services with other names are still there.
        let names = services.iter().map(|service| service.name.as_str());
        let hint = match find_similar_name(bare_name.as_str(), names) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => "see all services: netpipe service list".to_owned(),
        };
        services.retain(|service| service.matches_name(name));

        let Some(first_match) = services.first() else {
            let message = match tenant {
                Some(tenant) => format!("tenant `{tenant}` has no service `{name}`"),
                None => format!("no tenant has a service `{name}`"),
            };
            return Err(Error::not_found(message).with_hint(hint));
        };
        if services.len() > 1 {
            let tenants =
                netpipe_spec::join_with_commas(services.iter().map(|service| &service.tenant));
            let message = format!("several tenants have a service `{name}`: {tenants}");
            let tenant = &first_match.tenant;
            let hint = format!(
                "choose one: {}",
                command!("netpipe service show", bare_name, "--tenant", tenant)
            );
            return Err(Error::usage(message).with_hint(hint));
        }
        Ok(())
    }

    pub fn load_local_connection_counts(&mut self, ctx: &Context) -> Result<()> {
        self.set_connection_counts(&connections::count_backend_connections(ctx)?);
        Ok(())
    }

    /// Queries hosts for their connection counts and port conflicts. Only hosts with backends are
    /// queried, unless a port is published on all hosts. Warns about each host that does not
    /// respond, unless the store is offline.
    pub fn fetch_connections_and_port_conflicts(&mut self, ctx: &Context) -> Result<()> {
        let backends = self.all.iter().flat_map(|service| &service.backends);
        let mut hosts = BTreeSet::from_iter(backends.map(|backend| backend.host.clone()));
        let mut ports = self.all.iter().flat_map(|service| &service.ports);
        // `fabric` marks a port that is published on every host. Any host may then have a conflict,
        // even one without a backend.
        let is_any_port_on_all_hosts = ports.any(|port| port.fabric);
        if is_any_port_on_all_hosts {
            hosts.extend(host::list_running_agents(ctx.records.kv()?)?.into_keys());
            hosts.insert(ctx.host.clone());
        }

        // The query `Services` only counts connections, and closes none.
        let mut reports = ask_hosts_to_count_or_close_flows(ctx, HostQueryKind::Services, &hosts)?;
        for host in hosts {
            match reports.remove(&host) {
                Some(report) => self.merge_connections_and_port_conflicts(&host, report),
                // During an outage, the other hosts cannot be asked, so a missing report needs no
                // warning.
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

    fn merge_connections_and_port_conflicts(
        &mut self,
        host: &str,
        mut report: HostConnectionCountsReport,
    ) {
        // A host can only know the connections of its own backends.
        report.connections.retain(|counts| counts.owner.host == host);
        self.set_connection_counts(&report.connections);
        // Skip the conflicts with `is_open`. The service had such a port first and keeps it, so the
        // service is not affected.
        for conflict in report.conflicts.into_iter().filter(|conflict| !conflict.is_open) {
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

    /// Stores the reported numbers of open connections. Backends that `reported` does not mention
    /// keep their values.
    fn set_connection_counts(&mut self, reported: &[BackendConnectionCounts]) {
        let counts = BTreeMap::from_iter(reported.iter().map(|entry| (&entry.owner, entry.open)));
        for backend in self.all.iter_mut().flat_map(|service| &mut service.backends) {
            if let Some(&count) = counts.get(&backend.owner) {
                backend.connections = Some(count);
            }
        }
    }
}

fn read_backend_states(
    ctx: &Context,
    catalog: &ServiceCatalog,
    unreachable_hosts: &BTreeSet<String>,
) -> Result<BTreeMap<AttachmentId, BackendState>> {
    let mut states = BTreeMap::new();
    let mut local_backends = Vec::new();
    for record in catalog.services.values().flat_map(|service| &service.backends) {
        let state = catalog.backend_state(record, unreachable_hosts);
        // An attachment can be a backend of several services.
        let is_first_occurrence = states.insert(record.owner.clone(), state).is_none();
        // A link that a command is still adding or removing may be missing for that reason.
        let should_have_local_link = record.owner.host == ctx.host && !record.is_unfinished();
        if is_first_occurrence && should_have_local_link {
            local_backends.push(record.clone());
        }
    }

    // Mark a local backend as stopped if its link is missing. Without an agent, or after a reboot,
    // the records still list containers that no longer exist.
    for attachment in list::read_attachment_link_states(ctx, local_backends)? {
        if attachment.kernel == KernelLinkState::Missing {
            states.insert(attachment.record.owner, BackendState::Stopped);
        }
    }
    Ok(states)
}

/// Returns the addresses of the service `name`, IPv4 first. Without a record of the service, takes
/// them from a backend's record.
fn sorted_service_addresses(name: &ServiceName, entry: &ServiceCatalogEntry) -> Vec<IpAddr> {
    let mut addresses = if let Some(record) = &entry.record {
        record.addresses.clone()
    } else if let Some(backend) = entry.backends.first()
        && let Some(service) = backend.services().find(|service| service.name == *name)
    {
        service.addresses.clone()
    } else {
        Vec::new()
    };
    // `IpAddr` sorts IPv4 before IPv6.
    addresses.sort_unstable();
    addresses
}

impl ServiceView {
    fn new(
        (tenant, name): ServiceId,
        entry: ServiceCatalogEntry,
        states: &BTreeMap<AttachmentId, BackendState>,
    ) -> Self {
        let addresses = sorted_service_addresses(&name, &entry);
        let backends: Vec<_> = entry
            .backends
            .into_iter()
            .map(|record| BackendView::new(record, &name, states))
            .collect();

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
        // A name without a dot gets the service's own tenant as its scope, so that the scope
        // matches.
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

    pub fn format_service_show_command(&self) -> String {
        let name = &self.name;
        let tenant = &self.tenant;
        command!("netpipe service show", name, "--tenant", tenant).to_string()
    }
}

impl BackendView {
    fn new(
        record: AttachmentRecord,
        service: &ServiceName,
        states: &BTreeMap<AttachmentId, BackendState>,
    ) -> Self {
        let addresses =
            record.static_and_leased_addresses().iter().map(|address| address.ip()).collect();
        let lists_ports_here = record.service_owning_published_ports() == Some(service);
        Self {
            target: record.owner.target.to_string(),
            host: record.owner.host.clone(),
            addresses,
            state: states.get(&record.owner).copied().unwrap_or(BackendState::Stopped),
            connections: None,
            ports: if lists_ports_here { record.publish.clone() } else { Vec::new() },
            program: record.engine_program(),
            owner: record.owner,
        }
    }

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
