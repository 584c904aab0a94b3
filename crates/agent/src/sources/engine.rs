//! The events of Docker and Podman.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use crate::inbox::{GRACE, Hint, Inbox, Key};
use crate::status::Reporter;
use netpipe_containers::events::{self, Event};
use netpipe_containers::{awake, endpoint};
use netpipe_context::agent::{self, What};
use netpipe_engines::docker::{Driver, NO_API};
use netpipe_reconcile::Topic;
use netpipe_spec::Target;

/// Services are listed after this time, because containers come several at once.
pub const SERVICES: Duration = Duration::from_millis(300);

/// The time that Compose or a script gets to create its own network in place of a kept one that it has removed.
const REPLACEMENT: Duration = Duration::from_secs(3);

/// Labels are looked at after this time, in which the agent records a container's links.
const LABELS: Duration = Duration::from_secs(1);

/// `first` gets each event before the queue does.
pub fn start(
    socket: PathBuf,
    docker: Arc<Driver>,
    inbox: Arc<Inbox>,
    reporter: Arc<Reporter>,
    first: impl Fn(&Path, &Event) + Send + 'static,
) {
    thread::spawn(move || {
        let mut each = |event| {
            first(&socket, &event);
            if event == Event::Connected {
                reporter.report(&agent::Event {
                    engine: Some(socket.display().to_string()),
                    ..agent::Event::new(What::Connected, "")
                });
            }
            queue(&socket, event, &docker, &inbox);
            true
        };
        if let Err(error) = events::follow(&awake::behind(&socket), &mut each) {
            inbox.stop(Err(error));
        }
    });
}

/// A container waits for its links, so its keys run at once.
fn queue(socket: &Path, event: Event, docker: &Driver, inbox: &Inbox) {
    if matches!(event, Event::Health { .. }) {
        return;
    }
    if !endpoint::is_podmans(socket) {
        let responds = event != Event::Gone;
        docker.api_responds.store(responds, Ordering::Relaxed);
        agent::set_warnings(NO_API, None);
    }
    inbox.add(Key::Services(socket.into()), SERVICES);
    let endpoints = |id: String, hint| {
        inbox.hint(&id, hint);
        inbox.add(Key::Endpoints(socket.into(), id), Duration::ZERO);
    };
    let labels = |id: Option<&String>| inbox.add(Key::Labels(socket.into(), id.cloned()), LABELS);
    match &event {
        Event::Connected => labels(None),
        Event::Started { id, .. } | Event::Joined { id } => labels(Some(id)),
        _ => {}
    }
    if let Event::Started { project, .. }
    | Event::Stopped { project, .. }
    | Event::Removed { project, .. } = &event
        && let Some(project) = project
    {
        inbox.add_urgent(Key::Hooks(project.clone()));
    }
    match event {
        Event::Connected => {
            inbox.add(Key::Connected(socket.into()), Duration::ZERO);
            inbox.add(Key::All, Duration::ZERO);
        }
        Event::Started { id, name, .. } => {
            let name = Topic::Target(Target::Container(name));
            let topics = BTreeSet::from([name, Topic::Container(id.clone())]);
            inbox.publish(&topics);
            endpoints(id, Hint::Started);
        }
        Event::Changed { id } => endpoints(id, Hint::Changed),
        Event::Joined { id } if docker.has_unnamed_addresses() => endpoints(id, Hint::Changed),
        Event::Left { id } if docker.is_serving && !endpoint::is_podmans(socket) => {
            endpoints(id, Hint::Changed);
        }
        Event::Removed { id, .. } => {
            let topics = BTreeSet::from([Topic::Container(id.clone())]);
            inbox.publish(&topics);
            inbox.add(Key::Removed(socket.into(), id), GRACE);
        }
        Event::Created { asks: true, .. } => inbox.add(Key::Askers(socket.into()), Duration::ZERO),
        Event::NetworkCreated => inbox.add(Key::DeclaredNetworks, Duration::ZERO),
        Event::NetworkRemoved { name } => {
            inbox.add(Key::DeclaredNetworks, REPLACEMENT);
            if let Ok(name) = name.parse() {
                inbox.add(Key::KeptNetwork(name), REPLACEMENT);
            }
        }
        // The kernel reports the end of a container's namespace.
        Event::Joined { .. }
        | Event::Created { .. }
        | Event::Left { .. }
        | Event::Stopped { .. }
        | Event::Health { .. }
        | Event::Gone => {}
    }
}
