//! `netpipe kv` and etcdctl, each on its own etcd, print the same and leave the same data. So does
//! etcdctl on netpipe's server.

use super::pair::{for_each_server_pair, mask_durations};
use super::{RELEASES, kv, run, serve};
use crate::server::{Etcd35, NetpipeAsEtcd};

#[test]
fn key_commands_match_etcdctl() {
    for_each_server_pair("keys", |pair| {
        pair.assert_same_in_all_formats(&[
            "put foo bar",
            "put foo bar2 --prev-kv",
            "get foo",
            "get none",
        ]);
        pair.assert_same(&["put a/1 3", "put a/2 2", "put a/3 1", "put b ''", "put a/1 4"]);
        pair.assert_same_with_stdin("put stdin", "from\nstdin\n");
        pair.assert_same_with_stdin("put nothing", "");
        pair.assert_same(&[
            "put -- -key -value",
            "get -- -key",
            "get a/ --prefix",
            "get '' --prefix --keys-only",
            "get a/2 --from-key --limit 2",
            "get a/1 a/3",
            "get a/1 a/3 --rev 8",
            "get a/1 a/3 --prefix",
            "get a/ --prefix --from-key",
            "get a/ --prefix --print-value-only",
            "get a/ --prefix --sort-by value",
            "get a/ --prefix --sort-by version --order descend",
            "get a/ --prefix --sort-by CREATE --order DESCEND --limit 1",
            "get a/ --prefix --sort-by MODIFY --order ASCEND",
            "get a/ --prefix --sort-by size",
            "get a/ --prefix --order up",
            "get foo --consistency s",
            "get foo --consistency x",
            "get foo --rev 1000",
            "get ''",
            "get",
            "--hex get foo",
            "put foo --ignore-value",
            "put foo v --ignore-value",
            "put nokey --ignore-value",
            "put foo v --ignore-lease",
            "put foo v --lease 1",
            "put foo v --lease x",
            "del none",
            "del b -w json",
            "del foo --prev-kv -w fields",
            "del a/1 --prev-kv",
            "del a/ --prefix --prev-kv",
            "del '' --prefix -w json",
            "del ''",
            "del",
        ]);
        pair.assert_same(&[
            "compact 5",
            "compact 5",
            "compact 1000",
            "get foo --rev 3",
            "get foo --rev 5",
        ]);
        pair.assert_same(&["compaction 6 --physical", "compact x"]);
    });
}

#[test]
fn txn_command_matches_etcdctl() {
    for_each_server_pair("transactions", |pair| {
        let compared = "val(\"k\") = \"v\"\nmod(\"k\") > \"0\"\nc(\"k\") < \"9\"\nver(\"k\") != \"7\"\n\n\
                        put k \"w \\\"\\x21\"\nget k\nget k --keys-only\nput 'l m' n --prev-kv\n\
                        del k --prev-kv\n\nput no no\n\n";
        let missing = "create(\"new\") = \"0\"\n\nput new `1\nget '' --prefix\n\ndel new\n\n";
        let failing = "val(\"none\") != \"x\"\n\nput no no\n\nget new\ndel n --prefix\n\n";
        for form in ["simple", "json", "fields"] {
            pair.assert_same(&["put k v"]);
            for text in [missing, failing, missing] {
                pair.assert_same_with_stdin(&format!("txn -w {form}"), text);
            }
            let twice = compared.replace("put 'l m' n --prev-kv\ndel k --prev-kv\n", "");
            pair.assert_same_with_stdin(&format!("txn -w {form}"), &twice);
            pair.assert_same_with_stdin(&format!("txn -w {form}"), compared);
        }
        for wrong in [
            "mod(\"k\") ~ \"1\"\n\n\n\n",
            "size(\"k\") = \"1\"\n\n\n\n",
            "mod(\"k\") = \"x\"\n\n\n\n",
            "mod(k) = \"1\"\n\n\n\n",
            "\nput k\n\n\n",
            "\nsteal k\n\n\n",
            "\nput k 1\nput k 2\n\n\n",
            "\nput k 1 --lease 77\n\n\n",
        ] {
            // etcdctl crashes on operators that it does not know.
            pair.assert_both_fail("txn", wrong);
        }
        pair.assert_same_with_stdin("txn -i", "\n\nget k\n\n");
    });
}

