//! Data that members of released builds stored is read completely. Each folder of `tests/released`
//! has a member's data directory, its snapshot, and the output of that commit's build for both.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::checkout;
use crate::support::Cluster;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");

fn said(commit: &str, file: &str) -> String {
    std::fs::read_to_string(Path::new(FOLDER).join(commit).join(file)).unwrap()
}

fn sh(line: &str) {
    let done = Command::new("sh").args(["-c", line]).status().unwrap();
    assert!(done.success(), "{line}");
}

/// Asserts that a cluster's only member has the keys and users that `commit` reported.
fn assert_whole(cluster: &Cluster, commit: &str) {
    let ask = |words: &[&str]| {
        let url = &cluster.members[0].client;
        let mut netpipe = Command::new(checkout::netpipe_binary());
        let run = netpipe.args(["kv", "--endpoints", url]).args(words);
        let run = run.output().unwrap();
        assert!(run.status.success(), "{words:?}: {run:?}");
        String::from_utf8(run.stdout).unwrap()
    };
    let pairs = |text: &str| serde_json::from_str::<Value>(text).unwrap()["kvs"].clone();
    let now = ask(&["get", "--prefix", "", "-w", "json"]);
    assert_eq!(pairs(&now), pairs(&said(commit, "member-kv.json")));
    assert_eq!(ask(&["user", "list"]), said(commit, "member-users.txt"));
}

async fn data_opens(commit: &str) {
    let mut cluster = Cluster::new(1);
    let data = cluster.path("data");
    std::fs::create_dir(&data).unwrap();
    sh(&format!("tar -xJf {FOLDER}/{commit}/member.tar.xz -C {}", data.display()));
    cluster.members[0].name = "m1".into();
    cluster.members[0].data = data.join("m1");
    cluster.start_all();
    cluster.wait_ready().await;
    assert_whole(&cluster, commit);
    cluster.members[0].put("after", "v").await.unwrap();
}

async fn snapshot_is_restored(commit: &str) {
    let mut cluster = Cluster::new(1);
    let file = cluster.path("snapshot.db");
    sh(&format!("xz -dc {FOLDER}/{commit}/snapshot.db.xz > {}", file.display()));
    let member = &cluster.members[0];
    let run = Command::new(checkout::netpipe_binary())
        .args(["kv", "snapshot", "restore"])
        .arg(&file)
        .args(["--name", &member.name, "--initial-cluster", &cluster.initial_cluster_arg()])
        .args(["--initial-advertise-peer-urls", &member.peer, "--data-dir"])
        .arg(&member.data)
        .output()
        .unwrap();
    assert!(run.status.success(), "{run:?}");
    cluster.start_all();
    cluster.wait_ready().await;
    assert_whole(&cluster, commit);
}

#[tokio::test]
async fn data_directory_of_3004e55_opens() {
    data_opens("3004e55").await;
}

#[tokio::test]
async fn snapshot_of_3004e55_is_restored() {
    snapshot_is_restored("3004e55").await;
}

#[tokio::test]
async fn data_directory_of_47bf2135_opens() {
    data_opens("47bf2135").await;
}

#[tokio::test]
async fn snapshot_of_47bf2135_is_restored() {
    snapshot_is_restored("47bf2135").await;
}

#[tokio::test]
async fn data_directory_of_da17702c_opens() {
    data_opens("da17702c").await;
}

#[tokio::test]
async fn snapshot_of_da17702c_is_restored() {
    snapshot_is_restored("da17702c").await;
}

#[tokio::test]
async fn data_directory_of_0012020a_opens() {
    data_opens("0012020a").await;
}

#[tokio::test]
async fn snapshot_of_0012020a_is_restored() {
    snapshot_is_restored("0012020a").await;
}

#[tokio::test]
async fn data_directory_of_0ed9fc3d_opens() {
    data_opens("0ed9fc3d").await;
}

#[tokio::test]
async fn snapshot_of_0ed9fc3d_is_restored() {
    snapshot_is_restored("0ed9fc3d").await;
}

#[tokio::test]
async fn data_directory_of_0a6f5ee0_opens() {
    data_opens("0a6f5ee0").await;
}

#[tokio::test]
async fn snapshot_of_0a6f5ee0_is_restored() {
    snapshot_is_restored("0a6f5ee0").await;
}

#[tokio::test]
async fn data_directory_of_cace0272_opens() {
    data_opens("cace0272").await;
}

#[tokio::test]
async fn snapshot_of_cace0272_is_restored() {
    snapshot_is_restored("cace0272").await;
}

#[tokio::test]
async fn data_directory_of_a314548d_opens() {
    data_opens("a314548d").await;
}

#[tokio::test]
async fn snapshot_of_a314548d_is_restored() {
    snapshot_is_restored("a314548d").await;
}
