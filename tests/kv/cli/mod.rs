//! `netpipe kv` compared with etcdctl, on a real etcd and on a host's embedded store.

mod etcdctl;
mod live;
mod local;
mod lock;
mod members;
mod pair;
mod proxy;
mod schemes;
mod turns;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdout, Command, Output, Stdio};

use crate::server::{ANY_PORT_URL, Etcd34, Etcd35, ServerProgram, TestKvServer};
use crate::{ChildGuard, checkout};

const RELEASES: [ServerProgram; 2] = [Etcd34, Etcd35];

/// A cluster of one, whose IDs are the same each time.
const ALONE: &[(&str, &str)] = &[
    ("ETCD_NAME", "a"),
    ("ETCD_LISTEN_PEER_URLS", ANY_PORT_URL),
    ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://127.0.0.1:1"),
    ("ETCD_INITIAL_CLUSTER", "a=http://127.0.0.1:1"),
];

fn serve(program: ServerProgram) -> TestKvServer {
    serve_at(program, ANY_PORT_URL, ALONE)
}

/// Starts a member that learns its cluster from variables.
fn serve_at(program: ServerProgram, url: &str, variables: &[(&str, &str)]) -> TestKvServer {
    let quick = "--heartbeat-interval 20 --election-timeout 200 --bcrypt-cost 4";
    let mut server = TestKvServer::new(program, url).with_options(quick);
    server.spawn_with(|command| command.envs(variables.iter().copied()));
    server.await_serving();
    server
}

/// A program's part of the file names in `answers`.
fn tag(program: ServerProgram) -> &'static str {
    match program {
        Etcd34 => "34",
        Etcd35 => "35",
        _ => "own",
    }
}

/// `netpipe kv`, without the environment variables that the machine may have set.
fn netpipe() -> Command {
    let mut command = Command::new(checkout::netpipe_binary());
    for (name, _) in std::env::vars_os() {
        let name_text = name.to_string_lossy();
        if name_text.starts_with("ETCDCTL_") || name_text.starts_with("NETPIPE_") {
            command.env_remove(&name);
        }
    }
    command.arg("kv");
    command
}

/// `netpipe kv` for a server.
fn kv(endpoint: &str) -> Command {
    let mut command = netpipe();
    command.env("ETCDCTL_ENDPOINTS", endpoint);
    command
}

/// `netpipe kv` for a host's embedded store.
fn on(state_dir: &Path) -> Command {
    let mut command = netpipe();
    command.env("NETPIPE_STATE_DIR", state_dir);
    command
}

/// Runs a command to its end, with this on stdin.
fn run(command: &mut Command, stdin: &str) -> Output {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The command may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
    child.wait_with_output().unwrap()
}

/// Runs a command, asserts success, and returns stdout.
fn stdout(command: &mut Command) -> String {
    let output = run(command, "");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command, asserts this exit status, and returns stderr.
fn fails(command: &mut Command, status: i32) -> String {
    let output = run(command, "");
    assert_eq!(output.status.code(), Some(status), "{command:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// A background process, killed on drop.
struct Running {
    process: ChildGuard,
    lines: BufReader<ChildStdout>,
}

impl Running {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        let process = ChildGuard(child);
        Self { process, lines }
    }

    /// Reads `count` lines of output.
    fn lines(&mut self, count: usize) -> Vec<String> {
        let mut line = || {
            let mut line = String::new();
            assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "it ended");
            line.trim_end_matches('\n').to_owned()
        };
        (0..count).map(|_| line()).collect()
    }

    fn write(&mut self, text: &str) {
        let stdin = self.process.0.stdin.as_mut().unwrap();
        stdin.write_all(text.as_bytes()).unwrap();
        stdin.flush().unwrap();
    }

    fn signal(&self, name: &str) {
        let id = self.process.0.id().to_string();
        let sent = Command::new("kill").args(["-s", name, &id]).status();
        assert!(sent.unwrap().success());
    }

    /// Waits for the process. Returns its status (128 plus the number for a signal), and its
    /// remaining output.
    fn end(mut self) -> (i32, String) {
        let mut rest = String::new();
        std::io::Read::read_to_string(&mut self.lines, &mut rest).unwrap();
        let status = self.process.0.wait().unwrap();
        let signal = std::os::unix::process::ExitStatusExt::signal(&status);
        (status.code().unwrap_or(128 + signal.unwrap_or(0)), rest)
    }
}

/// The arguments of a line; `''` is an empty one.
fn words(line: &str) -> impl Iterator<Item = &OsStr> {
    let word = |word: &'_ str| match word {
        "''" => "",
        word => &line[word.as_ptr() as usize - line.as_ptr() as usize..][..word.len()],
    };
    line.split(' ').map(move |text| OsStr::new(word(text)))
}
