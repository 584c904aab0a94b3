//! A host's recorded objects keep working while the store is unreachable.

use std::fs;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use netpipe_store::{Kv, LocalKv};
use nix::sys::signal::Signal;
use serde_json::json;

use super::Scene;
use crate::dhcp::server::{
    LoggingProcess, NAK, REQUEST, ScriptedDhcpServer, create_bridge_and_containers, encode_option,
    fixed_lease_responder, valid_lease_options,
};
use crate::plugin::docker_calls::call_plugin;
use crate::support::poll::until;
use crate::support::server::Etcd35;

const MTU: &str = r#""mtu":1500"#;
const OTHER_MTU: &str = r#""mtu":1400"#;

impl Scene {
    /// A record of host 1, by the end of its key.
    #[track_caller]
    fn record(&self, end: &str) -> (String, String) {
        let key = self.keys().into_iter().find(|key| key.ends_with(end));
        let key = key.unwrap_or_else(|| panic!("there is no {end}"));
        let value = self.etcdctl(&format!("get {key} --print-value-only"));
        (key, value.trim().to_owned())
    }

    /// Changes a record behind netpipe's back.
    fn rewrite(&self, end: &str, from: &str, to: &str) {
        let (key, value) = self.record(end);
        assert!(value.contains(from), "{value}");
        self.etcdctl(&format!("put {key} {}", value.replace(from, to)));
    }

    /// Simulates a reboot of host 1: the links are gone, and the records have an old boot ID.
    fn reboot(&self, attached: &[&str]) {
        let boot = boot();
        for name in attached {
            let end = format!("netns:{name}/eth1");
            self.rewrite(&end, &boot, "11111111-2222-3333-4444-555555555555");
        }
        // Any command that changes something refreshes the local copy.
        self.netpipe(1, "network add lab --subnet 10.9.0.0/24 --bridge br9").status(0);
        self.stop();
        self.site(1).host.sh("ip link del br0");
        for name in attached {
            let container = self.site(1).host.get_container(name);
            container.sh("ip link del eth1");
        }
    }
}

fn boot() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    boot.trim().to_owned()
}

#[test]
fn rebooted_host_restores_its_links_and_updates_the_store_later() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    let web = host.add_container("web");
    host.add_container("db");
    scene.netpipe(1, "bridge add br0").status(0);
    for line in ["attach netns:web br0 10.0.0.5/24", "attach netns:db br0 10.0.0.6/24"] {
        scene.netpipe(1, line).status(0);
    }
    scene.reboot(&["web", "db"]);

    scene.netpipe(1, "check --host --repair").status(0);
    host.sh("ip link show br0");
    scene.netpipe(1, "check --repair").status(0);
    let shown = web.sh("ip -o address show dev eth1");
    assert!(shown.contains("10.0.0.5/24"), "{shown}");
    scene.netpipe(1, "attach netns:web br0 10.0.0.7/24").status(1).stderr_has("does not respond");

    scene.start();
    let (_, before) = scene.record("netns:web/eth1");
    assert!(!before.contains(&boot()), "{before}");
    scene.netpipe(1, "check").status(0).stderr("");
    for name in ["web", "db"] {
        let (_, now) = scene.record(&format!("netns:{name}/eth1"));
        assert!(now.contains(&boot()) && now.contains("active"), "{now}");
    }
    scene.netpipe(1, "attach netns:web br0 10.0.0.7/24 -i eth2 --same-subnet").status(0);
    scene.netpipe(1, "detach netns:web --all").status(0);
    scene.netpipe(1, "detach netns:db").status(0);
    scene.netpipe(1, "network del lab").status(0);
    scene.netpipe(1, "bridge del br0").status(0);
    assert_eq!(scene.keys(), [""; 0], "left in etcd");
}

