//! Without the store, plugins, DNS and metrics work from the local copy, and nothing waits for a
//! store that is known to be down.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::{Container, Host, RunOutput, TestCommand, TestEtcd};

/// How long an operation that can use the local copy waits for the store, unless the outage is known.
const SOON: Duration = Duration::from_secs(3);

/// A host with the network `lab`, whose first addresses another host has.
struct Site {
    etcd: TestEtcd,
    host: Host,
}

impl Site {
    fn new() -> Self {
        let host = Host::new();
        host.sh("ip link set lo up");
        symlink(checkout::netpipe_binary(), host.directory().join("netpipe")).unwrap();
        let etcd = TestEtcd::start(host.namespaces());
        let site = Self { etcd, host };
        site.elsewhere("network add lab --bridge br0 --subnet 10.0.0.0/24");
        site.elsewhere("ip reserve lab 10.0.0.1");
        site.call("bridge add br0 --address 10.0.0.254/24").run().status(0);
        site
    }

    fn call(&self, line: &str) -> TestCommand<'_> {
        let call = self.host.command_as(self.host.directory().join("netpipe"), line);
        let nothing = self.host.directory().join("no-engine.sock");
        call.env("NETPIPE_KV", &self.etcd.url)
            .env("NETPIPE_ENGINE", format!("unix://{}", nothing.display()))
    }

    /// `check` finds no drift, and warns only of the engine that this site lacks.
    #[track_caller]
    fn is_in_order(&self) {
        let check = self.call("check").run().status(0);
        let check = check.stderr_has("cannot connect to the engine");
        assert_eq!(check.err.lines().count(), 1, "{}", check.err);
    }

    /// Runs a command as another host of the store.
    #[track_caller]
    fn elsewhere(&self, line: &str) {
        let call = self.call(line).env("NETPIPE_HOST", "other");
        let call = call.env("NETPIPE_STATE_DIR", self.host.directory().join("other"));
        call.run().status(0);
    }

    fn cni(&self, config: &Value, command: &str, id: &str, container: &Container) -> RunOutput {
        self.cni_call(config, command, id, container).run()
    }

    fn cni_call(
        &self,
        config: &Value,
        command: &str,
        id: &str,
        container: &Container,
    ) -> TestCommand<'_> {
        self.call("")
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", id)
            .env("CNI_NETNS", container.netns_path())
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", self.host.directory())
            .stdin_text(&config.to_string())
    }

    #[track_caller]
    fn awaits_name(&self, asker: &Container, name: &str, address: Option<&str>) {
        until_within(RECONNECT_TIMEOUT, &format!("{name} is {address:?}"), || {
            let told = asker.try_sh(&format!("busybox nslookup -type=a {name} 10.0.0.254"));
            told.out.contains(address.unwrap_or("can't find"))
        });
    }

    fn scrape(&self) -> String {
        let line = "curl -s --noproxy '*' http://127.0.0.1:9273/metrics";
        self.host.try_sh(line).out
    }
}

fn link() -> Value {
    json!({ "cniVersion": "1.1.0", "name": "lan", "type": "netpipe", "network": "lab" })
}

#[track_caller]
fn address(added: RunOutput) -> Value {
    added.status(0).json()["ips"][0]["address"].clone()
}

/// Asserts that `work` ends before the store's timeout. One of several tries is enough, since the
/// machine may be busy.
#[track_caller]
fn does_not_wait(work: impl Fn() -> Duration) {
    let mut tries = (0..5).map(|_| work());
    assert!(tries.any(|spent| spent < SOON), "it waits for the store");
}

fn timed<T>(work: impl FnOnce() -> T) -> Duration {
    let begin = Instant::now();
    work();
    begin.elapsed()
}

#[test]
fn cni_runtime_stops_and_starts_containers_without_the_store() {
    let mut site = Site::new();
    let [web, db, new] = ["web", "db", "new"].map(|name| site.host.add_container(name));
    let ipam = json!({
        "cniVersion": "1.1.0", "name": "far", "type": "macvlan",
        "ipam": { "type": "netpipe", "network": "lab" },
    });
    let both = [(link(), "web", &web), (ipam, "db", &db)];
    let add = |site: &Site| {
        both.each_ref().map(|(config, id, at)| address(site.cni(config, "ADD", id, at)))
    };
    let before = add(&site);
    site.etcd.stop();
    for _ in 0..2 {
        for (config, id, at) in &both {
            site.cni(config, "CHECK", id, at).status(0);
            site.cni(config, "DEL", id, at).status(0);
        }
        assert_eq!(add(&site), before);
    }
    for (config, ..) in &both {
        let refused = site.cni(config, "ADD", "new", &new);
        refused.status(1).stdout_has("does not respond");
        site.cni(config, "STATUS", "", &new).status(1);
    }
    site.cni(&both[1].0, "DEL", "db", &db).status(0);

    site.etcd.start_again();
    site.is_in_order();
    let taken = site.call("ip list lab").run().status(0);
    taken.stdout_has("10.0.0.2 ").stdout_lacks("10.0.0.3 ");
}

