//! Starts etcd, or a member of netpipe's store, for any suite.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::checkout::{self, require_env_var};
use crate::command::clean_environment;
use crate::poll::RECONNECT_TIMEOUT;
use crate::{ChildGuard, IntoArgs, Namespaces};
pub use ServerProgram::{Etcd34, Etcd35, Netpipe, NetpipeAsEtcd};

/// The kernel chooses the port.
pub const ANY_PORT_URL: &str = "http://127.0.0.1:0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerProgram {
    Etcd34,
    Etcd35,
    /// `netpipe kv serve`.
    Netpipe,
    /// netpipe, called by the name `etcd`.
    NetpipeAsEtcd,
    /// Any program with etcd's options. [`TestKvServer::prefix`] names it.
    Other,
}

impl ServerProgram {
    /// The newest etcd, and netpipe in its place.
    pub const NEWEST_ETCD_AND_NETPIPE: &[Self] = &[Etcd35, NetpipeAsEtcd];

    /// The path of `etcd` or `etcdctl` of this release. netpipe goes with the newest.
    pub fn tool_path(self, name: &str) -> String {
        let release = if self == Etcd34 { 34 } else { 35 };
        require_env_var(&format!("NETPIPE_TEST_ETCD{release}")) + "/" + name
    }

    pub fn etcdctl(self) -> Command {
        let mut command = Command::new(self.tool_path("etcdctl"));
        command.env("ETCDCTL_API", "3");
        command
    }

    /// The server's command line, after the words of `prefix` and without options.
    pub fn command(self, prefix: &[String]) -> Command {
        let mut words = prefix.to_vec();
        match self {
            Etcd34 | Etcd35 => words.push(self.tool_path("etcd")),
            Netpipe => words.extend([checkout::netpipe_binary(), "kv", "serve"].map(Into::into)),
            NetpipeAsEtcd => words.push(checkout::netpipe_binary().into()),
            Self::Other => {}
        }
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        if self == NetpipeAsEtcd {
            assert!(prefix.is_empty(), "a prefix would not pass the name on");
            command.arg0("etcd");
        }
        command
    }
}

/// A server that can be stopped and started again, and is killed when the value is dropped.
/// The public fields apply to the next start. An empty field adds no option.
#[derive(Debug)]
pub struct TestKvServer {
    pub name: String,
    /// The URL for clients.
    pub client: String,
    /// The URL for other members.
    pub peer: String,
    pub data: PathBuf,
    /// A command that runs the program, such as `prlimit --nofile=300`.
    pub prefix: Vec<String>,
    pub log_file: PathBuf,
    /// Where the last start begins in the log file.
    log_offset: usize,
    program: ServerProgram,
    options: Vec<OsString>,
    place: Option<Namespaces>,
    process: Option<ChildGuard>,
    directory: TempDir,
}

impl TestKvServer {
    /// A server that is not started yet.
    pub fn new(program: ServerProgram, client: &str) -> Self {
        let directory = TempDir::new().unwrap();
        Self {
            name: String::new(),
            client: client.into(),
            peer: String::new(),
            data: directory.path().join("data"),
            prefix: Vec::new(),
            log_file: directory.path().join("log"),
            log_offset: 0,
            program,
            options: Vec::new(),
            place: None,
            process: None,
            directory,
        }
    }

    /// The members m0, m1… of a new cluster, from their client and peer URLs. None is started.
    pub fn new_cluster(program: ServerProgram, urls: &[[String; 2]]) -> Vec<Self> {
        let entry = |nth: usize| format!("m{nth}={}", urls[nth][1]);
        let initial = Vec::from_iter((0..urls.len()).map(entry)).join(",");
        let members = urls.iter().enumerate().map(|(nth, [client, peer])| {
            let member = Self::new(program, client).with_name_and_peer(&format!("m{nth}"), peer);
            member.with_options(["--initial-cluster", &initial])
        });
        members.collect()
    }

