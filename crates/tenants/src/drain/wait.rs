//! What a host's drain means for its services, and the wait for its connections.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::connections::{BackendConnectionCounts, ask_hosts_to_count_or_close_flows};
use crate::mesh::{self, unreachable_hosts};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{BackendState, ServiceCatalog, ServiceId};
use netpipe_spec::{escape_and_truncate, join_with_commas};

/// The usual limit of the wait.
pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The time between two counts. The first one waits as long, for the connections that were on their way.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The least time that a drain takes. Traefik sends requests for up to 2.6 s after an event, and others until they
/// look `tasks.NAME` up again.
pub const PROXY_GRACE_PERIOD: Duration = Duration::from_secs(4);

/// The most backends that a message names.
const MAX_NAMES_IN_MESSAGE: usize = 5;

/// The backends of a host, and what becomes of their services without them.
#[derive(Debug, Default)]
pub struct HostDrainImpactOnServices {
    pub backends: BTreeSet<AttachmentId>,
    /// The backends, and the containers that discovery lists.
    pub awaited: BTreeSet<AttachmentId>,
    /// Those of them that have a ready replica on another host. Clients elsewhere may reach a host that this one
    /// does not, so only the records count.
    pub replaced: BTreeSet<AttachmentId>,
    /// The services whose only healthy backends are on that host.
    pub unserved: Vec<ServiceId>,
    /// The listed containers without a replica.
    unlisted: BTreeSet<String>,
}

impl HostDrainImpactOnServices {
    pub fn read(ctx: &Context, host: &str) -> Result<Self> {
        let catalog = ServiceCatalog::read(ctx.records.kv()?)?;
        let mut impact = Self::default();
        let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        let state = |it: &&AttachmentRecord| catalog.backend_state(it, &unreachable);
        for (name, entry) in &catalog.services {
            let (own, others): (Vec<_>, Vec<_>) =
                entry.backends.iter().partition(|it| it.owner.host == host);
            let running = own.iter().filter(|it| state(it) != BackendState::Stopped);
            let running = Vec::from_iter(running.map(|it| it.owner.clone()));
            let is_healthy = |it: &&AttachmentRecord| {
                catalog.backend_state(it, &BTreeSet::new()) == BackendState::Healthy
            };
            if others.iter().any(is_healthy) {
                impact.replaced.extend(running.iter().cloned());
            }
            let serves = |it| matches!(state(it), BackendState::Healthy | BackendState::Drained);
            if own.iter().any(serves) && !others.iter().any(|it| state(it) == BackendState::Healthy)
            {
                impact.unserved.push(name.clone());
            }
            impact.backends.extend(running);
        }
        impact.awaited.clone_from(&impact.backends);
        impact.include_discovery_listings(
            ctx.registry()?.attachments_with_listing()?,
            host,
            &catalog,
        );
        Ok(impact)
    }

    fn include_discovery_listings(
        &mut self,
        mut all: Vec<AttachmentRecord>,
        host: &str,
        catalog: &ServiceCatalog,
    ) {
        all.retain(AttachmentRecord::is_discoverable);
        let listed = all.iter().filter_map(|it| Some((it, it.listing.as_ref()?)));
        let (own, mut others): (Vec<_>, Vec<_>) = listed.partition(|(it, _)| it.owner.host == host);
        others.retain(|(it, _)| !catalog.drained.contains_key(&it.owner.host));
        for (record, listing) in own.into_iter().filter(|(_, it)| !it.asks) {
            self.awaited.insert(record.owner.clone());
            let mut near = others.iter().filter(|(it, _)| it.network == record.network);
            if near.any(|(_, it)| it.container.is_replica_of(&listing.container)) {
                self.replaced.insert(record.owner.clone())
            } else {
                self.unlisted
                    .insert(escape_and_truncate(&listing.container.name))
            };
        }
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let unlisted = (!self.unlisted.is_empty()).then(|| {
            let names = format_truncated_list(self.unlisted.iter().map(|name| format!("`{name}`")));
            format!("discovery no longer lists these containers, which have no ready replica on another host: {names}")
        });
        let unserved = self.unserved.iter().map(|(tenant, service)| {
            format!(
                "service `{service}` of tenant `{tenant}` has no healthy backend on another host, so it refuses \
                 new connections"
            )
        });
        unserved.chain(unlisted)
    }
}

fn format_truncated_list(all: impl ExactSizeIterator<Item = String>) -> String {
    let more = (all.len() > MAX_NAMES_IN_MESSAGE)
        .then(|| format!("{} more", all.len() - MAX_NAMES_IN_MESSAGE));
    join_with_commas(all.take(MAX_NAMES_IN_MESSAGE).chain(more))
}

/// The backends that still have connections; none if the host does not answer.
#[derive(Debug)]
pub struct ConnectionsLeftOnDrainedHost(pub Option<Vec<BackendConnectionCounts>>);

impl ConnectionsLeftOnDrainedHost {
    pub fn count(&self) -> Option<usize> {
        Some(self.0.as_ref()?.iter().map(|it| it.open).sum())
    }

    pub fn describe(&self) -> String {
        let (Some(all), Some(count)) = (&self.0, self.count()) else {
            return "the host's agent does not answer, so its connections are unknown".into();
        };
        let one = |it: &BackendConnectionCounts| format!("{} to `{}`", it.open, it.owner.target);
        let verb = if count == 1 {
            "connection is"
        } else {
            "connections are"
        };
        format!(
            "{count} {verb} open ({})",
            format_truncated_list(all.iter().map(one))
        )
    }

