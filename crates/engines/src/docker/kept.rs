//! The Docker network of the same name that each served network has, on a host whose agent answers Docker.
//!
//! The agent keeps them. A command that adds or removes a network does the same work before it ends, so
//! that the next line of a script finds the result. Docker's list is the only record of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use netpipe_base::{Error, Kind, Result};
use netpipe_containers::networks::ListedNetwork;
use netpipe_containers::{Engine, awake, endpoint};
use netpipe_context::{Context, agent, agent::Problem};
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::labels::{COMPOSE_HASH, COMPOSE_PROJECT};
use netpipe_spec::{LinkArg, NetworkName, NetworkSpec, listed};
use netpipe_sys::lock::{self, Lock};
use netpipe_tenants::ipam::network;

/// The label of a kept network. Its value is the [`definition`].
const LABEL: &str = "netpipe.kept";

/// Docker has no network of this name, and creates none.
const RESERVED: &str = "default";

/// The class of the lock that [`suspend`] takes.
const SUSPENSION: &str = "keeping";

/// Docker cannot change a network, and removes none that has running containers.
const UPDATE: &str =
    " (stop its containers, repeat the command that changed it on their host, and start them)";

/// The parts of a network that Docker is told, and cannot change later.
fn definition(spec: &NetworkSpec) -> String {
    let internal = if spec.internal { ", internal" } else { "" };
    let (subnets, gateways) = (listed(&spec.subnets), listed(&spec.gateways));
    format!("{subnets} via {gateways}{internal}")
}

/// Labels that make Compose replace a kept network with the one that its file declares, whose tenant netpipe then
/// checks. Compose names networks `PROJECT_KEY`. Version 2 refuses a network without its key, and version 5 uses
/// a network of another project unchecked.
fn for_compose(name: &NetworkName) -> Vec<(&'static str, &str)> {
    let (project, key) = name.as_str().rsplit_once('_').unzip();
    let mut labels = vec![
        ("com.docker.compose.network", key.unwrap_or(name.as_str())),
        (COMPOSE_HASH, LABEL),
    ];
    labels.extend(project.map(|project| (COMPOSE_PROJECT, project)));
    labels
}

fn to_keep(record: NetworkRecord) -> Option<NetworkSpec> {
    record.is_for_all_engines().then_some(record.spec)
}

/// The label alone is no proof: a network that is made after the model of a kept one has it too.
fn is_kept(found: &ListedNetwork) -> bool {
    found.labels.contains_key(LABEL) && found.leads_to.as_ref() == Some(&found.name)
}

/// The sockets among an agent's at which Docker may answer now.
pub fn awake(engines: &[PathBuf]) -> impl Iterator<Item = &PathBuf> {
    let all = engines.iter();
    all.filter(|socket| !endpoint::is_podmans(socket) && awake::answers(socket))
}

pub fn engine_at(socket: &Path) -> Result<Engine> {
    Engine::connect(Some(&socket.display().to_string()))
}

/// The names that are served or kept, but not both in the same way.
pub fn differing(ctx: &Context, socket: &Path) -> Result<BTreeSet<NetworkName>> {
    let Some(there) = engine_at(socket)?.docker_networks(None, &ctx.interrupt)? else {
        return Ok(BTreeSet::new());
    };
    let registry = ctx.registry()?;
    let wanted = registry.each_network()?.into_iter();
    let wanted = wanted.filter_map(|(name, record)| Some((name, to_keep(record.ok()?)?)));
    let mut wanted: BTreeMap<_, _> = wanted.collect();
    let mut names = BTreeSet::new();
    for found in there.iter().filter(|found| is_kept(found)) {
        let Ok(name) = found.name.parse() else {
            continue;
        };
        if !is_current(ctx, found, wanted.remove(&name).as_ref())? {
            names.insert(name);
        }
    }
    names.extend(wanted.into_keys());
    Ok(names)
}

