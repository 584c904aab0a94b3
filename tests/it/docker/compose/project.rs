//! A Compose project that is taken down when the test ends.

use std::fs;
use std::path::{Path, PathBuf};

use crate::checkout::repo_root;
use crate::checkout::{self, require_env_var};
use crate::docker::engine::Engine;
use crate::support::poll::until;
use crate::support::{Host, IntoArgs, RunOutput, TestCommand, lock_file};

/// The variables with the paths of Compose's versions.
pub const COMPOSE_2_ENV_VAR: &str = "NETPIPE_TEST_COMPOSE";
pub const COMPOSE_5_ENV_VAR: &str = "NETPIPE_TEST_COMPOSE5";

/// A Compose project on an engine, with netpipe on Compose's PATH.
pub struct Project<'a> {
    engine: &'a Engine,
    /// The engine's host, on which netpipe runs.
    pub host: &'a Host,
    /// Unique among the tests.
    pub name: String,
    files: Vec<PathBuf>,
    variables: Vec<(&'static str, String)>,
    /// The variable that has the path of Compose.
    program: &'static str,
}

impl<'a> Project<'a> {
    /// The project in the directory `name` of examples/compose/provider, with `more` files from there.
    pub fn from_example(engine: &'a Engine, host: &'a Host, name: &str, more: &[&str]) -> Self {
        let directory = repo_root().join("examples/compose/provider");
        let mut files = vec![directory.join(name).join("compose.yaml")];
        files.extend(more.iter().map(|file| directory.join(file)));
        Self::of_files(engine, host, files)
    }

    /// Like `from_example`, but the main file is NAME.yaml of this directory.
    pub fn from_test_file(engine: &'a Engine, host: &'a Host, name: &str, more: &[&str]) -> Self {
        let mut project = Self::from_example(engine, host, name, more);
        project.files[0] = repo_root().join(format!("tests/it/docker/compose/{name}.yaml"));
        project
    }

    /// A project with this YAML.
    pub fn new(engine: &'a Engine, host: &'a Host, text: &str) -> Self {
        let mut project = Self::of_files(engine, host, Vec::new());
        project.write_yaml(text);
        project.files = vec![project.file()];
        project
    }

    fn of_files(engine: &'a Engine, host: &'a Host, files: Vec<PathBuf>) -> Self {
        Self {
            engine,
            host,
            name: Engine::unique_name(),
            files,
            variables: Vec::new(),
            program: COMPOSE_2_ENV_VAR,
        }
    }

    fn file(&self) -> PathBuf {
        self.host.directory().join(format!("{}.yaml", self.name))
    }

    pub fn write_yaml(&self, text: &str) {
        fs::write(self.file(), text).unwrap();
    }

    #[must_use]
    pub fn with_env(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.variables.push((name, value.into()));
        self
    }

    #[must_use]
    pub fn with_compose_version(mut self, program: &'static str) -> Self {
        self.program = program;
        self
    }

