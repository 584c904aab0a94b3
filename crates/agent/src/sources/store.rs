//! The changes of the records, as the cache of the store reports them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::engine::SERVICES;
use crate::inbox::{GRACE, IDLE, Inbox, Key};
use crate::status::Reporter;
use netpipe_context::agent::{Event, What};
use netpipe_context::records::question;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::host::AgentRecord;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use netpipe_registry::service::Claims;
use netpipe_registry::{found, keys, own};
use netpipe_spec::{NetworkSpec, Target};
use netpipe_store::{Cache, Change, Contents};
use netpipe_tenants::ipam::stale;

/// A command writes its record before and after its work, and has mostly ended after this time.
const COMMAND: Duration = Duration::from_millis(100);

/// The time in which the reasons for one look at the records gather.
const DOUBT: Duration = Duration::from_secs(1);

struct Source {
    host: String,
    state_dir: PathBuf,
    engines: Vec<PathBuf>,
    inbox: Arc<Inbox>,
    reporter: Arc<Reporter>,
    /// The other hosts that have an agent; `None` until the first list.
    agents: Option<BTreeSet<String>>,
}

pub fn start(
    cache: &Cache,
    (host, state_dir): (String, PathBuf),
    engines: Vec<PathBuf>,
    inbox: Arc<Inbox>,
    reporter: Arc<Reporter>,
) {
    let mut source = Source {
        host,
        state_dir,
        engines,
        inbox,
        reporter,
        agents: None,
    };
    let mut attachments = super::attachments::Attachments::default();
    let marks = keys::marks();
    cache.subscribe(move |change, contents| match change {
        Change::Key { key, now, .. } if key.starts_with(&keys::agents()) => {
            source.report_agents(contents);
            let is_asked = |now| decode::<AgentRecord>(key, now).is_ok_and(|it| it.asked);
            if key == keys::agent(&source.host) && now.is_none_or(is_asked) {
                source.inbox.add(Key::Presence, Duration::ZERO);
                // All records may have gone with the key.
                source.inbox.add(Key::Store, Duration::ZERO);
            }
        }
        Change::Key { key, now, .. } if key.starts_with(&marks) => {
            if let Some(about) = now.and_then(|it| question::subject_for(&source.host, key, it)) {
                source.inbox.add(Key::Answer(about), Duration::ZERO);
            }
        }
        Change::Key { key, .. } if key.starts_with(&keys::of_fabric()) => {
            if key.starts_with(&keys::nodes()) {
                source.note_stale(contents);
            }
            for kind in [Kind::Hub, Kind::Router] {
                source.inbox.add(Key::Kind(kind), Duration::ZERO);
            }
            if key == keys::restored() {
                source.inbox.add(Key::Store, Duration::ZERO);
            }
        }
        Change::Key { key, before, now } if key.starts_with(&keys::networks()) => {
            source.queue_network(key, [before, now], contents);
        }
        Change::Key { key, before, now } => {
            source.queue(key, now.is_none());
            source.doubt(key, before, now);
            source.follow_ports(key, before, now);
            source.doubt_lists(key, before, now);
            for event in super::services::events(&source.host, key, [before, now]) {
                source.reporter.report(&event);
            }
            if key.starts_with(&keys::attachments(&source.host))
                && let Some(event) = attachments.event(key, [before, now])
            {
                source.reporter.report(&event);
            }
            if now.is_none()
                && key.starts_with(&keys::attachments(&source.host))
                && let Some(tenant) = before.and_then(|it| found::read(key, it).ok()?.tenant)
            {
                source.inbox.add(Key::Idle(tenant), IDLE);
            }
            // The local copy has all services.
            if key.starts_with(&keys::of_services()) {
                source.inbox.add(Key::Store, DOUBT);
            }
            // If another host has freed it, the copy would still give it out.
            let is_own = |value: &[u8]| own::is_reserved_by(&source.host, key, value);
            if before.is_some_and(is_own) && !now.is_some_and(is_own) {
                source.inbox.add(Key::Store, COMMAND);
            }
        }
        Change::Listed | Change::Resumed => {
            source.report_agents(contents);
            source.inbox.add(Key::All, Duration::ZERO);
        }
        Change::Lost => source.inbox.add(Key::Store, Duration::ZERO),
    });
}

impl Source {
    /// The prefix of the host's own attachments.
    fn members(&self) -> Vec<u8> {
        keys::of_target(&self.host, &Target::Host)
    }

