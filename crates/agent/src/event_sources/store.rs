//! Decides what the agent has to check when a record changes, as by a command or another host.
//!
//! Most work keys are queued with a short delay, so that the command can finish first and many
//! changes share one run. `WorkKey::Store` checks that the store responds, and refreshes the local
//! copy.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::attachments::AttachEventTracker;
use super::engine::SERVICE_LIST_DELAY;
use super::services;
use crate::inbox::{IDLE_ROUTER_TIMEOUT, REMOVED_CONTAINER_GRACE, WorkInbox, WorkKey};
use crate::status::AgentReporter;
use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_context::records::host_query;
use netpipe_reconcile::{ObjectId, ObjectKind};
use netpipe_registry::cache::RecordCache;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord};
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange, RecordTransition};
use netpipe_registry::service::FabricPortClaims;
use netpipe_registry::{host_records, keys};
use netpipe_spec::{NetworkName, NetworkSpec, PortMapping, Target};
use netpipe_store::CacheContents;
use netpipe_tenants::ipam::network_update::change_affects_attachments;

/// The delay between a record change and the agent's check. A command writes its record before and
/// after its work, and has usually finished by then.
const COMMAND_SETTLE_DELAY: Duration = Duration::from_millis(100);

/// The delay for a check that many consecutive changes may request, so that one run covers them
/// all.
const BATCH_DELAY: Duration = Duration::from_secs(1);

struct StoreEventSource {
    host: String,
    engines: Vec<PathBuf>,
    inbox: Arc<WorkInbox>,
    reporter: Arc<AgentReporter>,
    /// The other hosts that have an agent. `None` until the cache has first listed the store.
    agents: Option<BTreeSet<String>>,
    attachments: AttachEventTracker,
}

pub fn start_queueing_work_on_changes(
    cache: &RecordCache,
    host: String,
    engines: Vec<PathBuf>,
    inbox: Arc<WorkInbox>,
    reporter: Arc<AgentReporter>,
) {
    let mut source = StoreEventSource {
        host,
        engines,
        inbox,
        reporter,
        agents: None,
        attachments: AttachEventTracker::default(),
    };
    cache.subscribe(move |event, contents| match event {
        RecordCacheEvent::Changed(key, change) => {
            source.handle_record_change(key, change, contents);
        }
        // The cache was reloaded or has reconnected, so any record may have changed.
        RecordCacheEvent::Listed | RecordCacheEvent::Resumed => {
            source.report_joined_and_left_hosts(contents);
            source.inbox.add(WorkKey::All, Duration::ZERO);
        }
        // The connection to the store was lost. The check finds out whether there is an outage.
        RecordCacheEvent::Lost => source.inbox.add(WorkKey::Store, Duration::ZERO),
    });
}

