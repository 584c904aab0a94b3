//! The running agent as other processes see it: its status and its events. Field names are stable.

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
use netpipe_base::{Error, Result, ResultExt, lock_ignoring_poison, unix_now_secs};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{ComposeName, OutboundList, TenantName};
use netpipe_sys::lock::{self, PidFileLock};
use netpipe_sys::signal::Interrupt;

/// An agent of an earlier release sends fewer fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentStatus {
    pub pid: u32,
    /// Seconds since 1970, as all times here.
    pub since: u64,
    pub version: String,
    /// As [`crate::ResolvedHostOptions::describe_store`] names it.
    pub store: String,
    /// The sockets of the engines that it follows.
    pub engines: Vec<PathBuf>,
    pub connected: Vec<PathBuf>,
    /// The number of events of each name.
    pub events: BTreeMap<String, u64>,
    pub dns: bool,
    /// The process of the DNS server, while that runs.
    pub dns_pid: Option<u32>,
    /// Whether it answers Docker's calls to the drivers `netpipe`.
    pub docker_plugin: bool,
    pub problems: Vec<UnrepairedProblemReport>,
    /// The conditions that it or its DNS server has warned of, and that still hold.
    pub warnings: Vec<UnrepairedProblemReport>,
    pub paused: Vec<AgentPause>,
}

/// Something that the agent cannot repair.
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

/// The lasting warnings of this process, by the work that has found them.
static ACTIVE_WARNINGS: Mutex<BTreeMap<String, Vec<UnrepairedProblemReport>>> =
    Mutex::new(BTreeMap::new());

/// Replaces the warnings that some work found at its last run. Returns the text to log, if any are new.
pub fn replace_active_warnings(
    work: &str,
    found: impl IntoIterator<Item = UnrepairedProblemReport>,
) -> Option<String> {
    let mut all = lock_ignoring_poison(&ACTIVE_WARNINGS);
    let mut new = Vec::new();
    let before = all.remove(work).unwrap_or_default();
    for mut one in found {
        match before.iter().find(|it| it.name == one.name) {
            Some(known) => one.since = known.since,
            None => new.extend([one.detail.clone()].into_iter().chain(one.hint.clone())),
        }
        all.entry(work.into()).or_default().push(one);
    }
    (!new.is_empty()).then(|| new.join("; "))
}

/// The same for an operation of the agent itself, which `what` describes as failed.
pub fn raise_or_clear_failure_warning(
    what: &str,
    error: Option<impl Display>,
    hint: &str,
) -> Option<String> {
    let problem =
        |error| UnrepairedProblemReport::new("agent", "agent", format!("{what}: {error}"), hint);
    replace_active_warnings(what, error.map(problem))
}

/// At most 100, because one cause may affect every container.
pub fn list_active_warnings() -> Vec<UnrepairedProblemReport> {
    Vec::from_iter(
        lock_ignoring_poison(&ACTIVE_WARNINGS)
            .values()
            .flatten()
            .take(100)
            .cloned(),
    )
}

/// The events that this release sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentEventKind {
    Connected,
    Attached,
    Detached,
    Repaired,
    Released,
    HostJoined,
    HostLeft,
    HostDrained,
    HostUndrained,
    /// A backend of any host has a new state.
    Backend,
    HostUnreachable,
    HostReachable,
    Warning,
    Failed,
    Contested,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AgentEvent {
    pub time: u64,
    /// A [`AgentEventKind`], or the event of a later release.
    pub event: String,
    /// Another host of the shared store.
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
    /// That of a backend, or `drained` for an unreachable host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl AgentEvent {
    /// An empty `detail` is left out.
    pub fn new(what: AgentEventKind, detail: &str) -> Self {
        let name = serde_json::to_value(what).unwrap_or_default();
        Self {
            time: unix_now_secs(),
            event: name.as_str().unwrap_or_default().to_owned(),
            detail: (!detail.is_empty()).then(|| detail.to_owned()),
            ..Self::default()
        }
    }

    pub fn for_attachment(what: AgentEventKind, owner: &AttachmentId, detail: &str) -> Self {
        Self {
            target: Some(owner.target.to_string()),
            ifname: Some(owner.ifname.to_string()),
            ..Self::new(what, detail)
        }
    }
}

