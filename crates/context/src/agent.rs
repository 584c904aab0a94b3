//! How other processes talk to the agent and to its DNS server.
//!
//! The agent's socket takes no requests. Whoever connects gets one line of JSON with the status,
//! followed by a line for each event. The DNS server is a separate process, whose socket takes one
//! `DnsControlRequest` per connection. During an upgrade, the two ends can be different releases,
//! so the serialised field names are stable.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use ipnetwork::IpNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::pause::AgentPause;
use crate::records::journal;
use crate::setup_state;
use netpipe_base::{Error, Result, ResultExt, lock_ignoring_poison, unix_now_secs};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{ComposeName, OutboundList, TenantName};
use netpipe_sys::lock::{self, PidFileLock};
use netpipe_sys::signal::Interrupt;

/// The status that the agent reports. An agent of another release may omit fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentStatus {
    pub pid: u32,
    /// When the agent started, in seconds since the Unix epoch, like all times in this module.
    pub since: u64,
    pub version: String,
    /// The agent's store, as described by [`crate::ResolvedHostOptions::describe_store`].
    pub store: String,
    /// The sockets of the container engines that the agent watches.
    pub engines: Vec<PathBuf>,
    /// The sockets in `engines` to which the agent has connected since it started.
    pub connected: Vec<PathBuf>,
    /// How many events of each kind the agent has sent.
    pub events: BTreeMap<String, u64>,
    pub dns: bool,
    /// The PID of the DNS server. `None` if it is not running.
    pub dns_pid: Option<u32>,
    /// Whether the agent serves Docker's calls to the `netpipe` drivers.
    pub docker_plugin: bool,
    /// The problems that the agent has found and cannot repair.
    pub problems: Vec<UnrepairedProblemReport>,
    /// The conditions that the agent or its DNS server has warned about, and that still hold.
    pub warnings: Vec<UnrepairedProblemReport>,
    /// The pauses of the agent's work, each for one target, link or subnet, or for the whole host.
    pub paused: Vec<AgentPause>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnrepairedProblemReport {
    pub kind: String,
    pub name: String,
    pub detail: String,
    pub since: u64,
    #[serde(default)]
    pub hint: Option<String>,
}

impl UnrepairedProblemReport {
    /// Creates a report that starts now. An empty `hint` is left out.
    pub fn new(kind: &str, name: impl Display, detail: String, hint: &str) -> Self {
        Self {
            kind: kind.into(),
            name: name.to_string(),
            detail,
            since: unix_now_secs(),
            hint: (!hint.is_empty()).then(|| hint.into()),
        }
    }
}

/// This process's active warnings, keyed by the task that raised them. Each is logged when it
/// appears, and is listed in the status until it is cleared.
static ACTIVE_WARNINGS: Mutex<BTreeMap<String, Vec<UnrepairedProblemReport>>> =
    Mutex::new(BTreeMap::new());

/// Replaces the active warnings of `task` with those from its latest run. Returns the text to log
/// if any are new.
pub fn replace_active_warnings(
    task: &str,
    warnings: impl IntoIterator<Item = UnrepairedProblemReport>,
) -> Option<String> {
    let mut active = lock_ignoring_poison(&ACTIVE_WARNINGS);
    let mut new_texts = Vec::new();
    let previous = active.remove(task).unwrap_or_default();

    for mut warning in warnings {
        // A warning that the task's previous run raised too keeps its start time, and is not logged
        // again.
        match previous.iter().find(|old| old.name == warning.name) {
            Some(old) => warning.since = old.since,
            None => {
                new_texts.push(warning.detail.clone());
                if let Some(hint) = &warning.hint {
                    new_texts.push(hint.clone());
                }
            }
        }
        active.entry(task.into()).or_default().push(warning);
    }
    (!new_texts.is_empty()).then(|| new_texts.join("; "))
}

/// Raises a warning that the agent's `operation` failed, or clears it if `error` is `None`. Returns
/// the text to log if the warning is new.
pub fn raise_or_clear_failure_warning(
    operation: &str,
    error: Option<impl Display>,
    hint: &str,
) -> Option<String> {
    let failure_warning = |error| {
        UnrepairedProblemReport::new("agent", "agent", format!("{operation}: {error}"), hint)
    };
    replace_active_warnings(operation, error.map(failure_warning))
}

/// The maximum number of warnings to list. One cause may affect every container.
const MAX_LISTED_WARNINGS: usize = 100;

