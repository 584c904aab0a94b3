//! Applies a Docker container's access lists (its inbound and outbound traffic filters) and DNS
//! names, which must be in force before its process starts.
//!
//! Docker does not tell a driver which container an endpoint belongs to. From Docker 28 on, the
//! container's process exists at `Join`, and netpipe finds Docker's files through that process. An
//! older Docker reports the container only after its start. Until then, the link gets the combined
//! access lists of all containers that are starting.

use std::sync::atomic::Ordering;

use super::service_labels::JoiningContainer;
use super::{DockerDriver, records};
use crate::format_error_line;
use netpipe_attach::access;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_containers::Container;
use netpipe_containers::{StartingContainer, read_labels_of_starting_containers, runc_init};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, ContainerDnsNamesAndServers};
use netpipe_spec::access::AccessList;
use netpipe_spec::labels::{compose_dns_alias, compose_project_and_service};
use netpipe_spec::{AccessLists, ContainerLabels, DnsAlias, NetworkSpec, escape_and_truncate};
use netpipe_sys::netns::Netns;

const DENY_ALL_ACCESS_LISTS: AccessLists = AccessLists {
    inbound: Some(AccessList::NONE),
    outbound: Some(AccessList::NONE),
};

/// Returns the attachment's network if access lists can be enforced in it.
fn network_if_lists_enforceable(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let network = records::managed_network_of_attachment(ctx, record)?;
    Ok(network.filter(|spec| spec.is_routed() && !spec.layer2))
}

/// Records the access lists and DNS names of the container in `sandbox`, which is joining the
/// Docker network with the ID `network_id`. Returns the container if it was identified and has
/// labels for services or ports. An error fails the container's start.
pub(super) fn apply_acls_and_dns_names_at_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    network_id: &str,
    sandbox: &str,
) -> Result<Option<JoiningContainer>> {
    let netns = Netns::open(sandbox.as_ref()).ok();
    let can_enforce_lists = network_if_lists_enforceable(ctx, record)?.is_some();
    let api_responds = driver.api_responds.load(Ordering::Relaxed);

    // Identify the container by its process. If that fails, restrict the link where necessary.
    let starting = match netns.as_ref().map(StartingContainer::find_by_netns) {
        Some(Ok(Some(starting))) => starting,
        _ if !can_enforce_lists => return Ok(None),
        Some(Err(error)) => {
            block_unidentified_container(ctx, record, api_responds, &error)?;
            return Ok(None);
        }
        Some(Ok(None)) => {
            block_container_without_process(ctx, record, api_responds, sandbox)?;
            return Ok(None);
        }
        // Before Docker 28, the container's process and namespace do not exist yet at `Join`.
        None => {
            let is_old_docker =
                api_responds && apply_interim_acls_for_old_docker(driver, ctx, record)?;
            if !is_old_docker && !runc_init::list_starting_container_ids().is_empty() {
                block_container_without_process(ctx, record, api_responds, sandbox)?;
            }
            return Ok(None);
        }
    };

    let labels = &starting.container.labels;
    let parsed_labels = labels.parse();
    let lists = if starting.is_new {
        parsed_labels.lists?.reject_misleading()?
    } else {
        parsed_labels.lists?
    };

    // Leave the record unchanged if there is nothing to enforce and Docker's API responds: the
    // container's start event will supply the DNS names. A Docker daemon that is still starting
    // reports no container until all have started, so in that case the names are recorded now.
    let has_services_or_ports = labels.has_services_or_ports();
    if lists.is_empty() && !has_services_or_ports && !can_enforce_lists && api_responds {
        return Ok(None);
    }

    // Collect provisional DNS names. They are replaced on Docker's start event, so they do not
    // outlive a later rename of the container.
    let names = collect_container_dns_names(ctx, &starting, record, network_id, api_responds);
    let service = compose_dns_alias(labels);
    let dns = ContainerDnsNamesAndServers {
        service: service.filter(|name| names.contains(name)),
        compose: compose_project_and_service(labels),
        names,
        ..ContainerDnsNamesAndServers::default()
    };

    let has_lists = !lists.is_empty();
    let name = escape_and_truncate(&starting.container.name);
    let dns_and_identity = (Some(Box::new(dns)), starting.container.compose_identity());
    match access::set_access_lists_and_names(ctx, record, lists, |updated| {
        (updated.dns, updated.compose) = dns_and_identity;
    }) {
        Err(error) if has_lists => return Err(error),
        Err(error) => ctx.warn(format!("cannot record the DNS names of `{name}`: {error}")),
        Ok(_) => {}
    }

    let Some(netns) = netns else {
        return Ok(None);
    };
    if !has_services_or_ports {
        return Ok(None);
    }
    let cookie = netns.cookie()?;
    Ok(Some(JoiningContainer {
        starting,
        cookie,
        offer: parsed_labels.services_and_ports,
        is_backend: parsed_labels.is_backend,
    }))
}