#[test]
fn a_container_keeps_its_address_if_the_host_boots_on_a_copy_that_lags() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    let socket = host.directory().join("netpipe.sock");
    let start_agent = || {
        let agent = ["agent", "--docker-plugin", socket.to_str().unwrap()];
        let agent = LoggingProcess::start(scene.call(1, agent));
        until("the agent does not listen", || UnixStream::connect(&socket));
        agent
    };
    let pool = "lan 10.1.0.0/24 - aa";
    let request_address = |name: &str, mac: u8| {
        let options = json!({
            "com.docker.network.endpoint.macaddress": format!("02:00:00:00:00:0{mac}"),
            "com.docker.network.endpoint.name": name,
        });
        let request = json!({ "PoolID": pool, "Options": options });
        call_plugin(&socket, "IpamDriver.RequestAddress", &request)["Address"].clone()
    };
    let is_stopped = |ip| scene.record(ip).1.contains("/docker-stopped/");

    scene
        .netpipe(1, "network add lan --bridge br0 --subnet 10.1.0.0/24 --gateway 10.1.0.1")
        .status(0);
    let agent = start_agent();
    for (name, last) in [("web", 2), ("db", 3)] {
        assert_eq!(request_address(name, last), format!("10.1.0.{last}/24"));
        let release = json!({ "PoolID": pool, "Address": format!("10.1.0.{last}") });
        call_plugin(&socket, "IpamDriver.ReleaseAddress", &release);
    }
    drop(agent);

    // `db` has started again, but the power fails before the copy is on the disk.
    scene.rewrite("10.1.0.3", "/docker-stopped/", "/docker/");
    scene.stop();
    host.sh(&format!("ln -sfn earlier {}/docker-boot", host.state_dir().display()));
    let _agent = start_agent();
    assert_eq!(request_address("web", 4), "10.1.0.2/24");

    scene.start();
    until("the address of `db` stays in use", || is_stopped("10.1.0.3"));
    assert!(!is_stopped("10.1.0.2"));
    assert_eq!(request_address("db", 5), "10.1.0.3/24");
}

/// Each command copies only the records that have changed.
#[test]
fn the_copy_follows_every_kind_of_change() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    host.add_container("web");
    host.add_container("db");
    let copy = LocalKv::open_read_only(&host.state_dir().join("copy"));
    let after = |line: &str, addresses: &[&str]| {
        scene.netpipe(1, line).status(0);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let mut keys = Vec::new();
        for pair in copy.get_prefix(b"/").unwrap() {
            let (key, value) = (text(pair.key), text(pair.value));
            if !key.contains("/hosts/") {
                assert_eq!(scene.record(&key).1, value, "{key} after {line}");
                keys.push(key);
            }
        }
        let mut wanted = scene.keys();
        let is_held = |key: &str| addresses.iter().any(|ip| key.ends_with(ip));
        wanted.retain(|key| !key.contains("/addresses/") || is_held(key));
        assert_eq!(keys.len(), wanted.len(), "{keys:?} after {line}");
    };
    after("network add lab --subnet 10.0.0.0/24 --bridge br0", &[]);
    after("attach netns:web net:lab auto", &["10.0.0.1"]);
    after("ip reserve lab 10.0.0.9", &["10.0.0.1"]);
    let both = ["10.0.0.1", "10.0.0.9"];
    after("attach netns:db net:lab 10.0.0.9/24 --reserved", &both);
    after("ip release lab 10.0.0.9", &both);
    after("detach netns:web", &["10.0.0.9"]);
    // Others change and delete records too.
    scene.rewrite("netns:db/eth1", MTU, OTHER_MTU);
    after("network add two --subnet 10.8.0.0/24", &["10.0.0.9"]);
    scene.etcdctl(&format!("del {}", scene.record("networks/two").0));
    after("attach netns:web net:lab auto", &both);
}

#[test]
fn others_changes_to_the_store_during_an_outage_are_kept() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    for (name, number) in [("web", 5), ("db", 6)] {
        host.add_container(name);
        let line = format!("attach netns:{name} br0 10.0.0.{number}/24");
        scene.netpipe(1, line).status(0);
    }
    scene.reboot(&["web", "db"]);
    scene.netpipe(1, "check --repair").status(0);

    scene.start();
    scene.rewrite("netns:web/eth1", MTU, OTHER_MTU);
    scene.netpipe(1, "list").status(0).stderr_has("were changed in the shared store");
    let (_, web) = scene.record("netns:web/eth1");
    assert!(web.contains(OTHER_MTU) && web.contains(&boot()), "{web}");
    let (_, db) = scene.record("netns:db/eth1");
    assert!(db.contains(MTU) && db.contains(&boot()), "{db}");
    scene.netpipe(1, "check --repair").status(0);
    let shown = host.get_container("web").sh("ip -o link show dev eth1");
    assert!(shown.contains("mtu 1400"), "{shown}");
    scene.netpipe(1, "list").status(0).stderr("");
}

