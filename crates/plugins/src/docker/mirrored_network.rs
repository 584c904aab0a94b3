//! Gives Docker a network of the same name, a *mirror*, for each network that has a link. The agent
//! syncs the mirrors, and so does a command before it exits.
//!
//! Docker cannot change a network, so an outdated mirror is replaced, which Docker allows only while
//! none of its containers runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use netpipe_base::{ErrorKind, Result, command};
use netpipe_containers::networks::ListedNetwork;
use netpipe_containers::{EngineClient, engine_socket, engine_status};
use netpipe_context::{Context, agent, agent::UnrepairedProblemReport, setup_state};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::labels::{COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL};
use netpipe_spec::{LinkArg, NetworkName, NetworkSpec, join_with_commas};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::ipam::network;

/// The label that marks the mirror of a managed network. Its value comes from
/// [`format_subnets_and_gateways_label`].
///
/// Other mirrors have only an option as their mark, so that a release which would remove them takes
/// them for the user's, and their containers keep starting.
const MIRROR_LABEL: &str = "netpipe.kept";

/// The label that holds a network's key in its Compose file.
const COMPOSE_NETWORK_KEY_LABEL: &str = "com.docker.compose.network";

/// A name under which Docker neither lists nor creates a network.
const RESERVED_NETWORK_NAME: &str = "default";

/// The lock that each sync of a Docker network takes in shared mode, and that
/// [`lock_to_suspend_mirroring`] takes exclusively.
const SUSPEND_LOCK_CLASS: &str = "keeping";
const SUSPEND_LOCK_NAME: &str = "all";
/// The class of the locks that are held while one mirror is synced, each named after its network.
const MIRROR_LOCK_CLASS: &str = "kept";

/// The hint for a mirror that cannot be replaced: Docker cannot change a network, nor remove one
/// that has running containers.
const OUTDATED_MIRROR_HINT: &str =
    " (stop its containers, repeat the command that changed it on their host, and start them)";

/// A mirror cannot have its name, because an unrelated Docker network has it or Docker reserves it.
pub struct NameConflict {
    report: UnrepairedProblemReport,
    is_managed: bool,
}

impl NameConflict {
    /// Returns the problem for `status`. A network without a tenant or NAT has none, because Docker's
    /// namesake often is the user's own way onto the same link.
    pub fn into_report_if_managed_network(self) -> Option<UnrepairedProblemReport> {
        self.is_managed.then_some(self.report)
    }
}

/// Creates, replaces or deletes the Docker mirror of network `name`. A Docker network that is not a
/// mirror is left alone.
pub fn sync_mirrored_network(
    ctx: &Context,
    socket: &Path,
    name: &NetworkName,
) -> Result<Option<NameConflict>> {
    // Hold these locks for the whole sync. netpipe's Docker drivers must never wait for them,
    // because Docker calls the drivers during the sync.
    let _suspend_lock = lock::acquire_shared(
        &ctx.state_dir,
        SUSPEND_LOCK_CLASS,
        SUSPEND_LOCK_NAME,
        &ctx.interrupt,
    )?;
    let _mirror_lock =
        lock::acquire_exclusive(&ctx.state_dir, MIRROR_LOCK_CLASS, name.as_str(), &ctx.interrupt)?;

    let mut engine = connect_to_engine(socket)?;
    let Some(docker_networks) = engine.list_docker_networks(Some(name), &ctx.interrupt)? else {
        return Ok(None);
    };
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        // Give up while the store is unreachable, because netpipe's drivers cannot create or delete
        // a network without it. When the store is reachable again, the agent runs a full sync.
        return Ok(None);
    };

    let desired = registry.network_record(name)?.and_then(spec_if_needs_mirror);

    let (mirrors, namesakes): (Vec<_>, Vec<_>) =
        docker_networks.into_iter().partition(is_mirrored_network);
    for mirror in &mirrors {
        if is_up_to_date(ctx, mirror, desired.as_ref())? {
            return Ok(None);
        }
        if desired.is_some() {
            remove_mirror_for_replacement(ctx, &mut engine, name, mirror)?;
        } else {
            remove_unneeded_mirror(ctx, &mut engine, name, mirror)?;
        }
    }

    match desired {
        Some(spec) => create_mirror_if_name_is_free(ctx, &mut engine, name, &spec, &namesakes),
        None => Ok(None),
    }
}