/// Blocks the link of a container whose process was not found in `sandbox`, if Docker's API
/// responds and the container may have access lists.
fn block_container_without_process(
    ctx: &Context,
    record: &AttachmentRecord,
    api_responds: bool,
    sandbox: &str,
) -> Result<()> {
    // Without Docker's API, do not block the link: unblocking it needs that API, which the agent
    // may never reach.
    if !api_responds {
        return Ok(());
    }
    let message = format!("no process was found in `{}`", escape_and_truncate(sandbox));
    block_unidentified_container(ctx, record, api_responds, &Error::not_found(message))
}

/// For Docker before 28, gives a link the combined access lists of all starting containers, until
/// Docker reports which container owns the link. Returns whether Docker is known to be that old.
fn apply_interim_acls_for_old_docker(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let daemon_pid = driver.daemon_pid.load(Ordering::Relaxed);
    let mut cached = lock_ignoring_poison(&driver.data_root);
    let is_cached = cached
        .as_ref()
        .is_some_and(|(cached_pid, _)| *cached_pid == daemon_pid);
    if !is_cached {
        *cached = query_old_docker_data_root(ctx)
            .ok()
            .map(|root| (daemon_pid, root));
    }

    let Some((_, Some(root))) = &*cached else {
        return Ok(false);
    };
    let container_labels = read_labels_of_starting_containers(root);
    drop(cached);

    // A container whose labels cannot be read or parsed counts as denying all traffic.
    let container_lists = container_labels.into_iter().map(|labels| {
        let lists = labels.and_then(|labels| ContainerLabels::parse(&labels).lists);
        lists.unwrap_or(DENY_ALL_ACCESS_LISTS)
    });
    let lists = AccessLists::provisional_for_starting(&Vec::from_iter(container_lists));
    if !lists.is_empty() {
        access::set_access_lists_and_names(ctx, record, lists, |_| {})?;
    }
    Ok(true)
}

/// Returns Docker's data root, or `None` from Docker 28 on.
fn query_old_docker_data_root(ctx: &Context) -> Result<Option<std::path::PathBuf>> {
    let mut engine = ctx.connect_engine()?;
    let is_old = !engine.creates_process_before_networks(&ctx.interrupt)?;
    let root = engine.query_info(&ctx.interrupt)?.data_root();
    Ok(if is_old { root } else { None })
}

/// Returns whether any container has access lists, and Docker is version 28 or later.
fn may_container_have_lists(ctx: &Context) -> Result<bool> {
    let mut engine = ctx.connect_engine()?;
    let containers = engine.list_containers(&[], &ctx.interrupt)?;
    let has_lists = containers
        .iter()
        .any(|container| container.labels.has_access_lists());
    Ok(has_lists && engine.creates_process_before_networks(&ctx.interrupt)?)
}

/// Blocks the link of an unidentified container until Docker reports the container. Does nothing if
/// Docker's API shows that no container has access lists, or that Docker is older than 28.
fn block_unidentified_container(
    ctx: &Context,
    record: &AttachmentRecord,
    api_responds: bool,
    cause: &Error,
) -> Result<()> {
    if api_responds && matches!(may_container_have_lists(ctx), Ok(false)) {
        return Ok(());
    }

    ctx.warn(format!(
        "cannot read the labels of a starting container, so its traffic is blocked until Docker \
         reports the start: {cause}"
    ));
    access::set_access_lists_and_names(ctx, record, DENY_ALL_ACCESS_LISTS, |_| {}).map(drop)
}

