//! The part of `netpipe host drain` that warns of services losing their last backend, and then
//! waits until the host's containers have no connections left.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::connections::{
    BackendConnectionCounts, ClientConnectionCounts, ask_hosts_to_count_or_close_flows,
};
use crate::mesh::{self, unreachable_hosts};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{BackendState, ServiceCatalog, ServiceId};
use netpipe_spec::{escape_and_truncate, join_with_commas};

pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The time between two counts of open connections. The first count waits as long, to include
/// connections that were still being opened.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a drain waits for proxies even if no connection is open, unless its timeout is shorter.
/// Traefik sends requests for up to 2.6 s after an event. Other proxies do so until they again
/// resolve `tasks.NAME`, the DNS name for the healthy backends of the service NAME.
pub const PROXY_GRACE_PERIOD: Duration = Duration::from_secs(4);

const MAX_NAMES_IN_MESSAGE: usize = 5;

/// The backends of a host, and how their services are affected when the host is drained.
#[derive(Debug, Default)]
pub struct HostDrainImpactOnServices {
    /// The host's backends that are not stopped.
    pub backends: BTreeSet<AttachmentId>,
    /// The containers whose connections the drain waits for: the backends, and the containers that
    /// discovery lists, except those that use discovery themselves.
    pub awaited: BTreeSet<AttachmentId>,
    /// The containers in `awaited` that have a ready replica on another host. The replica counts
    /// even if this host cannot reach its host, because clients elsewhere may reach it.
    pub replaced: BTreeSet<AttachmentId>,
    /// The services that lose their last backend: they have a healthy or drained backend on this
    /// host, and no healthy backend on another reachable host.
    pub services_without_backend: Vec<ServiceId>,
    /// The names of the containers that discovery lists and that have no replica on another host.
    containers_without_replica: BTreeSet<String>,
}

impl HostDrainImpactOnServices {
    pub fn read(ctx: &Context, host: &str) -> Result<Self> {
        let catalog = ServiceCatalog::read(ctx.records.kv()?)?;
        let mut impact = Self::default();
        let unreachable_hosts = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        for (name, service) in &catalog.services {
            let (on_host, elsewhere) =
                service.backends.iter().partition(|backend| backend.owner.host == host);
            let backends = SplitBackends { on_host, elsewhere };
            impact.add_service_to_drain_impact(name, &backends, &catalog, &unreachable_hosts);
        }

        impact.awaited.clone_from(&impact.backends);
        impact.add_discovery_entries_to_drain_impact(
            ctx.registry()?.list_discovery_attachments_of_all_hosts()?,
            host,
            &catalog,
        );
        Ok(impact)
    }

    /// Adds the host's backends of the service `name`, and notes whether the service has replicas
    /// elsewhere. `unreachable` lists the hosts that this host cannot reach.
    fn add_service_to_drain_impact(
        &mut self,
        name: &ServiceId,
        backends: &SplitBackends<'_>,
        catalog: &ServiceCatalog,
        unreachable: &BTreeSet<String>,
    ) {
        let no_hosts = BTreeSet::new();
        let has_replica = has_healthy_backend(catalog, &backends.elsewhere, &no_hosts);
        let has_reachable_replica = has_healthy_backend(catalog, &backends.elsewhere, unreachable);

        let mut was_serving = false;
        for backend in &backends.on_host {
            let state = catalog.backend_state(backend, unreachable);
            // A backend that is drained already counts as serving, so that a repeated drain warns
            // again.
            was_serving |= matches!(state, BackendState::Healthy | BackendState::Drained);
            if state == BackendState::Stopped {
                continue;
            }
            self.backends.insert(backend.owner.clone());
            if has_replica {
                self.replaced.insert(backend.owner.clone());
            }
        }

        if was_serving && !has_reachable_replica {
            self.services_without_backend.push(name.clone());
        }
    }

    /// Adds the containers of `host` that discovery lists, and notes which have a replica on a host
    /// that is not drained. `records` are all hosts' attachments that have a discovery listing.
    fn add_discovery_entries_to_drain_impact(
        &mut self,
        mut records: Vec<AttachmentRecord>,
        host: &str,
        catalog: &ServiceCatalog,
    ) {
        records.retain(AttachmentRecord::is_discoverable);
        let listed = records
            .iter()
            .filter_map(|attachment| Some((attachment, attachment.listing.as_ref()?)));
        let (on_host, mut on_other_hosts): (Vec<_>, Vec<_>) =
            listed.partition(|(attachment, _)| attachment.owner.host == host);
        // A container on another drained host is no replacement.
        on_other_hosts
            .retain(|(attachment, _)| !catalog.drained.contains_key(&attachment.owner.host));

        for (record, listing) in on_host {
            // A container that reads discovery itself, such as a proxy, is not waited for.
            if listing.uses_discovery {
                continue;
            }
            self.awaited.insert(record.owner.clone());

            let has_replica = on_other_hosts.iter().any(|(other, other_listing)| {
                other.network == record.network
                    && other_listing.container.is_replica_of(&listing.container)
            });
            if has_replica {
                self.replaced.insert(record.owner.clone());
            } else {
                self.containers_without_replica
                    .insert(escape_and_truncate(&listing.container.name));
            }
        }
    }

