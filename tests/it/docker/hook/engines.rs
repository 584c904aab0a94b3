//! Docker and Podman on one host read the same CDI devices, and so the same netpipe options.

use super::podman::Podman;
use super::{HookFixture, TELL};
use crate::checkout;
use crate::support::RunOutput;

/// Starts a container of Podman's with one of the devices that were set up for Docker.
fn run(ready: &HookFixture, podman: &Podman, device: &str) -> RunOutput {
    let device = format!("netpipe/{}={device}", ready.class);
    let start = ["run", "-d", "--name", &podman.class, "--network", "none"];
    let end = ["--device", &device, "local/busybox", "sh", "-c", TELL];
    podman.run(&[&start[..], &end].concat())
}

fn address(ready: &HookFixture) -> String {
    let all = ready.netpipe("list --json").json();
    all[0]["addresses"][0].as_str().unwrap().to_owned()
}

/// Starts a container of Docker's in the same network.
fn run_docker(ready: &HookFixture, name: &str) -> RunOutput {
    let device = format!("netpipe/{}=lan", ready.class);
    let start = ["run", "-d", "--name", name, "--device", &device];
    ready.docker(&[&start[..], &["local/busybox"]].concat())
}

#[test]
fn container_unknown_to_the_other_engine_keeps_its_link() {
    let (ready, podman) = (HookFixture::new(), Podman::new());
    let name = podman.class.as_str();
    run(&ready, &podman, "lan").status(0);
    let docker = ready.engine.url.strip_prefix("unix://").unwrap();
    let is_of_docker = |(_, value): &(String, String)| value.contains(docker);
    assert!(!ready.host.dump_store().iter().any(is_of_docker));
    let address = address(&ready);
    let label = format!("netpipe.address={address}");
    for is_same in [false, true] {
        if is_same {
            // Simulate two engines of one kind, which are recorded with the same socket path.
            let socket = "/run/podman/podman.sock";
            ready.host.rewrite_store_values(|value| value.replace(socket, docker));
        }
        let state = ready.host.state_dir().display().to_string();
        let program = checkout::netpipe_binary();
        let start = [program, "--state-dir", &state, "--host-name", "h1"];
        let end = ["--engine", &ready.engine.url, "check", name, "--repair"];
        podman.run_in_mount_ns(&[&start[..], &end].concat()).status(0);
        // No other container gets its address, whether under the same name or another.
        let other = ready.run_container("other", "lan", &["--label", &label]);
        other.status(125).stderr_has("belongs to");
        ready.docker(&["rm", &ready.container_name("other")]).status(0);
        let other = run_docker(&ready, name);
        ready.docker(&["rm", name]).status(0);
        other.status(125).stderr_has("has a container");
        let told = podman.run(&["exec", name, "ip", "-o", "-4", "address"]);
        told.status(0).stdout_has(&address);
    }
}

#[test]
fn container_inherits_the_address_of_a_removed_one_from_the_other_engine() {
    let (ready, podman) = (HookFixture::new(), Podman::new());
    let name = podman.class.as_str();
    run(&ready, &podman, "lan").status(0);
    let before = address(&ready);
    podman.run(&["rm", "-f", "-t", "0", name]).status(0);
    run_docker(&ready, name).status(0);
    assert_eq!(address(&ready), before);
    ready.docker(&["rm", "-f", name]).status(0);
}

#[test]
fn label_device_on_podman_fails_with_a_hint_to_use_annotations() {
    let (ready, podman) = (HookFixture::new(), Podman::new());
    run(&ready, &podman, "label").status(126).stderr_has("`--annotation netpipe.attach=");
}