/// The class and the name of the agent's lock.
const AGENT_LOCK: &str = "agent";

/// The name of a second lock, which an agent of version 0.2.0 or earlier does not take.
const NEWER_THAN_0_2_LOCK: &str = "recent";

/// The name of a third lock, which an agent of version 0.4.0 or earlier does not take.
const NO_BUILTIN_DNS_LOCK: &str = "without-dns";

/// Takes the locks that the agent has while it runs; none if another one has them.
pub fn try_acquire_agent_locks(state_dir: &Path) -> Result<Option<[PidFileLock; 3]>> {
    let mut all = Vec::new();
    for name in [NO_BUILTIN_DNS_LOCK, AGENT_LOCK, NEWER_THAN_0_2_LOCK] {
        let Some(lock) = lock::try_acquire_pid_lock(state_dir, AGENT_LOCK, name)? else {
            return Ok(None);
        };
        // They are released in the reverse order, so that this agent never seems to be an older one.
        all.insert(0, lock);
    }
    Ok(all.try_into().ok())
}

/// Whether an agent of version 0.4.0 or earlier runs, which is its own DNS server.
pub fn is_old_agent_serving_dns(state_dir: &Path) -> bool {
    let is_held = |name| lock::read_pid_lock_holder(state_dir, AGENT_LOCK, name).is_some();
    let is_older = || is_held(AGENT_LOCK) && !is_held(NO_BUILTIN_DNS_LOCK);
    // The locks of a killed agent go one by one.
    is_older() && {
        std::thread::sleep(Duration::from_millis(5));
        is_older()
    }
}

/// Whether an agent of version 0.2.0 or earlier runs, as it does in the middle of an upgrade.
pub fn is_agent_0_2_or_older_running(state_dir: &Path) -> bool {
    let is_held = |name| lock::read_pid_lock_holder(state_dir, AGENT_LOCK, name).is_some();
    !is_held(NEWER_THAN_0_2_LOCK) && is_held(AGENT_LOCK)
}

/// The process id of the running agent. The agent is not asked, so this never waits.
pub fn running_pid(state_dir: &Path) -> Option<u32> {
    lock::read_pid_lock_holder(state_dir, AGENT_LOCK, AGENT_LOCK)?
        .trim()
        .parse()
        .ok()
}

pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("agent.sock")
}

/// A request to the DNS server, which first reads the records that have just been written.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DnsControlRequest {
    /// For the names that containers have looked up.
    Lookups,
    /// The last records of this host's addresses that are free now.
    Ended,
    /// To learn the earlier answers of these clients for a list that they are about to get.
    Prepare {
        tenant: TenantName,
        clients: Vec<IpNetwork>,
        list: OutboundList,
    },
    /// To follow a change of the container with this cookie. The answer says whether the server listens there.
    Follow(u64),
    /// The same for the container of one of Docker's endpoints, whose note has changed.
    Endpoint(String),
    /// To note that this Compose project has this service, whose container may not have started yet.
    Claim(ComposeName, ComposeName),
    /// To look at all containers, whose engine has restarted.
    FollowAll,
    /// For what the server was started with.
    Identity,
    Warnings,
    /// To start again, with the current program and settings.
    Restart,
    /// To end, and leave the containers to another server of netpipe's.
    Stop,
    /// To end, and give the containers back to their engines' servers.
    Retire,
}

/// The class of the DNS server's lock.
pub const DNS_LOCK: &str = "dns";

pub fn dns_server_pid(state_dir: &Path) -> Option<u32> {
    lock::read_pid_lock_holder(state_dir, DNS_LOCK, "")?
        .trim()
        .parse()
        .ok()
}

