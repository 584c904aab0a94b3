//! A host on which the commands of the documentation run.

use std::path::Path;

use super::console::{
    ExampleCommand, collapse_whitespace, matches_expected_lines, substitute_names,
};
use super::{is_executable, repo_root};
use crate::checkout::{self, require_env_var};
use crate::support::{Host, IntoArgs, RunOutput, TestCommand};

/// Programs whose lines are run, and those whose lines are left to other tests.
const RUN: [&str; 4] = ["netpipe", "docker", "ip", "printf"];
const ELSEWHERE: [&str; 1] = ["cargo"];

/// A private host for the documentation's examples. Its containers are removed on drop.
pub struct ExampleRunner {
    pub host: Host,
    engine: Option<String>,
    containers: Vec<String>,
    /// Replacements for names that other tests may use on the same engine, or that only a registry has.
    names: Vec<(&'static str, String)>,
}

impl ExampleRunner {
    /// A runner beside the tests' engine, for commands that create these containers.
    pub fn with_engine(containers: Vec<String>) -> Self {
        let engine = require_env_var("NETPIPE_TEST_ENGINE");
        let reader =
            Self { host: Host::new(), engine: Some(engine), containers, names: Vec::new() };
        // The pages assume a host that is set up, on which `attach` does not warn of restarts.
        let settings_dir = reader.host.directory().join("etc/netpipe");
        std::fs::create_dir_all(&settings_dir).unwrap();
        std::fs::write(settings_dir.join("netpipe.toml"), "").unwrap();

        reader.remove_containers();
        reader
    }

    /// A runner for one page. Its containers get unique names, because all pages use the same ones.
    pub fn for_page(test: &str) -> Self {
        let own = ["web", "db"].map(|name| (name, format!("docs-{test}-{name}")));
        let mut reader = Self::with_engine(own.iter().map(|(_, name)| name.clone()).collect());
        reader.names.extend(own);
        reader.names.push(("busybox", "local/busybox".into()));
        reader
    }

    /// A runner with the interface `eth0` and without an engine.
    pub fn with_interface() -> Self {
        let host = Host::new();
        host.sh("ip link add eth0 type veth peer name lan0 && ip link set lan0 up && \
             ip link set eth0 up && ip address add 192.0.2.10/24 dev eth0 && \
             ip -6 address add 2001:db8::10/64 dev eth0 nodad");
        Self { host, engine: None, containers: Vec::new(), names: Vec::new() }
    }

    /// A program that finds netpipe, the engine and this host's store.
    pub fn call(
        &self,
        program: impl AsRef<std::ffi::OsStr>,
        args: impl IntoArgs,
    ) -> TestCommand<'_> {
        let netpipe = Path::new(checkout::netpipe_binary()).parent().unwrap();
        let path = format!(
            "{}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            netpipe.display()
        );
        TestCommand::new(self.host.namespaces(), program, args)
            .env("PATH", path)
            .env("DOCKER_HOST", self.engine.as_deref().unwrap_or_default())
            // The width of a page. In a narrower terminal, measured values would decide which
            // columns a table has.
            .env("COLUMNS", "120")
            .env("HOME", self.host.directory())
            .env("NETPIPE_STATE_DIR", self.host.state_dir())
            .env("NETPIPE_SETUP_ROOT", self.host.directory())
            .envs(self.host.ovs_rundir().map(|path| ("OVS_RUNDIR", path)))
            .current_dir(repo_root())
    }

    /// Runs a shell line, with stderr merged into stdout as on a terminal.
    pub fn run_shell_line(&self, command: &str) -> RunOutput {
        self.call("sh", ["-c", &format!("exec 2>&1\n{command}")]).run()
    }

    /// Runs a command, and asserts that it prints what is shown. Returns `false` if another test
    /// runs it.
    pub fn run_and_assert_output(&self, shown: &ExampleCommand) -> bool {
        let ExampleCommand { command, output } = shown;
        let program = program(shown);
        if program.starts_with("scripts/") {
            assert!(is_executable(&repo_root().join(program)), "no {program}");
            return false;
        }
        if ELSEWHERE.contains(&program) {
            return false;
        }
        assert!(is_runnable_example(shown), "who runs `{command}`?");
        let run = self.run_shell_line(&substitute_names(command, &self.names));
        let fails = output.iter().any(|line| line.starts_with("error:"));
        let wanted: Vec<_> =
            output.iter().map(|line| substitute_names(line, &self.names)).collect();
        let got: Vec<_> = run.out.lines().map(collapse_whitespace).collect();
        assert_eq!(
            run.code() != Some(0),
            fails,
            "`{command}` ended with {:?}\n{}",
            run.code(),
            run.out
        );
        assert!(
            output.is_empty() || matches_expected_lines(&wanted, &got),
            "`{command}`\n--- the page shows\n{}\n--- it printed\n{}",
            output.join("\n"),
            run.out
        );
        true
    }

    fn remove_containers(&self) {
        let list = self.containers.join(" ");
        if !list.is_empty() {
            self.run_shell_line(&format!("docker rm -f {list}"));
        }
    }
}

impl Drop for ExampleRunner {
    fn drop(&mut self) {
        if self.engine.is_none() {
            // Kill the servers that a block started and did not stop.
            let all = "cd /run/netns && for each in *; do ip netns pids $each; done";
            self.run_shell_line(&format!("{{ {all}; }} 2>/dev/null | xargs -r kill"));
        }
        self.remove_containers();
    }
}

fn program(shown: &ExampleCommand) -> &str {
    shown.command.split_whitespace().next().unwrap_or_default()
}

pub fn is_runnable_example(shown: &ExampleCommand) -> bool {
    RUN.contains(&program(shown))
}
