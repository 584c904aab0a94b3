//! Applies a Docker container's firewall rules and DNS names before its process starts.
//!
//! The access lists in its labels have to be in force from the first packet. The last chance is
//! Docker's `Join` call, which gives only the sandbox. From Docker 28 on, the container's process
//! already exists there, and leads to Docker's files with the labels.
//!
//! If the container cannot be identified, its link may get provisional lists: before Docker 28, the
//! combined lists of all starting containers, and otherwise a complete block.
//! `apply_access_lists_after_start` replaces them once Docker has reported the container.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::service_labels::JoiningContainer;
use super::{CachedDataRoot, DockerDriver, records};
use crate::format_error_line;
use netpipe_attach::access;
use netpipe_base::{Error, Result, command, lock_ignoring_poison};
use netpipe_containers::{Container, EngineLabels};
use netpipe_containers::{StartingContainer, read_labels_of_starting_containers, runc_init};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::access::AccessList;
use netpipe_spec::labels::{compose_dns_alias, compose_project_and_service};
use netpipe_spec::{AccessLists, ContainerLabels, DnsAlias, NetworkSpec, escape_and_truncate};
use netpipe_sys::netns::Netns;
use netpipe_tenants::access::container_guard;

/// Lists that allow nothing in either direction. `AccessList::NONE` denies everything, whereas the
/// value `None` would mean that no list is set.
const DENY_ALL_ACCESS_LISTS: AccessLists =
    AccessLists { inbound: Some(AccessList::NONE), outbound: Some(AccessList::NONE) };

/// Returns the lists that block a link as far as its network can. Without a port in the router, the
/// link takes no inbound list, and an outbound one only under the conditions for an image's.
fn build_deny_all_access_lists(record: &AttachmentRecord, network: &NetworkSpec) -> AccessLists {
    if !network.is_tenant_layer2_network() {
        return DENY_ALL_ACCESS_LISTS;
    }
    let lists = AccessLists {
        inbound: None,
        outbound: Some(AccessList { only_narrows: true, ..AccessList::NONE }),
    };
    record.filter_enforceable_access_lists(lists, Some(network))
}

/// Returns the network of the container's link, or `None` if the link can have no list of its own.
fn network_if_lists_enforceable(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let network = records::managed_network_of_attachment(ctx, record)?;
    Ok(network.filter(|spec| {
        spec.tenant.is_some() && !build_deny_all_access_lists(record, spec).is_empty()
    }))
}

/// Records the access lists and DNS names of the container whose network namespace is at the path
/// `sandbox`, and which is joining the Docker network with the ID `network_id`.
///
/// Returns the container if it has labels for services or ports, which the caller still has to
/// apply. `None` means that it has none, or that it was not identified. An error fails the
/// container's start.
pub(super) fn apply_acls_and_dns_names_at_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    network_id: &str,
    sandbox: &str,
) -> Result<Option<JoiningContainer>> {
    let netns = Netns::open(sandbox.as_ref()).ok();
    let join = JoinCall {
        driver,
        ctx,
        record,
        network_id,
        sandbox,
        can_enforce_lists: network_if_lists_enforceable(ctx, record)?.is_some(),
        api_responds: driver.api_responds.load(Ordering::Relaxed),
    };

    // Before Docker 28, the container's process and namespace do not exist yet at `Join`.
    let Some(netns) = netns else {
        join.restrict_link_before_netns_exists()?;
        return Ok(None);
    };
    let Some(starting) = join.identify_container_or_block_link(&netns)? else {
        return Ok(None);
    };

    if let Some(pid) = starting.container.pid {
        let endpoint = records::endpoint_id_of_attachment(record);
        lock_ignoring_poison(&driver.container_pids).insert(endpoint.to_owned(), pid);
    }

    let parsed_labels = starting.container.labels.parse();
    let lists = parsed_labels.lists?;

    netpipe_attach::name_claims::claim_dns_names_at_docker_join(ctx, record, &starting, || {
        join.collect_dns_names(&starting)
    })?;

    // If there is nothing to enforce, the DNS names can wait for Docker's event about the
    // container's start. But a Docker daemon that is itself still starting reports no container
    // until all have started, so the names are then recorded here.
    let has_services_or_ports = starting.container.labels.has_services_or_ports();
    let has_nothing_to_enforce =
        lists.is_empty() && !has_services_or_ports && !join.can_enforce_lists;
    if has_nothing_to_enforce && join.api_responds {
        return Ok(None);
    }

    join.record_lists_and_dns_names(&starting, lists)?;
    if !has_services_or_ports {
        return Ok(None);
    }
    Ok(Some(JoiningContainer {
        starting,
        cookie: netns.cookie()?,
        offer: parsed_labels.service_exposure,
    }))
}

