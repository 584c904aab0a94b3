//! The Docker network of the same name that each served network has, on a host whose agent answers Docker.
//!
//! The agent keeps them. A command that adds or removes a network does the same work before it ends, so
//! that the next line of a script finds the result. Docker's list is the only record of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::networks::ListedNetwork;
use netpipe_containers::{EngineClient, engine_socket, engine_status};
use netpipe_context::{Context, agent, agent::UnrepairedProblemReport};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::labels::{COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL};
use netpipe_spec::{LinkArg, NetworkName, NetworkSpec, join_with_commas};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::ipam::network;

/// The label of a kept network. Its value is the [`format_subnets_and_gateways_label`].
const MIRROR_LABEL: &str = "netpipe.kept";

/// Docker has no network of this name, and creates none.
const RESERVED_NETWORK_NAME: &str = "default";

/// The class of the lock that [`lock_to_suspend_mirroring`] takes.
const SUSPEND_LOCK_CLASS: &str = "keeping";

/// Docker cannot change a network, and removes none that has running containers.
const OUTDATED_MIRROR_HINT: &str =
    " (stop its containers, repeat the command that changed it on their host, and start them)";

/// The parts of a network that Docker is told, and cannot change later.
fn format_subnets_and_gateways_label(spec: &NetworkSpec) -> String {
    let internal = if spec.internal { ", internal" } else { "" };
    let subnets = join_with_commas(&spec.subnets);
    let gateways = join_with_commas(&spec.gateways);
    format!("{subnets} via {gateways}{internal}")
}

/// Labels that make Compose replace a kept network with the one that its file declares, whose tenant netpipe then
/// checks. Compose names networks `PROJECT_KEY`. Version 2 refuses a network without its key, and version 5 uses
/// a network of another project unchecked.
fn build_labels_forcing_compose_recreate(name: &NetworkName) -> Vec<(&'static str, &str)> {
    let (project, key) = name.as_str().rsplit_once('_').unzip();
    let mut labels = vec![
        ("com.docker.compose.network", key.unwrap_or(name.as_str())),
        (COMPOSE_HASH_LABEL, MIRROR_LABEL),
    ];
    labels.extend(project.map(|project| (COMPOSE_PROJECT_LABEL, project)));
    labels
}

fn spec_if_needs_docker_copy(record: NetworkRecord) -> Option<NetworkSpec> {
    record.is_mirrored_to_engines().then_some(record.spec)
}

/// The label alone is no proof: a network that is made after the model of a kept one has it too.
fn is_mirrored_network(found: &ListedNetwork) -> bool {
    found.labels.contains_key(MIRROR_LABEL) && found.leads_to.as_ref() == Some(&found.name)
}

/// The sockets among an agent's at which Docker may answer now.
pub fn running_docker_sockets(engines: &[PathBuf]) -> impl Iterator<Item = &PathBuf> {
    let all = engines.iter();
    all.filter(|socket| {
        !engine_socket::is_default_podman_socket_path(socket)
            && engine_status::is_engine_running(socket)
    })
}

pub fn connect_to_engine(socket: &Path) -> Result<EngineClient> {
    EngineClient::from_url(Some(&socket.display().to_string()))
}

/// The names that are served or kept, but not both in the same way.
pub fn list_out_of_sync_network_names(
    ctx: &Context,
    socket: &Path,
) -> Result<BTreeSet<NetworkName>> {
    let Some(there) = connect_to_engine(socket)?.list_docker_networks(None, &ctx.interrupt)? else {
        return Ok(BTreeSet::new());
    };
    let registry = ctx.registry()?;
    let wanted = registry.network_record_results()?.into_iter();
    let wanted =
        wanted.filter_map(|(name, record)| Some((name, spec_if_needs_docker_copy(record.ok()?)?)));
    let mut wanted: BTreeMap<_, _> = wanted.collect();
    let mut names = BTreeSet::new();
    for found in there.iter().filter(|found| is_mirrored_network(found)) {
        let Ok(name) = found.name.parse() else {
            continue;
        };
        if !is_up_to_date(ctx, found, wanted.remove(&name).as_ref())? {
            names.insert(name);
        }
    }
    names.extend(wanted.into_keys());
    Ok(names)
}

