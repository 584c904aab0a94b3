//! The requests of `table.txt` get the same responses from netpipe and etcd, by gRPC and by the
//! JSON gateway.

use serde_json::{Value, json};

use super::call::{GrpcClient, encode_byte_fields, normalize_response};
use super::plain::send_http_request;
use crate::answers::{Exchange, assert_same_as_etcd};
use crate::server::{Etcd34, Etcd35, Netpipe, ServerProgram, TestKvServer};

struct Line {
    text: &'static str,
    /// Skipped for etcd 3.4.
    newer: bool,
    path: &'static str,
    body: &'static str,
}

fn table() -> impl Iterator<Item = Line> {
    let lines = include_str!("table.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|text| {
        let newer = text.starts_with("3.5 ");
        let line = text.trim_start_matches("3.5 ");
        let (path, body) = line.split_once(' ').unwrap();
        Line { text, newer, path, body }
    })
}

/// The call that a path of the gateway stands for.
fn call_of(path: &str) -> Option<String> {
    let (service, name) = path.split_once('/')?;
    let (package, service) = match service {
        "kv" if path.starts_with("kv/lease/") => return call_of(&path[3..]),
        "kv" => ("etcdserverpb", "KV"),
        "lease" => ("etcdserverpb", "Lease"),
        "cluster" => ("etcdserverpb", "Cluster"),
        "maintenance" => ("etcdserverpb", "Maintenance"),
        "auth" => ("etcdserverpb", "Auth"),
        "lock" => ("v3lockpb", "Lock"),
        "election" => ("v3electionpb", "Election"),
        _ => return None,
    };
    let name = match (service, name) {
        ("KV", "range") => "Range",
        ("KV", "put") => "Put",
        ("KV", "deleterange") => "DeleteRange",
        ("KV", "txn") => "Txn",
        ("KV", "compaction") => "Compact",
        ("Lease", "grant") => "LeaseGrant",
        ("Lease", "revoke") => "LeaseRevoke",
        ("Lease", "keepalive") => "LeaseKeepAlive",
        ("Lease", "timetolive") => "LeaseTimeToLive",
        ("Lease", "leases") => "LeaseLeases",
        ("Cluster", "member/list") => "MemberList",
        ("Cluster", "member/add") => "MemberAdd",
        ("Cluster", "member/remove") => "MemberRemove",
        ("Cluster", "member/update") => "MemberUpdate",
        ("Cluster", "member/promote") => "MemberPromote",
        ("Maintenance", "transfer-leadership") => "MoveLeader",
        ("Maintenance", "hashkv") => "HashKV",
        ("Maintenance", "alarm") => "Alarm",
        ("Maintenance", "status") => "Status",
        ("Maintenance", "hash") => "Hash",
        ("Maintenance", "defragment") => "Defragment",
        ("Maintenance", "downgrade") => "Downgrade",
        ("Auth", "status") => "AuthStatus",
        ("Auth", "enable") => "AuthEnable",
        ("Auth", "disable") => "AuthDisable",
        ("Auth", "authenticate") => "Authenticate",
        ("Auth", "user/list") => "UserList",
        ("Auth", "user/get") => "UserGet",
        ("Auth", "user/add") => "UserAdd",
        ("Auth", "role/list") => "RoleList",
        ("Auth", "role/get") => "RoleGet",
        ("Lock", "lock") => "Lock",
        ("Lock", "unlock") => "Unlock",
        ("Election", "campaign") => "Campaign",
        ("Election", "proclaim") => "Proclaim",
        ("Election", "leader") => "Leader",
        ("Election", "resign") => "Resign",
        _ => return None,
    };
    Some(format!("{package}.{service}/{name}"))
}