impl StoreEventSource {
    fn handle_record_change(
        &mut self,
        key: &[u8],
        change: &RecordChange<'_>,
        contents: &CacheContents,
    ) {
        match change {
            // Each running agent keeps a key in the store, by which the other hosts know that it is
            // there. If this agent's own key has disappeared, it has to be written again.
            RecordChange::Agent(host, RecordTransition { now, .. }) => {
                self.report_joined_and_left_hosts(contents);
                // Another boot of this host sets `is_probed` to ask whether this agent still runs.
                let needs_renewal = !now.exists() || now.get().is_some_and(|agent| agent.is_probed);
                if *host == self.host && needs_renewal {
                    self.queue_agent_heartbeat_and_store_check();
                }
            }
            RecordChange::Fabric => self.queue_checks_after_fabric_change(key),
            RecordChange::Network(name, record) => {
                self.queue_checks_after_network_change(name, record, contents);
            }
            RecordChange::OwnAttachment(record) => {
                self.queue_checks_for_changed_store_key(key, !record.now.exists());
                self.emit_backend_events_and_queue_cleanup(record);
                self.handle_local_attachment_change(key, record);
            }
            // An interface on another host matters here only as a backend of a load-balanced
            // service.
            RecordChange::OtherAttachment(record) => {
                self.emit_backend_events_and_queue_cleanup(record);
            }
            RecordChange::Address(network, ip, record) => {
                self.queue_checks_for_changed_store_key(key, !record.now.exists());
                self.queue_checks_if_ip_disputed_or_lost(record);
                // After an outage that was too short to be noticed, no check of everything follows.
                if self.takes_ip_from_local_attachment(network, *ip, record, contents) {
                    self.inbox.add(WorkKey::Kind(ObjectKind::Records), BATCH_DELAY);
                }
            }
            RecordChange::Service(_, record) => {
                self.queue_checks_for_changed_store_key(key, !record.now.exists());
                // This host may have a container that is a backend of the changed service, so check
                // the records themselves, with `ObjectKind::Records`.
                if record.before.exists() {
                    self.inbox.add(WorkKey::Kind(ObjectKind::Records), BATCH_DELAY);
                }
            }
            RecordChange::Drain(host, drain) => {
                if let Some(event) = services::host_drain_change_to_event(host, drain) {
                    self.reporter.emit_event(&event);
                }
            }
            RecordChange::FabricPorts => self.queue_checks_after_fabric_ports_change(),
            // Refresh the local copy, which includes the tenant numbers already used.
            RecordChange::Other(_) if key == keys::tenant_numbers_key() => {
                self.inbox.add(WorkKey::Store, Duration::ZERO);
            }
            RecordChange::Other(RecordTransition { now, .. }) => {
                self.queue_checks_for_changed_store_key(key, !now.exists());
                self.queue_compose_hooks_or_host_query(key, now.bytes);
            }
        }

        // A router leaves a VLAN that a tunnel carries too, and returns when the tunnel has let go.
        if key.starts_with(&keys::one_host_tunnels_prefix(&self.host))
            && contents.iter_prefix(&keys::fabric_settings_key()).next().is_some()
        {
            self.inbox.add(WorkKey::Kind(ObjectKind::Router), COMMAND_SETTLE_DELAY);
        }
        if matches!(change, RecordChange::Fabric)
            || key.starts_with(&keys::every_host_tunnels_prefix())
            || key == keys::departed_hosts_key()
        {
            self.inbox.add(WorkKey::TunnelHosts, COMMAND_SETTLE_DELAY);
        }

        // Refresh the local copy, which includes all services.
        if key.starts_with(&keys::services_ports_and_drains_prefix()) {
            self.inbox.add(WorkKey::Store, BATCH_DELAY);
        }
    }

    /// Queues a rewrite of the key that marks this host's agent as running.
    fn queue_agent_heartbeat_and_store_check(&self) {
        self.inbox.add(WorkKey::Presence, Duration::ZERO);
        // Check the store too: this host's agent key also disappears when the store is wiped.
        self.inbox.add(WorkKey::Store, Duration::ZERO);
    }

    /// Queues the checks for a change of the fabric's own records, such as a host joining.
    fn queue_checks_after_fabric_change(&self, key: &[u8]) {
        self.inbox.add(WorkKey::Kind(ObjectKind::Hub), Duration::ZERO);
        self.inbox.add(WorkKey::Kind(ObjectKind::Router), Duration::ZERO);
        // The store was restored from a backup, so it may lack this host's latest records.
        if key == keys::last_restore_key() {
            self.inbox.add(WorkKey::Store, Duration::ZERO);
        }
    }

    fn queue_checks_after_fabric_ports_change(&self) {
        self.inbox.add(WorkKey::Kind(ObjectKind::Router), Duration::ZERO);
        self.inbox.add(WorkKey::Kind(ObjectKind::Nat), Duration::ZERO);
        self.inbox.add(WorkKey::Ports, Duration::ZERO);
    }

    fn queue_compose_hooks_or_host_query(&self, key: &[u8], value: Option<&[u8]>) {
        // Recheck the project, because a container may have started after the hook listed the
        // project's containers.
        if let Some(project) = keys::parse_project_from_compose_hooks_key(&self.host, key) {
            self.inbox.add(WorkKey::Hooks(project), COMMAND_SETTLE_DELAY);
        }
        if let Some(value) = value
            && let Some(query) =
                host_query::decode_request_sent_to_this_host(&self.host, key, value)
        {
            self.inbox.add(WorkKey::HostQuery(query), Duration::ZERO);
        }
    }

    fn key_prefix_of_host_target_attachments(&self) -> Vec<u8> {
        keys::target_attachments_prefix(&self.host, &Target::Host)
    }