/// Formats the properties of a network that are passed to Docker at creation and cannot be changed
/// later.
fn format_subnets_and_gateways_label(spec: &NetworkSpec) -> String {
    let internal = if spec.internal { ", internal" } else { "" };
    let subnets = join_with_commas(&spec.subnets);
    let gateways = join_with_commas(&spec.gateways);
    format!("{subnets} via {gateways}{internal}")
}

/// Returns labels that make a mirror look like an outdated network of a Compose project.
///
/// A Compose file may declare a network with the mirror's name. Compose then recreates the network
/// from that file, so that netpipe can check the `tenant` option declared there.
///
/// Compose 2 rejects a network without the key label, and Compose 5 uses another project's network
/// unchecked. So both labels are derived from `name`: Compose names networks `PROJECT_KEY`.
fn build_labels_forcing_compose_recreate(name: &NetworkName) -> Vec<(&'static str, &str)> {
    // Any text that is not a real hash makes Compose see a changed configuration.
    let mismatching_hash = (COMPOSE_HASH_LABEL, MIRROR_LABEL);
    match name.as_str().rsplit_once('_') {
        Some((project, key)) => vec![
            (COMPOSE_NETWORK_KEY_LABEL, key),
            mismatching_hash,
            (COMPOSE_PROJECT_LABEL, project),
        ],
        None => vec![(COMPOSE_NETWORK_KEY_LABEL, name.as_str()), mismatching_hash],
    }
}

fn spec_if_needs_mirror(record: NetworkRecord) -> Option<NetworkSpec> {
    record.should_mirror_to_docker_and_podman().then_some(record.spec)
}

/// Returns whether a Docker network is netpipe's mirror of one of its own networks.
///
/// The mark alone is no proof, because a network that a user copied from a mirror has it too.
pub(super) fn is_mirrored_network(listed: &ListedNetwork) -> bool {
    // `registered_network` is the netpipe network that a Docker network's options refer to.
    (listed.labels.contains_key(MIRROR_LABEL) || listed.has_unmanaged_mirror_option)
        && listed.registered_network.as_ref() == Some(&listed.name)
}

pub fn running_docker_sockets(engines: &[PathBuf]) -> impl Iterator<Item = &PathBuf> {
    engines.iter().filter(|socket| {
        !engine_socket::is_default_podman_socket_path(socket)
            && engine_status::is_engine_running(socket)
    })
}

pub fn is_docker_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join("docker").exists())
}

pub fn connect_to_engine(socket: &Path) -> Result<EngineClient> {
    EngineClient::from_url(Some(&socket.display().to_string()))
}

/// Returns the names of the networks whose mirror in Docker is missing, outdated or no longer
/// needed.
pub fn list_out_of_sync_network_names(
    ctx: &Context,
    socket: &Path,
) -> Result<BTreeSet<NetworkName>> {
    // The result is `None` for Podman.
    let Some(docker_networks) =
        connect_to_engine(socket)?.list_docker_networks(None, &ctx.interrupt)?
    else {
        return Ok(BTreeSet::new());
    };
    let registry = ctx.registry()?;
    // Collect the networks that should have a mirror. Records that cannot be read are skipped.
    let mut specs_needing_mirror: BTreeMap<_, _> = registry
        .list_networks_with_decode_errors()?
        .into_iter()
        .filter_map(|(name, record)| Some((name, spec_if_needs_mirror(record.ok()?)?)))
        .collect();

    let mut out_of_sync_names = BTreeSet::new();
    for listed in docker_networks.iter().filter(|listed| is_mirrored_network(listed)) {
        let Ok(name) = listed.name.parse() else {
            continue;
        };
        if !is_up_to_date(ctx, listed, specs_needing_mirror.remove(&name).as_ref())? {
            out_of_sync_names.insert(name);
        }
    }
    // The networks that are still in `specs_needing_mirror` have no mirror at all.
    out_of_sync_names.extend(specs_needing_mirror.into_keys());
    Ok(out_of_sync_names)
}