    /// Returns a warning for each service that loses its last backend, and one for the containers
    /// without a replica.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let container_warning = (!self.containers_without_replica.is_empty()).then(|| {
            let names = format_truncated_list(
                self.containers_without_replica.iter().map(|name| format!("`{name}`")),
            );
            format!(
                "discovery no longer lists these containers, which have no ready replica on \
                 another host: {names}"
            )
        });
        let service_warnings = self.services_without_backend.iter().map(|(tenant, service)| {
            format!(
                "service `{service}` of tenant `{tenant}` has no healthy backend on another \
                 host, so it refuses new connections"
            )
        });
        service_warnings.chain(container_warning)
    }
}

struct SplitBackends<'r> {
    on_host: Vec<&'r AttachmentRecord>,
    elsewhere: Vec<&'r AttachmentRecord>,
}

/// Returns whether one of `backends` is healthy, as seen by a host that cannot reach `unreachable`.
fn has_healthy_backend(
    catalog: &ServiceCatalog,
    backends: &[&AttachmentRecord],
    unreachable: &BTreeSet<String>,
) -> bool {
    backends
        .iter()
        .any(|backend| catalog.backend_state(backend, unreachable) == BackendState::Healthy)
}

/// Joins the first few `items`, and ends with a count of the rest, such as `3 more`.
fn format_truncated_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = (items.len() > MAX_NAMES_IN_MESSAGE)
        .then(|| format!("{} more", items.len() - MAX_NAMES_IN_MESSAGE));
    join_with_commas(items.take(MAX_NAMES_IN_MESSAGE).chain(more))
}

/// The connection counts of a drained host's backends that still have connections.
///
/// The inner value is `None` if the counts are unknown, because the host's agent does not respond.
/// A host that is known to be unreachable counts as having no connections.
#[derive(Debug)]
pub struct ConnectionsLeftOnDrainedHost(pub Option<Vec<BackendConnectionCounts>>);

impl ConnectionsLeftOnDrainedHost {
    const UNKNOWN: Self = Self(None);
    const EMPTY: Self = Self(Some(Vec::new()));

    pub fn count(&self) -> Option<usize> {
        Some(self.0.as_ref()?.iter().map(|backend| backend.open).sum())
    }

    pub fn describe(&self) -> String {
        let (Some(backends), Some(count)) = (&self.0, self.count()) else {
            return "the host's agent does not respond, so its connections are unknown".into();
        };

        let describe_backend = |backend: &BackendConnectionCounts| {
            format!("{} to `{}`", backend.open, backend.owner.target)
        };
        let verb = if count == 1 { "connection is" } else { "connections are" };
        format!(
            "{count} {verb} open ({})",
            format_truncated_list(backends.iter().map(describe_backend))
        )
    }

    /// Returns one sentence for each of the first few clients, which says who the client is and why
    /// its connections are still open.
    pub fn describe_clients(&self, ctx: &Context) -> Vec<String> {
        // The records only provide names for the clients. If the records cannot be read, the
        // clients are shown by address.
        let attachments = ctx.registry().and_then(|registry| registry.read_all_hosts_records());
        let attachments = attachments.map_or_default(|records| records.attachments.records);

        let mut sentences = Vec::new();
        for BackendConnectionCounts { owner, clients, .. } in self.0.iter().flatten() {
            for (&ip, client) in clients {
                let client_name = match find_client_attachment_by_ip(&attachments, owner, ip) {
                    Some(record) => describe_container(record),
                    None => ip.to_string(),
                };
                let open = client.open;
                let reason = explain_why_client_still_connected(client);
                sentences
                    .push(format!("{open} from {client_name} to `{}`: {reason}", owner.target));
            }
        }

        sentences.truncate(MAX_NAMES_IN_MESSAGE);
        sentences
    }
}

fn find_client_attachment_by_ip<'r>(
    attachments: &'r [AttachmentRecord],
    server: &AttachmentId,
    client_ip: IpAddr,
) -> Option<&'r AttachmentRecord> {
    let server = attachments.iter().find(|attachment| attachment.owner == *server)?;
    attachments.iter().find(|attachment| {
        attachment.tenant == server.tenant
            && attachment.has_address(attachment.network.as_ref(), client_ip)
    })
}

fn explain_why_client_still_connected(client: &ClientConnectionCounts) -> &'static str {
    if client.idle == client.open {
        "idle, and kept for reuse; shorten that client's keep-alive time"
    } else if client.uses_discovery {
        "a request is running or has just ended; raise --timeout"
    } else {
        "in use; if that client is a proxy, point it at `tasks.SERVICE`"
    }
}

fn describe_container(attachment: &AttachmentRecord) -> String {
    format!(
        "`{}` on host `{}`",
        attachment.owner.target,
        escape_and_truncate(&attachment.owner.host)
    )
}

#[derive(Clone, Copy)]
pub struct DrainWaitOptions<'a> {
    pub timeout: Duration,
    /// Receives a progress message for the user whenever the status changes.
    pub progress: &'a dyn Fn(&str),
}