    fn queue_checks_after_network_change(
        &self,
        name: &NetworkName,
        record: &RecordTransition<'_, NetworkRecord>,
        contents: &CacheContents,
    ) {
        // Refresh the container devices and the local copy, which include all networks.
        self.inbox.add(WorkKey::Store, Duration::ZERO);
        self.inbox.add(WorkKey::UnusedNetworks, BATCH_DELAY);

        let [old_spec, new_spec] =
            record.before_and_after().map(|network| network.map(|network| &network.spec));
        if network_change_may_affect_attachments(old_spec, new_spec) {
            self.inbox.add(WorkKey::Kind(ObjectKind::Attachment), COMMAND_SETTLE_DELAY);
        }
        for spec in [old_spec, new_spec].into_iter().flatten() {
            if spec.is_managed() {
                self.queue_checks_of_managed_network(spec, contents);
            }
        }
        self.inbox.add(WorkKey::MirroredNetwork(name.clone()), COMMAND_SETTLE_DELAY);
    }

    fn queue_checks_of_managed_network(&self, spec: &NetworkSpec, contents: &CacheContents) {
        for id in ObjectId::for_nat_and_router(spec.tenant.clone()) {
            self.inbox.add(WorkKey::Object(id), COMMAND_SETTLE_DELAY);
        }

        // The host itself can be a member of the network.
        let host_prefix = self.key_prefix_of_host_target_attachments();
        let is_host_attached = contents.iter_prefix(&host_prefix).next().is_some();
        if is_host_attached {
            self.inbox
                .add(WorkKey::Object(ObjectId::for_host_tenant_membership()), COMMAND_SETTLE_DELAY);
        }
        // The *devices* are the files through which container engines select a network. Podman has
        // one for each managed network, which must be watched.
        self.inbox.add(WorkKey::Kind(ObjectKind::Devices), BATCH_DELAY);
    }

    fn queue_checks_for_changed_store_key(&self, key: &[u8], is_deleted: bool) {
        let matches_key = |kind: &ObjectKind| {
            kind.store_key_prefix(&self.host).is_some_and(|prefix| key.starts_with(&prefix))
        };
        let kind = ObjectKind::ALL.into_iter().find(matches_key);
        match kind {
            Some(kind @ ObjectKind::Attachment) => {
                if key.starts_with(&self.key_prefix_of_host_target_attachments()) {
                    self.inbox.add(
                        WorkKey::Object(ObjectId::for_host_tenant_membership()),
                        COMMAND_SETTLE_DELAY,
                    );
                }
                let key = key.to_vec();
                self.inbox.add(WorkKey::Object(ObjectId { kind, key }), COMMAND_SETTLE_DELAY);
                // Also sync the service addresses that the containers of each engine announce by
                // label.
                for engine in &self.engines {
                    self.inbox.add(WorkKey::Services(engine.clone()), SERVICE_LIST_DELAY);
                }
            }
            // Machines behind a port or a tunnel need their tenant's router on this host.
            Some(kind @ (ObjectKind::Bridge | ObjectKind::Tunnel)) => {
                for kind in [kind, ObjectKind::Router] {
                    self.inbox.add(WorkKey::Kind(kind), COMMAND_SETTLE_DELAY);
                }
            }
            Some(kind) => self.inbox.add(WorkKey::Kind(kind), COMMAND_SETTLE_DELAY),
            None => {}
        }

        if is_deleted {
            self.queue_cleanup_after_deletion(key, kind);
        }
    }

    /// Queues the checks of objects that may have existed only for the sake of the record at `key`.
    fn queue_cleanup_after_deletion(&self, key: &[u8], kind: Option<ObjectKind>) {
        // Recheck the Compose projects that have hooks. The record of a project that is down is
        // kept while one of its objects exists, such as a tunnel, a bridge, a port or a route.
        if let Some(
            ObjectKind::Tunnel | ObjectKind::Bridge | ObjectKind::Port | ObjectKind::Route,
        ) = kind
        {
            self.inbox.add(WorkKey::HookedProjects, BATCH_DELAY);
        }

        // The deleted address or Docker network may have been the last use of a tenant network.
        let is_address = key.starts_with(&keys::all_addresses_prefix());
        if is_address || key.starts_with(&keys::all_docker_networks_prefix()) {
            self.inbox.add(WorkKey::UnusedNetworks, BATCH_DELAY);
        }

        // Recheck the bridges and networks that Compose services have claimed. The deleted record
        // may have been the last user of one whose project is down.
        if is_address || kind.is_some() {
            self.inbox.add(WorkKey::Kind(ObjectKind::Claim), COMMAND_SETTLE_DELAY);
        }
    }

