//! Mocks of engines that cannot run here: remote ones, and other releases with different responses.

use netpipe_store::{Kv, LocalKv};
use serde_json::{Value, json};

use crate::support::Host;
use crate::support::mock_engine::start;

/// The mock engines' container, whose process is one of the host's.
fn running() -> Value {
    json!({
        "Id": "5e".repeat(32), "Name": "/web",
        "State": { "Status": "running", "Running": true, "Pid": std::process::id() },
    })
}

#[test]
fn gc_frees_nothing_if_the_engines_data_directory_is_empty() {
    for (images, status) in [(0, 1), (1, 0)] {
        let host = Host::new();
        host.add_container("blue");
        let info = json!({ "Images": images, "Containers": 0 });
        let (url, _) = start(&host, json!({ "ApiVersion": "1.43", "Info": info }), Value::Null);
        host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
        // Rewrite the record as if it belonged to the engine's container `db`.
        let socket = url.strip_prefix("unix://").unwrap();
        let of_engine = format!(r#""engine":"{socket}","container":"{}","state""#, "5e".repeat(32));
        let store = LocalKv::open(&host.state_dir()).unwrap();
        for (key, value) in host.dump_store() {
            store.delete(key.as_bytes()).unwrap();
            let value = value.replace(r#""state""#, &of_engine);
            let [key, value] = [key, value].map(|text| text.replace("netns:blue", "db"));
            store.put(key.as_bytes(), value.as_bytes()).unwrap();
        }
        let gc = host.command("gc").env("NETPIPE_ENGINE", &url).run();
        assert_eq!(gc.status(status).err.contains("empty data directory"), images == 0);
        assert_eq!(host.dump_store().is_empty(), images > 0);
    }
}

#[test]
fn an_engine_in_a_virtual_machine_is_refused() {
    for (name, kernel) in [
        ("Docker Desktop 4.30.0 (149282)", ""),
        ("Docker Engine - Community", "6.6.30-linuxkit"),
        ("", "6.6.30-linuxkit"),
    ] {
        let host = Host::new();
        let version = json!({
            "Platform": { "Name": name }, "Version": "26.1.1", "ApiVersion": "1.45",
            "KernelVersion": kernel,
        });
        let (url, _told) = start(&host, version, running());
        let before = host.snapshot();
        for line in ["attach web br0 10.0.0.5/24", "exec web -- true"] {
            let call = host.command(line).env("NETPIPE_ENGINE", &url);
            call.run()
                .status(2)
                .stderr_has(name)
                .stderr_has("runs in a virtual machine")
                .stderr_has("hint: run netpipe in that machine");
        }
        before.assert_same(&host.snapshot());
        let doctor = host.command("doctor").env("NETPIPE_ENGINE", &url);
        doctor.run().stdout_has("runs in a virtual machine");
    }
}

#[test]
fn attach_waits_for_a_container_in_podmans_stopped_state() {
    let host = Host::new();
    let version = json!({ "Version": "5.5.0", "ApiVersion": "1.41" });
    let web = json!({
        "Id": "5e".repeat(32), "Name": "web",
        "State": {
            "Status": "stopped", "Running": false, "Pid": 0, "Health": { "Status": "stopped" },
        },
    });
    let (url, told) = start(&host, version, web);
    let call = host.command("attach web br0 10.0.0.5/24").env("NETPIPE_ENGINE", &url);
    call.run().status(1).stderr_has("container `web` is not running");
    let line = "attach web br0 10.0.0.5/24 --wait=1";
    let call = host.command(line).env("NETPIPE_ENGINE", &url);
    // The mock has no events API either, which must not be reported as a bad state.
    call.run().stderr_has("no such container: web");
    // Requests use the engine's own API version.
    let asked: Vec<_> = told.try_iter().collect();
    let events = asked.iter().find(|line| line.contains("/events")).unwrap();
    assert!(events.starts_with("GET /v1.41/events?"), "{asked:?}");
}