/// Applies the link's access lists to the other interfaces in the namespace at `sandbox`. Does
/// nothing if that does not exist yet, as before Docker 28.
pub(super) fn apply_access_lists_to_sandbox_interfaces(
    ctx: &Context,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    sandbox: &Path,
) -> Result<()> {
    match Netns::open(sandbox) {
        Ok(netns) => {
            container_guard::sync_container_filter_table(ctx, &[(record, network)], &netns)
        }
        Err(_) => Ok(()),
    }
}

/// What is known during one `Join` call, before the container is identified.
struct JoinCall<'a> {
    driver: &'a DockerDriver,
    ctx: &'a Context,
    record: &'a AttachmentRecord,
    network_id: &'a str,
    sandbox: &'a str,
    /// Whether the network can enforce access lists. If not, the link is never blocked.
    can_enforce_lists: bool,
    /// Whether Docker's API responds, which it does not while Docker itself is starting.
    api_responds: bool,
}

impl JoinCall<'_> {
    /// Finds the container by its process in `netns`. If that fails, blocks the link where
    /// necessary and returns `None`.
    fn identify_container_or_block_link(&self, netns: &Netns) -> Result<Option<StartingContainer>> {
        let search_result = StartingContainer::find_by_netns(netns);
        // Where lists cannot be enforced, a failed search leaves nothing to block, so its error is
        // dropped.
        if !self.can_enforce_lists {
            return Ok(search_result.unwrap_or(None));
        }

        match search_result {
            Ok(Some(starting)) => return Ok(Some(starting)),
            Ok(None) => self.block_container_without_process()?,
            Err(error) => self.block_unidentified_container(&error)?,
        }
        Ok(None)
    }

    fn restrict_link_before_netns_exists(&self) -> Result<()> {
        if !self.can_enforce_lists {
            return Ok(());
        }

        // With an old Docker, the link belongs to one of the starting containers, whose labels can
        // be read from disk.
        if self.api_responds
            && let Some(starting_labels) = read_labels_if_old_docker(self.driver, self.ctx)
        {
            return self.apply_lists_of_all_starting_containers(starting_labels);
        }
        // No container is starting, so the link belongs to none that could need blocking.
        if runc_init::list_starting_container_ids().is_empty() {
            return Ok(());
        }
        self.block_container_without_process()
    }

    /// Gives the link the combined access lists of all starting containers, until Docker reports
    /// which container owns the link.
    fn apply_lists_of_all_starting_containers(
        &self,
        starting_labels: Vec<Result<EngineLabels>>,
    ) -> Result<()> {
        let mut container_lists = Vec::new();
        for labels in starting_labels {
            // A container whose labels cannot be read or parsed counts as denying all traffic.
            let lists = labels.and_then(|labels| ContainerLabels::parse(&labels).lists);
            container_lists.push(lists.unwrap_or(DENY_ALL_ACCESS_LISTS));
        }

        let combined = AccessLists::provisional_lists_for_starting_container(&container_lists);
        if combined.is_empty() {
            return Ok(());
        }
        self.set_access_lists(combined)
    }

    /// Blocks the link of a container whose process was not found, if Docker's API responds and
    /// the container may have access lists.
    fn block_container_without_process(&self) -> Result<()> {
        // Without Docker's API, do not block the link: unblocking it needs that API, which the agent
        // may never reach.
        if !self.api_responds {
            return Ok(());
        }

        let sandbox = escape_and_truncate(self.sandbox);
        let message = format!("no process was found in `{sandbox}`");
        self.block_unidentified_container(&Error::not_found(message))
    }

    /// Blocks the link of an unidentified container until Docker reports the container.
    ///
    /// Does nothing if Docker's API shows that no container has access lists, or that Docker is
    /// older than 28.
    fn block_unidentified_container(&self, cause: &Error) -> Result<()> {
        let is_known_to_need_no_lists = self.api_responds
            && matches!(has_access_lists_on_docker_28_or_later(self.ctx), Ok(false));
        if is_known_to_need_no_lists {
            return Ok(());
        }

        self.ctx.warn(format!(
                "cannot read the labels of a starting container, so its traffic is blocked until Docker \
                 reports the start: {cause}"
    ));
        let network = network_if_lists_enforceable(self.ctx, self.record)?.unwrap_or_default();
        self.set_access_lists(build_deny_all_access_lists(self.record, &network))
    }

    fn set_access_lists(&self, lists: AccessLists) -> Result<()> {
        let keep_names = |_: &mut AttachmentRecord| {};
        access::set_access_lists_and_names(self.ctx, self.record, lists, keep_names).map(drop)
    }

    /// Applies `lists`, and records provisional DNS names. If there are no lists, a failure is only
    /// a warning.
    ///
    /// The names are replaced on Docker's start event, so they do not outlive a later rename of the
    /// container.
    fn record_lists_and_dns_names(
        &self,
        starting: &StartingContainer,
        lists: AccessLists,
    ) -> Result<()> {
        let labels = &starting.container.labels;
        let names = self.collect_dns_names(starting);
        let dns = ContainerDnsSettings {
            // A Compose service's name is recorded as such only if it is among the container's
            // names.
            service: compose_dns_alias(labels).filter(|name| names.contains(name)),
            compose: compose_project_and_service(labels),
            names,
            ..ContainerDnsSettings::default()
        };
        let compose_identity = starting.container.compose_identity();

        let has_lists = !lists.is_empty();
        let result = access::set_access_lists_and_names(self.ctx, self.record, lists, |updated| {
            updated.dns = Some(Box::new(dns));
            updated.compose = compose_identity;
        });
        if let Err(error) = result {
            if has_lists {
                return Err(error);
            }
            let name = escape_and_truncate(&starting.container.name);
            self.ctx.warn(format!("cannot record the DNS names of `{name}`: {error}"));
        }
        Ok(())
    }

    /// Returns the DNS names of the container in the network that it joins. The container's short
    /// ID comes first.
    fn collect_dns_names(&self, starting: &StartingContainer) -> Vec<DnsAlias> {
        let netpipe_name = self.record.network.as_ref().map(ToString::to_string);
        let aliases = starting.network_aliases.aliases_in_network(
            self.network_id,
            netpipe_name.as_deref(),
            || self.query_docker_network_name(),
        );

        let container = &starting.container;
        let container_names = [
            container.id.get(..runc_init::SHORT_ID_LEN),
            Some(container.name.as_str()),
            container.hostname.as_deref(),
        ];
        let candidates =
            container_names.into_iter().flatten().chain(aliases.iter().map(String::as_str));

        let mut names = Vec::new();
        for text in candidates {
            if let Ok(name) = text.parse::<DnsAlias>()
                && !names.contains(&name)
            {
                names.push(name);
            }
        }
        names
    }

    fn query_docker_network_name(&self) -> Option<String> {
        if !self.api_responds {
            return None;
        }

        let mut engine = self.ctx.connect_engine().ok()?;
        let name_filter = None;
        let Ok(Some(networks)) = engine.list_docker_networks(name_filter, &self.ctx.interrupt)
        else {
            return None;
        };
        let network = networks.into_iter().find(|network| network.id == self.network_id)?;
        Some(network.name)
    }
}

