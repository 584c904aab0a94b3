//! Completes netpipe's records from Docker's API, which reveals which container got a link or an
//! address.
//!
//! Docker does not say which container a link is for, so the link is recorded under a placeholder
//! name, and the record *awaits its move*. Once Docker's API shows the container, or after a `docker
//! rename`, the agent calls `DockerDriver::sync_container`.
//!
//! If Docker is killed, a link or address that it requested may stay *unclaimed*. That looks like a
//! container that is still starting, so it is freed only after a grace period.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use super::address_owner::{self, ContainerIpReservation};
use super::records::{self, endpoint_id_of_attachment};
use super::{DockerDriver, access, dns, endpoint, ports, service_labels};
use netpipe_attach::change::{remove, repair};
use netpipe_attach::engine_network::{
    self, name_taken_by_container_error, owner_mark_step_after_rename,
    rekey_record_and_update_link_mark,
};
use netpipe_attach::{inspect, name_claims};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::network_settings::ContainerEndpoint;
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_registry::Registry;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, EngineNetworkName};
use netpipe_spec::Target;
use netpipe_tenants::{ConvergeScope, converge};

/// How long Docker may take to use a link or address that it requested. After that, Docker is
/// assumed to have been killed.
const UNCLAIMED_GRACE_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct DockerSyncBacklog {
    /// The containers that need [`DockerDriver::sync_container`].
    pub containers: BTreeSet<String>,
    /// The IDs of the endpoints that no listed container has, and whose link was never seen in a
    /// container.
    pub unclaimed: Vec<String>,
}

#[derive(Default)]
struct Unclaimed {
    endpoints: Vec<String>,
    addresses: Vec<ContainerIpReservation>,
}

/// The endpoints and addresses that one check found to belong to no container, and when it ran.
pub(super) struct UnclaimedEndpointScanResult {
    time: Instant,
    found: Unclaimed,
}

/// Compares the attachment records with Docker's container list. Does not query Docker if the host
/// has no endpoints.
pub fn compare_records_with_docker(ctx: &Context) -> Result<DockerSyncBacklog> {
    if !has_docker_endpoints(ctx)? {
        return Ok(DockerSyncBacklog::default());
    }

    let listed = address_owner::list_all_containers(ctx)?;
    Ok(diff_records_and_containers(&records::list_endpoint_attachments(ctx)?, &listed))
}

fn has_docker_endpoints(ctx: &Context) -> Result<bool> {
    ctx.registry()?.has_matching_attachment(AttachmentFilter::DockerNetwork)
}

/// Returns whether a record has the details that only Docker's API provides.
fn has_container_details_filled_in(record: &AttachmentRecord) -> bool {
    !record.awaits_engine_move() && record.dns.is_some()
}

/// Compares each record with Docker's containers. A record is in one of these states:
///
/// - Current: a container has its endpoint, under the recorded name. Nothing is to do.
/// - Just moved or renamed: a container has its endpoint, but the record lacks that name or the
///   details. The container needs a sync.
/// - Disconnected: no container has its endpoint, but one has the recorded name. That container
///   needs a sync.
/// - Never taken: no container has its endpoint, and the link was never seen in one. The endpoint
///   is listed in `unclaimed`.
/// - Removed: neither the endpoint nor the name is known. The record is left alone here.
fn diff_records_and_containers(
    records: &[AttachmentRecord],
    listed: &[ListedContainer],
) -> DockerSyncBacklog {
    let mut containers_by_endpoint = HashMap::new();
    let mut containers_by_name = HashMap::new();
    for container in listed {
        containers_by_name.insert(container.name.as_str(), container);
        for endpoint in &container.endpoints {
            containers_by_endpoint.insert(&*endpoint.id, container);
        }
    }

    let mut diff = DockerSyncBacklog::default();
    for record in records {
        let recorded_name = record.owner.target.to_string();
        let endpoint = endpoint_id_of_attachment(record);
        if let Some(container) = containers_by_endpoint.get(endpoint) {
            let is_current =
                has_container_details_filled_in(record) && container.name == recorded_name;
            if !is_current {
                diff.containers.insert(container.id.clone());
            }
            continue;
        }

        // Docker does not know the endpoint: it never used the link, or has disconnected it.
        if record.awaits_engine_move() {
            diff.unclaimed.push(endpoint.to_owned());
        }
        if let Some(container) = containers_by_name.get(recorded_name.as_str()) {
            diff.containers.insert(container.id.clone());
        }
    }
    diff
}

