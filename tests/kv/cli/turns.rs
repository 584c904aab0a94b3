//! Coordination commands (queues, barriers and services) on three members, of which one dies meanwhile.

use std::process::Command;
use std::thread;

use super::{Running, run, stdout};
use crate::checkout;
use crate::etcd::cluster::Cluster;
use crate::server::ServerProgram;

/// `netpipe kv` with a timeout that outlasts an election on a busy machine.
pub(super) fn kv_with_long_timeout(urls: &str) -> Command {
    let mut command = super::kv(urls);
    command.env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    command
}

/// Runs `test` concurrently on a three-member cluster of each kind.
pub(super) fn for_each_cluster_kind(test: impl Fn(Cluster) + Sync) {
    thread::scope(|scope| {
        for release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
            let test = &test;
            scope.spawn(move || test(Cluster::start(*release, 3)));
        }
    });
}

/// Writes a key with retries, because etcd refuses requests that arrive just as its leader dies.
fn put(urls: &str, key: &str, value: &str) {
    while !run(kv_with_long_timeout(urls).args(["put", key, value]), "").status.success() {}
}

#[test]
fn election_and_watch_command_survive_the_loss_of_a_member() {
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let start = |args: &[&str]| Running::start(kv_with_long_timeout(&urls).args(args));
        let echo = ["--", "sh", "-c", "echo ran for $ETCD_WATCH_KEY"];
        let mut watch = start(&[&["watch", "w/", "--prefix", "--rev", "1"][..], &echo].concat());
        let mut first = start(&["elect", "office", "one"]);
        assert_eq!(first.lines(2)[1], "one");
        let mut second = start(&["elect", "office", "two"]);
        while stdout(kv_with_long_timeout(&urls).args([
            "get",
            "office/",
            "--prefix",
            "--count-only",
        ])) != "2\n"
        {}
        put(&urls, "w/before", "v");
        cluster.members[0].kill();
        put(&urls, "w/after", "v");
        let told = std::iter::repeat_with(|| watch.lines(1).remove(0));
        let before = told.take_while(|line| line != r#"ran for "w/after""#);
        let before: Vec<_> = before.collect();
        assert!(before.contains(&r#"ran for "w/before""#.to_owned()), "{before:?}");
        first.signal("TERM");
        assert_eq!(second.lines(2)[1], "two");
    });
}

#[test]
fn each_value_of_a_queue_is_taken_once() {
    const VALUES: usize = 12;
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let take = || {
            let mut taken = Vec::new();
            loop {
                match stdout(kv_with_long_timeout(&urls).args(["queue", "pop", "jobs"])).trim_end()
                {
                    "end" => return taken,
                    value => taken.push(value.parse::<usize>().unwrap()),
                }
            }
        };
        let push = |value: &str| {
            stdout(kv_with_long_timeout(&urls).args(["queue", "push", "jobs", value]));
        };
        let mut taken = thread::scope(|scope| {
            let takers = [scope.spawn(take), scope.spawn(take)];
            for value in 0..VALUES {
                push(&value.to_string());
                if value == VALUES / 2 {
                    cluster.members[0].kill();
                }
            }
            (0..2).for_each(|_| push("end"));
            takers.map(|taker| taker.join().unwrap())
        });
        for one in &taken {
            assert!(one.is_sorted(), "first in, first out: {one:?}");
        }
        let [first, second] = &mut taken;
        first.append(second);
        first.sort_unstable();
        assert_eq!(*first, (0..VALUES).collect::<Vec<_>>());
    });
}

#[test]
fn a_queue_waits_for_its_conditions() {
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let queue = |args: &[&str]| run(kv_with_long_timeout(&urls).arg("queue").args(args), "");
        assert_eq!(queue(&["pop", "q", "--no-wait"]).status.code(), Some(4));
        let pop = ["queue", "pop", "q", "--when-size", "2", "--when-key", "go"];
        let mut waiting = Running::start(kv_with_long_timeout(&urls).args(pop));
        for value in ["one", "two", "three"] {
            stdout(kv_with_long_timeout(&urls).args(["queue", "push", "q", value]));
        }
        stdout(kv_with_long_timeout(&urls).args(["queue", "push", "q/others", "four"]));
        assert_eq!(stdout(kv_with_long_timeout(&urls).args(["queue", "len", "q"])), "3\n");
        cluster.members[0].kill();
        put(&urls, "go", "");
        assert_eq!(waiting.lines(2), ["one", "two"]);
        let left = queue(&["pop", "q", "--when-size", "2", "--no-wait"]);
        assert_eq!(left.status.code(), Some(4), "{left:?}");
        assert_eq!(queue(&["pop", "q"]).stdout, b"three\n");
    });
}

#[test]
fn barrier_blocks_until_opened_or_all_participants_arrive() {
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let barrier =
            |args: &[&str]| Running::start(kv_with_long_timeout(&urls).arg("barrier").args(args));
        assert_eq!(barrier(&["close", "b"]).end(), (0, "closed\n".into()));
        assert_eq!(barrier(&["close", "b"]).end().0, 3);
        let waiting = barrier(&["wait", "b"]);
        let two = ["one", "two"].map(|_| barrier(&["meet", "m", "3"]));
        let here = ["get", "m/here/", "--prefix", "--count-only"];
        while stdout(kv_with_long_timeout(&urls).args(here)) != "2\n" {}
        cluster.members[1].kill();
        assert_eq!(barrier(&["open", "b"]).end(), (0, "open\n".into()));
        assert_eq!(waiting.end(), (0, "open\n".into()));
        assert_eq!(barrier(&["meet", "m", "3"]).end(), (0, "met\n".into()));
        for one in two {
            assert_eq!(one.end(), (0, "met\n".into()));
        }
        // Later arrivals form a new group.
        let next = barrier(&["meet", "m", "2"]);
        assert_eq!(barrier(&["meet", "m", "2"]).end().0, 0);
        assert_eq!(next.end().0, 0);
    });
}