    fn queue_network(&self, key: &[u8], [before, now]: [Option<&[u8]>; 2], contents: &Contents) {
        // The devices and the copy have all networks.
        self.inbox.add(Key::Store, Duration::ZERO);
        self.inbox.add(Key::UnusedNetworks, DOUBT);
        let outbound = |value: Option<&[u8]>| {
            let record = value.and_then(|value| decode::<NetworkRecord>(key, value).ok());
            record.map_or((None, None), |it| (it.spec.outbound, it.spec.exit))
        };
        if outbound(before) != outbound(now) {
            // The list and the exit decide whether Docker's DNS server is closed in the network's containers.
            self.inbox.add(Key::Kind(Kind::Attachment), COMMAND);
        }
        let records = before.into_iter().chain(now);
        let records = records.filter_map(|value| decode::<NetworkRecord>(key, value).ok());
        for spec in records.map(|one| one.spec).filter(NetworkSpec::is_served) {
            for id in Id::of_gateway(spec.tenant) {
                self.inbox.add(Key::Object(id), COMMAND);
            }
            if contents.prefix(&self.members()).next().is_some() {
                self.inbox.add(Key::Object(Id::of_member()), COMMAND);
            }
            // Podman has a file for each, which has to be watched.
            self.inbox.add(Key::Kind(Kind::Devices), DOUBT);
        }
        let name = String::from_utf8_lossy(&key[keys::networks().len()..]);
        if let Ok(name) = name.parse() {
            self.inbox.add(Key::KeptNetwork(name), COMMAND);
        }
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
        let is_below = |prefix: Vec<u8>| key.starts_with(&prefix);
        if is_deleted && (is_below(keys::all_docker_networks()) || is_below(keys::all_addresses()))
        {
            self.inbox.add(Key::UnusedNetworks, DOUBT);
        }
        // It may have been the last user of a bridge or network of a project that is down.
        if is_deleted && (kind.is_some() || key.starts_with(&keys::all_addresses())) {
            self.inbox.add(Key::Kind(Kind::Claim), COMMAND);
        }
    }

    /// Has the records looked at if a change may have left them wrong. That visits all namespaces, so a
    /// detach does not cause it.
    fn doubt(&self, key: &[u8], before: Option<&[u8]>, now: Option<&[u8]>) {
        let is_active = |value| found::read(key, value).is_ok_and(|it| !it.is_unfinished());
        let is_disputed = |value| {
            let held = decode::<AddressRecord>(key, value);
            held.is_ok_and(|held| held.rival.is_some() && held.involves(&self.host))
        };
        let is_due = match key.starts_with(&keys::attachments(&self.host)) {
            true => now.is_none() && before.is_some_and(is_active),
            // This host may have a backend of it.
            false if keys::parse_service(key).is_some() => before.is_some(),
            false => {
                key.starts_with(&keys::all_addresses())
                    && before.into_iter().chain(now).any(is_disputed)
            }
        };
        if is_due {
            self.inbox.add(Key::Kind(Kind::Records), DOUBT);
        }
    }

    /// A port outlasts its last backend for a while, because that may be about to be replaced.
    fn follow_ports(&self, key: &[u8], before: Option<&[u8]>, now: Option<&[u8]>) {
        if key == keys::fabric_ports() {
            for key in [Key::Kind(Kind::Router), Key::Kind(Kind::Nat), Key::Ports] {
                self.inbox.add(key, Duration::ZERO);
            }
        } else if key.starts_with(&keys::all_attachments()) {
            let claims = |value: Option<&[u8]>| {
                let value = value.filter(|it| it.windows(8).any(|it| it == b"\"fabric:"));
                Claims::of_backends(&value.and_then(|it| AttachmentRecord::backend_at(key, it)))
            };
            if !claims(before).without(&claims(now)).is_empty() {
                self.inbox.add(Key::UnusedPorts, GRACE);
            }
        }
    }

    fn note_stale(&self, contents: &Contents) {
        if let Err(error) = stale::follow(&self.state_dir, &self.host, contents) {
            tracing::warn!(%error, "new containers may get addresses that an offline host still has in its DNS records");
        }
    }

    /// A command records an attachment's lists, names or health first, and may be killed before the router has them.
    fn doubt_lists(&self, key: &[u8], before: Option<&[u8]>, now: Option<&[u8]>) {
        if !key.starts_with(&keys::attachments(&self.host)) {
            return;
        }
        let read = |value: Option<&[u8]>| found::read(key, value?).ok();
        let Some(now) = read(now).filter(|it| it.tenant.is_some() && !it.is_unfinished()) else {
            return;
        };
        let differs = |it: AttachmentRecord| {
            let is_backend = it.backend.is_some() || now.backend.is_some();
            is_backend || it.lists() != now.lists() || it.names() != now.names()
        };
        if read(before).is_none_or(differs) {
            self.inbox.add(Key::Lists(now.owner), DOUBT);
        }
    }

    fn report_agents(&mut self, contents: &Contents) {
        self.note_stale(contents);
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
