//! The shared test engine, and containers that are removed when the test ends.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use crate::checkout::{self, require_env_var};
use crate::support::{Host, Namespaces, RunOutput, TestCommand};

pub struct Engine {
    /// The URL of the engine's socket.
    pub url: String,
    place: Namespaces,
}

/// A container that is removed on drop.
pub struct Container<'a> {
    pub engine: &'a Engine,
    /// Unique among the tests.
    pub name: String,
    /// The full ID.
    pub id: String,
}

/// Skips a quick test if `scripts/test` had to fall back to the Docker of Debian's stable release.
#[track_caller]
pub fn skip_unless_docker_28() {
    require_env_var("NETPIPE_TEST_DOCKER28");
}

impl Engine {
    pub fn docker() -> Self {
        Self::at("NETPIPE_TEST_ENGINE")
    }

    /// Podman, through its Docker-compatible API.
    pub fn podman() -> Self {
        Self::at("NETPIPE_TEST_PODMAN")
    }

    /// The engine that `scripts/engine start` started in `directory`.
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            url: format!("unix://{}", directory.join("docker.sock").display()),
            place: Namespaces::open(&directory.join("netns").display().to_string()),
        }
    }

    fn at(name: &str) -> Self {
        Self {
            url: require_env_var(name),
            place: Namespaces::open(&require_env_var("NETPIPE_TEST_NETNS")),
        }
    }

    /// A host in the engine's own network namespace, with Docker's firewall.
    pub fn host(&self) -> Host {
        Host::in_namespaces(Namespaces::open(&self.place.netns_path()))
    }

    pub fn namespaces(&self) -> &Namespaces {
        &self.place
    }

    #[track_caller]
    pub fn run_cli(&self, line: &str) -> RunOutput {
        TestCommand::new(&self.place, "docker", format!("-H {} {line}", self.url)).run()
    }

    /// Calls the containers API directly, which is ten times faster than the client. For steps that
    /// are not under test.
    fn request(&self, method: &str, path: &str) -> RunOutput {
        let socket = self.url.trim_start_matches("unix://");
        let line = format!(
            "-sS --fail-with-body --noproxy * --unix-socket {socket} -X {method} http://engine/containers/{path}"
        );
        TestCommand::new(&self.place, "curl", line).run()
    }

    pub fn unique_name() -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let nth = COUNT.fetch_add(1, Ordering::Relaxed);
        format!("it-{}-{nth}", std::process::id())
    }

    /// Creates and starts a container.
    #[track_caller]
    pub fn run(&self, options: &str) -> Container<'_> {
        let made = self.create(options);
        self.request("POST", &format!("{}/start", made.name)).status(0);
        made
    }

    #[track_caller]
    pub fn create(&self, options: &str) -> Container<'_> {
        self.create_named(&Self::unique_name(), options)
    }

    #[track_caller]
    pub fn create_named(&self, name: &str, options: &str) -> Container<'_> {
        let line = format!("create --name {name} {options} local/busybox");
        let id = self.run_cli(&line).status(0).out.trim().to_owned();
        Container { engine: self, name: name.to_owned(), id }
    }
}

impl Container<'_> {
    /// Runs a client command, such as `stop -t 2`, on this container.
    #[track_caller]
    pub fn run_cli(&self, verb: &str) {
        self.engine.run_cli(&format!("{verb} {}", self.name)).status(0);
    }

    /// Like `run_cli`, with `words` after the container's name: `rename`, `web2`.
    #[track_caller]
    pub fn run_cli_with_args(&self, verb: &str, words: &str) {
        self.engine.run_cli(&format!("{verb} {} {words}", self.name)).status(0);
    }

    /// The container's current network namespace.
    pub fn namespaces(&self) -> Namespaces {
        let told = self.engine.request("GET", &format!("{}/json", self.name));
        let pid = &told.status(0).json()["State"]["Pid"];
        Namespaces::open(&format!("/proc/{pid}/ns/net"))
    }

    /// Runs a host shell command in the container's network namespace, and asserts success.
    #[track_caller]
    pub fn sh(&self, command: &str) -> String {
        let place = self.namespaces();
        TestCommand::new(&place, "sh", ["-c", command]).run().status(0).out
    }

    /// Whether `address` answers a single ping.
    pub fn can_ping(&self, address: &str) -> bool {
        let place = self.namespaces();
        let line = format!("-n -q -c 1 -W 2 {address}");
        TestCommand::new(&place, "ping", &line).run().code() == Some(0)
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        self.engine.request("DELETE", &format!("{}?force=1", self.name));
    }
}

/// A Docker engine for one test, stopped on drop.
pub struct PrivateEngine {
    directory: TempDir,
    /// The programs of another version of Docker.
    programs: Option<String>,
}

impl PrivateEngine {
    pub fn start(programs: Option<String>) -> Self {
        let directory = TempDir::with_prefix("netpipe-it-").unwrap();
        let private = Self { directory, programs };
        private.run_engine_script(&["start"]);
        private
    }

    pub fn directory(&self) -> PathBuf {
        self.directory.path().join("engine")
    }

    /// Calls `scripts/engine VERB DIRECTORY OPTION…`.
    pub fn run_engine_script(&self, words: &[&str]) {
        let script = checkout::repo_root().join("scripts/engine");
        let mut command = std::process::Command::new(script);
        command.env("NETPIPE_ENGINE_PODMAN", "no");
        if let Some(programs) = &self.programs {
            command.env("NETPIPE_ENGINE_PATH", programs);
        }
        command.arg(words[0]).arg(self.directory()).args(&words[1..]);
        let status = command.status().unwrap();
        assert!(status.success() || std::thread::panicking(), "engine {words:?}");
    }
}

impl Drop for PrivateEngine {
    fn drop(&mut self) {
        self.run_engine_script(&["stop"]);
    }
}
