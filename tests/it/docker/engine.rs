//! The tests' engine, and containers that go with the test.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use crate::checkout::{self, require_env_var};
use crate::support::{Host, Namespaces, RunOutput, TestCommand};

/// An engine's socket.
pub struct Engine {
    /// Its address.
    pub url: String,
    place: Namespaces,
}

/// A container of it, removed with the value.
pub struct Container<'a> {
    pub engine: &'a Engine,
    /// Its name, unlike any other test's.
    pub name: String,
    /// Its full id.
    pub id: String,
}

/// Ends a quick test as not run where `scripts/test` has had to take the Docker of Debian's stable release.
#[track_caller]
pub fn skip_unless_docker_28() {
    require_env_var("NETPIPE_TEST_DOCKER28");
}

impl Engine {
    /// Docker.
    pub fn docker() -> Self {
        Self::at("NETPIPE_TEST_ENGINE")
    }

    /// Podman, by the same interface.
    pub fn podman() -> Self {
        Self::at("NETPIPE_TEST_PODMAN")
    }

    /// One that `scripts/engine start` made in a directory.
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

    /// The engine's own network namespace.
    pub fn namespaces(&self) -> &Namespaces {
        &self.place
    }

    /// Runs the engine's client.
    #[track_caller]
    pub fn run_cli(&self, line: &str) -> RunOutput {
        TestCommand::new(&self.place, "docker", format!("-H {} {line}", self.url)).run()
    }

    /// A request about a container to the API, for what is not under test: the client takes ten times as long.
    fn request(&self, method: &str, path: &str) -> RunOutput {
        let socket = self.url.trim_start_matches("unix://");
        let line = format!(
            "-sS --fail-with-body --noproxy * --unix-socket {socket} -X {method} http://engine/containers/{path}"
        );
        TestCommand::new(&self.place, "curl", line).run()
    }

    /// A name that no other test has.
    pub fn unique_name() -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let nth = COUNT.fetch_add(1, Ordering::Relaxed);
        format!("it-{}-{nth}", std::process::id())
    }

    /// A container that runs, with these options.
    #[track_caller]
    pub fn run(&self, options: &str) -> Container<'_> {
        let made = self.create(options);
        self.request("POST", &format!("{}/start", made.name)).status(0);
        made
    }

    /// A container that does not run yet.
    #[track_caller]
    pub fn create(&self, options: &str) -> Container<'_> {
        self.create_named(&Self::unique_name(), options)
    }

    /// The same under a name.
    #[track_caller]
    pub fn create_named(&self, name: &str, options: &str) -> Container<'_> {
        let line = format!("create --name {name} {options} local/busybox");
        let id = self.run_cli(&line).status(0).out.trim().to_owned();
        Container { engine: self, name: name.to_owned(), id }
    }
}

impl Container<'_> {
    /// Runs the engine's client on this container: `stop -t 2`.
    #[track_caller]
    pub fn run_cli(&self, verb: &str) {
        self.engine.run_cli(&format!("{verb} {}", self.name)).status(0);
    }

    /// The same with words after its name: `rename`, `web2`.
    #[track_caller]
    pub fn run_cli_with_args(&self, verb: &str, words: &str) {
        self.engine.run_cli(&format!("{verb} {} {words}", self.name)).status(0);
    }

    /// Its network namespace as it is now.
    pub fn namespaces(&self) -> Namespaces {
        let told = self.engine.request("GET", &format!("{}/json", self.name));
        let pid = &told.status(0).json()["State"]["Pid"];
        Namespaces::open(&format!("/proc/{pid}/ns/net"))
    }

    /// Runs a shell command of the host's in its network, which must succeed.
    #[track_caller]
    pub fn sh(&self, command: &str) -> String {
        let place = self.namespaces();
        TestCommand::new(&place, "sh", ["-c", command]).run().status(0).out
    }

    /// Whether it gets an answer from an address at once.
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

/// A second Docker engine, which ends with the value.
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