/// Stops the store as if between a command's last write and its refresh of the copy.
fn stop_before_refresh(site: &mut Site, command: impl FnOnce(&Site) -> RunOutput) {
    let state = site.host.state_dir().display().to_string();
    site.host.sh(&format!("cd {state}; cp -a copy before"));
    command(site).status(0);
    site.etcd.stop();
    site.host.sh(&format!("cd {state}; rm -r copy; mv before copy"));
}

#[test]
fn del_fails_if_the_local_copy_lags_and_the_journal_is_missing() {
    let mut site = Site::new();
    let web = site.host.add_container("web");
    stop_before_refresh(&mut site, |site| site.cni(&link(), "ADD", "web", &web));
    site.host.sh("rm -r /run/netpipe/journal");
    let refused = site.cni(&link(), "DEL", "web", &web);
    refused.status(1).stdout_has("does not respond");
    site.etcd.start_again();
    site.cni(&link(), "DEL", "web", &web).status(0);
}

#[test]
fn the_copy_has_the_last_changes_before_an_outage() {
    let mut site = Site::new();
    let [web, db] = ["web", "db"].map(|name| site.host.add_container(name));
    stop_before_refresh(&mut site, |site| site.cni(&link(), "ADD", "web", &web));
    site.cni(&link(), "DEL", "web", &web).status(0);
    assert!(!web.sh("ip link").contains("eth0"));
    site.etcd.start_again();
    site.cni(&link(), "ADD", "web", &web).status(0);

    site.call("attach netns:db net:lab").run().status(0);
    stop_before_refresh(&mut site, |site| site.call("detach netns:db").run());
    site.call("check --repair").run().stdout_lacks("netns:db");
    assert!(!db.sh("ip link").contains("eth1"));
    site.etcd.start_again();
    site.is_in_order();
}

#[test]
fn an_unfinished_record_does_not_stop_a_repeated_call() {
    let site = Site::new();
    let web = site.host.add_container("web");
    let add = || site.cni_call(&link(), "ADD", "web", &web);
    // Each call gets further, until one leaves the link.
    for nth in 1.. {
        add().inject_fault(&format!("kill:{nth}")).run().assert_killed();
        if web.sh("ip link").contains("eth0") {
            break;
        }
    }
    add().run().status(1).stdout_has("already");
    web.sh("ip link del eth0");
    site.call("list").run().stdout_has("pending");
    assert_eq!(address(add().run()), "10.0.0.2/24");
    site.is_in_order();
}

#[test]
fn podman_stops_and_starts_containers_without_the_store() {
    let mut site = Site::new();
    let [first, second] = ["first", "second"].map(|name| site.host.add_container(name));
    let request = json!({
        "container_id": "f00d", "container_name": "web",
        "network": { "name": "lan", "options": { "network": "lab" } },
        "network_options": { "interface_name": "eth0" },
    });
    let call = |site: &Site, verb: &str, at: &Container| {
        let call = site.call(&format!("{verb} {}", at.netns_path()));
        call.stdin_text(&request.to_string()).run().status(0)
    };
    call(&site, "setup", &first).stdout_has("10.0.0.2/24");
    site.etcd.stop();
    call(&site, "teardown", &first);
    call(&site, "setup", &second).stdout_has("10.0.0.2/24");
    // After a power failure there is no teardown.
    site.host.remove_container(second);
    call(&site, "setup", &first).stdout_has("10.0.0.2/24");
    site.etcd.start_again();
    site.is_in_order();
    call(&site, "teardown", &first);
    site.call("ip list lab").run().stdout_lacks("10.0.0.2 ");
}