    fn call(&self, line: impl IntoArgs) -> TestCommand<'_> {
        let netpipe = Path::new(checkout::netpipe_binary()).parent().unwrap();
        let socket = self.engine.url.strip_prefix("unix://").unwrap();
        let mut words: Vec<std::ffi::OsString> = vec!["-p".into(), (&self.name).into()];
        for file in &self.files {
            words.extend(["-f".into(), file.into()]);
        }
        words.extend(line.into_args());
        let mut call = TestCommand::new(
            self.host.namespaces(),
            require_env_var(self.program),
            words.as_slice(),
        )
        .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", netpipe.display()))
        .env("DOCKER_HOST", &self.engine.url)
        .env("DOCKER_SOCK", socket)
        .env("HOME", self.host.directory())
        .env("IMAGE", "local/busybox")
        .env("NETPIPE_IMAGE", test_image_name())
        .env("NETPIPE_PROGRAM", checkout::netpipe_binary())
        .env("NETPIPE_STATE_DIR", self.host.state_dir())
        .env("NETPIPE_SETUP_ROOT", self.host.directory())
        .env("NETPIPE_HOST", "h1")
        .envs(self.host.ovs_rundir().map(|path| ("OVS_RUNDIR", path)));
        for (name, value) in &self.variables {
            call = call.env(name, value);
        }
        call
    }

    #[track_caller]
    pub fn compose(&self, line: impl IntoArgs) -> RunOutput {
        self.call(line).run()
    }

    /// Runs Compose, and asserts success.
    #[track_caller]
    pub fn compose_ok(&self, line: impl IntoArgs) -> RunOutput {
        self.compose(line).status(0)
    }

    #[track_caller]
    pub fn netpipe(&self, line: impl IntoArgs) -> RunOutput {
        let call = self.host.command(line);
        call.env("NETPIPE_ENGINE", &self.engine.url).run()
    }

    #[track_caller]
    pub fn exec(&self, service: &str, command: &str) -> RunOutput {
        self.compose(["exec", "-T", service, "sh", "-c", command])
    }

    /// Asserts that a service gets an answer from `address`. Retries, because the first ping may be
    /// lost.
    #[track_caller]
    pub fn assert_reaches(&self, service: &str, address: &str) {
        let once = format!("ping -q -c 1 -W 1 {address} && exit");
        let often = format!("for n in 1 2 3 4 5 6 7 8 9 10; do {once}; done; exit 1");
        self.exec(service, &often).status(0);
    }

    /// The IDs of the project's containers, sorted.
    #[track_caller]
    pub fn container_ids(&self) -> Vec<String> {
        let out = self.compose_ok("ps -a -q").out;
        let mut ids: Vec<_> = out.lines().map(Into::into).collect();
        ids.sort();
        ids
    }

    /// Asserts that `things` attachments and tunnels are recorded, without drift.
    #[track_caller]
    pub fn assert_wired(&self, things: usize) {
        let run = self.netpipe("check").status(0);
        let ok = run.out.lines().filter(|line| line.ends_with(": ok"));
        let ok = ok.filter(|line| !line.starts_with("bridge "));
        assert_eq!(ok.count(), things, "{}", run.out);
    }

    /// Like `assert_wired`, but first waits for the agent to attach containers that have just started.
    #[track_caller]
    pub fn wait_until_wired(&self, things: usize) {
        until("a link is missing", || self.netpipe("check").into_result());
        self.assert_wired(things);
    }

    /// Asserts that the project has left no container, record, link or rule.
    #[track_caller]
    pub fn assert_gone(&self) {
        let mark = self.mark();
        let labelled = format!("label=com.docker.compose.project={}", self.name);
        let line = format!("ps -aq --filter {labelled}");
        assert_eq!(self.engine.run_cli(&line).status(0).out, "");
        assert_eq!(self.host.dump_store(), []);
        let links = self.host.sh("ip -o link show");
        let left: Vec<_> = links.lines().filter(|line| line.contains(&mark)).collect();
        assert!(left.is_empty(), "{left:#?}");
    }

    /// Asserts that neither the link nor a firewall rule for it exists.
    #[track_caller]
    pub fn assert_no_link(&self, link: &str) {
        self.host.try_sh(&format!("ip link show {link}")).status(1);
        let rules = self.host.sh("nft list ruleset 2>&1");
        assert!(!rules.contains(&format!("netpipe:{link}\"")), "{rules}");
    }

    fn mark(&self) -> String {
        let id = fs::read_link(self.host.state_dir().join("id"));
        id.map_or("no store".into(), |id| id.display().to_string())
    }
}

impl Drop for Project<'_> {
    fn drop(&mut self) {
        let _ = self.call("down -t 0").run();
    }
}

/// A unique name for the image under test, which is like `Dockerfile`'s but has the debug build and
/// its libraries.
pub fn test_image_name() -> String {
    let built = fs::metadata(checkout::netpipe_binary()).unwrap();
    let built = built.modified().unwrap();
    let seconds = built.duration_since(std::time::UNIX_EPOCH).unwrap();
    format!("local/netpipe:{}", seconds.as_millis())
}

/// Imports the test image, unless the engine has it.
#[track_caller]
pub fn import_image(engine: &Engine, host: &Host) {
    let (image, directory) = (test_image_name(), host.directory().join("image"));
    // A second import would give the name to another image, and Compose would replace containers.
    let _alone = lock_file(repo_root().join("Dockerfile"));
    let line = format!("image inspect {image}");
    if engine.run_cli(&line).code() == Some(0) {
        return;
    }
    let (program, root, url) = (checkout::netpipe_binary(), repo_root().display(), &engine.url);
    host.sh(&format!(
        "set -e; mkdir {0}; {root}/scripts/engine image {0} >{0}/tar; cd {0}/root; \
         strip -o bin/netpipe {program}; chmod 755 bin/netpipe; \
         for lib in $(ldd {program} | grep -o '/[^ ]*'); do \
           mkdir -p .${{lib%/*}}; cp -L $lib .$lib; \
         done; \
         tar -c . | docker -H {url} import --change 'CMD [\"tail\",\"-f\",\"/dev/null\"]' - {image}; \
         rm -r {0}",
        directory.display()
    ));
}
