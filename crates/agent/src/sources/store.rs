//! The changes of the records, as the cache of the store reports them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::attachments::Attachments;
use super::engine::SERVICES;
use super::services;
use crate::inbox::{GRACE, IDLE, Inbox, Key};
use crate::status::Reporter;
use netpipe_context::agent::{Event, What};
use netpipe_context::records::question;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::cache::RecordCache;
use netpipe_registry::change::{CacheEvent, RecordChange, Versions};
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord};
use netpipe_registry::service::Claims;
use netpipe_registry::{keys, own};
use netpipe_spec::{NetworkName, Target};
use netpipe_store::Contents;
use netpipe_tenants::ipam::change::affects_members;

/// A command writes its record before and after its work, and has mostly ended after this time.
const COMMAND: Duration = Duration::from_millis(100);

/// The delay of a comparison that many changes in a row may ask for, so that one run covers them all.
const BATCH: Duration = Duration::from_secs(1);

struct Source {
    host: String,
    engines: Vec<PathBuf>,
    inbox: Arc<Inbox>,
    reporter: Arc<Reporter>,
    /// The other hosts that have an agent; `None` until the first list.
    agents: Option<BTreeSet<String>>,
    attachments: Attachments,
}

pub fn start(
    cache: &RecordCache,
    host: String,
    engines: Vec<PathBuf>,
    inbox: Arc<Inbox>,
    reporter: Arc<Reporter>,
) {
    let mut source = Source {
        host,
        engines,
        inbox,
        reporter,
        agents: None,
        attachments: Attachments::default(),
    };
    cache.subscribe(move |event, contents| match event {
        CacheEvent::Changed(key, change) => source.follow(key, change, contents),
        CacheEvent::Listed | CacheEvent::Resumed => {
            source.report_agents(contents);
            source.inbox.add(Key::All, Duration::ZERO);
        }
        CacheEvent::Lost => source.inbox.add(Key::Store, Duration::ZERO),
    });
}

impl Source {
    fn follow(&mut self, key: &[u8], change: &RecordChange<'_>, contents: &Contents) {
        match change {
            RecordChange::Agent(host, Versions { now, .. }) => {
                self.report_agents(contents);
                if *host == self.host && (!now.exists() || now.get().is_some_and(|it| it.asked)) {
                    self.inbox.add(Key::Presence, Duration::ZERO);
                    // A wipe of the store deletes this key together with all records.
                    self.inbox.add(Key::Store, Duration::ZERO);
                }
            }
            RecordChange::Fabric => {
                for kind in [Kind::Hub, Kind::Router] {
                    self.inbox.add(Key::Kind(kind), Duration::ZERO);
                }
                if key == keys::restored() {
                    self.inbox.add(Key::Store, Duration::ZERO);
                }
            }
            RecordChange::Network(name, record) => self.queue_network(name, record, contents),
            RecordChange::OwnAttachment(record) => {
                self.queue(key, !record.now.exists());
                self.follow_backend(record);
                self.follow_own(key, record);
            }
            RecordChange::OtherAttachment(record) => self.follow_backend(record),
            RecordChange::Address(_, _, held) => {
                self.queue(key, !held.now.exists());
                self.follow_address(held);
            }
            RecordChange::Service(_, record) => {
                self.queue(key, !record.now.exists());
                // This host may have a backend of the service.
                if record.before.exists() {
                    self.inbox.add(Key::Kind(Kind::Records), BATCH);
                }
            }
            RecordChange::Drain(host, drain) => {
                services::of_drain(host, drain)
                    .iter()
                    .for_each(|it| self.reporter.report(it));
            }
            RecordChange::FabricPorts => {
                for key in [Key::Kind(Kind::Router), Key::Kind(Kind::Nat), Key::Ports] {
                    self.inbox.add(key, Duration::ZERO);
                }
            }
            // The local copy has the tenants' numbers that are spent.
            RecordChange::Other(_) if key == keys::numbers() => {
                self.inbox.add(Key::Store, Duration::ZERO);
            }
            RecordChange::Other(Versions { now, .. }) => {
                self.queue(key, !now.exists());
                // A container may have started after the hook listed them.
                if let Some(project) = keys::parse_compose_hooks(&self.host, key) {
                    self.inbox.add(Key::Hooks(project), COMMAND);
                }
                if let Some(about) = now
                    .bytes
                    .and_then(|it| question::subject_for(&self.host, key, it))
                {
                    self.inbox.add(Key::Answer(about), Duration::ZERO);
                }
            }
        }
        // The local copy has all services.
        if key.starts_with(&keys::of_services()) {
            self.inbox.add(Key::Store, BATCH);
        }
    }