/// This happens at a boot, before the members have a majority.
#[test]
fn agent_started_during_an_outage_serves_from_the_local_copy() {
    let site = Site::new();
    let [web, db] = ["web", "db"].map(|name| site.host.add_container(name));
    site.call("attach netns:web net:lab 10.0.0.5/24").run().status(0);
    assert_eq!(address(site.cni(&link(), "ADD", "db", &db)), "10.0.0.2/24");
    site.etcd.send_signal(Signal::SIGSTOP);
    does_not_wait(|| timed(|| site.call("check --host --repair").run().status(0)));
    let path = site.host.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(10 * SOON)).unwrap();
    let start = || {
        let call = site.call("agent --metrics 127.0.0.1:9273");
        let agent = LoggingProcess::start(call.env("NOTIFY_SOCKET", &path));
        systemd.recv(&mut [0; 64]).unwrap();
        agent
    };
    does_not_wait(|| {
        timed(|| {
            let agent = start();
            agent.send_signal(Signal::SIGTERM);
            agent.assert_exits_with(0);
        })
    });

    let _agent = start();
    site.awaits_name(&web, "db", Some("10.0.0.2"));
    does_not_wait(|| timed(|| site.cni(&link(), "CHECK", "db", &db).status(0)));
    does_not_wait(|| timed(|| site.call("ip reserve lab 10.0.0.9").run().status(1)));
    does_not_wait(|| timed(|| site.scrape()));
    for told in [site.scrape(), site.call("metrics").run().status(0).out] {
        assert!(told.contains("netpipe_store_up 0"), "{told}");
        assert!(told.contains("netns:web"), "{told}");
    }
    site.cni(&link(), "DEL", "db", &db).status(0);
    site.awaits_name(&web, "db", None);
    site.cni(&link(), "ADD", "db", &db).status(0);
    site.awaits_name(&web, "db", Some("10.0.0.2"));

    site.etcd.send_signal(Signal::SIGCONT);
    until_within(RECONNECT_TIMEOUT, "the store is up", || {
        site.scrape().contains("netpipe_store_up 1")
    });
    site.cni(&link(), "DEL", "db", &db).status(0);
    site.awaits_name(&web, "db", None);
}

#[test]
fn commands_skip_waiting_for_a_hung_store_only_while_the_agent_runs() {
    let site = Site::new();
    let mut agent = LoggingProcess::start(site.call("agent --metrics 127.0.0.1:9273"));
    until_within(RECONNECT_TIMEOUT, "the store is up", || {
        site.scrape().contains("netpipe_store_up 1")
    });
    site.etcd.send_signal(Signal::SIGSTOP);
    agent.wait_for_line("does not respond");
    does_not_wait(|| timed(|| assert!(site.scrape().contains("netpipe_store_up 0"))));
    does_not_wait(|| timed(|| site.call("check --repair").run().status(0)));
    agent.kill();
    assert!(timed(|| site.call("check --repair").run().status(0)) >= SOON);
}

#[test]
fn an_address_that_another_host_has_freed_leaves_the_copy() {
    let site = Site::new();
    let ipam = json!({
        "cniVersion": "1.1.0", "name": "far", "type": "macvlan",
        "ipam": { "type": "netpipe", "network": "lab" },
    });
    let added = site.cni(&ipam, "ADD", "db", &site.host.add_container("db"));
    assert_eq!(address(added), "10.0.0.2/24");
    let copy = netpipe_store::LocalKv::open_read_only(&site.host.state_dir().join("copy"));
    let has = || {
        let all = netpipe_store::Kv::get_prefix(&copy, b"/").unwrap();
        all.iter().any(|pair| pair.value.windows(6).any(|it| it == b"\"note\""))
    };
    let _agent = LoggingProcess::start(site.call("agent"));
    until_within(RECONNECT_TIMEOUT, "the agent has begun", || {
        site.call("host list --json").run().out.contains("true")
    });
    assert!(has());
    site.elsewhere("ip release lab 10.0.0.2");
    until_within(RECONNECT_TIMEOUT, "the copy lacks the address", || !has());
}

#[test]
fn cdi_devices_follow_networks_changed_on_other_hosts() {
    let site = Site::new();
    let root = site.host.directory().join("root");
    let call = |line: &str| site.call(line).env("NETPIPE_SETUP_ROOT", &root);
    call("setup").run().status(0);
    let devices = || {
        let checks = call("doctor --json").run().json();
        let mut all = checks.as_array().or(checks["checks"].as_array()).unwrap().iter();
        all.find(|one| one["check"] == "devices").unwrap()["status"].clone()
    };
    let has = |name: &str| {
        let file = fs::read_to_string(root.join("etc/cdi/netpipe.json"));
        file.unwrap().contains(&format!("\"{name}\""))
    };
    site.elsewhere("network add one --subnet 10.1.0.0/24");
    assert_eq!(devices(), "warn");
    let _agent = LoggingProcess::start(call("agent"));
    until_within(RECONNECT_TIMEOUT, "the agent has caught up", || has("one"));
    site.elsewhere("network add two --subnet 10.2.0.0/24");
    site.elsewhere("network del one");
    until_within(RECONNECT_TIMEOUT, "the devices are current", || has("two") && !has("one"));
    assert_eq!(devices(), "ok");
}
