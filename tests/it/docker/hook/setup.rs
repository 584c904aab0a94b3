//! What `setup` and `doctor` say about a real engine.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::Value;

use super::HookFixture;
use crate::checkout::require_env_var;
use crate::docker::engine::Engine;

#[track_caller]
fn find<'a>(checks: &'a Value, name: &str) -> &'a Value {
    let found = checks.as_array().unwrap().iter().find(|check| check["check"] == name);
    found.unwrap_or_else(|| panic!("no check `{name}` in {checks:#}"))
}

#[test]
fn setup_reports_that_docker_and_podman_support_devices() {
    let ready = HookFixture::new();
    let offer = "takes `--device netpipe/net=NETWORK`";
    let version = ready.docker(&["version", "--format", "{{.Server.Version}}"]).out;
    let root = ready.host.directory().join("root");
    let line = format!("setup --root {}", root.display());
    ready.netpipe(&line).stdout_has(&format!("Docker {} {offer}\n", version.trim()));
    let podman = Engine::podman();
    let call = podman.host();
    let call = call.command(&line).env("NETPIPE_ENGINE", &podman.url).run().status(0);
    call.stdout_has("Podman ").stdout_has(offer);
}

#[test]
fn doctor_says_whether_docker_reads_the_devices_and_runs_the_runtime() {
    let ready = HookFixture::new();
    let root = ready.host.directory().join("root");
    fs::create_dir_all(root.join("etc")).unwrap();
    let doctor = || ready.netpipe(&format!("doctor --json --root {}", root.display())).json();
    // Docker reads no CDI devices from this root.
    ready.netpipe(&format!("setup --root {}", root.display()));
    let devices = find(&doctor(), "engine devices").clone();
    assert_eq!(devices["status"], "warn");
    assert!(devices["fix"].as_str().unwrap().contains("`cdi-spec-dirs`"), "{devices}");
    fs::remove_dir_all(root.join("etc/cdi")).unwrap();
    symlink(require_env_var("NETPIPE_TEST_CDI"), root.join("etc/cdi")).unwrap();
    let all = doctor();
    assert_eq!(find(&all, "engine devices")["status"], "ok");
    // The test engine's settings name the runtime, but its program is missing.
    let runtime = find(&all, "Docker runtime");
    assert_eq!(runtime["status"], "warn");
    assert!(runtime["detail"].as_str().unwrap().contains(&require_env_var("NETPIPE_TEST_RUNTIME")));
}