/// Returns whether a mirror matches the `desired` network, which is `None` if there should be no
/// mirror.
///
/// A mirror that was created while netpipe used another store counts as outdated. It has no record
/// in this store, so it cannot start containers.
fn is_up_to_date(
    ctx: &Context,
    mirror: &ListedNetwork,
    desired: Option<&NetworkSpec>,
) -> Result<bool> {
    if !desired.is_some_and(|spec| immutable_settings_match_network(mirror, spec)) {
        return Ok(false);
    }
    match super::records::load_network_record(ctx, &mirror.id) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|_| true),
    }
}

/// Returns whether the settings that Docker cannot change fit the network.
fn immutable_settings_match_network(mirror: &ListedNetwork, spec: &NetworkSpec) -> bool {
    if mirror.has_unmanaged_mirror_option {
        // This mirror follows the gateway, and so stays if its network gains a tenant or NAT.
        return !spec.internal
            && BTreeSet::from_iter(&mirror.subnets) == BTreeSet::from_iter(&spec.subnets);
    }
    spec.is_managed()
        && mirror.labels.get(MIRROR_LABEL) == Some(&format_subnets_and_gateways_label(spec))
}

/// Removes an outdated mirror. Its stopped containers keep their addresses, and join the next
/// network of that name.
fn remove_mirror_for_replacement(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    mirror: &ListedNetwork,
) -> Result<()> {
    super::address_owner::retain_ips_for_replacement_pool(ctx, name)?;
    engine
        .remove_network(&mirror.id, &ctx.interrupt)
        .map_err(|error| error.with_prefix(&(removal_failure_text(name) + OUTDATED_MIRROR_HINT)))?;
    reconnect_stopped_containers(ctx, engine, name, &mirror.id);
    Ok(())
}

/// Removes a mirror that has no replacement, so nothing is preserved for its stopped containers.
fn remove_unneeded_mirror(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    mirror: &ListedNetwork,
) -> Result<()> {
    engine
        .remove_network(&mirror.id, &ctx.interrupt)
        .map_err(|error| error.with_prefix(&removal_failure_text(name)))?;
    Ok(())
}

fn removal_failure_text(name: &NetworkName) -> String {
    format!("Docker keeps its outdated network `{name}`")
}

/// Creates the mirror, or returns a report if its name is taken or reserved. `namesakes` are the
/// Docker networks of that name that are not mirrors.
fn create_mirror_if_name_is_free(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    spec: &NetworkSpec,
    namesakes: &[ListedNetwork],
) -> Result<Option<NameConflict>> {
    let conflict =
        || NameConflict { report: build_name_conflict_report(name), is_managed: spec.is_managed() };
    if let Some(namesake) = namesakes.first() {
        // The user may have created a Docker network for this very netpipe network, and that does
        // the mirror's job.
        let is_same_network = namesake.registered_network.as_deref() == Some(name.as_str())
            || super::records::load_network_record(ctx, &namesake.id)
                .is_ok_and(|docker| docker.tenant_network_name().as_ref() == Some(name));
        return Ok((!is_same_network).then(conflict));
    }
    if name.as_str() == RESERVED_NETWORK_NAME {
        return Ok(Some(conflict()));
    }
    // A plain network may serve only `attach`, so a Docker that cannot have it is no problem.
    let lacks_ipv4 = spec.subnets.iter().all(|subnet| subnet.is_ipv6());
    if !spec.is_managed()
        && lacks_ipv4
        && engine.is_too_old_for_ipv6_only_networks(&ctx.interrupt)?
    {
        return Ok(None);
    }

    create_mirror(ctx, engine, name, spec)?;
    Ok(None)
}

