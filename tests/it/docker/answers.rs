//! Engines that cannot be had here, by what they answer: those of other machines, and words that
//! only other releases have.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use netpipe::resolve::Engine;
use netpipe::resolve::events::{Event, follow};
use netpipe::sys::signal::Interrupt;
use netpipe_store::{Kv, LocalKv};
use serde_json::{Value, json};

use crate::support::Host;

/// An engine with one container, `web`; gives its address, and each question that it is asked.
fn engine(host: &Host, version: Value, web: Value) -> (String, Receiver<String>) {
    let path = host.directory().join("engine.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let (tell, told) = channel();
    // It ends with the test's process.
    thread::spawn(move || {
        for client in listener.incoming() {
            answer(&client.unwrap(), &version, &web, &tell);
        }
    });
    (format!("unix://{}", path.display()), told)
}

fn answer(mut client: &UnixStream, version: &Value, web: &Value, tell: &Sender<String>) {
    let mut lines = BufReader::new(client).lines().map_while(Result::ok);
    let question = lines.next().unwrap_or_default();
    // Up to the empty line, or closing the connection would reset it.
    lines.take_while(|line| !line.is_empty()).for_each(drop);
    let list = json!([web]);
    let body = match &question {
        asked if asked.contains("/version") => version,
        asked if asked.contains("/containers/web/json") => web,
        asked if asked.contains("/containers/json") => &list,
        asked if asked.contains("/info") => &version["Info"],
        _ => &Value::Null,
    };
    let _ = tell.send(question);
    let (body, status) = match body {
        Value::Null => (String::new(), "404 Not Found"),
        body => (body.to_string(), "200 OK"),
    };
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close");
    let _ = write!(client, "{head}\r\n\r\n{body}");
}

/// The container that these engines have, with this process of the host's for its own.
fn running() -> Value {
    json!({
        "Id": "5e".repeat(32), "Name": "/web",
        "State": { "Status": "running", "Running": true, "Pid": std::process::id() },
    })
}

#[test]
fn an_engine_with_an_empty_data_directory_frees_nothing() {
    for (images, status) in [(0, 1), (1, 0)] {
        let host = Host::new();
        host.container("blue");
        let info = json!({ "Images": images, "Containers": 0 });
        let (url, _) = engine(
            &host,
            json!({ "ApiVersion": "1.43", "Info": info }),
            Value::Null,
        );
        host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
        // The same record, of the container `db`.
        let socket = url.strip_prefix("unix://").unwrap();
        let of_engine = format!(
            r#""engine":"{socket}","container":"{}","state""#,
            "5e".repeat(32)
        );
        let store = LocalKv::open(&host.state_dir()).unwrap();
        for (key, value) in host.store() {
            store.delete(key.as_bytes()).unwrap();
            let value = value.replace(r#""state""#, &of_engine);
            let [key, value] = [key, value].map(|text| text.replace("netns:blue", "db"));
            store.put(key.as_bytes(), value.as_bytes()).unwrap();
        }
        let gc = host.call("gc").env("NETPIPE_ENGINE", &url).run();
        assert_eq!(
            gc.status(status).err.contains("empty data directory"),
            images == 0
        );
        assert_eq!(host.store().is_empty(), images > 0);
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
        let (url, _told) = engine(&host, version, running());
        let before = host.snapshot();
        for line in ["attach web br0 10.0.0.5/24", "exec web -- true"] {
            let call = host.call(line).env("NETPIPE_ENGINE", &url);
            call.run()
                .status(2)
                .stderr_has(name)
                .stderr_has("runs in a virtual machine")
                .stderr_has("hint: run netpipe in that machine");
        }
        before.assert_same(&host.snapshot());
        let doctor = host.call("doctor").env("NETPIPE_ENGINE", &url);
        doctor.run().stdout_has("runs in a virtual machine");
    }
}

#[test]
fn a_state_that_only_podman_has_is_one_to_wait_in() {
    let host = Host::new();
    let version = json!({ "Version": "5.5.0", "ApiVersion": "1.41" });
    let web = json!({
        "Id": "5e".repeat(32), "Name": "web",
        "State": {
            "Status": "stopped", "Running": false, "Pid": 0, "Health": { "Status": "stopped" },
        },
    });
    let (url, told) = engine(&host, version, web);
    let call = host
        .call("attach web br0 10.0.0.5/24")
        .env("NETPIPE_ENGINE", &url);
    call.run()
        .status(1)
        .stderr_has("container `web` is not running");
    let line = "attach web br0 10.0.0.5/24 --wait=1";
    let call = host.call(line).env("NETPIPE_ENGINE", &url);
    // It knows no events either, which is no fault of the state.
    call.run().stderr_has("there is no container `web`");
    // What it is asked is in the version that it has.
    let asked: Vec<_> = told.try_iter().collect();
    let events = asked.iter().find(|line| line.contains("/events")).unwrap();
    assert!(events.starts_with("GET /v1.41/events?"), "{asked:?}");
}

#[test]
fn a_list_keeps_the_states_that_only_podman_has() {
    let host = Host::new();
    let version = json!({ "Version": "5.5.0", "ApiVersion": "1.41" });
    let web = json!({
        "Id": "5e".repeat(32), "Names": ["/web"], "State": "stopped",
        "Health": { "Status": "reset" }, "Labels": { "tier": "front" },
    });
    let (url, _told) = engine(&host, version, web);
    let mut engine = Engine::connect(Some(&url)).unwrap();
    let all = engine.shown(&Interrupt::default()).unwrap();
    let [web] = all.as_slice() else {
        panic!("{all:?}")
    };
    assert_eq!((web.name.as_str(), web.state.as_str()), ("web", "stopped"));
    assert_eq!(web.labels["tier"], "front");
}

/// An engine that answers a request for events with these bytes, and keeps the connection open.
fn events_of(host: &Host, body: String) -> Vec<Event> {
    let path = host.directory().join("events.sock");
    let listener = UnixListener::bind(&path).unwrap();
    thread::spawn(move || {
        let mut open = Vec::new();
        for mut client in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = match head[0].starts_with("GET /v1.41/events?since=") {
                true => write!(client, "HTTP/1.1 200 OK\r\n\r\n{body}"),
                false => write!(client, "HTTP/1.1 204 OK\r\nApi-Version: 1.41\r\n\r\n"),
            };
            open.push(client);
        }
    });
    let mut all = Vec::new();
    let mut keep = |event| {
        all.push(event);
        all.last() != Some(&Event::Gone)
    };
    follow(&path, &mut keep).unwrap();
    all
}

#[test]
fn the_size_of_each_event_is_bounded_and_not_that_of_the_stream() {
    let label = "x".repeat(100_000);
    let event = json!({
        "Type": "container", "Action": "die", "Actor": { "Attributes": { "label": label } },
    });
    let endless = format!("{{\"Action\":\"{}", label.repeat(30));
    let body = format!("{event}\n").repeat(30) + &endless;
    let expected = [
        vec![Event::Connected],
        vec![Event::Stopped; 30],
        vec![Event::Gone],
    ];
    assert_eq!(events_of(&Host::new(), body), expected.concat());
}
