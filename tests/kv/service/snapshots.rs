//! Snapshots are portable: etcd's tools accept netpipe's, and netpipe accepts etcd's.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::checkout;
use crate::server::{Etcd34, Etcd35, Netpipe, ServerProgram, TestKvServer};

const PEER: &str = "http://127.0.0.1:1";
const CLUSTER: &str = "a=http://127.0.0.1:1";

/// Runs etcdctl, asserts success, and returns stdout.
fn etcdctl(program: ServerProgram, args: &[&str], stdin: &str) -> String {
    let mut child = program
        .etcdctl()
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{program:?} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Asks a server, as root once there are users.
fn ask(server: &TestKvServer, line: &str) -> String {
    let endpoint = format!("--endpoints={}", server.endpoint());
    let args: Vec<_> = [endpoint.as_str()].into_iter().chain(line.split(' ')).collect();
    etcdctl(Etcd35, &args, "")
}

fn json(server: &TestKvServer, line: &str) -> Value {
    serde_json::from_str(&ask(server, &format!("{line} -w json --user=root:secret"))).unwrap()
}

/// Writes a partly compacted history. Returns the compacted revision and a lease.
fn fill(server: &TestKvServer) -> (i64, String) {
    let granted = ask(server, "lease grant 1000");
    let lease = granted.split(' ').nth(1).unwrap().to_owned();
    let endpoint = format!("--endpoints={}", server.endpoint());
    // Enough for the tree to have branches of branches, and values that take several pages.
    for number in 0..9 {
        let puts = (0..100).map(|key| format!("put many/{key}/{number} {}\n", "v".repeat(600)));
        let large = format!("put large {}\n", "l".repeat(20_000));
        let text = format!("\n{}{large}\n\n", puts.collect::<String>());
        etcdctl(Etcd35, &[&endpoint, "txn"], &text);
    }
    for line in ["put a 1", "put a 2", "put gone 1", "put b 1", "del gone", "put c 1", "del b"] {
        ask(server, line);
    }
    ask(server, &format!("put leased x --lease={lease}"));
    ask(server, "put a 3");
    ask(server, "del c");
    let get = ask(server, "get a -w json");
    let get: Value = serde_json::from_str(&get).unwrap();
    let compacted = get["header"]["revision"].as_i64().unwrap();
    for line in ["put a 4", "put b 2", "del many/7/ --prefix", "put c 2", "put a 5", "del b"] {
        ask(server, line);
    }
    ask(server, &format!("compact {compacted} --physical"));
    for line in [
        "role add reader",
        "role grant-permission reader read many/ --prefix",
        "role grant-permission reader readwrite a",
        "user add alice:wonder",
        "user grant-role alice reader",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        ask(server, line);
    }
    (compacted, lease)
}

/// Reads everything that a server has.
fn told(server: &TestKvServer, compacted: i64, lease: &str) -> Vec<String> {
    let mut told = Vec::new();
    let last = json(server, "get a")["header"]["revision"].as_i64().unwrap();
    for revision in compacted..=last {
        let all = json(server, &format!("get a --from-key --rev={revision}"));
        told.push(format!("{revision} {}", all["kvs"]));
    }
    let lease = json(server, &format!("lease timetolive {lease} --keys"));
    told.push(format!("{} {}", lease["granted-ttl"], lease["keys"]));
    for line in ["role get reader", "user get alice", "user list", "role list"] {
        told.push(ask(server, &format!("{line} --user=root:secret")));
    }
    told.push(ask(server, "get many/1 --prefix --keys-only --user=alice:wonder"));
    told
}

fn restore(program: ServerProgram, file: &Path, data: &Path) {
    if program == Netpipe {
        let done = netpipe(file, data, &[]);
        assert!(done.status.success(), "{done:?}");
        return;
    }
    etcdctl(program, &words(file, data), "");
}

/// The arguments that restore a member's data directory from a snapshot.
fn words<'a>(file: &'a Path, data: &'a Path) -> [&'a str; 11] {
    let [file, data] = [file, data].map(|path| path.to_str().unwrap());
    let (cluster, own) = ("--initial-cluster", "--initial-advertise-peer-urls");
    ["snapshot", "restore", file, "--name", "a", cluster, CLUSTER, own, PEER, "--data-dir", data]
}

fn netpipe(file: &Path, data: &Path, more: &[&str]) -> Output {
    let mut command = Command::new(checkout::netpipe_binary());
    command.arg("kv").args(words(file, data)).args(more);
    command.output().unwrap()
}

/// Moves all data by a snapshot from a server of one program to one of another.
fn moves(from: ServerProgram, to: ServerProgram) {
    // Each call as a user hashes the password, so keep the cost low.
    let old = TestKvServer::start_with_options(from, ["--bcrypt-cost", "4"]);
    let (compacted, lease) = fill(&old);
    let data = TempDir::new().unwrap();
    let file = data.path().join("saved");
    let tool = if to == Netpipe { from } else { to };
    let endpoint = format!("--endpoints={}", old.endpoint());
    let name = file.to_str().unwrap();
    let save = [&endpoint, "--user=root:secret", "snapshot", "save", name];
    etcdctl(tool, &save, "");
    // This checks the order of the keys and that every page is used once.
    etcdctl(Etcd35, &["snapshot", "status", name], "");
    let before = told(&old, compacted, &lease);
    let new = TestKvServer::new_single_member(to);
    restore(to, &file, &new.data);
    let new = new.spawn_and_await_serving();
    let after = told(&new, compacted, &lease);
    let what = format!("{from:?} to {to:?}");
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before, after, "{what}");
    }
    assert_eq!(before.len(), after.len(), "{what}");
    // The restored data is usable: this deletion rewrites most pages of the tree.
    let root = "--user=root:secret";
    ask(&new, &format!("del many/ --prefix {root}"));
    let put = json(&new, "put a 6")["header"]["revision"].as_i64().unwrap();
    ask(&new, &format!("compact {put} --physical {root}"));
    ask(&new, &format!("lease revoke {lease} {root}"));
    let left = json(&new, "get a --from-key --keys-only");
    assert_eq!(left["count"], 3, "{what}: {left}");
}

#[test]
fn etcd_restores_netpipes_snapshots() {
    moves(Netpipe, Etcd35);
    moves(Netpipe, Etcd34);
}

#[test]
fn netpipe_restores_etcds_snapshots() {
    moves(Etcd35, Netpipe);
    moves(Etcd34, Netpipe);
}

#[test]
fn database_without_a_hash_is_restored_only_with_skip_hash_check() {
    let server = TestKvServer::start(Netpipe);
    ask(&server, "put a 1");
    let data = TempDir::new().unwrap();
    let file = data.path().join("saved");
    let endpoint = format!("--endpoints={}", server.endpoint());
    let save = [&endpoint, "snapshot", "save", file.to_str().unwrap()];
    etcdctl(Etcd34, &save, "");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes.truncate(bytes.len() - 32);
    std::fs::write(&file, bytes).unwrap();
    let into = data.path().join("data");
    let refused = netpipe(&file, &into, &[]);
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(said.contains("has no checksum") && said.contains("--skip-hash-check"), "{said}");
    let taken = netpipe(&file, &into, &["--skip-hash-check"]);
    assert!(taken.status.success(), "{taken:?}");
    std::fs::write(&file, b"npsnap, or anything else").unwrap();
    assert_eq!(netpipe(&file, &data.path().join("other"), &[]).status.code(), Some(1));
}