/// Sends all requests by gRPC.
fn by_grpc(server: &TestKvServer, newer: bool) -> Vec<(&'static str, Vec<Value>)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        let caller = GrpcClient::connect(server.endpoint()).await;
        let mut answers = Vec::new();
        for line in table().filter(|line| newer || !line.newer) {
            let (Some(call), Ok(message)) = (call_of(line.path), serde_json::from_str(line.body))
            else {
                continue;
            };
            if let Some(answer) = caller.call(&call, &[message]).await {
                answers.push((line.text, answer));
            }
        }
        answers
    })
}

/// Sends all requests through the gateway. Each result has the status, and the response's lines.
fn by_gateway(server: &TestKvServer, newer: bool) -> Vec<(&'static str, Vec<Value>)> {
    let lines = table().filter(|line| newer || !line.newer);
    let answers = lines.map(|line| {
        let body =
            serde_json::from_str(line.body).map(|message| encode_byte_fields(&message).to_string());
        let body = body.unwrap_or_else(|_| line.body.to_owned());
        let answer =
            send_http_request(server.endpoint(), "POST", &format!("/v3/{}", line.path), &body);
        let mut found = Vec::new();
        for text in answer.body.lines() {
            let value: Value =
                serde_json::from_str(text).unwrap_or_else(|_| json!({"code": 5, "message": text}));
            found.push(normalize_response(worded(value)));
        }
        // Before version 2 of the gateway a failed precondition had a status of its own.
        let status = if answer.status == 412 { 400 } else { answer.status };
        found.push(json!(status));
        (line.text, found)
    });
    answers.collect()
}

/// Normalises an error: version 1 of the gateway repeats the text, and JSON errors depend on the
/// library.
fn worded(mut answer: Value) -> Value {
    if let Some(fields) = answer.as_object_mut()
        && fields.contains_key("code")
    {
        fields.remove("error");
        let library = ["proto:", "json:", "line 1 column", "invalid", "illegal", "unknown value"];
        let text = fields.get("message").and_then(Value::as_str).unwrap_or_default();
        if library.iter().any(|word| text.contains(word)) && !text.starts_with("etcdserver:") {
            fields.insert("message".into(), "what is wrong with the JSON".into());
        }
    }
    answer
}

/// Replaces a lease's remaining TTL by whether it is nearly the granted one.
fn timeless(mut answer: Value) -> Value {
    let number = |name: &str| answer[name].as_str()?.parse::<i64>().ok();
    if let (Some(left), Some(granted)) = (number("TTL"), number("grantedTTL"))
        && (granted - 20..=granted).contains(&left)
    {
        answer["TTL"] = "nearly all".into();
    }
    answer
}

/// Converts a table line and its responses to a transcript entry.
fn answer((line, answer): (&'static str, Vec<Value>)) -> Exchange {
    let lines = answer.into_iter().map(|line| timeless(line).to_string());
    let lines: Vec<_> = lines.collect();
    (line.to_owned(), lines.join("\n"))
}

fn compare(
    etcd: ServerProgram,
    way: &str,
    ask: impl Fn(&TestKvServer, bool) -> Vec<(&'static str, Vec<Value>)>,
) {
    let newer = etcd != Etcd34;
    let asked = |program| {
        let answers = ask(&TestKvServer::start(program), newer).into_iter();
        answers.map(answer).collect()
    };
    let version = if newer { "3.5" } else { "3.4" };
    let name = format!("{way}-{version}");
    assert_same_as_etcd(&name, 150, || asked(etcd), || asked(Netpipe));
}

#[test]
fn calls_are_answered_as_by_etcd_3_5() {
    compare(Etcd35, "grpc", by_grpc);
}

#[test]
fn calls_are_answered_as_by_etcd_3_4() {
    compare(Etcd34, "grpc", by_grpc);
}

#[test]
fn the_gateway_answers_as_that_of_etcd_3_5() {
    compare(Etcd35, "gateway", by_gateway);
}

#[test]
fn the_gateway_answers_as_that_of_etcd_3_4() {
    compare(Etcd34, "gateway", by_gateway);
}