    /// For the first clients, one sentence each: who it is, and why it has not let go.
    pub fn describe_clients(&self, ctx: &Context) -> Vec<String> {
        let known = ctx.registry().and_then(|it| it.read_all_hosts_records());
        let known = known.map(|it| it.attachments.records).unwrap_or_default();
        let mut all = Vec::new();
        for BackendConnectionCounts { owner, clients, .. } in self.0.iter().flatten() {
            let server = known.iter().find(|it| it.owner == *owner);
            let tenant = server.map(|it| &it.tenant);
            let near = known.iter().filter(|it| Some(&it.tenant) == tenant);
            for (ip, client) in clients {
                let holder = near
                    .clone()
                    .find(|it| it.has_address(it.network.as_ref(), *ip));
                let who = holder.map_or(ip.to_string(), |it| {
                    format!(
                        "`{}` on host `{}`",
                        it.owner.target,
                        escape_and_truncate(&it.owner.host)
                    )
                });
                let open = client.open;
                let why = match (client.idle == open, client.asks) {
                    (true, _) => "idle, and kept for reuse; shorten that client's keep-alive time",
                    (_, true) => "a request is running or has just ended; raise --timeout",
                    _ => "in use; if that client is a proxy, point it at `tasks.SERVICE`",
                };
                all.push(format!("{open} from {who} to `{}`: {why}", owner.target));
            }
        }
        all.truncate(MAX_NAMES_IN_MESSAGE);
        all
    }
}

/// How to wait for a drained host.
#[derive(Clone, Copy)]
pub struct DrainWaitOptions<'a> {
    pub timeout: Duration,
    /// Gets a line for people whenever there is news.
    pub progress: &'a dyn Fn(&str),
}

impl DrainWaitOptions<'_> {
    /// Returns when all hosts know of the drain and these backends have no connections, or at the timeout.
    pub fn wait_until_drained(
        self,
        ctx: &Context,
        host: &str,
        backends: &BTreeSet<AttachmentId>,
    ) -> Result<ConnectionsLeftOnDrainedHost> {
        if backends.is_empty() {
            return Ok(ConnectionsLeftOnDrainedHost(Some(Vec::new())));
        }
        let end = Instant::now() + self.timeout;
        let mut told = String::new();
        let unaware = find_hosts_unaware_of_drain(ctx, host)?;
        if !unaware.is_empty() {
            let names = join_with_commas(
                unaware
                    .iter()
                    .map(|it| format!("`{}`", escape_and_truncate(it))),
            );
            (self.progress)(&format!(
                "warning: no agent answers on {names}, so new connections may still come from there"
            ));
        }
        let earliest = Instant::now() + PROXY_GRACE_PERIOD;
        loop {
            ctx.interrupt.sleep_for(CONNECTION_POLL_INTERVAL)?;
            let left = query_remaining_connections(ctx, host, backends)?;
            let now = Instant::now();
            let text = match left.count() {
                _ if now >= end => return Ok(left),
                Some(0) if now >= earliest => return Ok(left),
                Some(0) => "waiting: for proxies to notice the drain".to_owned(),
                _ => format!("waiting: {}", left.describe()),
            };
            if text != told {
                (self.progress)(&text);
                told = text;
            }
        }
    }
}

/// Has a drained host close the TCP connections that are left. Returns their number, and what is open a moment later.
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
    let closed = report.into_values().next().and_then(|it| it.closed);
    let silent = || Err("the host's agent does not answer, or is of an earlier release".into());
    let cannot = |why: String| format!("cannot close the connections: {}", why.escape_debug());
    let closed = closed.unwrap_or_else(silent).map_err(cannot);
    let closed = closed.map_err(Error::failed)?;
    ctx.interrupt.sleep_for(CONNECTION_POLL_INTERVAL)?;
    Ok((closed, query_remaining_connections(ctx, host, backends)?))
}

/// The hosts that do not confirm the drain. An agent hears of changes in their order, so any answer confirms it.
fn find_hosts_unaware_of_drain(ctx: &Context, drained: &str) -> Result<BTreeSet<String>> {
    if ctx.membership.is_none() {
        return Ok(BTreeSet::new());
    }
    let mut others = BTreeSet::from_iter(mesh::read_fabric_hosts(ctx)?.0.into_keys());
    others.retain(|it| *it != ctx.host && it != drained);
    let answers = ask_hosts_to_count_or_close_flows(ctx, HostQueryKind::Services, &others)?;
    others.retain(|it| !answers.contains_key(it));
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
        // The store may be electing a leader.
        Err(error) if error.kind() == ErrorKind::Unreachable => None,
        reports => reports?.remove(host),
    };
    let is_awaited = |it: &BackendConnectionCounts| it.open > 0 && backends.contains(&it.owner);
    let open = report.map(|it| it.awaited.unwrap_or(it.connections));
    let open = open.map(|all| all.into_iter().filter(is_awaited).collect());
    // No connection to a dead host will end by itself, and no request on it can succeed.
    let is_dead = || unreachable_hosts::read_from_state_file(&ctx.state_dir).contains(host);
    Ok(ConnectionsLeftOnDrainedHost(
        open.or_else(|| is_dead().then(Vec::new)),
    ))
}
