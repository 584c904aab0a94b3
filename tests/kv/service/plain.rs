//! Plain HTTP: health, metrics, the version, and unknown paths.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::server::{Etcd34, Etcd35, Netpipe, ServerProgram, TestKvServer};

#[derive(Debug, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub kind: String,
    pub body: String,
}

/// Sends a request on a new connection.
pub fn send_http_request(address: &str, method: &str, path: &str, body: &str) -> HttpResponse {
    let mut stream = TcpStream::connect(address).unwrap();
    let longest = std::time::Duration::from_mins(2);
    stream.set_read_timeout(Some(longest)).unwrap();
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    let answer = String::from_utf8(answer).unwrap();
    let (head, rest) = answer.split_once("\r\n\r\n").unwrap();
    let head = head.to_ascii_lowercase();
    let field = |name: &str| {
        let line = head.lines().find_map(|line| line.strip_prefix(name));
        line.map_or_default(str::trim).to_owned()
    };
    let body =
        if field("transfer-encoding:") == "chunked" { unchunked(rest) } else { rest.to_owned() };
    HttpResponse { status: head[9..12].parse().unwrap(), kind: field("content-type:"), body }
}

fn unchunked(mut rest: &str) -> String {
    let mut body = String::new();
    while let Some((length, tail)) = rest.split_once("\r\n") {
        let length = usize::from_str_radix(length, 16).unwrap();
        if length == 0 {
            break;
        }
        body.push_str(&tail[..length]);
        rest = &tail[length + 2..];
    }
    body
}

/// Starts a server and waits until it knows its cluster's version, which etcd does shortly after it
/// serves.
fn settled(program: ServerProgram) -> TestKvServer {
    let server = TestKvServer::start(program);
    let end = std::time::Instant::now() + std::time::Duration::from_secs(10);
    while send_http_request(server.endpoint(), "GET", "/version", "").body.contains("not_decided")
        || !send_http_request(server.endpoint(), "GET", "/metrics", "")
            .body
            .contains("etcd_cluster_version{")
    {
        assert!(std::time::Instant::now() < end, "{program:?} does not settle");
    }
    server
}

#[test]
fn health_and_version_are_those_of_etcd() {
    let (ours, theirs) = (settled(Netpipe), settled(Etcd35));
    for (method, path) in [
        ("GET", "/health"),
        ("GET", "/health?serializable=true"),
        ("GET", "/health?exclude=NOSPACE&serializable=false"),
        ("POST", "/health"),
        ("GET", "/version"),
        ("GET", "/livez"),
        ("GET", "/livez/serializable_read"),
        ("GET", "/readyz"),
        ("GET", "/readyz/linearizable_read?verbose"),
        ("GET", "/readyz/nothing"),
        ("GET", "/nothing"),
    ] {
        let [ours, theirs] =
            [&ours, &theirs].map(|server| send_http_request(server.endpoint(), method, path, ""));
        assert_eq!(ours, theirs, "{method} {path}");
    }
}

#[test]
fn metric_names_match_etcd() {
    let (ours, theirs) = (settled(Netpipe), settled(Etcd35));
    let kinds = |server: &TestKvServer| -> std::collections::BTreeMap<String, String> {
        let text = send_http_request(server.endpoint(), "GET", "/metrics", "").body;
        let kinds = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let kinds = kinds.filter_map(|line| line.split_once(' '));
        kinds.map(|(name, kind)| (name.to_owned(), kind.to_owned())).collect()
    };
    let (ours, theirs) = (kinds(&ours), kinds(&theirs));
    // The metrics that etcd's own alerts and dashboards use.
    for name in [
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_disk_wal_fsync_duration_seconds",
        "etcd_mvcc_delete_total",
        "etcd_mvcc_put_total",
        "etcd_mvcc_range_total",
        "etcd_mvcc_txn_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_server_has_leader",
        "etcd_server_leader_changes_seen_total",
        "etcd_server_proposals_failed_total",
        "etcd_server_proposals_pending",
    ] {
        assert!(ours.contains_key(name), "{name}");
    }
    for (name, kind) in &ours {
        let own = ["etcd_debugging_lease_total", "netpipe_member_quota_used_bytes"];
        if !own.contains(&name.as_str()) {
            assert_eq!(theirs.get(name), Some(kind), "{name}");
        }
    }
}

/// The first line of a streaming response.
fn first_line(address: &str, path: &str, body: &str) -> serde_json::Value {
    let mut stream = TcpStream::connect(address).unwrap();
    let length = body.len();
    write!(stream, "POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let lines = std::io::BufRead::lines(std::io::BufReader::new(stream));
    let mut json = lines.map(Result::unwrap).filter(|line| line.starts_with('{'));
    serde_json::from_str(&json.next().unwrap()).unwrap()
}

#[test]
fn streams_of_the_gateway_are_those_of_etcd() {
    let (ours, theirs) = (settled(Netpipe), settled(Etcd35));
    let said = [&ours, &theirs].map(|server| {
        let address = server.endpoint();
        // `office`, `one`, and the key `a`.
        let campaign = r#"{"name":"b2ZmaWNl","value":"b25l"}"#;
        let won = send_http_request(address, "POST", "/v3/election/campaign", campaign);
        assert_eq!(won.status, 200, "{won:?}");
        let watch = r#"{"create_request":{"key":"YQ=="}}"#;
        let observe = r#"{"name":"b2ZmaWNl"}"#;
        let mut observed = first_line(address, "/v3/election/observe", observe);
        let value = observed["result"]["kv"]["value"].take();
        let watched = first_line(address, "/v3/watch", watch);
        let saved = first_line(address, "/v3/maintenance/snapshot", "{}");
        let blob = saved["result"]["blob"].as_str().is_some_and(|blob| !blob.is_empty());
        (value, super::call::normalize_response(watched), blob)
    });
    assert_eq!(said[0], said[1]);
    assert_eq!(said[0].0, "b25l");
    let older = TestKvServer::start(Etcd34);
    for version in ["v3", "v3beta", "v3alpha", "v4"] {
        let path = format!("/{version}/kv/range");
        let [ours, theirs] = [&ours, &older].map(|server| {
            send_http_request(server.endpoint(), "POST", &path, r#"{"key":"YQ=="}"#).status
        });
        assert_eq!(ours, theirs, "{path}");
    }
}

/// etcd 3.5 makes these changes too, but reports a timeout for each.
#[test]
fn downgrade_stays_in_progress_until_cancelled() {
    let server = TestKvServer::start(Netpipe);
    let enable = r#"{"action":"ENABLE","version":"3.4.0"}"#;
    let cancel = r#"{"action":"CANCEL"}"#;
    for (body, said) in [
        (enable, r#""version":"3.5.0""#),
        (enable, "cluster has a downgrade job in progress"),
        (r#"{"version":"3.4.0"}"#, "cluster has a downgrade job in progress"),
        (cancel, r#""version":"3.5.0""#),
        (cancel, "no inflight downgrade job"),
    ] {
        let answer =
            send_http_request(server.endpoint(), "POST", "/v3/maintenance/downgrade", body);
        assert!(answer.body.contains(said), "{body}: {answer:?}");
    }
}
