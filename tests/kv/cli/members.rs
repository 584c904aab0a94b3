//! `netpipe kv` adds, promotes, updates and removes a cluster's members, and moves its leader.

use std::io::{Write as _, read_to_string};
use std::net::TcpStream;

use super::{kv, run, serve_at, stdout};
use crate::poll::{RECONNECT_TIMEOUT, until_within};
use crate::server::{Etcd35, free_port};

/// Runs a command until it succeeds.
fn until_done(endpoint: &str, args: &[&str]) -> String {
    until_within(RECONNECT_TIMEOUT, &args.join(" "), || {
        let output = run(kv(endpoint).args(args), "");
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stdout.clone()).unwrap())
            .ok_or(output)
    })
}

/// etcd serves clients before it has decided on its cluster's version. A member that joins then exits as incompatible.
fn await_cluster_version(endpoint: &str) {
    until_within(RECONNECT_TIMEOUT, "the cluster has a version", || {
        let mut stream = TcpStream::connect(endpoint).unwrap();
        stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").unwrap();
        let answer = read_to_string(stream).unwrap();
        let is_decided = answer.contains(r#""etcdcluster":"3."#);
        is_decided.ok_or(answer)
    });
}

#[test]
fn member_add_promote_move_leader_and_remove_work() {
    let [peer_a, peer_b, client_a, client_b] = [(); 4].map(|()| free_port());
    let url_of = |port: u16| format!("http://127.0.0.1:{port}");
    let first = serve_at(
        Etcd35,
        &url_of(client_a),
        &[
            ("ETCD_NAME", "a"),
            ("ETCD_LISTEN_PEER_URLS", &url_of(peer_a)),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", &url_of(peer_a)),
            ("ETCD_INITIAL_CLUSTER", &format!("a={}", url_of(peer_a))),
        ],
    );
    let endpoint = first.endpoint();
    await_cluster_version(endpoint);
    let url = url_of(peer_b);
    let added = until_done(endpoint, &["member", "add", "b", "--peer-urls", &url, "--learner"]);
    let id = added.split_whitespace().nth(1).unwrap().to_owned();
    // The new member starts with the settings that `member add` prints.
    let said: Vec<_> = added
        .lines()
        .filter_map(|line| line.strip_prefix("ETCD_").and_then(|rest| rest.split_once('=')))
        .map(|(name, value)| (format!("ETCD_{name}"), value.trim_matches('"').to_owned()))
        .collect();
    assert_eq!(said.len(), 4, "{added}");
    let mut variables: Vec<_> =
        said.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    variables.push(("ETCD_LISTEN_PEER_URLS", &url));
    let second = serve_at(Etcd35, &url_of(client_b), &variables);
    until_done(endpoint, &["member", "promote", &id]);
    let found = stdout(kv(endpoint).args(["member", "list", "--json"]));
    let found: serde_json::Value = serde_json::from_str(&found).unwrap();
    let members = found["members"].as_array().unwrap();
    let b = members.iter().find(|member| member["name"] == "b").unwrap();
    assert_eq!((&b["id"], &b["learner"]), (&id.clone().into(), &false.into()));
    let moved = until_done(endpoint, &["move-leader", &id, "--cluster"]);
    assert!(moved.trim_end().ends_with(&format!(" to {id}")), "{moved}");
    let status = stdout(kv(endpoint).args(["endpoint", "status", "--cluster", "--json"]));
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let leads = |one: &&serde_json::Value| one["is_leader"] == true;
    let leader = status.as_array().unwrap().iter().find(leads).unwrap();
    assert_eq!(leader["member"], id.as_str());
    let said = super::fails(kv(endpoint).args(["move-leader", &id]), 1);
    assert!(said.contains("no leader endpoint given"), "{said}");
    for verb in [&["endpoint", "health"][..], &["endpoint", "hashkv"], &["defrag"]] {
        let lines = stdout(kv(endpoint).args(verb).arg("--cluster"));
        assert_eq!(lines.lines().count(), 2, "{lines}");
    }
    stdout(kv(endpoint).args(["member", "update", &id, "--peer-urls", &url]));
    let back = members.iter().find(|member| member["name"] == "a").unwrap();
    let a = back["id"].as_str().unwrap();
    until_done(second.endpoint(), &["move-leader", a, "--cluster"]);
    until_done(endpoint, &["member", "remove", &id]);
    assert_eq!(stdout(kv(endpoint).args(["member", "list"])).lines().count(), 1);
}