/// Whether a kept network is as wanted. One that was made with another store can start no container.
fn is_up_to_date(
    ctx: &Context,
    kept: &ListedNetwork,
    wanted: Option<&NetworkSpec>,
) -> Result<bool> {
    if kept.labels.get(MIRROR_LABEL) != wanted.map(format_subnets_and_gateways_label).as_ref() {
        return Ok(false);
    }
    match super::records::load_network_record(ctx, &kept.id) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Creates, replaces or removes Docker's network of that name. Returns a warning if the name is another's.
pub fn sync_mirrored_network(
    ctx: &Context,
    socket: &Path,
    name: &NetworkName,
) -> Result<Option<UnrepairedProblemReport>> {
    // Docker calls the drivers meanwhile, so they must not wait for this lock.
    let _running = lock::acquire_shared(&ctx.state_dir, SUSPEND_LOCK_CLASS, "all", &ctx.interrupt)?;
    let _lock = lock::acquire_exclusive(&ctx.state_dir, "kept", name.as_str(), &ctx.interrupt)?;
    let mut engine = connect_to_engine(socket)?;
    let Some(there) = engine.list_docker_networks(Some(name), &ctx.interrupt)? else {
        return Ok(None);
    };
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        // The drivers need the store itself. Its return starts a full pass.
        return Ok(None);
    };
    let wanted = registry
        .network_record(name)?
        .and_then(spec_if_needs_docker_copy);
    let (kept, others): (Vec<_>, Vec<_>) = there.into_iter().partition(is_mirrored_network);
    for found in &kept {
        if is_up_to_date(ctx, found, wanted.as_ref())? {
            return Ok(None);
        }
        if wanted.is_some() {
            super::address_owner::retain_ips_for_replacement_pool(ctx, name)?;
        }
        let removed = engine.remove_network(&found.id, &ctx.interrupt);
        removed.map_err(|error| {
            let remedy = wanted.as_ref().map(|_| OUTDATED_MIRROR_HINT);
            let remedy = remedy.unwrap_or_default();
            error.with_prefix(&format!(
                "Docker keeps its outdated network `{name}`{remedy}"
            ))
        })?;
        if wanted.is_some() {
            reconnect_stopped_containers(ctx, &mut engine, name, &found.id);
        }
    }
    let Some(spec) = wanted else { return Ok(None) };
    match others.first() {
        Some(own) if own.leads_to.as_deref() == Some(name.as_str()) => Ok(None),
        None if name.as_str() != RESERVED_NETWORK_NAME => {
            let definition = format_subnets_and_gateways_label(&spec);
            let mut labels = build_labels_forcing_compose_recreate(name);
            labels.push((MIRROR_LABEL, &definition));
            let made = engine.create_network(name, &spec, &labels, &ctx.interrupt);
            // Docker finishes a request of an agent that has restarted meanwhile.
            let mut listed = || engine.list_docker_networks(Some(name), &ctx.interrupt);
            if made.is_err()
                && matches!(listed(), Ok(Some(there)) if there.iter().any(is_mirrored_network))
            {
                return Ok(None);
            }
            let cannot =
                |error: Error| error.with_prefix(&format!("Docker gets no network `{name}`"));
            made.map(|()| None).map_err(cannot)
        }
        _ => {
            let detail = format!("Docker's network `{name}` is not netpipe's network of that name");
            let hint = format!(
                "disconnect any containers from it, run `docker network rm {name}`, and connect them again when \
                 the agent has recreated it; or give netpipe's network another name"
            );
            Ok(Some(UnrepairedProblemReport::new(
                "network", name, detail, &hint,
            )))
        }
    }
}

fn reconnect_stopped_containers(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    id: &str,
) {
    if let Err(error) = engine.reconnect_stopped_containers(name.as_str(), id, &ctx.interrupt) {
        ctx.warn(format!("cannot reconnect a container to `{name}`: {error}"));
    }
}

