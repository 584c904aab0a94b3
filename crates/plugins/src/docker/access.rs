//! A container's access lists and names, which must be in force before its first instruction.
//!
//! Docker tells a driver no container. From Docker 28 on, the container's process exists at `Join`, and leads to
//! Docker's files. An older Docker reports the container only after its start, so until then the link gets the lists
//! of all containers that it could belong to.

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

/// The network of an attachment, if access lists can hold there.
fn network_if_lists_enforceable(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let network = records::managed_network_of_attachment(ctx, record)?;
    Ok(network.filter(|spec| spec.is_routed() && !spec.layer2))
}

/// Records the lists and the names of the container in `sandbox`, which joins the network with the id `network`.
/// Returns the container if it has labels for services or ports. An error fails the start.
pub(super) fn apply_acls_and_dns_names_at_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    network: &str,
    sandbox: &str,
) -> Result<Option<JoiningContainer>> {
    let netns = Netns::open(sandbox.as_ref()).ok();
    let can_hold = network_if_lists_enforceable(ctx, record)?.is_some();
    let responds = driver.api_responds.load(Ordering::Relaxed);
    let found = match netns.as_ref().map(StartingContainer::find_by_netns) {
        Some(Ok(Some(found))) => found,
        _ if !can_hold => return Ok(None),
        // Before Docker 28, no process waits for its networks.
        None if responds && apply_interim_acls_for_old_docker(driver, ctx, record)? => {
            return Ok(None);
        }
        None if runc_init::list_starting_container_ids().is_empty() => return Ok(None),
        Some(Err(why)) => {
            return block_unidentified_container(ctx, record, responds, &why).map(|()| None);
        }
        // Only Docker's API could open the link again, and an agent may never reach it.
        _ if !responds => return Ok(None),
        _ => {
            let why = format!("no process was found in `{}`", escape_and_truncate(sandbox));
            return block_unidentified_container(ctx, record, responds, &Error::not_found(why))
                .map(|()| None);
        }
    };
    let labels = &found.container.labels;
    let parsed = labels.parse();
    let lists = if found.is_new {
        parsed.lists?.reject_misleading()?
    } else {
        parsed.lists?
    };
    // A starting Docker reports no container until it has started all, and DNS needs their names meanwhile.
    let has_offer = labels.has_services_or_ports();
    if lists.is_empty() && !has_offer && !can_hold && responds {
        return Ok(None);
    }
    // Docker's start event replaces these names, so a container that is renamed later does not keep them.
    let names = collect_container_dns_names(ctx, &found, record, network, responds);
    let service = compose_dns_alias(labels);
    let dns = ContainerDnsNamesAndServers {
        service: service.filter(|name| names.contains(name)),
        compose: compose_project_and_service(labels),
        names,
        ..ContainerDnsNamesAndServers::default()
    };
    let has_lists = !lists.is_empty();
    let name = escape_and_truncate(&found.container.name);
    let known = (Some(Box::new(dns)), found.container.compose_identity());
    match access::set_access_lists_and_names(ctx, record, lists, |after| {
        (after.dns, after.compose) = known;
    }) {
        Err(error) if has_lists => return Err(error),
        Err(error) => ctx.warn(format!("cannot record the DNS names of `{name}`: {error}")),
        Ok(_) => {}
    }
    let cookie = netns.filter(|_| has_offer).map(|netns| netns.cookie());
    Ok(cookie.transpose()?.map(|cookie| JoiningContainer {
        starting: found,
        cookie,
        offer: parsed.offer,
        is_backend: parsed.is_backend,
    }))
}

/// With Docker before 28, gives a link the lists of the containers that are starting, until Docker reports whose it is.
/// Returns whether Docker is that old.
fn apply_interim_acls_for_old_docker(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let daemon = driver.daemon.load(Ordering::Relaxed);
    let mut known = lock_ignoring_poison(&driver.data_root);
    if known.as_ref().is_none_or(|(of, _)| *of != daemon) {
        *known = ctx.connect_engine().ok().and_then(|mut engine| {
            let is_old = !engine
                .creates_process_before_networks(&ctx.interrupt)
                .ok()?;
            let root = engine.query_info(&ctx.interrupt).ok()?.data_root();
            Some((daemon, root.filter(|_| is_old)))
        });
    }
    let Some((_, Some(root))) = &*known else {
        return Ok(false);
    };
    let all = read_labels_of_starting_containers(root);
    drop(known);
    let each = all.into_iter().map(|labels| {
        let lists = labels.and_then(|labels| ContainerLabels::parse(&labels).lists);
        lists.unwrap_or(DENY_ALL_ACCESS_LISTS)
    });
    let lists = AccessLists::provisional_for_starting(&Vec::from_iter(each));
    if !lists.is_empty() {
        access::set_access_lists_and_names(ctx, record, lists, |_| {})?;
    }
    Ok(true)
}

