//! Logs and counts the agent's events, and remembers the problems that remain unsolved.
//!
//! A command such as `netpipe agent status` connects to a root-only socket in the state directory,
//! and sends nothing. It receives the status as one line of JSON, and then a line for each new
//! event.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use crate::inbox::WorkKey;
use crate::queue::WorkHealthChange;
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison, unix_now_secs};
use netpipe_containers::engine_status;
use netpipe_context::agent::{
    self, AgentEvent, AgentEventKind, AgentStatus, DnsControlRequest, UnrepairedProblemReport,
};
use netpipe_context::{ResolvedHostOptions, pause};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_registry::record::AttachmentId;

/// The delay after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

const STATUS_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the DNS server's warnings. It is short, so that a hung DNS server does not
/// make the agent look hung.
const DNS_WARNINGS_TIMEOUT: Duration = Duration::from_millis(250);

/// The hint for a failure to update the records.
pub const REPAIR_HINT: &str = "netpipe check --repair";
/// The hint for a failure to write a file.
pub const DISK_WRITE_HINT: &str = "make sure that the file system is writable and not full";

/// The object that a piece of work concerns, as shown in events and problem reports.
#[derive(Debug, Clone)]
pub struct WorkSubject {
    pub kind: &'static str,
    pub label: String,
    pub owner: Option<AttachmentId>,
    /// What the user can do if the work keeps failing. May be empty.
    pub hint: String,
}

impl WorkSubject {
    pub fn new(kind: &'static str, label: impl Into<String>) -> Self {
        Self { kind, label: label.into(), owner: None, hint: String::new() }
    }

    pub fn build_event(&self, kind: AgentEventKind, detail: &str) -> AgentEvent {
        match &self.owner {
            Some(owner) => AgentEvent::for_attachment(kind, owner, detail),
            None => AgentEvent::new(kind, &format!("{}: {detail}", self.label)),
        }
    }
}

#[derive(Default)]
struct ReporterState {
    /// The clients that receive each new event.
    followers: Vec<UnixStream>,
    /// The sockets of the engines that the agent has connected to.
    connected: BTreeSet<PathBuf>,
    /// The number of events so far, by event name.
    counts: BTreeMap<String, u64>,
    /// The current problem of each work key that is failing or contested.
    problems: BTreeMap<WorkKey, UnrepairedProblemReport>,
}

pub struct AgentReporter {
    log: Box<dyn Fn(&AgentEvent) + Send + Sync>,
    state: Mutex<ReporterState>,
}

impl AgentReporter {
    pub fn new(log: impl Fn(&AgentEvent) + Send + Sync + 'static) -> Self {
        let log = Box::new(log);
        let state = Mutex::default();
        Self { log, state }
    }

    /// Logs an event, and sends it to all subscribed clients. Clients that do not keep up are
    /// dropped.
    pub fn emit_event(&self, event: &AgentEvent) {
        let line = serde_json::to_string(event).unwrap_or_default() + "\n";

        let mut state = lock_ignoring_poison(&self.state);
        if let Some(engine) = &event.engine {
            state.connected.insert(engine.into());
        }
        *state.counts.entry(event.event.clone()).or_default() += 1;
        let followers = &mut state.followers;
        followers.retain_mut(|stream| stream.write_all(line.as_bytes()).is_ok());
        drop(state);

        (self.log)(event);
    }

    pub fn warn(&self, text: &str) {
        self.emit_event(&AgentEvent::new(AgentEventKind::Warning, text));
    }

    /// Records a change in a key's health. A new problem is also emitted as an event.
    pub fn record_work_problem_or_recovery(
        &self,
        key: WorkKey,
        subject: &WorkSubject,
        change: WorkHealthChange,
    ) {
        let problem = |detail| {
            UnrepairedProblemReport::new(subject.kind, &subject.label, detail, &subject.hint)
        };

        let (kind, detail) = match change {
            WorkHealthChange::Healthy => {
                lock_ignoring_poison(&self.state).problems.remove(&key);
                return;
            }
            WorkHealthChange::StillFailing(reason) => {
                let updated = problem(reason);
                if let Some(existing) = lock_ignoring_poison(&self.state).problems.get_mut(&key) {
                    existing.detail = updated.detail;
                    existing.hint = updated.hint;
                }
                return;
            }
            WorkHealthChange::Failed(reason) => (AgentEventKind::Failed, reason),
            WorkHealthChange::Contested(differences) => (
                AgentEventKind::Contested,
                format!(
                    "another program undoes each repair, so the agent retries less often: \
                     {differences}"
                ),
            ),
        };

        let event = subject.build_event(kind, &detail);
        lock_ignoring_poison(&self.state).problems.insert(key, problem(detail));
        self.emit_event(&event);
    }