fn create_mirror(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let mirror_label_value = format_subnets_and_gateways_label(spec);
    let mut labels = build_labels_forcing_compose_recreate(name);
    if spec.is_managed() {
        labels.push((MIRROR_LABEL, &mirror_label_value));
    }
    let Err(error) = engine.create_network(name, spec, &labels, &ctx.interrupt) else {
        return Ok(());
    };

    // The mirror may exist despite the error: Docker may have completed an earlier request, sent
    // before the agent restarted.
    if let Ok(Some(docker_networks)) = engine.list_docker_networks(Some(name), &ctx.interrupt)
        && docker_networks.iter().any(is_mirrored_network)
    {
        return Ok(());
    }
    Err(error.with_prefix(&format!("cannot create the Docker network `{name}`")))
}

fn build_name_conflict_report(name: &NetworkName) -> UnrepairedProblemReport {
    let detail = format!("Docker's network `{name}` is not netpipe's network of that name");
    UnrepairedProblemReport::new("network", name, detail, &format_name_conflict_hint(name))
}

fn format_name_conflict_hint(name: &NetworkName) -> String {
    const RENAME_HINT: &str = "give netpipe's network another name";

    // Docker refuses to remove its predefined networks.
    if ["bridge", "host", "none"].contains(&name.as_str()) {
        return RENAME_HINT.into();
    }
    format!(
        "disconnect any containers from it, run `{}`, and connect them again when the agent has \
         recreated it; or {RENAME_HINT}",
        command!("docker network rm", name)
    )
}

/// Reconnects the stopped containers of the removed Docker network `old_id` to the network named
/// `name`. A failure is only a warning.
fn reconnect_stopped_containers(
    ctx: &Context,
    engine: &mut EngineClient,
    name: &NetworkName,
    old_id: &str,
) {
    if let Err(error) = engine.reconnect_stopped_containers(name.as_str(), old_id, &ctx.interrupt) {
        ctx.warn(format!("cannot reconnect a container to `{name}`: {error}"));
    }
}

/// Recreates a mirror that `docker network prune` is deleting, so that the next line of a script
/// finds it.
///
/// A driver cannot refuse the deletion, but Docker has already freed the name. Nothing happens
/// after any other kind of removal, because the user may then want the name for another network.
pub(super) fn recreate_if_pruned(ctx: &Context, deleted: &DockerNetworkRecord) -> Result<()> {
    let socket = engine_socket::find(ctx.engine.as_deref())?;
    let mut engine = connect_to_engine(&socket)?;
    // A mirror's link is always a netpipe network, so a Docker network with another link is no
    // mirror.
    let LinkArg::Network(name) = deleted.link_arg()? else {
        return Ok(());
    };
    // A Docker network with the `tenant` option is the user's, not a mirror.
    if deleted.declaration.is_some() {
        return Ok(());
    }

    let record = ctx.registry()?.network_record(&name)?;
    let needs_mirror = record.is_some_and(|record| record.should_mirror_to_docker_and_podman());
    if !needs_mirror || !engine.is_docker_prune_running(&ctx.interrupt)? {
        return Ok(());
    }

    reconnect_stopped_containers(ctx, &mut engine, &name, &deleted.id);
    // Do not wait for the lock: it may be held by the process that is removing the network.
    if lock::try_acquire_exclusive(&ctx.state_dir, MIRROR_LOCK_CLASS, name.as_str())?.is_some() {
        sync_mirrored_network(ctx, &socket, &name)?;
    }
    Ok(())
}