    /// A cluster of one that is not started yet. Its IDs are the same each time.
    pub fn new_single_member(program: ServerProgram) -> Self {
        let client = match program {
            // etcd's JSON gateway connects to this very URL, so it needs the real port.
            Etcd34 | Etcd35 => &format!("http://127.0.0.1:{}", free_port()),
            _ => ANY_PORT_URL,
        };
        let server = Self::new(program, client).with_name_and_peer("a", ANY_PORT_URL);
        server.with_options(format!("--initial-cluster a={}", advertised_url(ANY_PORT_URL)))
    }

    /// Starts a cluster of one, and waits until it serves.
    pub fn start(program: ServerProgram) -> Self {
        Self::new_single_member(program).spawn_and_await_serving()
    }

    pub fn start_with_options(program: ServerProgram, options: impl IntoArgs) -> Self {
        Self::new_single_member(program).with_options(options).spawn_and_await_serving()
    }

    pub fn with_name_and_peer(mut self, name: &str, peer: &str) -> Self {
        (self.name, self.peer) = (name.into(), peer.into());
        self
    }

    pub fn with_options(mut self, more: impl IntoArgs) -> Self {
        self.options.extend(more.into_args());
        self
    }

    /// Runs the server in these namespaces, with the environment of a [`crate::TestCommand`].
    pub fn in_namespaces(mut self, place: &Namespaces) -> Self {
        self.place = Some(place.with_mounts_of(place));
        self
    }

    pub fn spawn_and_await_serving(mut self) -> Self {
        self.spawn();
        self.await_serving();
        self
    }

    /// Starts the server with the data that it has, and does not wait.
    pub fn spawn(&mut self) {
        self.spawn_with(|command| command);
    }