impl DockerDriver {
    /// Frees the links and addresses that the engine at `socket` has requested but not given to any
    /// container.
    ///
    /// They are freed once two comparisons at least 20 seconds apart have found no container with
    /// them. `endpoints` are the endpoints that no container has now. If `keeps_addresses` returns
    /// true, no address is freed this time. Returns the time until the next comparison, or `None`
    /// if nothing is left to check.
    pub fn free_unclaimed_endpoints_and_addresses(
        &self,
        ctx: &Context,
        socket: &Path,
        mut endpoints: Vec<String>,
        keeps_addresses: impl FnOnce() -> bool,
    ) -> Result<Option<Duration>> {
        // What the previous check found becomes overdue once its grace period has passed.
        let mut previous_check = lock_ignoring_poison(&self.unclaimed).remove(socket);
        let expired_check =
            previous_check.take_if(|check| check.time.elapsed() >= UNCLAIMED_GRACE_PERIOD);
        let mut overdue = expired_check.map_or_default(|check| check.found);

        if !endpoints.is_empty() || !overdue.addresses.is_empty() {
            match ctx.connect_engine()?.list_endpoints(&ctx.interrupt)? {
                // A start can take longer than any grace period.
                Some(known) => {
                    overdue.endpoints.retain(|id| !known.ids.contains(id));
                    overdue.addresses.retain(|address| !known.ips.contains(&address.ip));
                }
                None => endpoints.clear(),
            }
        }
        for id in endpoints.extract_if(.., |id| overdue.endpoints.contains(id)) {
            self.delete_orphaned_endpoint(ctx, &id)?;
        }
        if !overdue.addresses.is_empty() && keeps_addresses() {
            overdue.addresses.clear();
        }
        let at_once = false;
        let unused_addresses =
            address_owner::free_or_retain_unused_addresses(ctx, &overdue.addresses, at_once)?;
        if endpoints.is_empty() && unused_addresses.is_empty() {
            return Ok(None);
        }

        // Keep a previous check whose grace period is still running, so that it does not restart.
        let check = previous_check.unwrap_or_else(|| UnclaimedEndpointScanResult {
            time: Instant::now(),
            found: Unclaimed { endpoints, addresses: unused_addresses },
        });
        let remaining = UNCLAIMED_GRACE_PERIOD.saturating_sub(check.time.elapsed());
        lock_ignoring_poison(&self.unclaimed).insert(socket.into(), check);
        Ok(Some(remaining))
    }

    /// Deletes an endpoint whose `DeleteEndpoint` never arrived.
    fn delete_orphaned_endpoint(&self, ctx: &Context, id: &str) -> Result<()> {
        let cleanup_ctx = ctx.with_new_store_connection(ctx.interrupt.clone());
        let result = endpoint::delete(self, &cleanup_ctx, id);
        cleanup_ctx.records.refresh_local_copy(&result);
        for warning in cleanup_ctx.take_warnings() {
            ctx.warn(warning);
        }
        result
    }