/// Returns the labels of each starting container, or `None` unless Docker is known to be older than
/// 28.
///
/// The labels are read from Docker's data directory. Its path is cached for each Docker daemon,
/// once that daemon has answered.
fn read_labels_if_old_docker(
    driver: &DockerDriver,
    ctx: &Context,
) -> Option<Vec<Result<EngineLabels>>> {
    let daemon_pid = driver.daemon_pid.load(Ordering::Relaxed);
    let mut cache = lock_ignoring_poison(&driver.data_root);
    let is_cached = cache.as_ref().is_some_and(|cached| cached.daemon_pid == daemon_pid);
    if !is_cached {
        *cache =
            query_old_docker_data_root(ctx).ok().map(|path| CachedDataRoot { daemon_pid, path });
    }

    // There is no path if the query failed, or if Docker is version 28 or later.
    let data_root = cache.as_ref()?.path.as_ref()?;
    Some(read_labels_of_starting_containers(data_root))
}

/// Returns Docker's data root, or `None` from Docker 28 on.
fn query_old_docker_data_root(ctx: &Context) -> Result<Option<PathBuf>> {
    let mut engine = ctx.connect_engine()?;
    let is_old = !engine.creates_process_before_networks(&ctx.interrupt)?;
    let root = engine.query_info(&ctx.interrupt)?.data_root();
    Ok(if is_old { root } else { None })
}

