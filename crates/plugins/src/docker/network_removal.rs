//! Keeps `network del` and `tenant del` from removing what `docker network create` has made.
//! Docker would keep its network, and the next container would bring netpipe's back.

use std::fmt;

use super::mirrored_network::{
    connect_to_engine, is_docker_installed, is_mirrored_network, running_docker_sockets,
};
use netpipe_base::{Error, Result, command, escape_and_truncate};
use netpipe_containers::engine_socket;
use netpipe_containers::networks::ListedNetwork;
use netpipe_context::{Context, agent};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::host_removal::host_del_hint;
use netpipe_spec::{NetworkName, TenantName};

/// The number of hosts whose commands an error lists.
const MAX_LISTED_NETWORKS: usize = 8;

#[derive(Clone, Copy)]
pub enum RemovedObject<'a> {
    Network(&'a NetworkName),
    Tenant(&'a TenantName),
}

/// Fails if a Docker network on any host has created `object`, or would create it again.
pub fn refuse_if_made_by_docker(ctx: &Context, object: RemovedObject<'_>) -> Result<()> {
    let registry = ctx.registry()?;
    let mut records = registry.engine_records(None)?.docker_networks;
    // A Docker network on a bridge or the LAN registers nothing under its own name.
    let is_unregistered = match object {
        RemovedObject::Network(name) => registry.network_record(name)?.is_none(),
        RemovedObject::Tenant(_) => false,
    };
    records
        .retain(|record| !record.unfinished && (record.declaration.is_some() || is_unregistered));

    let is_local = |record: &DockerNetworkRecord| record.host == ctx.host;
    let listed = records
        .iter()
        .any(is_local)
        .then(|| list_networks(ctx).or_else(|| (!is_docker_installed()).then(Vec::new)))
        .flatten();
    let mut owners = Vec::new();
    for record in &records {
        // Docker's own list has the networks whose names are not recorded yet, and lacks those that
        // were removed while the agent was away.
        let name = match &listed {
            Some(listed) if is_local(record) => listed
                .iter()
                .find(|network| network.id == record.id && !is_mirrored_network(network))
                .map(|network| network.name.clone()),
            _ => record.tenant_network_name().map(|name| name.to_string()),
        };
        owners.extend(
            name.filter(|name| object.is_declared_by_docker_network(record, name))
                .map(|name| (record, name)),
        );
    }

    let Some((_, name)) = owners.first() else {
        return Ok(());
    };
    let mut error = Error::conflict(format!(
        "{object} belongs to Docker's network `{}`, so nothing was removed",
        escape_and_truncate(name)
    ));
    for (record, name) in owners.iter().take(MAX_LISTED_NETWORKS) {
        // netpipe may have shortened the name, and another host's record lacks the original.
        let is_exact =
            (is_local(record) && listed.is_some()) || name.len() < NetworkName::MAX_BYTES;
        let remove =
            command!("docker network rm").operand(if is_exact { name } else { &record.id });
        error = error.with_hint(if !is_local(record) {
            format!("on `{}`: {remove}", escape_and_truncate(&record.host))
        } else if listed.is_some() {
            format!("run: {remove}")
        } else {
            format!("start Docker, and run: {remove}")
        });
    }
    if let Some((record, _)) = owners.iter().find(|(record, _)| !is_local(record)) {
        error = error.with_hint(host_del_hint(&record.host));
    }
    Err(error)
}

impl RemovedObject<'_> {
    fn is_declared_by_docker_network(
        self,
        record: &DockerNetworkRecord,
        docker_name: &str,
    ) -> bool {
        match self {
            Self::Network(name) => NetworkName::parse_name_shortening_if_too_long(docker_name)
                .is_ok_and(|recorded| recorded == *name),
            Self::Tenant(tenant) => {
                record.declaration.as_ref().is_some_and(|declaration| declaration.tenant == *tenant)
            }
        }
    }
}

impl fmt::Display for RemovedObject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => write!(f, "network `{name}`"),
            Self::Tenant(name) => write!(f, "tenant `{name}`"),
        }
    }
}

/// Lists the networks of this host's Docker daemons. Returns `None` if one of them cannot be asked.
fn list_networks(ctx: &Context) -> Option<Vec<ListedNetwork>> {
    let sockets = match agent::query_status(&ctx.state_dir) {
        Ok(status) if status.docker_plugin => status.engines,
        _ => vec![engine_socket::find(ctx.engine.as_deref()).ok()?],
    };

    let mut listed = None;
    for socket in running_docker_sockets(&sockets) {
        let mut engine = connect_to_engine(socket).ok()?;
        if let Some(networks) = engine.list_docker_networks(None, &ctx.interrupt).ok()? {
            listed.get_or_insert_with(Vec::new).extend(networks);
        }
    }
    listed
}