pub fn list_active_warnings() -> Vec<UnrepairedProblemReport> {
    let active = lock_ignoring_poison(&ACTIVE_WARNINGS);
    active.values().flatten().take(MAX_LISTED_WARNINGS).cloned().collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentEventKind {
    /// The agent has connected to a container engine.
    Connected,
    Attached,
    Detached,
    Repaired,
    /// The agent has cleaned up an object, for example by freeing an attachment's addresses.
    Released,
    HostJoined,
    HostLeft,
    HostDrained,
    HostUndrained,
    /// A service backend on any host has changed state.
    Backend,
    HostUnreachable,
    HostReachable,
    Warning,
    Failed,
    /// Another program keeps undoing a repair.
    Contested,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AgentEvent {
    pub time: u64,
    /// The name of an [`AgentEventKind`], or of an event kind from a later release.
    pub event: String,
    /// The other host of the shared store that the event is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// A backend's new state, or `drained` for an unreachable host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl AgentEvent {
    /// Creates an event with the current time. An empty `detail` is left out.
    pub fn new(kind: AgentEventKind, detail: &str) -> Self {
        let name = serde_json::to_value(kind).unwrap_or_default();
        Self {
            time: unix_now_secs(),
            event: name.as_str().unwrap_or_default().to_owned(),
            detail: (!detail.is_empty()).then(|| detail.to_owned()),
            ..Self::default()
        }
    }

    pub fn for_attachment(kind: AgentEventKind, owner: &AttachmentId, detail: &str) -> Self {
        Self {
            target: Some(owner.target.to_string()),
            ifname: Some(owner.ifname.to_string()),
            ..Self::new(kind, detail)
        }
    }
}

pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("agent.sock")
}

/// How long to wait for the agent's status, because the agent may be suspended.
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

pub fn query_status(state_dir: &Path) -> Result<AgentStatus> {
    query_status_with_timeout(state_dir, STATUS_TIMEOUT)
}

pub fn query_status_with_timeout(state_dir: &Path, timeout: Duration) -> Result<AgentStatus> {
    let error_message = || "the agent did not respond".to_owned();
    let line = connect_to_agent_and_read_lines(state_dir, Some(timeout))?.next();
    let line = line.ok_or_else(|| Error::unreachable(error_message()))?;
    serde_json::from_str(&line.or_fail_with(error_message)?).or_fail_with(error_message)
}

/// Calls `on_event` for each event of the agent. Always ends with an error: when the agent exits,
/// or when the callback fails.
pub fn follow_events(state_dir: &Path, on_event: &dyn Fn(&AgentEvent) -> Result<()>) -> Result<()> {
    // The first line is the agent's status, not an event.
    let timeout = None;
    for line in connect_to_agent_and_read_lines(state_dir, timeout)?.skip(1) {
        let line = line.or_fail_with(|| "the connection to the agent was lost".into())?;
        let event = serde_json::from_str(&line);
        on_event(&event.or_fail_with(|| "the agent sent an invalid response".into())?)?;
    }
    Err(Error::unreachable("the agent has exited"))
}

/// Connects to the agent's socket, and returns the lines that the agent sends. `timeout` limits
/// each read.
fn connect_to_agent_and_read_lines(
    state_dir: &Path,
    timeout: Option<Duration>,
) -> Result<impl Iterator<Item = std::io::Result<String>>> {
    let stream = UnixStream::connect(socket_path(state_dir)).map_err(|error| {
        if error.kind() == std::io::ErrorKind::PermissionDenied {
            let denied = Error::unreachable("cannot connect to the agent").with_cause(error);
            return denied.with_hint("run it as root");
        }
        let command = setup_state::choose_agent_start_command(state_dir);
        Error::unreachable("no agent is running on this host")
            .with_cause(error)
            .with_hint(format!("start it: {command}"))
    })?;

    stream.set_read_timeout(timeout).or_fail_with(|| "cannot connect to the agent".into())?;
    Ok(BufReader::new(stream).lines())
}

/// Both the class and the name of the agent's lock.
const AGENT_LOCK: &str = "agent";

/// Takes the lock that the agent holds while it runs. Returns `None` if another agent holds it.
pub fn try_acquire_agent_lock(state_dir: &Path) -> Result<Option<PidFileLock>> {
    lock::try_acquire_pid_lock(state_dir, AGENT_LOCK, AGENT_LOCK)
}

/// Returns the PID of the running agent. Reads the lock file instead of querying the agent, so it
/// never waits.
pub fn running_pid(state_dir: &Path) -> Option<u32> {
    lock::read_pid_lock_holder(state_dir, AGENT_LOCK, AGENT_LOCK)?.trim().parse().ok()
}

/// A request to the DNS server. The server reloads recently written records before it handles the
/// request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DnsControlRequest {
    /// Requests the names that containers have looked up.
    Lookups,
    /// Requests the record of the last owner of each address on this host that is now free.
    Ended,
    /// Makes the DNS server allow the addresses that it has already resolved for `clients`, before
    /// they get the outbound access list `list`.
    Prepare { tenant: TenantName, clients: Vec<IpNetwork>, list: OutboundList },
    /// Makes the server reload the container with this namespace cookie. The reply says whether the
    /// server listens there.
    Follow(u64),
    /// Makes the server reload the container of a Docker endpoint whose state file has changed.
    Endpoint(String),
    /// Tells the server that a Compose project (the first name) has a service (the second), whose
    /// container may not have started yet.
    Claim(ComposeName, ComposeName),
    /// Makes the server reload all containers, after their engine has restarted.
    FollowAll,
    /// Requests the program and settings that the server was started with.
    Identity,
    /// Requests the server's active warnings.
    Warnings,
    /// Makes the server restart with the current program and settings.
    Restart,
    /// Makes the server exit, leaving the containers to another netpipe DNS server.
    Stop,
    /// Makes the server exit, and return the containers to their engines' DNS servers.
    Retire,
}

