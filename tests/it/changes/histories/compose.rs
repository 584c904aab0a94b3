//! A Docker engine on a test's host, and a Compose project that has only the sidecar.

use std::fs;
use std::path::PathBuf;

use serde_json::json;

use super::objects::{HostSettings, list_in_order};
use crate::checkout::{self, repo_root, require_env_var};
use crate::docker::compose::project::COMPOSE_5_ENV_VAR;
use crate::support::poll::{RECONNECT_TIMEOUT, until, until_within};
use crate::support::{ChildGuard, Host, RunOutput, TestCommand};

/// Hooks use the files of process 1, so the engine has its own process 1 and /proc. The links in /run/netns
/// lead through the test's /proc, and therefore become mounts, which both sides share.
const SHARE_NAMESPACES: &str = "set -e; mount --bind /run/netns /run/netns; mount --make-shared /run/netns
    for name in /run/netns/*; do path=$(readlink $name); rm $name; touch $name; mount --no-canonicalize --bind $path $name; done";

/// The engine leaves the host's network alone, so that the host can equal one without an engine. The sidecar asks the
/// host's Compose for its hooks.
const START_ENGINE: &str = "exec >engine.log 2>&1; cp -a /etc etc; mkdir -p etc/netpipe; mount --bind etc /etc
    mount --mkdir -t tmpfs docker docker; mount -t tmpfs bin /usr/local/bin; ln -s $COMPOSE /usr/local/bin/docker-compose
    dockerd --data-root $PWD/docker --bridge none --iptables=false --ip6tables=false --ip-forward=false & wait";

pub struct SidecarProject {
    engine: ChildGuard,
    file: PathBuf,
}

impl SidecarProject {
    /// The host must have all its containers.
    pub fn start(host: &Host) -> Self {
        host.sh(SHARE_NAMESPACES);
        let mut words = Vec::from_iter(
            "--pid --fork --kill-child --mount-proc --propagation unchanged bash -ec".split(' '),
        );
        words.push(START_ENGINE);
        let programs =
            std::env::var("NETPIPE_ENGINE_PATH").into_iter().chain(std::env::var("PATH"));
        let engine = TestCommand::new(host.namespaces(), "unshare", words.as_slice())
            .env("PATH", Vec::from_iter(programs).join(":"))
            .env("COMPOSE", require_env_var(COMPOSE_5_ENV_VAR))
            .current_dir(host.directory());
        let engine = ChildGuard(engine.spawn());

        // Unlike a release, a debug build needs its libraries in the sidecar's image.
        let (directory, root, program) =
            (host.directory().display(), repo_root().display(), checkout::netpipe_binary());
        host.sh(&format!(
            "set -e; cd {directory}; mkdir root; ldd {program} | grep -o '/[^ ]*' | xargs -r cp -L --parents -t root
            {root}/scripts/engine image . >image.tar"
        ));
        until_within(RECONNECT_TIMEOUT, "the engine does not start", || {
            let import = format!(
                "images/create?fromSrc=-&repo=busybox -H Content-Type:application/x-tar --data-binary @{directory}/image.tar"
            );
            let imported = call_engine(host, &import).into_result();
            imported.map_err(|why| (why, fs::read_to_string(host.directory().join("engine.log"))))
        });

        let file = host.directory().join("compose.yaml");
        Self { engine, file }
    }

    /// Runs the hooks, and waits until the sidecar has removed what they no longer name.
    pub fn up(&self, host: &Host, objects: &HostSettings, fault: Option<&str>) -> RunOutput {
        let environment = Vec::from_iter(fault.map(|fault| format!("NETPIPE_FAULT={fault}")));
        let hooks = Vec::from_iter(list_in_order(objects).map(|(object, options)| {
            json!({"command": format!("netpipe {}", object.format_command(options)), "environment": environment})
        }));
        let sidecar = repo_root().join("examples/compose/provider/netpipe.yaml");
        let service =
            json!({"extends": {"file": sidecar, "service": "netpipe"}, "post_start": hooks});
        fs::write(&self.file, format!("{:#}", json!({"services": {"netpipe": service}}))).unwrap();

        let line = format!(
            "--pid=/proc/{0}/ns/pid_for_children --mount=/proc/{0}/ns/mnt {1} --progress quiet -p hooks -f {2} up -d -t 0 --force-recreate",
            self.engine.0.id(),
            require_env_var(COMPOSE_5_ENV_VAR),
            self.file.display()
        );
        let mut run = host
            .command_as("nsenter", line)
            .env("NETPIPE_PROGRAM", checkout::netpipe_binary())
            .run();

        let read_log =
            || call_engine(host, "containers/hooks-netpipe-1/logs?stdout=1&stderr=1").out;
        if run.code() == Some(0) {
            until("the sidecar does not finish", || {
                let log = read_log();
                if log.contains("done: ") { Ok(()) } else { Err(log) }
            });
        }
        run.err += &read_log().replace(|letter: char| letter.is_control() && letter != '\n', "");
        run
    }
}

fn call_engine(host: &Host, request: &str) -> RunOutput {
    let line = format!("-fsS --noproxy * --unix-socket /run/docker.sock http://engine/{request}");
    TestCommand::new(host.namespaces(), "curl", line).run()
}