    /// Queues a check of the records if an address of this host is disputed, and a refresh of the
    /// local copy if this host has lost a reservation.
    fn queue_checks_if_ip_disputed_or_lost(&self, record: &RecordTransition<'_, AddressRecord>) {
        let is_disputed = |address: &AddressRecord| {
            address.rival.is_some() && address.has_owner_on_host(&self.host)
        };
        if record.before_and_after().into_iter().flatten().any(is_disputed) {
            self.inbox.add(WorkKey::Kind(ObjectKind::Records), BATCH_DELAY);
        }

        // Refresh the local copy of the store if one of this host's address reservations was freed,
        // perhaps by another host. Otherwise the copy would still offer that address.
        let is_reserved_here = |address: Option<&AddressRecord>| {
            address.is_some_and(|address| host_records::is_reserved_by_host(&self.host, address))
        };
        let [was_reserved, is_reserved] = record.before_and_after().map(is_reserved_here);
        if was_reserved && !is_reserved {
            self.inbox.add(WorkKey::Store, COMMAND_SETTLE_DELAY);
        }
    }

    /// Returns whether the address's record stops naming an attachment of this host that still has
    /// the address.
    fn takes_ip_from_local_attachment(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        record: &RecordTransition<'_, AddressRecord>,
        contents: &CacheContents,
    ) -> bool {
        let [old_owner, new_owner] =
            record.before_and_after().map(|address| address?.owner.as_ref());
        let Some(owner) = old_owner.filter(|id| id.host == self.host && old_owner != new_owner)
        else {
            return false;
        };

        let key = keys::attachment_key(owner);
        let bytes = contents.get(&key);
        let attachment = RecordTransition::for_attachment(&key, None, bytes.as_deref()).now;
        attachment
            .get()
            .is_some_and(|record| !record.is_unfinished() && record.has_address(Some(network), ip))
    }

    fn emit_backend_events_and_queue_cleanup(
        &self,
        record: &RecordTransition<'_, AttachmentRecord>,
    ) {
        // Keep a fabric-wide port for a grace period after its last backend has left, because that
        // backend may be about to be replaced.
        let [old_claims, new_claims] =
            record.backend_before_and_after().map(FabricPortClaims::port_claims_of_backends);
        if !old_claims.difference(&new_claims).is_empty() {
            self.inbox.add(WorkKey::UnusedPorts, REMOVED_CONTAINER_GRACE);
        }

        for event in services::service_backend_change_to_events(&self.host, record) {
            self.reporter.emit_event(&event);
        }
    }

    fn handle_local_attachment_change(
        &mut self,
        key: &[u8],
        record: &RecordTransition<'_, AttachmentRecord>,
    ) {
        let event = self.attachments.track_change_for_attach_or_detach_event(key, record);
        if let Some(event) = &event {
            self.reporter.emit_event(event);
        }

        let [before, after] = record.before_and_after();
        let old_ports = published_ports(before);
        let new_ports = published_ports(after);
        // Bind or release the published ports on the host if they have changed, or if the interface
        // is the host's own.
        if old_ports != new_ports || after.is_some_and(AttachmentRecord::is_host_target) {
            self.inbox.enqueue_with_highest_priority(WorkKey::Ports);
        }

        if !record.now.exists()
            && let Some(before) = before
        {
            // A deleted record yields an event, `Detached`, only if a connected link is gone.
            let was_connected = event.is_some();
            self.queue_cleanup_of_deleted_attachment(before, was_connected);
        }

        // Recheck the router. A command first writes a container's access lists, names or health to
        // the record, and may be killed before it has updated the router to match.
        if let Some(after) = after
            && may_need_router_update(before, after)
        {
            self.inbox.add(WorkKey::Lists(after.owner.clone()), BATCH_DELAY);
        }
    }

