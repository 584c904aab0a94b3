//! `netpipe kv` on a host's embedded store, without a server.

use std::process::Command;

use tempfile::TempDir;

use super::{fails, kv, on, run, serve, words};
use crate::checkout;
use crate::server::Etcd35;

/// What a command printed, and whether it succeeded.
fn outcome(command: &mut Command, stdin: &str) -> (bool, String) {
    let output = run(command, stdin);
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_hosts_own_store_answers_as_a_server_does() {
    let etcd = serve(Etcd35);
    let host = TempDir::new().unwrap();
    // The first write, here by `netpipe ip reserve`, creates the store.
    let mut made = Command::new(checkout::netpipe_binary());
    made.args(["ip", "reserve", "n", "10.0.0.1", "--state-dir"]).arg(host.path());
    assert!(run(&mut made, "").status.success());
    let made = run(on(host.path()).args(["del", "", "--prefix"]), "");
    assert!(made.status.success(), "{made:?}");
    let transaction = "create(\"c\") = \"0\"\n\nput c 1\nget '' --prefix\ndel a --prev-kv\n\n\n";
    for (line, stdin) in [
        ("put a 1", ""),
        ("put a 2 --prev-kv", ""),
        ("put b", "from stdin"),
        ("get a", ""),
        ("get '' --prefix --order descend --keys-only", ""),
        ("get '' --prefix --count-only", ""),
        ("txn", transaction),
        ("txn", transaction),
        ("del b --prev-kv", ""),
        ("put nokey --ignore-value", ""),
        ("get a --rev 10000", ""),
        ("lease timetolive 77", ""),
        ("lease list", ""),
        ("lease revoke 77", ""),
        ("lease keep-alive 77 --once", ""),
        ("compact 100000", ""),
    ] {
        let local = outcome(on(host.path()).args(words(line)), stdin);
        let remote = outcome(kv(etcd.endpoint()).args(words(line)), stdin);
        assert_eq!(local, remote, "{line}");
    }
    let granted = super::stdout(on(host.path()).args(["lease", "grant", "50"]));
    let lease = granted.split(' ').nth(1).unwrap();
    super::stdout(on(host.path()).args(["put", "d", "1", "--lease", lease]));
    let left = super::stdout(on(host.path()).args(["lease", "timetolive", lease, "--keys"]));
    assert!(left.ends_with("attached keys([d])\n"), "{left}");
    let leased = format!("lease(\"d\") = \"{lease}\"\n\nget d\n\n\n");
    let (_, done) = outcome(on(host.path()).arg("txn"), &leased);
    assert_eq!(done, "SUCCESS\n\nd\n1\n");
    super::stdout(on(host.path()).args(["lease", "keep-alive", lease, "--once"]));
    super::stdout(on(host.path()).args(["lease", "revoke", lease]));
    assert_eq!(super::stdout(on(host.path()).args(["get", "d"])), "");
    let found = super::stdout(on(host.path()).args(["get", "c", "--json"]));
    let found: serde_json::Value = serde_json::from_str(&found).unwrap();
    let revision = found["revision"].as_i64().unwrap();
    assert_eq!(found["kvs"][0]["value"], "1");
    super::stdout(on(host.path()).args(["compact", &revision.to_string()]));
    fails(on(host.path()).args(["get", "c", "--rev", "2"]), 1);
}

#[test]
fn server_only_commands_are_refused_and_reading_creates_no_store() {
    let host = TempDir::new().unwrap();
    let state = host.path().join("state");
    // Without an embedded store, commands go to this host's server. --help contacts nothing.
    super::stdout(on(&state).args(["get", "--help"]));
    assert!(!state.exists());
    std::fs::create_dir(&state).unwrap();
    std::fs::write(state.join("kv.redb"), "").unwrap();
    for line in ["member list", "watch a", "lock l", "elect e v", "lease keep-alive 7"] {
        let said = fails(on(&state).args(words(line)), 2);
        assert!(said.contains("needs a server"), "{line}: {said}");
        assert!(said.contains("--endpoints"), "{line}: {said}");
    }
}

/// Runs a script with the program as `$0` and a state directory as `$1`, where it may mount.
fn script(state: &std::path::Path, script: &str) -> String {
    let mut command = Command::new("env");
    command.args(checkout::unshare_mounts_prefix()).args(["sh", "-ec", script]);
    command.arg(checkout::netpipe_binary()).arg(state);
    super::stdout(command.env("NETPIPE_STATE_DIR", state))
}

#[test]
fn store_on_a_read_only_mount_can_be_read() {
    let host = TempDir::new().unwrap();
    let said = script(
        host.path(),
        "\"$0\" ip reserve n 10.0.0.1 >&2; \"$0\" kv put a 1
         mount --bind \"$1\" \"$1\"; mount -o remount,bind,ro \"$1\"
         \"$0\" kv get a; \"$0\" list --json; \"$0\" kv put a 2 || \"$0\" kv get a",
    );
    assert!(said.starts_with("OK\na\n1\n") && said.ends_with("a\n1\n"), "{said}");
}

#[test]
fn store_on_a_full_disk_is_readable_and_writes_report_the_cause() {
    // With 700 KiB, a fold succeeds and redb cannot close its part of the file.
    for size in ["256k", "700k"] {
        let host = TempDir::new().unwrap();
        let lines = "mount -t tmpfs -o size=SIZE none \"$1\"
             \"$0\" ip reserve n 10.0.0.1 >&2; \"$0\" kv put a 1
             value=$(head -c 9000 /dev/zero | tr '\\0' v); n=0
             while said=$(\"$0\" kv put b$n $value 2>&1); do n=$((n + 1)); done
             echo \"$said\"; \"$0\" kv get a";
        let said = script(host.path(), &lines.replace("SIZE", size));
        assert!(said.contains("the disk is full"), "{size}: {said}");
        assert!(said.ends_with("\na\n1\n"), "{size}: {said}");
    }
}

#[test]
fn invalid_arguments_are_refused_before_connecting() {
    for line in [
        "get",
        "get a b --prefix",
        "get a --keys-only --count-only",
        "get a --min-mod-rev 3 --max-mod-rev 2",
        "get a --endpoints http://",
        "get a --endpoints ftp://x",
        "get a --cert x.pem --endpoints https://127.0.0.1:1",
        "get a --password x",
        "get a --command-timeout soon",
        "get a -w yaml",
        "put a b --ignore-value",
        "elect e",
        "elect e v --listen",
        "watch",
        "watch a b --prefix",
        "member remove nine",
        "lock",
    ] {
        fails(kv("127.0.0.1:1").args(words(line)), 2);
    }
    let prefixed = "get a --kv http://127.0.0.1:1 --kv-prefix /lab";
    let said = fails(super::netpipe().args(words(prefixed)), 2);
    assert!(said.contains("--kv-prefix ''"), "{said}");
    let long = "v".repeat((16 << 20) + 1);
    let put = super::run(kv("127.0.0.1:1").args(["put", "a"]), &long);
    assert_eq!(put.status.code(), Some(2), "it is cut off: {put:?}");
}

#[test]
fn empty_data_dir_value_is_refused() {
    let host = TempDir::new().unwrap();
    let serve = || {
        let mut command = on(host.path());
        let listen = "--listen-client http://127.0.0.1:0 --listen-peer http://127.0.0.1:0";
        command.arg("serve").args(listen.split(' '));
        command
    };
    let by_flag = fails(serve().args(["--data-dir", ""]), 2);
    let by_variable = fails(serve().env("ETCD_DATA_DIR", ""), 2);
    for said in [by_flag, by_variable] {
        assert!(said.contains("--data-dir is empty"), "{said}");
    }
    assert_eq!(std::fs::read_dir(host.path()).unwrap().count(), 0);
}
