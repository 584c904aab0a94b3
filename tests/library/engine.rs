//! The client for an engine's API, against canned responses.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::thread;

use netpipe_containers::EngineClient;
use netpipe_containers::events::{EngineEvent, watch_events};
use netpipe_sys::signal::Interrupt;
use serde_json::json;

use crate::support::Host;
use crate::support::mock_engine::start;

#[test]
fn a_list_keeps_the_states_that_only_podman_has() {
    let host = Host::new();
    let version = json!({ "Version": "5.5.0", "ApiVersion": "1.41" });
    let web = json!({
        "Id": "5e".repeat(32), "Names": ["/web"], "State": "stopped",
        "Health": { "Status": "reset" }, "Labels": { "tier": "front" },
    });
    let (url, _told) = start(&host, version, web);
    let mut engine = EngineClient::from_url(Some(&url)).unwrap();
    let all = engine.list_containers(&[], &Interrupt::default()).unwrap();
    let [web] = all.as_slice() else { panic!("{all:?}") };
    assert_eq!((web.name.as_str(), web.state.as_str()), ("web", "stopped"));
    assert_eq!(web.labels["tier"], "front");
}

/// An engine that answers a request for events with these bytes, and keeps the connection open.
fn events_of(host: &Host, body: String) -> Vec<EngineEvent> {
    let path = host.directory().join("events.sock");
    let listener = UnixListener::bind(&path).unwrap();
    thread::spawn(move || {
        let mut open = Vec::new();
        for mut client in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = if head[0].starts_with("GET /v1.41/events?since=") {
                write!(client, "HTTP/1.1 200 OK\r\n\r\n{body}")
            } else {
                write!(client, "HTTP/1.1 204 OK\r\nApi-Version: 1.41\r\n\r\n")
            };
            open.push(client);
        }
    });
    let mut all = Vec::new();
    let mut keep = |event| {
        all.push(event);
        all.last() != Some(&EngineEvent::Disconnected)
    };
    watch_events(&path, &mut keep).unwrap();
    all
}

#[test]
fn size_limit_applies_to_each_event_not_to_the_stream() {
    let label = "x".repeat(100_000);
    let event = json!({
        "Type": "container", "Action": "die", "Actor": { "Attributes": { "label": label } },
    });
    let endless = format!("{{\"Action\":\"{}", label.repeat(30));
    let body = format!("{event}\n").repeat(30) + &endless;
    let expected = [
        vec![EngineEvent::Connected],
        vec![EngineEvent::Stopped { id: String::new(), project: None }; 30],
        vec![EngineEvent::Disconnected],
    ];
    assert_eq!(events_of(&Host::new(), body), expected.concat());
}
