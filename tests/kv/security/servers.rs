//! Servers for the tests: real etcd, and a member of netpipe's.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use tempfile::TempDir;

use crate::checkout::{self, provided};
use crate::free_port;

/// How long a server may take to start.
const START: Duration = Duration::from_secs(60);

/// Where etcd and etcdctl 3.5 are.
pub fn binaries() -> String {
    provided("NETPIPE_TEST_ETCD35")
}

/// A member of real etcd, or one of netpipe's that is called as `etcd`; it ends with the value.
pub struct Etcd {
    child: Child,
    log: mpsc::Receiver<String>,
    _data: TempDir,
}

impl Etcd {
    /// Starts a member with these flags.
    pub fn start(flags: &[String]) -> Self {
        Self::run(Command::new(format!("{}/etcd", binaries())), flags)
    }

    /// Starts netpipe with these flags of etcd's.
    pub fn netpipe(flags: &[String]) -> Self {
        let mut command = Command::new(checkout::program());
        command.arg0("etcd");
        Self::run(command, flags)
    }

    fn run(mut command: Command, flags: &[String]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut child = command
            .args(["--data-dir", data.path().to_str().unwrap()])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (tell, log) = mpsc::channel();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let _ = tell.send(line);
            }
        });
        Self {
            child,
            log,
            _data: data,
        }
    }

    /// Waits until it serves.
    pub fn wait(self) -> Self {
        self.says("ready to serve client requests");
        self
    }

    /// Waits for a line with this text on its log.
    pub fn says(&self, text: &str) -> String {
        let mut lines = std::iter::from_fn(|| self.log.recv_timeout(START).ok());
        let found = lines.find(|line| line.contains(text));
        found.unwrap_or_else(|| panic!("it never said `{text}`"))
    }

    /// Starts the only member of a cluster, in the clear, with more flags; returns its port too.
    pub fn alone(more: &[String]) -> (Self, u16) {
        let (client, peer) = (free_port(), free_port());
        let flags = [
            format!("--listen-client-urls=http://127.0.0.1:{client}"),
            format!("--advertise-client-urls=http://127.0.0.1:{client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-cluster=default=http://127.0.0.1:{peer}"),
        ];
        (Self::start(&[&flags[..], more].concat()).wait(), client)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs etcdctl.
pub fn etcdctl(arguments: &[&str]) -> Output {
    Command::new(format!("{}/etcdctl", binaries()))
        .env("ETCDCTL_API", "3")
        .args(["--command-timeout=5s", "--dial-timeout=5s"])
        .args(arguments)
        .output()
        .unwrap()
}

/// A member of netpipe's, which ends with it.
pub struct Netpipe {
    child: Child,
    /// Where it serves.
    pub port: u16,
    _data: TempDir,
}

impl Netpipe {
    /// Starts the only member of a cluster, which listens for clients with this scheme.
    pub fn alone(scheme: &str, flags: &[String]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut child = Command::new(checkout::program())
            .args(["kv", "serve", "--name", "one", "--data-dir"])
            .arg(data.path().join("one"))
            .args(["--listen-client", &format!("{scheme}://127.0.0.1:0")])
            .args(["--listen-peer", "http://127.0.0.1:0"])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (tell, port) = mpsc::channel();
        let log = BufReader::new(child.stderr.take().unwrap());
        std::thread::spawn(move || {
            for line in log.lines().map_while(Result::ok) {
                match line.split_once(" serves clients at ") {
                    Some((_, url)) => {
                        let port = url.rsplit(':').next().and_then(|port| port.parse().ok());
                        let _ = tell.send(port.unwrap());
                    }
                    None => eprintln!("netpipe: {line}"),
                }
            }
        });
        let port = port.recv_timeout(START).expect("netpipe serves");
        Self {
            child,
            port,
            _data: data,
        }
    }
}

impl Drop for Netpipe {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