#[test]
fn lease_commands_match_etcdctl() {
    for_each_server_pair("leases", |pair| {
        pair.assert_same(&["lease grant 100", "put k v --lease LEASE", "put l w"]);
        pair.assert_same(&["get k -w json", "get k -w fields", "lease timetolive LEASE"]);
        pair.assert_same_in_all_formats(&[
            "lease timetolive LEASE --keys",
            "lease timetolive 1234",
            "lease list",
            "lease keep-alive LEASE --once",
        ]);
        pair.assert_same(&["put k 2 --ignore-lease --prev-kv", "put l 2"]);
        pair.assert_same(&["lease timetolive LEASE --keys", "lease timetolive x"]);
        pair.assert_same(&["lease keep-alive 1234 --once", "lease keep-alive 1234"]);
        pair.assert_same(&[
            "lease revoke LEASE",
            "lease revoke LEASE",
            "lease list",
            "get '' --prefix",
        ]);
        pair.assert_same(&["lease grant x", "lease revoke", "lease grant 99999999999"]);
    });
}

#[test]
fn maintenance_commands_match_etcdctl() {
    for_each_server_pair("upkeep", |pair| {
        pair.assert_same(&["put a 1", "put a 2", "put b 3", "del b", "compact 2"]);
        pair.assert_same_in_all_formats(&["member list", "endpoint health"]);
        pair.assert_same(&["member list -w table", "alarm list", "alarm list -w json"]);
        // The hash does not depend on times, so equal servers have equal hashes.
        if pair.is_same_server_kind() {
            pair.assert_same_in_all_formats(&["endpoint hashkv", "endpoint hashkv --rev 4"]);
        }
        for form in ["simple", "table", "fields", "json"] {
            pair.assert_same_on_one_server(&["endpoint", "status", "-w", form]);
        }
        pair.assert_same(&["alarm disarm", "defrag", "move-leader 1", "move-leader x"]);
        pair.assert_same(&[
            "member add",
            "member add b",
            "member remove 1",
            "member remove x",
            "member promote 1",
            "member update 1 --peer-urls http://127.0.0.1:9",
            "member update 1",
            "member add b --peer-urls http://127.0.0.1:9 --learner",
            "member list",
            "member list -w fields",
            "member list -w table",
            "member add b --peer-urls http://127.0.0.1:9",
        ]);
    });
}

#[test]
fn snapshot_commands_match_etcdctl() {
    for version in RELEASES {
        let etcd = serve(version);
        for (number, value) in ["x", "y", "z"].into_iter().enumerate() {
            // Enough for the tree to have branches, and a value for pages to overflow.
            let lines = (0..60).map(|key| format!("put key/{number}/{key:04} {value}\n"));
            let large = format!("put large {}\n", "l".repeat(20_000));
            let text = format!("\n{}{large}\n\n", lines.collect::<String>());
            let done = run(kv(etcd.endpoint()).arg("txn"), &text);
            assert!(done.status.success(), "{done:?}");
        }
        let file = etcd.directory().join("saved.db");
        let name = file.to_str().unwrap();
        let saved = super::stdout(kv(etcd.endpoint()).args(["snapshot", "save", name]));
        assert_eq!(saved, format!("Snapshot saved at {name}\n"));
        for form in ["simple", "json", "fields", "table"] {
            let args = ["snapshot", "status", name, "-w", form];
            let theirs = super::stdout(etcd.etcdctl().args(args));
            // etcdctl 3.5 first prints that another program replaces this command.
            let theirs = theirs.split("instead.\n\n").last().unwrap();
            let ours = super::stdout(super::netpipe().args(args));
            let [theirs, ours] = [theirs, &ours].map(|text| {
                let lines = text.lines().map(mask_durations);
                lines.filter(|line| !line.starts_with(['+', '┌', '├', '└'])).collect::<Vec<_>>()
            });
            assert_eq!(ours, theirs, "{version:?}: {form}");
        }
        // What etcdctl restores is what was saved.
        let restored = etcd.directory().join("restored");
        let mut restore = etcd.etcdctl();
        restore.args(["snapshot", "restore", name, "--data-dir"]).arg(restored);
        super::stdout(&mut restore);
        // A single flipped bit is detected.
        let mut bytes = std::fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        let said = super::fails(super::netpipe().args(["snapshot", "status", name]), 1);
        assert!(said.contains("its checksum is wrong"), "{said}");
        bytes.truncate(middle);
        std::fs::write(&file, &bytes).unwrap();
        super::fails(super::netpipe().args(["snapshot", "status", name]), 1);
    }
}