/// Replaces a kept network while a prune is deleting it, so that the next line of a script finds one. A driver cannot
/// refuse, but Docker has freed the name by now. After any other removal, the name may be meant for another network.
pub(super) fn recreate_if_pruned(ctx: &Context, deleted: &DockerNetworkRecord) -> Result<()> {
    let socket = engine_socket::find(ctx.engine.as_deref())?;
    let mut engine = connect_to_engine(&socket)?;
    if let (LinkArg::Network(name), None) = (deleted.link_arg()?, &deleted.declaration)
        && ctx
            .registry()?
            .network_record(&name)?
            .and_then(spec_if_needs_docker_copy)
            .is_some()
        && engine.is_pruning(&ctx.interrupt)?
    {
        reconnect_stopped_containers(ctx, &mut engine, &name, &deleted.id);
        // The holder of the lock may be the one that removes the network.
        if lock::try_acquire_exclusive(&ctx.state_dir, "kept", name.as_str())?.is_some() {
            sync_mirrored_network(ctx, &socket, &name)?;
        }
    }
    Ok(())
}

/// Keeps the agent from creating networks in Docker, for as long as the lock is held.
pub fn lock_to_suspend_mirroring(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, SUSPEND_LOCK_CLASS, "all", &ctx.interrupt)
}

/// Removes the kept networks that no container uses, before the agent is stopped. A later agent creates them again,
/// but Docker cannot remove them without one. Returns the lock of [`lock_to_suspend_mirroring`] if the agent answers
/// Docker.
pub fn suspend_and_remove_unused(ctx: &Context) -> Result<Option<FileLock>> {
    let Some(status) = agent::query_status(&ctx.state_dir)
        .ok()
        .filter(|it| it.docker_plugin)
    else {
        return Ok(None);
    };
    let suspended = lock_to_suspend_mirroring(ctx)?;
    for socket in running_docker_sockets(&status.engines) {
        let mut engine = connect_to_engine(socket)?;
        let all = engine
            .list_docker_networks(None, &ctx.interrupt)?
            .into_iter();
        for found in all.flatten().filter(is_mirrored_network) {
            if engine
                .list_containers_in_network(&found.name, &ctx.interrupt)?
                .is_empty()
            {
                engine.remove_network(&found.id, &ctx.interrupt)?;
            }
        }
    }
    Ok(Some(suspended))
}

/// Brings Docker up to date with networks that a command has added, changed or removed. A failure is only
/// a warning, since the agent tries again.
pub fn sync_changed_networks(ctx: &Context, names: &[NetworkName]) {
    if names.is_empty() {
        return;
    }
    let engines = match agent::query_status(&ctx.state_dir) {
        Ok(status) if status.docker_plugin => status.engines,
        Ok(_) => {
            let why =
                "the agent does not answer Docker: run `netpipe setup`, or give it --docker-plugin";
            return warn_not_mirrored(ctx, names, why);
        }
        Err(_) => return warn_not_mirrored(ctx, names, "no agent runs: start `netpipe agent`"),
    };
    for socket in running_docker_sockets(&engines) {
        for name in names {
            match sync_mirrored_network(ctx, socket, name) {
                Ok(None) => {}
                Ok(Some(it)) => ctx.warn(format!("{}; {}", it.detail, it.hint.unwrap_or_default())),
                Err(error) => {
                    ctx.warn(format!("{error}; the agent tries again"));
                    if error.kind() != ErrorKind::Failed {
                        break;
                    }
                }
            }
        }
    }
}

/// Says why Docker gets none of these networks, if one is served and the host has a socket of Docker's.
fn warn_not_mirrored(ctx: &Context, names: &[NetworkName], why: &str) {
    let socket = engine_socket::find(ctx.engine.as_deref());
    let has_docker = socket.is_ok_and(|socket| {
        socket.exists() && !engine_socket::is_default_podman_socket_path(&socket)
    });
    let is_served = |name: &NetworkName| {
        network::find(ctx, name).is_ok_and(|found| found.is_some_and(|spec| spec.is_managed()))
    };
    if has_docker && names.iter().any(is_served) {
        ctx.warn_once(format!(
            "`docker run --network` does not work yet, because {why}"
        ));
    }
}