/// Returns whether any container has access lists, and Docker is version 28 or later.
fn has_access_lists_on_docker_28_or_later(ctx: &Context) -> Result<bool> {
    let mut engine = ctx.connect_engine()?;
    let containers = engine.list_containers(&[], &ctx.interrupt)?;
    let has_lists = containers.iter().any(|container| container.labels.has_access_lists());
    Ok(has_lists && engine.creates_process_before_networks(&ctx.interrupt)?)
}

/// Applies the access lists of a running container that `Join` did not identify, and returns the
/// resulting record.
///
/// It is too late to fail the start, so invalid labels block the link instead.
pub(super) fn apply_access_lists_after_start(
    ctx: &Context,
    record: &AttachmentRecord,
    container: &Container,
) -> Result<AttachmentRecord> {
    // `Join` records DNS names only for a container that it has identified.
    let was_identified = !record.awaits_engine_move() || record.dns.is_some();
    // A container that runs a Compose `pre_start` hook takes the labels of its service's container.
    let hook_service_lookup =
        container.labels.find_service_container_of_compose_hook(&container.volumes_from);
    let may_be_compose_hook = !matches!(hook_service_lookup, Ok(None));
    let may_have_lists = container.labels.has_access_lists() || may_be_compose_hook;
    // A container without lists of its own still needs an update if `Join` has given its link
    // provisional ones.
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
    // Read the labels that apply to the container. If a hook's service container could not be
    // determined, that error takes the place of the lists.
    let (lists, compose_identity) = match hook_service_lookup {
        Ok(_) => {
            let labels = ctx.connect_engine()?.read_effective_labels(container, &ctx.interrupt)?;
            let compose_identity = container.with_labels(labels.clone()).compose_identity();
            (labels.parse().lists, compose_identity)
        }
        Err(error) => (Err(error), None),
    };
    let lists = lists.unwrap_or_else(|error| {
        let message = format_error_line(&error);
        ctx.warn(format!("all connections to and from container `{name}` are blocked: {message}"));
        build_deny_all_access_lists(record, &network)
    });
    // A refused inbound list must not take the outbound one with it. The agent reports the label.
    let lists = AccessLists {
        inbound: lists.inbound.filter(|_| !network.is_tenant_layer2_network()),
        outbound: lists.outbound,
    };

    let was_open = was_link_open_in_restricted_direction(record, &network, &lists);

    let updated = access::set_access_lists_and_names(ctx, record, lists, |updated| {
        updated.compose = compose_identity;
    })?;
    // The container has been running without its lists for a moment. The warning tells the user how
    // to make the network block new containers by default.
    if was_open && let Some(network_name) = &record.network {
        let remedy = if network.is_tenant_layer2_network() {
            "give the list to the network".to_owned()
        } else {
            let add = command!("netpipe network add", network_name, "--in none --out none");
            format!("run `{add}`")
        };
        ctx.warn(format!(
            "the access lists of `{name}` took effect only after its start, as can happen before \
             Docker 28; to close that gap, {remedy}"
        ));
    }
    Ok(updated)
}

/// Returns whether the link has been open until now in a direction that `new_lists` restrict.
fn was_link_open_in_restricted_direction(
    record: &AttachmentRecord,
    network: &NetworkSpec,
    new_lists: &AccessLists,
) -> bool {
    let previous_lists = network.effective_access_lists(record.own_access_lists());
    // A direction was open if the link had no list of its own, and the network's default did not
    // deny everything.
    let was_inbound_open =
        record.inbound.is_none() && previous_lists.inbound != DENY_ALL_ACCESS_LISTS.inbound;
    let was_outbound_open =
        record.outbound.is_none() && previous_lists.outbound != DENY_ALL_ACCESS_LISTS.outbound;
    (new_lists.inbound.is_some() && was_inbound_open)
        || (new_lists.outbound.is_some() && was_outbound_open)
}
