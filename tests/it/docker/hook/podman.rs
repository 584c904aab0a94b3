//! Podman's containers request links by annotations, without a device.

use std::fs;
use std::path::{Path, PathBuf};

use crate::checkout::{repo_root, require_env_var};
use crate::docker::engine::Engine;
use crate::support::{Host, RunOutput, TestCommand};

/// The real Podman, in the private engine's namespaces, with the test's own hooks.
pub(super) struct Podman {
    host: Host,
    engine: PathBuf,
    /// Also the container's name.
    pub(super) class: String,
}

impl Podman {
    pub(super) fn new() -> Self {
        let engine = Engine::podman();
        let socket = PathBuf::from(engine.url.trim_start_matches("unix://"));
        let host = engine.host();
        let setup = format!("setup --root {}", host.directory().display());
        host.command(&setup).env("NETPIPE_ENGINE", &engine.url).run().status(0);
        Self {
            host,
            engine: socket.parent().unwrap().to_owned(),
            class: Engine::unique_name().replace("it-", "br"),
        }
    }

    pub(super) fn run(&self, words: &[&str]) -> RunOutput {
        let script = repo_root().join("scripts/engine").display().to_string();
        let engine = self.engine.display().to_string();
        let hooks = self.host.directory().join("usr/share/containers/oci/hooks.d");
        let hooks = format!("--hooks-dir={}", hooks.display());
        let start = ["bash", &script, "podman", &engine, &hooks];
        self.run_in_mount_ns(&[&start, words].concat())
    }

    /// Runs a program that sees the files which Podman has in /run.
    pub(super) fn run_in_mount_ns(&self, words: &[&str]) -> RunOutput {
        let keeper = fs::read_to_string(self.engine.join("keeper")).unwrap();
        let mounts = format!("--mount=/proc/{}/ns/mnt", keeper.trim());
        let all = [&[mounts.as_str(), "--"], words].concat();
        TestCommand::new(self.host.namespaces(), "nsenter", all.as_slice()).run()
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        self.run(&["rm", "-f", &self.class]);
        self.host.try_sh(&format!("ip link del {}", self.class));
    }
}

#[test]
fn annotation_alone_attaches_a_podman_container() {
    assert!(Path::new(&require_env_var("NETPIPE_TEST_HOOKS")).is_dir());
    let podman = Podman::new();
    let name = podman.class.as_str();
    let attach = format!("netpipe.attach={name} 10.7.0.5/24");
    let tell = "ip -o -4 address; trap : TERM; sleep 1000000 & wait";
    let end = ["local/busybox", "sh", "-c", tell];
    let start = ["run", "-d", "--name", name, "--annotation", &attach];
    podman.run(&[&start[..], &end].concat()).status(0);
    let starts: [&[&[&str]]; 3] = [
        &[&["restart", "-t", "0", name]],
        &[&["kill", name], &["start", name]],
        &[&["stop", "-t", "0", name], &["start", name]],
    ];
    for start in starts {
        for words in start {
            drop(podman.run(words).status(0));
        }
        let told = podman.run(&["exec", name, "ip", "-o", "-4", "address"]);
        told.status(0).stdout_has("10.7.0.5/24").stdout_has("np0");
    }
    // The container's first instruction saw the address at each start.
    let told = podman.run(&["logs", name]).status(0).out;
    assert_eq!(told.matches("10.7.0.5/24").count(), 1 + starts.len(), "{told}");
    // Another container cannot have the address, and Podman shows the reason.
    let other = ["run", "--rm", "--annotation", &attach, "local/busybox", "true"];
    podman.run(&other).status(126).stderr_has(&format!("belongs to `np0` on `{name}`"));
}

#[test]
fn rootfs_container_without_an_image_is_attached() {
    let podman = Podman::new();
    let rootfs = podman.host.directory().join("rootfs");
    fs::create_dir(&rootfs).unwrap();
    fs::copy("/bin/busybox", rootfs.join("ip")).unwrap();
    let attach = format!("netpipe.attach={} 10.7.0.5/24", podman.class);
    let start = ["run", "--rm", "--network", "none", "--annotation", &attach];
    let end = ["--rootfs", rootfs.to_str().unwrap(), "/ip", "address"];
    let told = podman.run(&[&start[..], &end].concat());
    told.status(0).stdout_has("10.7.0.5/24");
}