    /// The prefix of the host's own attachments.
    fn members(&self) -> Vec<u8> {
        keys::of_target(&self.host, &Target::Host)
    }

    fn queue_network(
        &self,
        name: &NetworkName,
        record: &Versions<'_, NetworkRecord>,
        contents: &Contents,
    ) {
        // The devices and the copy have all networks.
        self.inbox.add(Key::Store, Duration::ZERO);
        self.inbox.add(Key::UnusedNetworks, BATCH);
        let [before, now] = record
            .both()
            .map(|it| it.map_or((&None, &None), |it| (&it.spec.outbound, &it.spec.exit)));
        let members_follow = matches!(record.both(), [Some(old), Some(new)] if affects_members(&old.spec, &new.spec));
        // The list and the exit decide whether Docker's DNS server is closed in the network's containers.
        if members_follow || before != now {
            self.inbox.add(Key::Kind(Kind::Attachment), COMMAND);
        }
        let specs = record.both().into_iter().flatten().map(|it| &it.spec);
        for spec in specs.filter(|it| it.is_served()) {
            for id in Id::of_gateway(spec.tenant.clone()) {
                self.inbox.add(Key::Object(id), COMMAND);
            }
            if contents.prefix(&self.members()).next().is_some() {
                self.inbox.add(Key::Object(Id::of_member()), COMMAND);
            }
            // Podman has a file for each, which has to be watched.
            self.inbox.add(Key::Kind(Kind::Devices), BATCH);
        }
        self.inbox.add(Key::KeptNetwork(name.clone()), COMMAND);
    }

    fn queue(&self, key: &[u8], is_deleted: bool) {
        let has = |kind: &Kind| {
            kind.prefix(&self.host)
                .is_some_and(|it| key.starts_with(&it))
        };
        let kind = Kind::ALL.into_iter().find(has);
        match kind {
            Some(kind @ Kind::Attachment) => {
                if key.starts_with(&self.members()) {
                    self.inbox.add(Key::Object(Id::of_member()), COMMAND);
                }
                let key = key.to_vec();
                self.inbox.add(Key::Object(Id { kind, key }), COMMAND);
                for engine in &self.engines {
                    self.inbox.add(Key::Services(engine.clone()), SERVICES);
                }
            }
            Some(kind) => self.inbox.add(Key::Kind(kind), COMMAND),
            None => {}
        }
        // A project that is down keeps its record only for the sake of such an object.
        if is_deleted
            && matches!(
                kind,
                Some(Kind::Tunnel | Kind::Bridge | Kind::Port | Kind::Route)
            )
        {
            self.inbox.add(Key::HookedProjects, BATCH);
        }
        let is_below = |prefix: Vec<u8>| key.starts_with(&prefix);
        if is_deleted && (is_below(keys::all_docker_networks()) || is_below(keys::all_addresses()))
        {
            self.inbox.add(Key::UnusedNetworks, BATCH);
        }
        // It may have been the last user of a bridge or network of a project that is down.
        if is_deleted && (kind.is_some() || key.starts_with(&keys::all_addresses())) {
            self.inbox.add(Key::Kind(Kind::Claim), COMMAND);
        }
    }

