//! The agent's status and events, served on a socket in the state directory that only root can use.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use crate::inbox::Key;
use crate::queue::Notice;
use netpipe_base::{Context as _, Result, locked, now};
use netpipe_containers::awake;
use netpipe_context::agent::{self, DnsRequest, Event, Problem, Status, What};
use netpipe_context::{Settings, pause};
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_registry::record::Owner;

/// The pause after a connection could not be accepted, which is for lack of descriptors.
const PAUSE: Duration = Duration::from_secs(1);

/// The remedies for a failure to change the records, and to write a file.
pub const REPAIR: &str = "netpipe check --repair";
pub const DISK: &str = "make sure that the file system is writable and not full";

/// The thing that a piece of work was about.
#[derive(Debug, Clone)]
pub struct Subject {
    pub kind: &'static str,
    pub label: String,
    pub owner: Option<Owner>,
    pub hint: String,
}

impl Subject {
    pub fn new(kind: &'static str, label: impl Into<String>) -> Self {
        Self {
            kind,
            label: label.into(),
            owner: None,
            hint: String::new(),
        }
    }

    pub fn event(&self, what: What, detail: &str) -> Event {
        match &self.owner {
            Some(owner) => Event::of_attachment(what, owner, detail),
            None => Event::new(what, &format!("{}: {detail}", self.label)),
        }
    }
}

#[derive(Default)]
struct State {
    followers: Vec<UnixStream>,
    /// The engines that have been connected.
    connected: BTreeSet<PathBuf>,
    counts: BTreeMap<String, u64>,
    problems: BTreeMap<Key, Problem>,
}

pub struct Reporter {
    log: Box<dyn Fn(&Event) + Send + Sync>,
    state: Mutex<State>,
}

impl Reporter {
    pub fn new(log: impl Fn(&Event) + Send + Sync + 'static) -> Self {
        let (log, state) = (Box::new(log), Mutex::default());
        Self { log, state }
    }

    /// Logs an event, and sends it to each follower that keeps up; the others are dropped.
    pub fn report(&self, event: &Event) {
        let line = serde_json::to_string(event).unwrap_or_default() + "\n";
        let mut state = locked(&self.state);
        state.connected.extend(event.engine.iter().map(Into::into));
        *state.counts.entry(event.event.clone()).or_default() += 1;
        let followers = &mut state.followers;
        followers.retain_mut(|stream| stream.write_all(line.as_bytes()).is_ok());
        drop(state);
        (self.log)(event);
    }

    pub fn warn(&self, text: &str) {
        self.report(&Event::new(What::Warning, text));
    }

    /// Records a change of a key's health; a new problem is an event too.
    pub fn notice(&self, key: Key, subject: &Subject, notice: Notice) {
        let problem = |detail| Problem::new(subject.kind, &subject.label, detail, &subject.hint);
        let (what, detail) = match notice {
            Notice::Healthy => return drop(locked(&self.state).problems.remove(&key)),
            Notice::Still(why) => {
                let new = problem(why);
                let update = |one: &mut Problem| (one.detail, one.hint) = (new.detail, new.hint);
                locked(&self.state).problems.entry(key).and_modify(update);
                return;
            }
            Notice::Failed(why) => (What::Failed, why),
            Notice::Contested(differences) => (
                What::Contested,
                format!("another program undoes each repair, so they slow down: {differences}"),
            ),
        };
        let event = subject.event(what, &detail);
        locked(&self.state).problems.insert(key, problem(detail));
        self.report(&event);
    }

    /// Serves status and events until the value is dropped. The caller holds the agent's lock.
    pub fn listen(
        self: &Arc<Self>,
        settings: &Settings,
        engines: &[PathBuf],
        docker_plugin: bool,
    ) -> Result<Socket> {
        let state_dir = &settings.state_dir;
        let path = agent::socket(state_dir);
        // An agent that was killed leaves its socket behind.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).or_cannot("listen at", &path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .or_cannot("listen at", &path)?;
        let (this, state_dir) = (Arc::clone(self), state_dir.to_owned());
        let mut status = Status {
            pid: std::process::id(),
            since: now(),
            version: env!("CARGO_PKG_VERSION").into(),
            store: settings.store(),
            engines: engines.to_vec(),
            docker_plugin,
            ..Status::default()
        };
        thread::spawn(move || {
            for stream in listener.incoming() {
                status.paused = pause::list(&state_dir).unwrap_or_default();
                status.dns = Fallbacks::of(&state_dir).is_in_charge();
                status.dns_pid = agent::dns_process(&state_dir);
                let of_dns = agent::tell_dns(&state_dir, &DnsRequest::Warnings).and_then(|it| {
                    // A DNS server that hangs must not make the agent seem to.
                    it.set_read_timeout(Some(PAUSE / 4)).ok()?;
                    serde_json::from_reader(BufReader::new(it)).ok()
                });
                status.warnings = [agent::warnings(), of_dns.unwrap_or_default()].concat();
                match stream {
                    Ok(stream) => this.answer(stream, &mut status),
                    Err(_) => thread::sleep(PAUSE),
                }
            }
        });
        Ok(Socket(path))
    }

    /// Sends the status as the first line; a client that stays gets the events after it.
    fn answer(&self, mut stream: UnixStream, status: &mut Status) {
        let state = locked(&self.state);
        status.connected = status.engines.clone();
        status.connected.retain(|one| state.connected.contains(one));
        status.events.clone_from(&state.counts);
        status.problems = state.problems.values().cloned().collect();
        drop(state);
        status.connected.retain(|socket| awake::answers(socket));
        let line = serde_json::to_string(status).unwrap_or_default() + "\n";
        let sent = stream.set_write_timeout(Some(PAUSE));
        let sent = sent.and_then(|()| stream.write_all(line.as_bytes()));
        if sent.and_then(|()| stream.set_nonblocking(true)).is_ok() {
            let followers = &mut locked(&self.state).followers;
            // Clients that wanted only the status have gone by now.
            followers.retain(|follower| !has_closed(follower));
            followers.push(stream);
        }
    }
}

/// Whether the other end is gone; a client never sends anything.
fn has_closed(mut stream: &UnixStream) -> bool {
    !matches!(stream.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
}

/// Removes the socket's file when it is dropped.
pub struct Socket(PathBuf);

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