pub const DNS_LOCK: &str = "dns";

pub fn dns_server_pid(state_dir: &Path) -> Option<u32> {
    lock::read_pid_lock_holder(state_dir, DNS_LOCK, "")?.trim().parse().ok()
}

/// Returns the path of a directory in /run for state that lasts until a reboot and needs no disk
/// space.
pub fn per_boot_state_dir_path(state_dir: &Path, kind: &str) -> PathBuf {
    // Reuse the file name of the store's journal, which is a digest of the state directory and the
    // host's namespace. The empty argument leaves the host's name out of that digest.
    let journal = journal::committed_writes_file_path(
        state_dir,
        "",
        netpipe_sys::netns::current_netns_cookie(),
    );
    let host_id = journal.file_name().unwrap_or_default().display();
    format!("/run/netpipe/{kind}-{host_id}").into()
}

pub fn dns_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("dns.sock")
}

/// How long to wait for a reply from the DNS server, which may be suspended.
const DNS_CONTROL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request to the DNS server, and returns the connection without waiting for the reply.
/// Returns `None` if no server is running or sending fails.
pub fn send_dns_control_request_no_wait(
    state_dir: &Path,
    request: &DnsControlRequest,
) -> Option<UnixStream> {
    let mut stream = UnixStream::connect(dns_socket_path(state_dir)).ok()?;
    stream.set_read_timeout(Some(DNS_CONTROL_TIMEOUT)).ok()?;
    stream.write_all(&serde_json::to_vec(request).ok()?).ok()?;
    // Close the sending half, which tells the server that the request is complete.
    stream.shutdown(Shutdown::Write).ok()?;
    Some(stream)
}

/// Sends a request to the DNS server, and returns its reply. Returns `None` if no server is running
/// or the server does not reply in time.
pub fn call_dns_control_socket(state_dir: &Path, request: &DnsControlRequest) -> Option<Vec<u8>> {
    let mut stream = send_dns_control_request_no_wait(state_dir, request)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok()?;
    Some(answer)
}

/// Sends a request to a DNS server that may be restarting, and retries until it replies or time
/// runs out.
pub fn call_dns_control_socket_with_retries<T: DeserializeOwned>(
    state_dir: &Path,
    request: &DnsControlRequest,
) -> Option<T> {
    let timer = Interrupt::default()
        .new_interruptible_retry_timer(2 * DNS_CONTROL_TIMEOUT, Duration::from_millis(10));
    loop {
        let answer = call_dns_control_socket(state_dir, request)
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        if answer.is_some() || !timer.sleep_before_retry().ok()? {
            return answer;
        }
    }
}

/// Makes a running DNS server reload a container's access lists, and waits for its reply. A failure
/// or timeout is ignored.
pub fn make_dns_server_reload_container(state_dir: &Path, cookie: u64) {
    call_dns_control_socket(state_dir, &DnsControlRequest::Follow(cookie));
}