/// Returns the DNS names of a container in the network that it joins. The container's short ID
/// comes first.
fn collect_container_dns_names(
    ctx: &Context,
    starting: &StartingContainer,
    record: &AttachmentRecord,
    network_id: &str,
    api_responds: bool,
) -> Vec<DnsAlias> {
    let netpipe_name = record.network.as_ref().map(ToString::to_string);
    let query_docker_name = || {
        if !api_responds {
            return None;
        }
        let mut engine = ctx.connect_engine().ok()?;
        let networks = engine.list_docker_networks(None, &ctx.interrupt).ok()??;
        let docker_network = networks
            .into_iter()
            .find(|docker_network| docker_network.id == network_id)?;
        Some(docker_network.name)
    };
    let aliases = starting.network_aliases.aliases_in_network(
        network_id,
        netpipe_name.as_deref(),
        query_docker_name,
    );

    let container = &starting.container;
    let container_names = [
        container.id.get(..runc_init::SHORT_ID_LEN),
        Some(container.name.as_str()),
        container.hostname.as_deref(),
    ];
    let mut names = Vec::new();
    for text in container_names
        .into_iter()
        .flatten()
        .chain(aliases.iter().map(String::as_str))
    {
        if let Ok(name) = text.parse::<DnsAlias>()
            && !names.contains(&name)
        {
            names.push(name);
        }
    }
    names
}

/// Applies the access lists of a running container that `Join` did not identify, and returns the
/// resulting record. It is too late to fail the start, so invalid labels block the link instead.
pub(super) fn apply_access_lists_after_start(
    ctx: &Context,
    record: &AttachmentRecord,
    container: &Container,
) -> Result<AttachmentRecord> {
    let was_identified = !record.awaits_engine_move() || record.dns.is_some();
    let hook_container = container
        .labels
        .find_hook_service_container(&container.volumes_from);
    let may_have_lists = container.labels.has_access_lists() || !matches!(hook_container, Ok(None));
    let needs_update = may_have_lists || !record.own_access_lists().is_empty();
    if was_identified || !needs_update {
        return Ok(record.clone());
    }

    // Do nothing if the network cannot enforce access lists. The agent then reports that the
    // container's labels have no effect.
    let Some(network) = network_if_lists_enforceable(ctx, record)? else {
        return Ok(record.clone());
    };

    let name = escape_and_truncate(&container.name);
    let (lists, identity) = match hook_container {
        Ok(_) => {
            let labels = ctx
                .connect_engine()?
                .read_effective_labels(container, &ctx.interrupt)?;
            let identity = container.with_labels(labels.clone()).compose_identity();
            (labels.parse().lists, identity)
        }
        Err(error) => (Err(error), None),
    };
    let lists = lists.unwrap_or_else(|error| {
        let message = format_error_line(&error);
        ctx.warn(format!(
            "all connections to and from container `{name}` are blocked: {message}"
        ));
        DENY_ALL_ACCESS_LISTS
    });

    // Find out whether the link was open until now in a direction that the new lists restrict, in
    // order to warn about that gap.
    let previous_lists = record
        .own_access_lists()
        .with_defaults(network.default_access_lists());
    let was_inbound_open =
        record.inbound.is_none() && previous_lists.inbound != DENY_ALL_ACCESS_LISTS.inbound;
    let was_outbound_open =
        record.outbound.is_none() && previous_lists.outbound != DENY_ALL_ACCESS_LISTS.outbound;
    let was_open = (lists.inbound.is_some() && was_inbound_open)
        || (lists.outbound.is_some() && was_outbound_open);

    let updated = access::set_access_lists_and_names(ctx, record, lists, |updated| {
        updated.compose = identity;
    })?;
    if was_open && let Some(network) = &record.network {
        ctx.warn(format!(
            "the access lists of `{name}` took effect only after its start, as can happen \
             before Docker 28; to close that gap, run `netpipe network add {network} --in none \
             --out none`"
        ));
    }
    Ok(updated)
}