    fn follow_address(&self, held: &Versions<'_, AddressRecord>) {
        let is_disputed = |it: &AddressRecord| it.rival.is_some() && it.involves(&self.host);
        if held.both().into_iter().flatten().any(is_disputed) {
            self.inbox.add(Key::Kind(Kind::Records), BATCH);
        }
        // If another host has freed a reservation of this host, the local copy would still give it out.
        let is_own = |held: Option<&AddressRecord>| {
            held.is_some_and(|it| own::is_reservation_of(&self.host, it))
        };
        if held.both().map(is_own) == [true, false] {
            self.inbox.add(Key::Store, COMMAND);
        }
    }

    fn follow_backend(&self, record: &Versions<'_, AttachmentRecord>) {
        // A port outlasts its last backend for a while, because that backend may be about to be replaced.
        let [before, now] = record.backends().map(Claims::of_backends);
        if !before.without(&now).is_empty() {
            self.inbox.add(Key::UnusedPorts, GRACE);
        }
        for event in services::of_backend(&self.host, record) {
            self.reporter.report(&event);
        }
    }

    fn follow_own(&mut self, key: &[u8], record: &Versions<'_, AttachmentRecord>) {
        let event = self.attachments.event(key, record);
        event.iter().for_each(|it| self.reporter.report(it));
        let [before, now] = record.both();
        let [had, has] = [before, now].map(|it| {
            it.filter(|it| !it.detaching)
                .map_or(&[][..], |it| &it.publish)
        });
        if had != has || now.is_some_and(AttachmentRecord::is_host) {
            self.inbox.add_urgent(Key::Ports);
        }
        if let Some(before) = before.filter(|_| !record.now.exists()) {
            if let Some(role) = before
                .compose
                .as_ref()
                .filter(|_| before.topology.is_some())
            {
                self.inbox.add(Key::Hooks(role.project.clone()), COMMAND);
            }
            // Neither a detach nor a rename has deleted the record. Only then are all namespaces searched for its link.
            if !before.is_unfinished() && event.is_some() {
                self.inbox.add(Key::Kind(Kind::Records), BATCH);
            }
            if let Some(tenant) = &before.tenant {
                self.inbox.add(Key::Idle(tenant.clone()), IDLE);
            }
        }
        // A command records lists, names or health first, and may be killed before the router has them.
        if let Some(now) = now.filter(|it| it.tenant.is_some() && !it.is_unfinished()) {
            let differs = |it: &AttachmentRecord| {
                let is_backend = it.backend.is_some() || now.backend.is_some();
                is_backend || it.lists() != now.lists() || it.names() != now.names()
            };
            if before.is_none_or(differs) {
                self.inbox.add(Key::Lists(now.owner.clone()), BATCH);
            }
        }
    }

    fn report_agents(&mut self, contents: &Contents) {
        let prefix = keys::agents();
        let names = contents.prefix(&prefix);
        let names = names.filter_map(|(key, _)| keys::parse_agent(key));
        let now: BTreeSet<String> = names.filter(|name| *name != self.host).collect();
        if let Some(before) = &self.agents {
            let left = before.difference(&now).map(|host| (What::HostLeft, host));
            let joined = now.difference(before).map(|host| (What::HostJoined, host));
            for (what, host) in left.chain(joined) {
                self.reporter.report(&Event {
                    host: Some(host.clone()),
                    ..Event::new(what, "")
                });
            }
        }
        self.agents = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Message;

    #[test]
    fn spent_tenant_numbers_reach_the_local_copy() {
        let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
        let mut source = Source {
            host: "h1".into(),
            engines: Vec::new(),
            inbox: Arc::new(Inbox::new(queue)),
            reporter: Arc::new(Reporter::new(|_| {})),
            agents: None,
            attachments: Attachments::default(),
        };
        let key = keys::numbers();
        let change = RecordChange::new("h1", &key, None, Some(b"{}"));
        source.follow(&key, &change, &Contents::default());
        let first = queued.try_recv();
        assert!(matches!(first, Ok(Message::Add(Key::Store, ..))));
    }
}