/// Whether a kept network is as wanted. One that was made with another store can start no container.
fn is_current(ctx: &Context, kept: &ListedNetwork, wanted: Option<&NetworkSpec>) -> Result<bool> {
    if kept.labels.get(LABEL) != wanted.map(definition).as_ref() {
        return Ok(false);
    }
    match super::records::network(ctx, &kept.id) {
        Err(error) if error.kind() == Kind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Creates, replaces or removes Docker's network of that name. Returns a warning if the name is another's.
pub fn keep(ctx: &Context, socket: &Path, name: &NetworkName) -> Result<Option<Problem>> {
    // Docker calls the drivers meanwhile, so they must not wait for this lock.
    let _running = lock::share(&ctx.state_dir, SUSPENSION, "all", &ctx.interrupt)?;
    let _lock = lock::take(&ctx.state_dir, "kept", name.as_str(), &ctx.interrupt)?;
    let mut engine = engine_at(socket)?;
    let Some(there) = engine.docker_networks(Some(name), &ctx.interrupt)? else {
        return Ok(None);
    };
    let Some(registry) = ctx.records.current()? else {
        // The drivers need the store itself. Its return starts a full pass.
        return Ok(None);
    };
    let wanted = registry.network_record(name)?.and_then(to_keep);
    let (kept, others): (Vec<_>, Vec<_>) = there.into_iter().partition(is_kept);
    for found in &kept {
        if is_current(ctx, found, wanted.as_ref())? {
            return Ok(None);
        }
        if wanted.is_some() {
            super::holder::keep_for_next_pool(ctx, name)?;
        }
        let removed = engine.remove_network(&found.id, &ctx.interrupt);
        removed.map_err(|error| {
            let remedy = wanted.as_ref().map(|_| UPDATE);
            let remedy = remedy.unwrap_or_default();
            error.while_doing(&format!(
                "Docker keeps its outdated network `{name}`{remedy}"
            ))
        })?;
        if wanted.is_some() {
            carry_over(ctx, &mut engine, name, &found.id);
        }
    }
    let Some(spec) = wanted else { return Ok(None) };
    match others.first() {
        Some(own) if own.leads_to.as_deref() == Some(name.as_str()) => Ok(None),
        None if name.as_str() != RESERVED => {
            let definition = definition(&spec);
            let mut labels = for_compose(name);
            labels.push((LABEL, &definition));
            let made = engine.create_network(name, &spec, &labels, &ctx.interrupt);
            // Docker finishes a request of an agent that has restarted meanwhile.
            let mut listed = || engine.docker_networks(Some(name), &ctx.interrupt);
            if made.is_err() && matches!(listed(), Ok(Some(there)) if there.iter().any(is_kept)) {
                return Ok(None);
            }
            let cannot =
                |error: Error| error.while_doing(&format!("Docker gets no network `{name}`"));
            made.map(|()| None).map_err(cannot)
        }
        _ => {
            let detail = format!("Docker's network `{name}` is not netpipe's network of that name");
            let hint = format!(
                "disconnect any containers from it, run `docker network rm {name}`, and connect them again when \
                 the agent has recreated it; or give netpipe's network another name"
            );
            Ok(Some(Problem::new("network", name, detail, &hint)))
        }
    }
}

fn carry_over(ctx: &Context, engine: &mut Engine, name: &NetworkName, id: &str) {
    if let Err(error) = engine.carry_over(name.as_str(), id, &ctx.interrupt) {
        ctx.warn(format!("cannot reconnect a container to `{name}`: {error}"));
    }
}

/// Replaces a kept network while a prune is deleting it, so that the next line of a script finds one. A driver cannot
/// refuse, but Docker has freed the name by now. After any other removal, the name may be meant for another network.
pub(super) fn outlast_prune(ctx: &Context, deleted: &DockerNetwork) -> Result<()> {
    let socket = endpoint::find(ctx.engine.as_deref())?;
    let mut engine = engine_at(&socket)?;
    if let (LinkArg::Network(name), None) = (deleted.link()?, &deleted.declaration)
        && ctx
            .registry()?
            .network_record(&name)?
            .and_then(to_keep)
            .is_some()
        && engine.is_pruning(&ctx.interrupt)?
    {
        carry_over(ctx, &mut engine, &name, &deleted.id);
        // The holder of the lock may be the one that removes the network.
        if lock::try_take(&ctx.state_dir, "kept", name.as_str())?.is_some() {
            keep(ctx, &socket, &name)?;
        }
    }
    Ok(())
}

/// Keeps the agent from creating networks in Docker, for as long as the lock is held.
pub fn suspend(ctx: &Context) -> Result<Lock> {
    lock::take(&ctx.state_dir, SUSPENSION, "all", &ctx.interrupt)
}

/// Removes the kept networks that no container uses, before the agent is stopped. A later agent creates them again,
/// but Docker cannot remove them without one. Returns the lock of [`suspend`] if the agent answers Docker.
pub fn remove_idle(ctx: &Context) -> Result<Option<Lock>> {
    let Some(status) = agent::status(&ctx.state_dir)
        .ok()
        .filter(|it| it.docker_plugin)
    else {
        return Ok(None);
    };
    let suspended = suspend(ctx)?;
    for socket in awake(&status.engines) {
        let mut engine = engine_at(socket)?;
        let all = engine.docker_networks(None, &ctx.interrupt)?.into_iter();
        for found in all.flatten().filter(is_kept) {
            if engine
                .containers_in(&found.name, &ctx.interrupt)?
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
pub fn follow(ctx: &Context, names: &[NetworkName]) {
    if names.is_empty() {
        return;
    }
    let engines = match agent::status(&ctx.state_dir) {
        Ok(status) if status.docker_plugin => status.engines,
        Ok(_) => {
            let why =
                "the agent does not answer Docker: run `netpipe setup`, or give it --docker-plugin";
            return warn_of_none(ctx, names, why);
        }
        Err(_) => return warn_of_none(ctx, names, "no agent runs: start `netpipe agent`"),
    };
    for socket in awake(&engines) {
        for name in names {
            match keep(ctx, socket, name) {
                Ok(None) => {}
                Ok(Some(it)) => ctx.warn(format!("{}; {}", it.detail, it.hint.unwrap_or_default())),
                Err(error) => {
                    ctx.warn(format!("{error}; the agent tries again"));
                    if error.kind() != Kind::Failed {
                        break;
                    }
                }
            }
        }
    }
}

/// Says why Docker gets none of these networks, if one is served and the host has a socket of Docker's.
fn warn_of_none(ctx: &Context, names: &[NetworkName], why: &str) {
    let socket = endpoint::find(ctx.engine.as_deref());
    let has_docker = socket.is_ok_and(|socket| socket.exists() && !endpoint::is_podmans(&socket));
    let is_served = |name: &NetworkName| {
        network::find(ctx, name).is_ok_and(|found| found.is_some_and(|spec| spec.is_served()))
    };
    if has_docker && names.iter().any(is_served) {
        ctx.warn_once(format!(
            "`docker run --network` does not work yet, because {why}"
        ));
    }
}
