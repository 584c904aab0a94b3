//! Every way to request a link, combined with every way to restart a container.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use crate::checkout::{self, require_env_var};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::{Host, RunOutput, TestCommand};

/// A container's command that first prints its addresses on one line.
const TELL: &str = "ip -o -4 address | tr '\\n' ' '; echo; trap : TERM; sleep 1000000 & wait";

/// A private engine, because the tests stop, kill and reboot it.
pub(super) struct PrivateHookFixture {
    pub(super) private: PrivateEngine,
    pub(super) engine: Engine,
    pub(super) host: Host,
}

impl PrivateHookFixture {
    pub(super) fn new(programs: Option<String>) -> Self {
        Self::with_host(programs, |_, engine| engine.host())
    }

    pub(super) fn with_host(
        programs: Option<String>,
        host: fn(&PrivateEngine, &Engine) -> Host,
    ) -> Self {
        let private = PrivateEngine::start(programs);
        let engine = Engine::in_directory(&private.directory());
        let host = host(&private, &engine);
        let site = Self { private, engine, host };
        let root = site.private.directory().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        std::os::unix::fs::symlink(site.private.directory().join("cdi"), root.join("etc/cdi"))
            .unwrap();
        site.netpipe("network add lan --bridge br7 --subnet 10.7.0.0/24").status(0);
        site.netpipe(&format!("setup --root {}", root.display())).status(0);
        site.write_runtime();
        site
    }

    /// The runtime, with the options that `netpipe setup --docker-runtime` gives it.
    fn write_runtime(&self) {
        let path = self.private.directory().join("runtime/netpipe-runc");
        let state_dir = self.host.state_dir().display().to_string();
        let options =
            ["--state-dir", &state_dir, "--host-name", "h1", "--engine", &self.engine.url];
        let options = options.map(|word| format!("--netpipe-hook={word}")).join(" ");
        let program = checkout::netpipe_binary();
        let text = format!("#!/bin/bash\nexec -a netpipe-runc {program} {options} \"$@\"\n");
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    pub(super) fn netpipe(&self, line: &str) -> RunOutput {
        let call = self.host.command(line);
        call.env("NETPIPE_ENGINE", &self.engine.url).run()
    }

    pub(super) fn docker(&self, words: &[&str]) -> RunOutput {
        let all = [&["-H", self.engine.url.as_str()], words].concat();
        TestCommand::new(self.host.namespaces(), "docker", all.as_slice()).run()
    }

    /// The container's last line of output, once it has printed `starts` lines.
    #[track_caller]
    fn told(&self, name: &str, starts: usize) -> String {
        for _ in 0..400 {
            let all = self.docker(&["logs", name]).status(0).out;
            let lines: Vec<_> = all.lines().filter(|line| line.contains("127.0.0.1")).collect();
            if lines.len() >= starts {
                return lines[lines.len() - 1].to_owned();
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("{name} has not started {starts} times: {}", self.docker(&["ps", "-a"]).out)
    }

    /// Simulates a reboot: the links are gone, and the boot ID differs.
    fn reboot(&self) {
        crate::support::fixtures::set_stale_boot_id_in_records(&self.host);
        self.host.sh("ip link del br7");
        // What netpipe-boot.service runs.
        self.netpipe("check --host --repair").status(0);
    }
}

/// A container's name, its options, and whether its link was attached by hand.
type Way<'a> = (&'a str, Vec<&'a str>, bool);

fn survives_everything(site: &PrivateHookFixture, ways: &[Way<'_>]) {
    for (name, options, by_hand) in ways {
        let start = ["run", "-d", "--restart", "always", "--name", name];
        let words = [&start[..], options, &["local/busybox", "sh", "-c", TELL]].concat();
        site.docker(&words).status(0);
        site.told(name, 1);
        if *by_hand {
            site.netpipe(&format!("attach {name} br7 10.7.0.99/24")).status(0);
        }
    }
    let names: Vec<&str> = ways.iter().map(|(name, ..)| *name).collect();
    let each = |words: &[&str]| {
        let all = [words, &names].concat();
        site.docker(&all).status(0);
    };
    let events: [(&str, &dyn Fn()); 6] = [
        ("docker restart", &|| each(&["restart", "-t", "2"])),
        ("a process that is killed", &|| {
            for name in &names {
                let pid = ["inspect", "--format", "{{.State.Pid}}", name];
                site.host.sh(&format!("kill -9 {}", site.docker(&pid).out.trim()));
            }
        }),
        ("docker kill and start", &|| {
            each(&["kill"]);
            each(&["start"]);
        }),
        ("an engine that restarts", &|| {
            site.private.run_engine_script(&["restart"]);
        }),
        ("an engine that is killed", &|| {
            site.private.run_engine_script(&["restart", "--kill"]);
        }),
        ("a reboot", &|| {
            each(&["kill"]);
            site.reboot();
            each(&["start"]);
        }),
    ];
    for (nth, (event, happens)) in events.iter().enumerate() {
        happens();
        for name in &names {
            let told = site.told(name, nth + 2);
            assert!(told.contains(" 10.7.0."), "{name} after {event}: {told}");
        }
        site.netpipe("check").status(0);
    }
}

#[test]
fn containers_of_current_docker_are_connected_at_every_start() {
    let site = PrivateHookFixture::new(Some(require_env_var("NETPIPE_ENGINE_PATH")));
    let label = "netpipe.attach=br7 10.7.0.98/24";
    survives_everything(
        &site,
        &[
            ("device", vec!["--device", "netpipe/net=lan"], false),
            ("none", vec!["--network", "none", "--device", "netpipe/net=lan"], false),
            ("label", vec!["--device", "netpipe/net=label", "--label", label], false),
            ("hand", vec!["--device", "netpipe/net=label"], true),
        ],
    );
}

#[test]
fn containers_of_docker_20_are_connected_by_the_runtime() {
    let site = PrivateHookFixture::new(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    let label = "netpipe.attach=net:lan auto";
    survives_everything(
        &site,
        &[
            ("label", vec!["--runtime", "netpipe", "--label", label], false),
            ("hand", vec!["--runtime", "netpipe"], true),
        ],
    );
}

/// Swarm gives its containers labels, but neither devices nor a runtime.
#[test]
fn with_the_default_runtime_labels_are_enough() {
    let site = PrivateHookFixture::new(Some(require_env_var("NETPIPE_ENGINE_PATH")));
    let file = site.private.directory().join("runtime/default");
    fs::write(file, "netpipe").unwrap();
    site.private.run_engine_script(&["restart"]);
    let label = ["--label", "netpipe.attach=br7 10.7.0.5/24", "local/busybox"];
    let start = ["run", "-d", "--name", "web"];
    site.docker(&[&start[..], &label, &["sh", "-c", TELL]].concat()).status(0);
    let told = site.told("web", 1);
    assert!(told.contains(" 10.7.0.5/24"), "{told}");

    let own = ["--advertise-addr", "127.0.0.1", "--listen-addr", "127.0.0.1"];
    site.docker(&[&["swarm", "init"], &own[..]].concat()).status(0);
    let start = ["service", "create", "--quiet", "--name", "db", "--no-resolve-image"];
    let label = ["--container-label", "netpipe.attach=br7 10.7.0.6/24", "local/busybox"];
    site.docker(&[&start[..], &label, &["sh", "-c", TELL]].concat()).status(0);
    let task = site.docker(&["ps", "--quiet", "--filter", "name=db."]).out;
    let told = site.told(task.trim(), 1);
    assert!(told.contains(" 10.7.0.6/24"), "{told}");
}