/// `netpipe service`, which is called without `kv`.
fn service(urls: &str, args: &[&str]) -> Command {
    let mut command = Command::new(checkout::netpipe_binary());
    command.env("ETCDCTL_ENDPOINTS", urls);
    command.env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    command.arg("service").args(args);
    command
}

#[test]
fn registered_services_resolve_while_they_run() {
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let mut watch = Running::start(&mut service(&urls, &["watch", "shop"]));
        let register = |address, more: &[&str]| {
            let args = ["register", "shop", address, "--ttl", "3"];
            Running::start(&mut service(&urls, &[&args, more].concat()))
        };
        for wrong in ["10.0.0.1", ":80", "10.0.0.1:0", "10.0.0.1:99999"] {
            assert_eq!(register(wrong, &[]).end().0, 2, "{wrong}");
        }
        let first = register("10.0.0.1:80", &[]);
        assert_eq!(watch.lines(1), ["+ 10.0.0.1:80"]);
        let mut second = register("10.0.0.2:80", &["--", "sh", "-c", "echo serves; exec cat"]);
        assert_eq!(watch.lines(1), ["+ 10.0.0.2:80"]);
        assert_eq!(second.lines(1), ["serves"]);
        // A duplicate registration that ends at once does not remove the address.
        assert_eq!(register("10.0.0.2:80", &["--", "true"]).end().0, 0);
        // The value has the format that etcd's gRPC name resolver reads.
        let key = "services/shop/10.0.0.1:80";
        let value = stdout(kv_with_long_timeout(&urls).args([
            "get",
            key,
            "--prefix",
            "--print-value-only",
        ]));
        let value: serde_json::Value = serde_json::from_str(&value).unwrap();
        assert_eq!(value["Addr"], "10.0.0.1:80");
        cluster.members[2].kill();
        // While one client uses an address, the next client gets another.
        let used = ["resolve", "shop", "--", "sh", "-c", "echo $SERVICE_ADDRESS; exec cat"];
        let mut users = [(); 2].map(|()| {
            let mut user = Running::start(&mut service(&urls, &used));
            (user.lines(1).remove(0), user)
        });
        users.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!([&users[0].0, &users[1].0], ["10.0.0.1:80", "10.0.0.2:80"]);
        first.signal("TERM");
        assert_eq!(first.end().0, 0);
        assert_eq!(watch.lines(1), ["- 10.0.0.1:80"]);
        assert_eq!(stdout(&mut service(&urls, &["resolve", "shop"])), "10.0.0.2:80\n");
        // Simulate a lost host, which does not deregister.
        second.signal("KILL");
        assert_eq!(watch.lines(1), ["- 10.0.0.2:80"]);
        assert_eq!(run(&mut service(&urls, &["resolve", "shop"]), "").status.code(), Some(4));
    });
}

#[test]
fn watch_renders_values_to_a_file_and_signals_its_program() {
    for_each_cluster_kind(|mut cluster| {
        let urls = cluster.urls();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("proxy.conf");
        let file = file.to_str().unwrap();
        let script =
            "trap 'cat \"$0\"' USR1; cat \"$0\"; while kill -0 $PPID; do read -r _ || :; done";
        let mut fifo = kv_with_long_timeout(&urls);
        fifo.args(["watch", "conf/", "--prefix", "--render", file, "--signal", "USR1"]);
        let mut watch = Running::start(fifo.args(["--", "sh", "-c", script, file]));
        stdout(kv_with_long_timeout(&urls).args(["put", "conf/a", "listen 80"]));
        assert_eq!(watch.lines(1), ["listen 80"]);
        cluster.members[0].kill();
        put(&urls, "conf/b", "listen 81");
        watch.write("\n");
        assert_eq!(watch.lines(2), ["listen 80", "listen 81"]);
        assert_eq!(std::fs::read_to_string(file).unwrap(), "listen 80\nlisten 81\n");
        watch.signal("TERM");
        assert_eq!(watch.end().0, 143);
    });
}

#[test]
fn kv_status_reports_lost_members_with_advice() {
    for_each_cluster_kind(|mut cluster| {
        let status = |url: &str| run(super::kv(url).args(["status", "--json"]), "");
        let json = |output: &[u8]| serde_json::from_slice::<serde_json::Value>(output).unwrap();
        // A member answers before the others have learnt its address.
        let end = std::time::Instant::now() + std::time::Duration::from_secs(60);
        let all = loop {
            let all = status(&cluster.urls());
            if all.status.success() {
                break all;
            }
            assert!(std::time::Instant::now() < end, "{all:?}");
        };
        let told = json(&all.stdout);
        let members = told["members"].as_array().unwrap();
        let leaders = members.iter().filter(|member| member["role"] == "leader");
        assert_eq!((members.len(), leaders.count()), (3, 1));
        assert_eq!(told["wrong"].as_array().unwrap().len(), 0);
        cluster.members[0].kill();
        let wrong = |output: &[u8]| json(output)["wrong"].as_array().unwrap().len();
        let url = cluster.url(2);
        // A moment later there is a leader again.
        let left = loop {
            let left = status(&url);
            if wrong(&left.stdout) == 1 {
                break left;
            }
        };
        assert_eq!(left.status.code(), Some(1));
        let said = String::from_utf8(left.stdout).unwrap();
        assert!(said.contains("m0 does not respond: start it"), "{said}");
        cluster.members[1].kill();
        let said = String::from_utf8(status(&url).stdout).unwrap();
        assert!(said.contains("only 1 of 3 voting members answer"), "{said}");
    });
}