pub fn lock_to_suspend_mirroring(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, SUSPEND_LOCK_CLASS, SUSPEND_LOCK_NAME, &ctx.interrupt)
}

/// Removes the mirrors that no container uses, before the agent is stopped. Docker cannot remove
/// them without an agent, and the next agent recreates them.
///
/// Returns the lock of `lock_to_suspend_mirroring`, which keeps the agent from recreating them
/// meanwhile. Returns `None` if no agent is serving as Docker's plugin.
pub fn suspend_mirroring_and_remove_unused(ctx: &Context) -> Result<Option<FileLock>> {
    let Some(status) =
        agent::query_status(&ctx.state_dir).ok().filter(|status| status.docker_plugin)
    else {
        return Ok(None);
    };

    let suspend_lock = lock_to_suspend_mirroring(ctx)?;
    for socket in running_docker_sockets(&status.engines) {
        let mut engine = connect_to_engine(socket)?;
        let docker_networks = engine.list_docker_networks(None, &ctx.interrupt)?.into_iter();
        for mirror in docker_networks.flatten().filter(is_mirrored_network) {
            if engine.list_containers_in_network(&mirror.name, &ctx.interrupt)?.is_empty() {
                engine.remove_network(&mirror.id, &ctx.interrupt)?;
            }
        }
    }
    Ok(Some(suspend_lock))
}

/// Syncs the Docker mirrors of the networks that a command has added, changed or removed. A failure
/// is only a warning, because the agent retries.
pub fn sync_changed_networks(ctx: &Context, names: &[NetworkName]) {
    if names.is_empty() {
        return;
    }

    let engines = match agent::query_status(&ctx.state_dir) {
        Ok(status) if status.docker_plugin => status.engines,
        Ok(_) => {
            let reason = "the agent's Docker plugin is off: run `netpipe setup`, or start the agent with \
                 --docker-plugin";
            return warn_not_mirrored(ctx, names, reason);
        }
        Err(_) => {
            let command = setup_state::choose_agent_start_command(&ctx.state_dir);
            let reason = format!("no agent is running: run `{command}`");
            return warn_not_mirrored(ctx, names, &reason);
        }
    };

    for socket in running_docker_sockets(&engines) {
        for name in names {
            match sync_mirrored_network(ctx, socket, name) {
                Ok(None) => {}
                Ok(Some(NameConflict { report, .. })) => {
                    ctx.warn(format!("{}; {}", report.detail, report.hint.unwrap_or_default()));
                }
                Err(error) => {
                    ctx.warn(format!("{error}; the agent tries again"));
                    // Only a plain failure concerns just this network. Any other error, such as an
                    // unreachable Docker, would recur for the remaining networks.
                    if error.kind() != ErrorKind::Failed {
                        break;
                    }
                }
            }
        }
    }
}

/// Warns that Docker gets no mirror, if any of `names` is a managed network and the host has a
/// Docker socket. Other networks often serve only `attach`, which needs no agent.
fn warn_not_mirrored(ctx: &Context, names: &[NetworkName], reason: &str) {
    let socket = engine_socket::find(ctx.engine.as_deref());
    let has_docker = socket.is_ok_and(|socket| {
        socket.exists() && !engine_socket::is_default_podman_socket_path(&socket)
    });
    let is_managed = |name: &NetworkName| {
        network::find(ctx, name).is_ok_and(|spec| spec.is_some_and(|spec| spec.is_managed()))
    };

    if has_docker && names.iter().any(is_managed) {
        ctx.warn_once(format!("`docker run --network` does not work yet, because {reason}"));
    }
}

#[cfg(test)]
mod tests {
    use super::format_name_conflict_hint;

    #[test]
    fn the_hint_never_removes_a_predefined_network() {
        let hint_for = |name: &str| format_name_conflict_hint(&name.parse().unwrap());

        assert!(hint_for("shop").contains("docker network rm shop"));
        assert_eq!(hint_for("bridge"), "give netpipe's network another name");
    }
}