#[test]
fn user_and_role_commands_match_etcdctl() {
    for_each_server_pair("users_and_roles", |pair| {
        pair.assert_same_in_all_formats(&["role list", "role get none"]);
        pair.assert_same(&[
            "role add r",
            "role add r",
            "role add s -w json",
            "role add t -w fields",
        ]);
        pair.assert_same(&[
            "role grant-permission r readwrite foo --prefix",
            "role grant-permission r read bar",
            "role grant-permission r WRITE a b",
            "role grant-permission r read z --from-key",
            "role grant-permission s readwrite '' --prefix -w json",
            "role grant-permission r eat foo",
            "role grant-permission r read",
            "role grant-permission r read a b --prefix",
            "role grant-permission none read a",
            "role revoke-permission r bar",
            "role revoke-permission r bar",
            "role revoke-permission r z --from-key",
        ]);
        pair.assert_same_in_all_formats(&["role get r", "role get s", "role list"]);
        pair.assert_same(&["user add u:pw", "user add u:pw", "user add :pw", "user add root:root"]);
        pair.assert_same(&["user add v --no-password", "user add w --new-user-password x -w json"]);
        pair.assert_same_with_stdin("user add x --interactive=false", "secret\n");
        pair.assert_same_with_stdin("user passwd u --interactive=false", "new\n");
        pair.assert_same(&["user grant-role u r", "user grant-role u s", "user grant-role u none"]);
        pair.assert_same(&[
            "user get u",
            "user get u --detail",
            "user get u -w json",
            "user list -w json",
        ]);
        pair.assert_same(&[
            "user revoke-role u s",
            "user revoke-role u s",
            "user delete v",
            "user delete v",
        ]);
        pair.assert_same(&["role delete t", "role delete t", "user get root"]);
        if pair.version == Etcd35 {
            pair.assert_same(&["auth status", "auth status -w json"]);
        }
        pair.assert_same(&[
            "auth enable",
            "get foo",
            "--user u:new put foo 1",
            "--user u:pw get foo",
        ]);
        pair.assert_same(&[
            "--user u:new get foo",
            "--user u:new get secret",
            "--user u:new user list",
        ]);
        pair.assert_same(&["--user u --password new get foo", "--user root:root role get r"]);
        pair.assert_same(&["--user root:root endpoint health", "--user u:new endpoint health"]);
        pair.assert_same(&["--user root:root auth disable", "get foo"]);
    });
}

#[test]
fn the_newest_snapshots_are_kept_and_nothing_else_is_removed() {
    let etcd = serve(Etcd35);
    let directory = tempfile::tempdir().unwrap();
    let own = directory.path().join("revision-2-before-upgrade.db");
    std::fs::write(&own, "").unwrap();
    for value in ["1", "2", "3"] {
        super::stdout(kv(etcd.endpoint()).args(["put", "a", value]));
        let mut save = kv(etcd.endpoint());
        super::stdout(save.args(["snapshot", "save", "--keep", "2"]).arg(directory.path()));
    }
    let all = std::fs::read_dir(directory.path()).unwrap();
    let names = all.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.map(|name| name[..11].to_owned()).collect();
    names.sort_unstable();
    assert_eq!(names, ["revision-2-", "revision-3-", "revision-4-"]);
    assert!(own.exists());
}

#[test]
fn the_backup_units_command_saves_a_snapshot() {
    let etcd = serve(NetpipeAsEtcd);
    let unit = include_str!("../../../crates/host/src/setup/netpipe-backup.service");
    let (_, line) = unit.split_once("ExecStart=/usr/bin/netpipe kv ").unwrap();
    let (words, _) = line.split_once(" /var/backups/netpipe").unwrap();
    let directory = etcd.directory().join("not there yet");
    super::stdout(kv(etcd.endpoint()).args(words.split(' ')).arg(&directory));
    let saved = std::fs::read_dir(directory).unwrap().next().unwrap();
    let mut status = super::netpipe();
    super::stdout(status.args(["snapshot", "status"]).arg(saved.unwrap().path()));
}