impl DrainWaitOptions<'_> {
    /// Waits until `backends` have no connections and the proxies' grace period is over, or until
    /// the timeout. First warns about hosts that do not confirm the drain. Returns the remaining
    /// connections.
    pub fn wait_until_drained(
        self,
        ctx: &Context,
        host: &str,
        backends: &BTreeSet<AttachmentId>,
    ) -> Result<ConnectionsLeftOnDrainedHost> {
        if backends.is_empty() {
            return Ok(ConnectionsLeftOnDrainedHost::EMPTY);
        }

        let deadline = Instant::now() + self.timeout;
        self.warn_of_hosts_unaware_of_drain(ctx, host)?;

        let grace_end = Instant::now() + PROXY_GRACE_PERIOD;
        let mut last_message = String::new();
        loop {
            ctx.interrupt.sleep_for(CONNECTION_POLL_INTERVAL)?;
            let remaining = query_remaining_connections(ctx, host, backends)?;
            let now = Instant::now();
            let are_all_closed = remaining.count() == Some(0);
            if now >= deadline || (are_all_closed && now >= grace_end) {
                return Ok(remaining);
            }

            let message = if are_all_closed {
                "waiting: for proxies to notice the drain".to_owned()
            } else {
                format!("waiting: {}", remaining.describe())
            };
            if message != last_message {
                (self.progress)(&message);
                last_message = message;
            }
        }
    }

    fn warn_of_hosts_unaware_of_drain(self, ctx: &Context, host: &str) -> Result<()> {
        let unaware = find_hosts_unaware_of_drain(ctx, host)?;
        if unaware.is_empty() {
            return Ok(());
        }

        let names =
            join_with_commas(unaware.iter().map(|name| format!("`{}`", escape_and_truncate(name))));
        (self.progress)(&format!(
            "warning: no agent responds on {names}, so new connections may still come from there"
        ));
        Ok(())
    }
}

/// Makes a drained host close its remaining TCP connections. Returns how many were closed, and the
/// connections that are still open a moment later.
pub fn close_connections_on_drained_host(
    ctx: &Context,
    host: &str,
    backends: &BTreeSet<AttachmentId>,
) -> Result<(usize, ConnectionsLeftOnDrainedHost)> {
    let report = ask_hosts_to_count_or_close_flows(
        ctx,
        HostQueryKind::Close,
        &BTreeSet::from([host.to_owned()]),
    )?;
    // `closed` is a count or an error text. It is missing if the host is not drained.
    let result = match report.into_values().next().and_then(|report| report.closed) {
        Some(result) => result,
        None => Err("the host's agent does not respond".into()),
    };
    let closed = result.map_err(|reason| {
        Error::failed(format!("cannot close the connections: {}", reason.escape_debug()))
    })?;

    ctx.interrupt.sleep_for(CONNECTION_POLL_INTERVAL)?;
    Ok((closed, query_remaining_connections(ctx, host, backends)?))
}

/// Returns the other hosts that do not confirm the drain. An agent receives store changes in order,
/// so its response to any later query shows that it has seen the drain.
fn find_hosts_unaware_of_drain(ctx: &Context, drained_host: &str) -> Result<BTreeSet<String>> {
    if ctx.membership.is_none() {
        return Ok(BTreeSet::new());
    }

    let hosts_by_name = mesh::read_fabric_hosts(ctx)?.0;
    let mut others = BTreeSet::from_iter(hosts_by_name.into_keys());
    others.retain(|host| *host != ctx.host && host != drained_host);
    // Only the fact that a host answers matters, not the content of its answer.
    let responses = ask_hosts_to_count_or_close_flows(ctx, HostQueryKind::Services, &others)?;
    others.retain(|host| !responses.contains_key(host));
    Ok(others)
}

fn query_remaining_connections(
    ctx: &Context,
    host: &str,
    backends: &BTreeSet<AttachmentId>,
) -> Result<ConnectionsLeftOnDrainedHost> {
    let report = match ask_hosts_to_count_or_close_flows(
        ctx,
        HostQueryKind::Services,
        &BTreeSet::from([host.to_owned()]),
    ) {
        // Treat an unreachable store as a missing report, not as an error: the store may just be
        // electing a leader.
        Err(error) if error.kind() == ErrorKind::Unreachable => None,
        reports => reports?.remove(host),
    };

    let Some(report) = report else {
        // Do not wait for an unreachable host: its connections will never close by themselves, and
        // no request on them can succeed.
        let is_dead = unreachable_hosts::read_from_state_file(&ctx.state_dir).contains(host);
        return Ok(if is_dead {
            ConnectionsLeftOnDrainedHost::EMPTY
        } else {
            ConnectionsLeftOnDrainedHost::UNKNOWN
        });
    };

    // Prefer the host's own list of the connections that matter, which leaves out the idle ones of
    // proxies. A host that cannot list sockets sends just its tracked connections.
    let mut counts = report.awaited.unwrap_or(report.connections);
    counts.retain(|backend| backend.open > 0 && backends.contains(&backend.owner));
    Ok(ConnectionsLeftOnDrainedHost(Some(counts)))
}