/// Closes the link of an unknown container until Docker reports it, unless no container has lists.
fn block_unidentified_container(
    ctx: &Context,
    record: &AttachmentRecord,
    responds: bool,
    why: &Error,
) -> Result<()> {
    let may_have_lists = || -> Result<bool> {
        let mut engine = ctx.connect_engine()?;
        let labelled = engine.list_containers(&[], &ctx.interrupt)?;
        Ok(labelled.iter().any(|it| it.labels.has_access_lists())
            && engine.creates_process_before_networks(&ctx.interrupt)?)
    };
    if responds && matches!(may_have_lists(), Ok(false)) {
        return Ok(());
    }
    ctx.warn(format!(
        "cannot read the labels of a starting container, so its traffic is blocked until Docker \
         reports the start: {why}"
    ));
    access::set_access_lists_and_names(ctx, record, DENY_ALL_ACCESS_LISTS, |_| {}).map(drop)
}

/// The names that a container has in the network that it joins. The first is its short id.
fn collect_container_dns_names(
    ctx: &Context,
    found: &StartingContainer,
    record: &AttachmentRecord,
    network: &str,
    responds: bool,
) -> Vec<DnsAlias> {
    let usual = record.network.as_ref().map(ToString::to_string);
    let asked = || {
        let mut engine = ctx.connect_engine().ok().filter(|_| responds)?;
        let all = engine.list_docker_networks(None, &ctx.interrupt).ok()??;
        Some(all.into_iter().find(|one| one.id == network)?.name)
    };
    let aliases = found
        .naming
        .aliases_in_network(network, usual.as_deref(), asked);
    let container = &found.container;
    let own = [
        container.id.get(..runc_init::SHORT_ID_LEN),
        Some(container.name.as_str()),
        container.hostname.as_deref(),
    ];
    let all = own.into_iter().flatten();
    let mut names = Vec::new();
    for text in all.chain(aliases.iter().map(String::as_str)) {
        let name = text.parse::<DnsAlias>().ok();
        let name = name.filter(|name| !names.contains(name));
        names.extend(name);
    }
    names
}

/// Applies the labels of a running container that `Join` has not identified. It is too late to fail the start,
/// so a mistake closes the link.
pub(super) fn apply_access_lists_after_start(
    ctx: &Context,
    record: &AttachmentRecord,
    found: &Container,
) -> Result<AttachmentRecord> {
    let is_known = !record.awaits_engine_move() || record.dns.is_some();
    let hooked = found
        .labels
        .find_hook_service_container(&found.volumes_from);
    let may_have_lists = found.labels.has_access_lists() || !matches!(hooked, Ok(None));
    if is_known || !may_have_lists && record.own_access_lists().is_empty() {
        return Ok(record.clone());
    }
    // Elsewhere, the agent reports the labels as having no effect.
    let Some(network) = network_if_lists_enforceable(ctx, record)? else {
        return Ok(record.clone());
    };
    let name = escape_and_truncate(&found.name);
    let (lists, role) = match hooked {
        Ok(_) => {
            let labels = ctx
                .connect_engine()?
                .read_effective_labels(found, &ctx.interrupt)?;
            let role = found.with_labels(labels.clone()).compose_identity();
            (labels.parse().lists, role)
        }
        Err(error) => (Err(error), None),
    };
    let lists = lists.unwrap_or_else(|error| {
        let why = format_error_line(&error);
        ctx.warn(format!(
            "all connections to and from container `{name}` are blocked: {why}"
        ));
        DENY_ALL_ACCESS_LISTS
    });
    let before = record
        .own_access_lists()
        .with_defaults(network.default_access_lists());
    let was_open = lists.inbound.is_some()
        && record.inbound.is_none()
        && before.inbound != DENY_ALL_ACCESS_LISTS.inbound
        || lists.outbound.is_some()
            && record.outbound.is_none()
            && before.outbound != DENY_ALL_ACCESS_LISTS.outbound;
    let after =
        access::set_access_lists_and_names(ctx, record, lists, |after| after.compose = role)?;
    if let Some(network) = record.network.as_ref().filter(|_| was_open) {
        ctx.warn(format!(
            "the access lists of `{name}` took effect only after its start, as can happen before Docker 28; \
             to close that gap, run `netpipe network add {network} --in none --out none`"
        ));
    }
    Ok(after)
}