    /// Updates a running container's records from Docker's API: where Docker moved its links, its
    /// current name, and any missed disconnects.
    ///
    /// The list has an `Ok` for each renamed record, and an `Err` for each step that failed without
    /// stopping the others.
    pub fn sync_container(
        &self,
        ctx: &Context,
        container_id: &str,
    ) -> Result<Vec<Result<AttachmentRecord>>> {
        if !has_docker_endpoints(ctx)? {
            return Ok(Vec::new());
        }

        let container = ctx.connect_engine()?.inspect_container(container_id, &ctx.interrupt)?;
        // The container has stopped again in the meantime.
        let Some(pid) = container.pid else {
            return Ok(Vec::new());
        };

        let sandbox: Target = format!("/proc/{pid}/ns/net").parse()?;
        let endpoint_filters =
            container.endpoints.iter().map(|endpoint| AttachmentFilter::EngineId(&endpoint.id));
        let filters = Vec::from_iter(endpoint_filters.chain([AttachmentFilter::Sandbox(&sandbox)]));
        let mut records = ctx.registry()?.find_attachments(&filters)?;
        records.retain(AttachmentRecord::is_docker_endpoint);
        if records.is_empty() {
            return Ok(Vec::new());
        }

        let mut outcomes = Vec::new();
        for record in records {
            let endpoint_id = endpoint_id_of_attachment(&record);
            let endpoint = container.endpoints.iter().find(|endpoint| endpoint.id == endpoint_id);
            // If a record places a link in this container, but Docker no longer lists its endpoint,
            // netpipe has missed a disconnect. The link is then deleted.
            if let Some(endpoint) = endpoint {
                let outcome = sync_endpoint_record_from_container(
                    ctx, &record, &container, endpoint, &sandbox,
                );
                if let Some(outcome) = outcome.transpose() {
                    outcomes.push(outcome);
                }
            } else if record.sandbox.as_ref() == Some(&sandbox)
                && let Err(error) = self.delete_orphaned_endpoint(ctx, endpoint_id)
            {
                outcomes.push(Err(error));
            }
        }

        // The records have the container's name now, so its labels and ports can be applied.
        if let Err(error) = service_labels::apply_to_running_container(ctx, &container) {
            outcomes.push(Err(error));
        }
        if let Err(error) = ports::publish_on_new_default_route_link(ctx, &container, &sandbox) {
            outcomes.push(Err(error));
        }
        Ok(outcomes)
    }
}

/// Updates one endpoint's record from its container. Returns the new record if the link was found
/// in the container and the record was renamed, and otherwise `None`.
fn sync_endpoint_record_from_container(
    ctx: &Context,
    record: &AttachmentRecord,
    container: &Container,
    endpoint: &ContainerEndpoint,
    sandbox: &Target,
) -> Result<Option<AttachmentRecord>> {
    let target = &Target::Container(container.name.clone());
    if has_container_details_filled_in(record) && record.owner.target == *target {
        return Ok(None);
    }

    // Lock the container under both its old and its new name.
    let locks = ctx.lock_targets([&record.owner.target, target])?;
    let registry = ctx.registry()?;
    if registry.attachment(&record.owner)?.as_ref() != Some(record) {
        // The record has changed meanwhile, perhaps renamed for another container that took over
        // its former name. Start again with the current record.
        drop(locks);
        return match records::find_endpoint_attachment(ctx, &endpoint.id)? {
            Some(current_record) if current_record != *record => {
                sync_endpoint_record_from_container(
                    ctx,
                    &current_record,
                    container,
                    endpoint,
                    sandbox,
                )
            }
            _ => Ok(None),
        };
    }

    let record = &access::apply_access_lists_after_start(ctx, record, container)?;
    let mut record_with_details = with_container_details(record, container, endpoint);
    record_with_details.stateful =
        ctx.connect_engine()?.find_stateful(container, &ctx.interrupt)?;
    let is_move_recorded = !record.awaits_engine_move() && record.owner.target == *target;
    if is_move_recorded {
        name_claims::claim_dns_names_or_withhold_taken_ones(ctx, &mut record_with_details, record)?;
        registry.update_attachment(record, &record_with_details)?;
        converge(ctx, ConvergeScope::Renamed(record, &record_with_details))?;
        return Ok(None);
    }

    let resolved_target = ResolvedTarget::from_engine_netns_path_or_pid(
        target,
        sandbox,
        &ContainerWaitOptions::default(),
    )?;
    let mut open_target =
        OpenTarget::open(ctx, &resolved_target, |_| inspect::list_sysctl_keys(record))?;
    let Some(mut moved_record) =
        build_record_for_moved_link(ctx, record, &mut open_target, endpoint)?
    else {
        return Ok(None);
    };
    moved_record.dns = record_with_details.dns;
    moved_record.compose = record_with_details.compose;
    moved_record.stateful = record_with_details.stateful;
    // `Join` has not seen these names before Docker 28, or if the container was renamed.
    name_claims::claim_dns_names_or_withhold_taken_ones(ctx, &mut moved_record, record)?;

    store_under_container_name(ctx, &registry, &mut open_target, record, &moved_record, container)?;
    let repaired =
        apply_link_config_docker_omitted(ctx, &registry, &mut open_target, target, moved_record)?;
    announce_addresses(ctx, &mut open_target, &repaired)?;
    Ok(Some(repaired))
}