    /// [`TestKvServer::spawn`] with a change of the command, for this start only.
    pub fn spawn_with(&mut self, change: impl FnOnce(&mut Command) -> &mut Command) {
        let mut command = self.program.command(&self.prefix);
        if self.place.is_some() {
            clean_environment(&mut command);
        }
        for (option, value) in self.options_from_fields() {
            if !value.is_empty() {
                command.args([option, &value]);
            }
        }
        let mut append = File::options();
        let log = append.create(true).append(true).open(&self.log_file);
        let log = log.unwrap();
        self.log_offset = log.metadata().unwrap().len().try_into().unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::null());
        change(command.args(&self.options).stderr(log));
        let child = match &self.place {
            Some(place) => place.run(|| command.spawn()),
            None => command.spawn(),
        };
        self.process = Some(ChildGuard(child.unwrap()));
    }

    fn options_from_fields(&self) -> Vec<(&str, String)> {
        let (client, peer) = (&self.client, &self.peer);
        let data = self.data.display().to_string();
        let mut all = vec![("--name", self.name.clone()), ("--data-dir", data)];
        if self.program == Netpipe {
            // By default, netpipe advertises the URLs that it listens at.
            all.push(("--listen-client", client.clone()));
            all.push(("--listen-peer", peer.clone()));
            all.extend((peer == ANY_PORT_URL).then(|| ("--advertise-peer", advertised_url(peer))));
        } else {
            all.push(("--listen-client-urls", client.clone()));
            all.push(("--advertise-client-urls", advertised_url(client)));
            all.push(("--listen-peer-urls", peer.clone()));
            all.push(("--initial-advertise-peer-urls", advertised_url(peer)));
        }
        all
    }

    /// Whether the log says that clients are served. Then `client` has the port that the kernel chose.
    pub fn is_serving(&mut self) -> bool {
        let text = match self.program {
            Netpipe => "serves clients at",
            Etcd34 => "serving insecure client requests",
            _ => "serving client traffic",
        };
        let Some(line) = self.find_log_line(text) else {
            return false;
        };
        if let Some(start) = self.client.strip_suffix(":0") {
            let (_, rest) = line.rsplit_once("127.0.0.1:").unwrap();
            let port = String::from_iter(rest.chars().take_while(char::is_ascii_digit));
            self.client = format!("{start}:{port}");
        }
        true
    }

    pub fn await_serving(&mut self) {
        self.poll_until("it serves", |server| server.is_serving().then_some(()));
    }

    pub fn await_log_line(&mut self, text: &str) -> String {
        self.poll_until(text, |server| server.find_log_line(text))
    }

    /// Fails if the server has exited without such a line.
    fn find_log_line(&mut self, text: &str) -> Option<String> {
        let (exit, log) = (self.exit_status(), self.read_log());
        let mut lines = log.split_inclusive('\n');
        let found = lines.find(|line| line.ends_with('\n') && line.contains(text));
        assert!(found.is_some() || exit.is_none(), "{exit:?}: {log}");
        found.map(Into::into)
    }

    fn poll_until<T>(&mut self, what: &str, attempt: impl Fn(&mut Self) -> Option<T>) -> T {
        let end = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            if let Some(value) = attempt(self) {
                return value;
            }
            assert!(Instant::now() < end, "timed out waiting for: {what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The server's stderr since its last start.
    pub fn read_log(&self) -> String {
        let all = fs::read(&self.log_file).unwrap_or_default();
        String::from_utf8_lossy(all.get(self.log_offset..).unwrap_or_default()).into_owned()
    }

    /// The URL for clients, without its scheme.
    pub fn endpoint(&self) -> &str {
        self.client.split_once("://").unwrap().1
    }

    pub fn address(&self) -> SocketAddr {
        self.endpoint().parse().unwrap()
    }

    /// A directory that is removed with the server.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The newest etcdctl, for this server. Older ones lack commands, and crash at some.
    pub fn etcdctl(&self) -> Command {
        self.etcdctl_of_release(Etcd35)
    }

    pub fn etcdctl_of_release(&self, release: ServerProgram) -> Command {
        let mut command = release.etcdctl();
        command.args(["--endpoints", self.endpoint()]);
        command
    }

    /// Whether the server was started, and neither killed nor waited for since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().0.id()
    }

    pub fn send_signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().send_signal(signal);
    }

    /// Ends the server as a power cut would.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// The status, if the server has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.0.try_wait().unwrap()
    }

    /// Waits until the server has exited by itself.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let status = self.poll_until("it exits", Self::exit_status);
        self.process = None;
        status
    }
}

impl Drop for TestKvServer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.read_log();
            let lines = Vec::from_iter(log.lines());
            let last = lines[lines.len().saturating_sub(20)..].join("\n");
            eprintln!("--- {:?} at {}\n{last}", self.program, self.client);
        }
    }
}

/// Port 0 cannot be advertised. A fixed port in its place keeps IDs and member lists the same in each run.
fn advertised_url(url: &str) -> String {
    url.replace(ANY_PORT_URL, "http://127.0.0.1:1")
}

/// Returns a free port of 127.0.0.1. A closed connection keeps it in TIME-WAIT, so for a minute the
/// kernel assigns it to nobody else. The server binds it with `SO_REUSEADDR`.
pub fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let _client = TcpStream::connect(address).unwrap();
    drop(listener.accept().unwrap());
    address.port()
}

/// Ports of a loopback address that no other test has, so they stay free until a server takes them.
pub fn free_loopback_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT_ADDRESS_INDEX: AtomicU32 = AtomicU32::new(0);
    let (pid, next) = (std::process::id(), NEXT_ADDRESS_INDEX.fetch_add(1, Ordering::Relaxed));
    let (a, b, c) = (64 + (pid >> 8 & 63), pid & 255, 1 + next % 250);
    let bind = |_| TcpListener::bind(format!("127.{a}.{b}.{c}:0")).unwrap();
    let listeners = Vec::from_iter((0..count).map(bind));
    Vec::from_iter(listeners.iter().map(|one| one.local_addr().unwrap()))
}