#[test]
fn concurrent_repairs_keep_each_others_changes() {
    const COUNT: usize = 8;
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    let names: Vec<String> = (0..COUNT).map(|number| format!("c{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        host.add_container(name);
        let line = format!("attach netns:{name} br0 10.0.0.{}/24", number + 1);
        scene.netpipe(1, line).status(0);
    }
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    scene.reboot(&names);
    let repair = |name| format!("check netns:{name} --repair");
    let calls = names.iter().map(|name| scene.call(1, repair(name)).spawn_piped());
    for call in calls.collect::<Vec<_>>() {
        let output = call.wait_with_output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{err}");
    }
    scene.start();
    scene.netpipe(1, "check").status(0).stderr("");
    for name in names {
        let (_, now) = scene.record(&format!("netns:{name}/eth1"));
        assert!(now.contains(&boot()), "{now}");
    }
}

/// A renewer that starts at boot may run for years.
#[test]
fn dhcp_renewer_started_without_the_store_reconnects_later() {
    let scene = Scene::new(Etcd35, 1);
    let (_blue, srv) = create_bridge_and_containers(&scene.site(1).host);
    let server = ScriptedDhcpServer::start(
        &srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(8)),
    );
    scene.netpipe(1, "attach netns:blue br0 dhcp").status(0);
    scene.stop();
    let held = LoggingProcess::start(scene.call(1, "dhcp hold netns:blue"));
    held.wait_for_line("renewed: eth1: 10.9.0.70");
    // The server has given the address to somebody else.
    let mut other = fixed_lease_responder([10, 9, 0, 80], valid_lease_options(600));
    server.set_responder(move |asked| match asked.kind {
        REQUEST if !asked.ciaddr.is_unspecified() => {
            vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
        }
        _ => other(asked),
    });
    held.wait_for_line("trying again");
    scene.start();
    held.wait_for_line("changed: eth1: 10.9.0.80");
    let (_, record) = scene.record("netns:blue/eth1");
    assert!(record.contains("10.9.0.80"), "{record}");
}

#[test]
fn agent_warns_about_records_changed_during_an_outage() {
    let scene = Scene::new(Etcd35, 1);
    scene.site(1).host.add_container("web");
    let line = "attach netns:web br0 10.0.0.5/24";
    scene.netpipe(1, line).status(0);
    scene.reboot(&["web"]);
    scene.netpipe(1, "check --repair").status(0);
    scene.start();
    scene.rewrite("netns:web/eth1", MTU, OTHER_MTU);
    let agent = LoggingProcess::start(scene.call(1, "agent"));
    let told = agent.wait_for_line("warning: records of this host were changed");
    assert!(told.contains("`netpipe gc`"), "{told}");
}

/// A cloned disk has the records of the original machine, which still has their links.
#[test]
fn local_copy_is_used_only_if_intact_and_from_this_machine() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    let web = host.add_container("web");
    let line = "attach netns:web br0 10.0.0.5/24";
    scene.netpipe(1, line).status(0);
    // An unreadable copy is recreated.
    let directory = host.state_dir().join("copy");
    fs::write(directory.join("kv.redb"), "of another release").unwrap();
    scene.netpipe(1, "network add lab --subnet 10.9.0.0/24 --bridge br9").status(0);
    scene.stop();
    web.sh("ip link del eth1");
    scene.netpipe(1, "check --repair").status(0);
    web.sh("ip link del eth1");
    let copy = LocalKv::open(&directory).unwrap();
    let machine = copy.get_prefix(b"/netpipe/v1/hosts/").unwrap().remove(0);
    let other = br#"{"version":1,"machine":"another"}"#;
    copy.put(&machine.key, other).unwrap();
    scene.netpipe(1, "check --repair").status(1).stderr_has("belongs to another machine");
    assert_ne!(web.try_sh("ip link show eth1").code(), Some(0));
    // With a name of its own, that machine has other records.
    scene.start();
    scene
        .call(1, "network add two --subnet 10.8.0.0/24 --bridge br8")
        .env("NETPIPE_HOST", "h9")
        .run()
        .status(0);
    let source = copy.get(b"source").unwrap().unwrap();
    let source = String::from_utf8_lossy(&source.value);
    assert!(source.contains("\"h9\""), "{source}");
}

/// A member without a majority also accepts connections and never responds.
#[test]
fn repair_does_not_wait_long_for_a_hung_store() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    let web = host.add_container("web");
    let line = "attach netns:web br0 10.0.0.5/24";
    scene.netpipe(1, line).status(0);
    web.sh("ip link del eth1");
    let pid = scene.etcd.borrow().pid();
    let tell = |signal| scene.etcd.borrow().send_signal(signal);
    tell(Signal::SIGSTOP);
    // On a busy machine, a thread may answer one more request before it stops.
    until("etcd still runs", || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let mut states = threads
            .flatten()
            .filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        states.find(|stat| !stat.contains(") T ")).map_or(Ok(()), Err)
    });
    let begin = Instant::now();
    scene.netpipe(1, "check --repair").status(0);
    // Commands that need the store wait for 15 seconds.
    assert!(begin.elapsed() < Duration::from_secs(10));
    web.sh("ip link show eth1");
    tell(Signal::SIGCONT);
    scene.netpipe(1, "check").status(0).stderr("");
}