/// A directory for notes that last until a reboot, and need no room on the disk.
pub fn per_boot_state_dir_path(state_dir: &Path, kind: &str) -> PathBuf {
    let journal = journal::committed_writes_file_path(
        state_dir,
        "",
        netpipe_sys::netns::current_netns_cookie(),
    );
    let host = journal.file_name().unwrap_or_default().display();
    format!("/run/netpipe/{kind}-{host}").into()
}

pub fn dns_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("dns.sock")
}

/// How long a suspended DNS server is waited for.
const DNS_CONTROL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request to the DNS server, and returns the connection; none if no server runs.
pub fn connect_and_write_dns_request(
    state_dir: &Path,
    request: &DnsControlRequest,
) -> Option<UnixStream> {
    let mut stream = UnixStream::connect(dns_socket_path(state_dir)).ok()?;
    stream.set_read_timeout(Some(DNS_CONTROL_TIMEOUT)).ok()?;
    stream.write_all(&serde_json::to_vec(request).ok()?).ok()?;
    stream.shutdown(Shutdown::Write).ok().map(|()| stream)
}

/// The DNS server's answer; none if no server runs.
pub fn call_dns_server(state_dir: &Path, request: &DnsControlRequest) -> Option<Vec<u8>> {
    let mut stream = connect_and_write_dns_request(state_dir, request)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok().map(|_| answer)
}

/// The same for a server that may be restarting, and is asked until it answers.
pub fn call_dns_server_with_retries<T: DeserializeOwned>(
    state_dir: &Path,
    request: &DnsControlRequest,
) -> Option<T> {
    let deadline =
        Interrupt::default().retry_timer(2 * DNS_CONTROL_TIMEOUT, Duration::from_millis(10));
    loop {
        let answer =
            call_dns_server(state_dir, request).and_then(|it| serde_json::from_slice(&it).ok());
        if answer.is_some() || !deadline.sleep_before_retry().ok()? {
            return answer;
        }
    }
}

/// Waits until a running DNS server answers a container's queries by its current lists.
pub fn make_dns_server_reload_container(state_dir: &Path, cookie: u64) {
    call_dns_server(state_dir, &DnsControlRequest::Follow(cookie));
}

/// The time in which an agent that is not stopped tells its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

fn connect_and_read_lines(
    state_dir: &Path,
    patience: Option<Duration>,
) -> Result<impl Iterator<Item = std::io::Result<String>>> {
    let stream = UnixStream::connect(socket_path(state_dir)).map_err(|error| {
        if error.kind() == std::io::ErrorKind::PermissionDenied {
            let refused = Error::unreachable("cannot ask the agent").with_cause(error);
            return refused.with_hint("run it as root");
        }
        Error::unreachable("no agent runs on this host")
            .with_cause(error)
            .with_hint("start it: systemctl start netpipe-agent, or `netpipe agent`")
    })?;
    let limited = stream.set_read_timeout(patience);
    limited.or_fail_with(|| "cannot ask the agent".into())?;
    Ok(BufReader::new(stream).lines())
}

pub fn query_status(state_dir: &Path) -> Result<AgentStatus> {
    query_status_with_timeout(state_dir, STATUS_TIMEOUT)
}

pub fn query_status_with_timeout(state_dir: &Path, timeout: Duration) -> Result<AgentStatus> {
    let cannot = || "the agent did not answer".to_owned();
    let line = connect_and_read_lines(state_dir, Some(timeout))?.next();
    let line = line.ok_or_else(|| Error::unreachable(cannot()))?;
    serde_json::from_str(&line.or_fail_with(cannot)?).or_fail_with(cannot)
}

/// Passes on the events until the agent ends or `each` fails.
pub fn follow_events(state_dir: &Path, each: &dyn Fn(&AgentEvent) -> Result<()>) -> Result<()> {
    for line in connect_and_read_lines(state_dir, None)?.skip(1) {
        let line = line.or_fail_with(|| "the connection to the agent broke".into())?;
        let event = serde_json::from_str(&line);
        each(&event.or_fail_with(|| "the agent sent something unknown".into())?)?;
    }
    Err(Error::unreachable("the agent has ended"))
}