    /// Serves the status and events in a background thread. Dropping the returned guard removes the
    /// socket's file.
    ///
    /// `docker_plugin` says whether the agent serves Docker's plugin calls. The caller must hold
    /// the agent's lock.
    pub fn serve_status_socket(
        self: &Arc<Self>,
        settings: &ResolvedHostOptions,
        engines: &[PathBuf],
        docker_plugin: bool,
    ) -> Result<StatusSocketGuard> {
        let state_dir = &settings.state_dir;
        let path = agent::socket_path(state_dir);
        // An agent that was killed leaves its socket behind.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).or_file_error("listen at", &path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .or_file_error("listen at", &path)?;

        let reporter = Arc::clone(self);
        let state_dir = state_dir.to_owned();
        let mut status = AgentStatus {
            pid: std::process::id(),
            since: unix_now_secs(),
            version: env!("CARGO_PKG_VERSION").into(),
            store: settings.describe_store(),
            engines: engines.to_vec(),
            docker_plugin,
            ..AgentStatus::default()
        };

        thread::spawn(move || {
            for stream in listener.incoming() {
                fill_status_with_pauses_dns_warnings(&mut status, &state_dir);
                match stream {
                    Ok(stream) => reporter.send_status_and_subscribe(stream, &mut status),
                    Err(_) => thread::sleep(ACCEPT_RETRY_DELAY),
                }
            }
        });
        Ok(StatusSocketGuard(path))
    }

    fn send_status_and_subscribe(&self, mut stream: UnixStream, status: &mut AgentStatus) {
        let state = lock_ignoring_poison(&self.state);
        status.connected = status.engines.clone();
        status.connected.retain(|socket| state.connected.contains(socket));
        status.events.clone_from(&state.counts);
        status.problems = state.problems.values().cloned().collect();
        drop(state);
        // An engine may have stopped since the agent connected to it.
        status.connected.retain(|socket| engine_status::is_engine_running(socket));

        let line = serde_json::to_string(status).unwrap_or_default() + "\n";
        let sent = stream
            .set_write_timeout(Some(STATUS_WRITE_TIMEOUT))
            .and_then(|()| stream.write_all(line.as_bytes()))
            .and_then(|()| stream.set_nonblocking(true));
        if sent.is_ok() {
            let followers = &mut lock_ignoring_poison(&self.state).followers;
            // Prune the clients that only wanted the status, and have disconnected.
            followers.retain(|follower| !is_peer_closed(follower));
            followers.push(stream);
        }
    }
}

fn fill_status_with_pauses_dns_warnings(status: &mut AgentStatus, state_dir: &std::path::Path) {
    status.paused = pause::list_active_agent_pauses(state_dir).unwrap_or_default();
    status.dns = FallbackDnsBlockSymlinkDir::new(state_dir).is_active();
    status.dns_pid = agent::dns_server_pid(state_dir);

    let dns_stream =
        agent::send_dns_control_request_no_wait(state_dir, &DnsControlRequest::Warnings);
    let dns_warnings = dns_stream.and_then(|stream| {
        stream.set_read_timeout(Some(DNS_WARNINGS_TIMEOUT)).ok()?;
        serde_json::from_reader(BufReader::new(stream)).ok()
    });
    status.warnings = [agent::list_active_warnings(), dns_warnings.unwrap_or_default()].concat();
}

/// Returns whether the client has disconnected. Clients never send data, so any readable state
/// means a closed connection.
fn is_peer_closed(mut stream: &UnixStream) -> bool {
    !matches!(stream.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
}

/// Removes the socket's file when it is dropped.
pub struct StatusSocketGuard(PathBuf);

impl Drop for StatusSocketGuard {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