    /// Queues the cleanup after one of this host's attachment records was deleted. `was_connected`
    /// is false after a rename, and for a link that was never connected.
    fn queue_cleanup_of_deleted_attachment(&self, record: &AttachmentRecord, was_connected: bool) {
        if record.topology.is_some()
            && let Some(identity) = &record.compose
        {
            self.inbox.add(WorkKey::Hooks(identity.project.clone()), COMMAND_SETTLE_DELAY);
        }
        // Search all namespaces for the record's link only if something other than a detach or a
        // rename deleted the record.
        if !record.is_unfinished() && was_connected {
            self.inbox.add(WorkKey::Kind(ObjectKind::Records), BATCH_DELAY);
        }
        // The container may have been the last one that used its tenant's router on this host.
        if let Some(tenant) = &record.tenant {
            self.inbox.add(WorkKey::Idle(tenant.clone()), IDLE_ROUTER_TIMEOUT);
        }
    }

    fn report_joined_and_left_hosts(&mut self, contents: &CacheContents) {
        let prefix = keys::running_agents_prefix();
        let current_agents: BTreeSet<String> = contents
            .iter_prefix(&prefix)
            .filter_map(|(key, _)| keys::parse_agent_key_host(key))
            .filter(|name| *name != self.host)
            .collect();

        // The first call just remembers the agents, so that hosts which were already there are not
        // reported as joining.
        if let Some(previous_agents) = &self.agents {
            let left = previous_agents
                .difference(&current_agents)
                .map(|host| (AgentEventKind::HostLeft, host));
            let joined = current_agents
                .difference(previous_agents)
                .map(|host| (AgentEventKind::HostJoined, host));
            for (kind, host) in left.chain(joined) {
                self.reporter.emit_event(&AgentEvent {
                    host: Some(host.clone()),
                    ..AgentEvent::new(kind, "")
                });
            }
        }
        self.agents = Some(current_agents);
    }
}

/// Returns whether a network's change from `old` to `new` may affect its attachments. `None` means
/// that the network does not exist.
fn network_change_may_affect_attachments(
    old: Option<&NetworkSpec>,
    new: Option<&NetworkSpec>,
) -> bool {
    if let Some(old) = old
        && let Some(new) = new
        && change_affects_attachments(old, new)
    {
        return true;
    }

    // The tables inside a container depend on its network's access lists and `exit` setting.
    let [old_inbound, new_inbound] = [old, new].map(|spec| spec?.inbound.as_ref());
    let [old_outbound, new_outbound] = [old, new].map(|spec| spec?.outbound.as_ref());
    let [old_exit, new_exit] = [old, new].map(|spec| spec?.exit.as_ref());
    old_inbound != new_inbound || old_outbound != new_outbound || old_exit != new_exit
}

fn published_ports(attachment: Option<&AttachmentRecord>) -> &[PortMapping] {
    match attachment {
        Some(attachment) if !attachment.detaching => &attachment.publish,
        _ => &[],
    }
}

/// Returns whether the change of an attachment from `before` to `now` may have to be reflected in
/// its tenant's router.
///
/// That is so if the attachment is new, is or was a backend of a service, or has other access lists
/// or names than before. An attachment without a tenant has no router, and one that a command is
/// still working on is left alone.
fn may_need_router_update(before: Option<&AttachmentRecord>, now: &AttachmentRecord) -> bool {
    if now.tenant.is_none() || now.is_unfinished() {
        return false;
    }
    let Some(before) = before else {
        return true;
    };
    before.backend.is_some()
        || now.backend.is_some()
        || before.own_access_lists() != now.own_access_lists()
        || before.names_matched_by_access_lists() != now.names_matched_by_access_lists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event_loop::WorkQueueMessage;

    #[test]
    fn change_of_used_tenant_numbers_queues_a_refresh_of_the_local_copy() {
        let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
        let mut source = StoreEventSource {
            host: "h1".into(),
            engines: Vec::new(),
            inbox: Arc::new(WorkInbox::new(queue)),
            reporter: Arc::new(AgentReporter::new(|_| {})),
            agents: None,
            attachments: AttachEventTracker::default(),
        };

        let key = keys::tenant_numbers_key();
        let change = RecordChange::new("h1", &key, None, Some(b"{}"));
        source.handle_record_change(&key, &change, &CacheContents::default());

        let first = queued.try_recv();
        assert!(matches!(first, Ok(WorkQueueMessage::Add(WorkKey::Store, ..))));
    }
}