fn with_container_details(
    record: &AttachmentRecord,
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> AttachmentRecord {
    let mut detailed = record.clone();
    detailed.dns = Some(Box::new(dns::collect_container_names_and_servers(container, endpoint)));
    if detailed.compose.is_none() {
        detailed.compose = container.compose_identity();
    }
    detailed
}

/// Replaces the record `before` with `after`, and updates whatever refers to the old name, including
/// the link's owner mark.
fn store_under_container_name(
    ctx: &Context,
    registry: &Registry<'_>,
    open_target: &mut OpenTarget<'_>,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    container: &Container,
) -> Result<()> {
    rename_or_remove_conflicting_record(ctx, &after.owner)?;
    registry.rename_attachment(before, after)?;

    converge(ctx, ConvergeScope::Renamed(before, after))?;
    open_target.executor(ctx).run_steps(&[owner_mark_step_after_rename(before, after)])?;
    // Addresses from netpipe's IPAM driver have reservations, which get the container's name too.
    if let Some(network) = &after.network {
        for ip in &after.reserved {
            address_owner::record_container_as_owner(ctx, network, *ip, container)?;
        }
    }
    Ok(())
}

/// Configures in the container what `record` has and Docker did not set. Returns the current record.
fn apply_link_config_docker_omitted(
    ctx: &Context,
    registry: &Registry<'_>,
    open_target: &mut OpenTarget<'_>,
    target: &Target,
    record: AttachmentRecord,
) -> Result<AttachmentRecord> {
    let attachments = registry.attachments_of_target(target)?;
    let repaired = repair::repair_attachment(
        ctx,
        open_target,
        &record,
        &attachments,
        repair::NetAdminContainerRepairMode::AddMissing,
    )?;
    Ok(repaired.unwrap_or(record))
}

/// Announces a link's addresses, because neighbours may still map them to the MAC from the previous
/// start. Does nothing if the container has taken the link down or changed its MAC.
fn announce_addresses(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    let link = open_target.netns_state.link(&record.owner.ifname);
    let is_as_docker_left_it = link.is_some_and(|link| {
        link.up && (record.shares_parent_mac() || link.mac == Some(record.mac))
    });
    if record.should_announce_addresses() && is_as_docker_left_it {
        open_target.executor(ctx).run_steps(&[Step::Announce {
            dev: record.owner.ifname.clone(),
            port: record.host_ifname.clone(),
            mac: record.mac,
            addresses: record.addresses.iter().map(|ip| ip.ip()).collect(),
        }])?;
    }
    Ok(())
}

/// Builds the updated record of a link that Docker has moved into the target. Returns `None` if the
/// link is not there.
fn build_record_for_moved_link(
    ctx: &Context,
    record: &AttachmentRecord,
    open_target: &mut OpenTarget<'_>,
    endpoint: &ContainerEndpoint,
) -> Result<Option<AttachmentRecord>> {
    let Some(link) = inspect::find_link_ignoring_name(
        record,
        &mut open_target.host_netlink,
        &open_target.netns_state,
    )?
    else {
        return Ok(None);
    };

    let netns_state = &open_target.netns_state;
    let mut after = record.clone();
    after.owner.target = open_target.resolved_target.target.clone();
    after.owner.ifname = link.name.parse()?;
    after.sandbox.clone_from(&open_target.resolved_target.sandbox);
    after.netns_cookie = netns_state.cookie;
    after.boot_id = ctx.boot_id()?.to_owned();

    // Docker decides which of the container's links gets the default routes, so the record follows
    // what is in the container.
    if record.are_default_routes_managed_by_docker() {
        after.gateways = netns_state
            .routes
            .iter()
            .filter(|route| route.link == link.index && route.is_default())
            .filter_map(|route| route.gateway)
            .collect();
        if after.gateways.is_empty() {
            after.default_route = false;
        }
    }
    if let Some(membership) = &mut after.engine_network {
        membership.name = EngineNetworkName::Docker(Some(endpoint.network.clone()));
    }
    let aliases = endpoint
        .aliases
        .iter()
        .filter_map(|text| text.parse().ok())
        .filter(|alias| !record.aliases.contains(alias));
    after.aliases.extend(aliases);
    Ok(Some(after))
}

/// Frees the container and interface name `owner` for a record, if another container's record still
/// has it.
///
/// The other container may have been renamed, which Docker will report, or may have exited without
/// an event. Its record is renamed or removed accordingly. Fails if the record belongs to a
/// container that still exists and can be neither renamed nor removed.
fn rename_or_remove_conflicting_record(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(conflicting_record) = registry.attachment(owner)? else {
        return Ok(());
    };

    let is_docker_endpoint = conflicting_record.is_docker_endpoint();
    match target_state::query_for_record(ctx, &conflicting_record)? {
        // A Docker endpoint of a container that still runs gives up the name.
        TargetState::Here(resolved_target) if is_docker_endpoint => {
            rename_record_to_placeholder(ctx, &conflicting_record, &resolved_target)
        }
        // A link that netpipe created for another engine gives up the name too, if its container
        // still runs.
        TargetState::Here(resolved_target) if conflicting_record.engine_network.is_some() => {
            engine_network::rename_record_to_id_with_alias(
                ctx,
                &conflicting_record,
                &resolved_target,
            )
        }
        // Any other record that is not a Docker endpoint keeps the name while its container exists.
        TargetState::Here(_) | TargetState::Stopped if !is_docker_endpoint => {
            Err(name_taken_by_container_error(owner))
        }
        // The container is gone, or the record is the endpoint of a stopped one.
        _ => remove::remove_attachment(ctx, TargetPresence::Gone, &conflicting_record),
    }
}

/// Gives an endpoint's record its placeholder name again, until Docker reports the real one.
fn rename_record_to_placeholder(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let endpoint = endpoint_id_of_attachment(record);
    let placeholder = records::driver_call_for_unknown_container(endpoint)?.target;
    rekey_record_and_update_link_mark(ctx, record, resolved_target, placeholder)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn records_are_compared_with_dockers_list() {
        let record = |(target, endpoint, is_moved): (&str, &str, bool)| {
            let record = json!({
                "version": 1, "host": "h", "target": target, "ifname": "eth0", "boot_id": "b", "kind": "bridge",
                "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "engine_network": { "name": "Docker network", "container": endpoint },
                "sandbox": is_moved.then_some("/proc/7/ns/net"), "dns": {},
            });
            serde_json::from_value(record).unwrap()
        };
        let listed = [ListedContainer {
            id: "4f".into(),
            name: "web".into(),
            endpoints: vec![ContainerEndpoint { id: "e1".into(), ..ContainerEndpoint::default() }],
            ..ListedContainer::default()
        }];

        // `recorded` is the record's container name, its endpoint ID, and whether its link has
        // moved.
        for (case, recorded, is_stale, is_unclaimed) in [
            ("current", ("web", "e1", true), false, false),
            ("just moved", ("docker-e1", "e1", false), true, false),
            ("renamed", ("old", "e1", true), true, false),
            ("disconnected", ("web", "e2", true), true, false),
            ("never taken", ("docker-e2", "e2", false), false, true),
            ("removed", ("db", "e2", true), false, false),
        ] {
            let diff = diff_records_and_containers(&[record(recorded)], &listed);
            assert_eq!(diff.containers.contains("4f"), is_stale, "{case}");
            assert_eq!(diff.unclaimed == ["e2"], is_unclaimed, "{case}");
        }
    }
}
