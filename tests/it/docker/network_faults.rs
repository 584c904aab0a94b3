//! netpipe's Docker networks while containers, the engine and the agent are killed at any moment.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::json;

use super::network::DriverFixture;
use crate::checkout::require_env_var;
use crate::plugin::docker_calls::call_network_driver;
use crate::support::poll::{until, until_within};
use crate::support::{TestCommand, fixtures};

/// The number of groups of containers. One container of each group is operated on concurrently.
const AT_ONCE: usize = 4;
const OF_GROUP: usize = 3;
const ROUNDS: usize = 50;

fn chance(random: &mut fastrand::Rng, name: &str) -> String {
    match random.u32(..10) {
        0..3 => format!("run -d --name {name} --network lan local/busybox"),
        3 => format!("network disconnect lan {name}"),
        4 => format!("network connect lan {name}"),
        5 => format!("kill {name}"),
        6 => format!("restart -t 2 {name}"),
        7 => format!("start {name}"),
        _ => format!("rm -f {name}"),
    }
}

/// The addresses of the network's running containers, which Docker and the containers must agree on.
fn addresses(site: &DriverFixture) -> BTreeSet<String> {
    let running = site.engine.run_cli("ps --format {{.Names}}").status(0).out;
    let mut all = BTreeSet::new();
    for name in running.lines() {
        let line = format!("inspect -f {{{{.NetworkSettings.Networks.lan.IPAddress}}}} {name}");
        let told = site.engine.run_cli(&line);
        let told = told.out.trim();
        if !told.starts_with("10.") {
            continue;
        }
        let inside = format!("exec {name} ip -o -4 address");
        let inside = site.engine.run_cli(&inside).status(0).out;
        assert!(inside.contains(&format!(" {told}/24 ")), "{name}: {inside}");
        assert!(all.insert(told.to_owned()), "{told} is there twice");
    }
    all
}

#[test]
fn engine_kernel_and_records_agree_after_random_starts_and_kills() {
    let mut site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.96.0.0/24 -o bridge=br96 lan",
    );
    let mut random = fastrand::Rng::with_seed(17);
    for round in 1..=ROUNDS {
        let begun = (0..AT_ONCE).map(|group| {
            let name = format!("c{group}-{}", random.usize(..OF_GROUP));
            let line = format!("-H {} {}", site.engine.url, chance(&mut random, &name));
            TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped()
        });
        let begun: Vec<_> = begun.collect();
        if round % 10 == 0 {
            site.restart_agent("");
        }
        for child in begun {
            // Many commands fail, because their container is missing or already exists.
            child.wait_with_output().unwrap();
        }
        if round == ROUNDS / 2 {
            site.private.run_engine_script(&["restart", "--kill"]);
        }
    }
    site.engine.run_cli("run -d --name last --network lan local/busybox").status(0);
    site.agent.wait_for_line("attached: last eth0");
    let there = addresses(&site);
    assert!(there.len() > 1, "{there:?}");
    // A link that Docker never took stays for a while.
    until("the agent has not caught up", || {
        site.host.netpipe("gc").into_result()?;
        site.host.netpipe("check").into_result()
    });
    let ports = site.host.sh("ip -o link show master br96 | wc -l");
    assert_eq!(ports.trim(), there.len().to_string());
    let records = site.host.netpipe("list --json").json();
    let recorded = records.as_array().unwrap().iter();
    let recorded: BTreeSet<String> = recorded
        .map(|one| one["addresses"][0].as_str().unwrap())
        .map(|ip| ip.split('/').next().unwrap().to_owned())
        .collect();
    assert_eq!(recorded, there);
    site.host.netpipe("check").status(0);
    // Remove the containers while the agent runs, because Docker would wait for it otherwise.
    let all = site.engine.run_cli("ps -aq").status(0).out.replace('\n', " ");
    site.engine.run_cli(&format!("rm -f {all}")).status(0);
}

#[test]
fn agent_killed_while_creating_a_link_leaves_nothing() {
    let mut site = DriverFixture::new(None);
    let before = site.host.snapshot();
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.97.0.0/24 -o bridge=br97 lan",
    );
    for step in 1..6 {
        site.restart_agent(&format!("kill:{step}"));
        let line = format!("-H {} run -d --name web --network lan local/busybox", site.engine.url);
        let begun = TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped();
        site.agent.wait_for_exit();
        site.restart_agent("");
        begun.wait_with_output().unwrap();
        site.engine.run_cli("rm -f web").status(0);
        site.host.netpipe("gc").status(0);
    }
    // Docker might still take a complete link, so it stays for a while.
    let end = Instant::now() + Duration::from_secs(60);
    while site.host.sh("ip -o link | grep -c npi || true") != "0\n" {
        assert!(Instant::now() < end, "{}", site.host.sh("ip link"));
        std::thread::sleep(Duration::from_millis(200));
    }
    site.engine.run_cli("run --rm --network lan local/busybox true").status(0);
    site.engine.run_cli("network rm lan").status(0);
    before.assert_same(&site.host.snapshot());
}

/// Kills the agent at each step of creating and of removing a network. Docker forgets the network
/// either way.
#[test]
fn network_half_created_or_removed_by_a_killed_agent_is_cleaned_up() {
    let mut site = DriverFixture::new(None);
    let before = site.host.snapshot();
    let options = "--internal --subnet 10.106.0.0/24 -o vni=106 -o remote=192.0.2.2 lan";
    let create = format!("network create -d netpipe {options}");
    site.host.sh("ip link add up0 type veth peer name up1");
    site.host.sh("ip address add 192.0.2.1/24 dev up0 && ip link set up0 up");
    for (line, step) in [(create.as_str(), 1), (&create, 4), ("network rm lan", 1)] {
        if line != create {
            site.create_network(options);
        }
        site.restart_agent(&format!("kill:{step}"));
        site.agent.wait_for_line("connected: ");
        let line = format!("-H {} {line}", site.engine.url);
        let begun = TestCommand::new(site.engine.namespaces(), "docker", &line).spawn_piped();
        site.agent.wait_for_exit();
        site.restart_agent("");
        begun.wait_with_output().unwrap();
        assert_eq!(site.host.dump_store(), [], "{line}, step {step}");
    }
    site.host.sh("ip link del up0");
    before.assert_same(&site.host.snapshot());
}

/// Docker forgets a network even if the driver fails to remove it, and never calls again.
#[test]
fn a_failed_removal_is_retried_by_the_agents_queue() {
    let site = DriverFixture::new(None);
    let before = site.host.snapshot();
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.107.0.0/24 -o bridge=br107 lan",
    );
    let id = site.engine.run_cli("network ls -q --no-trunc -f name=lan");
    let mut records = site.host.dump_store().into_iter();
    let (key, record) = records.find(|(key, _)| key.ends_with(id.out.trim())).unwrap();
    let status = || site.host.netpipe("agent status").out;

    site.host.netpipe(["kv", "put", &key, "damaged"]).status(0);
    site.engine.run_cli("network rm lan").status(0);
    site.agent.wait_for_line("removal of network");
    assert!(status().contains("removal of network"), "{}", status());
    site.host.sh("ip link show br107");

    site.host.netpipe(["kv", "put", &key, &record]).status(0);
    until("the removal is still pending", || {
        let status = status();
        if status.contains("removal of network") { Err(status) } else { Ok(()) }
    });
    assert_eq!(site.host.dump_store(), []);
    before.assert_same(&site.host.snapshot());
}

/// Docker releases the address right after the failed call, while the link's record still has it.
#[test]
fn an_address_is_released_after_a_retried_removal_of_its_link() {
    let mut site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.108.0.0/24 -o bridge=br108 lan",
    );
    let line = "run -d --name web --network lan local/busybox";
    site.engine.run_cli(line).status(0);
    site.agent.wait_for_line("attached: web eth0");
    let before = addresses(&site);
    site.restart_agent("fail:1");
    site.agent.wait_for_line("connected: ");

    site.engine.run_cli("kill web").status(0);
    until_within(Duration::from_secs(40), "the address is in use", || {
        let store = site.host.dump_store();
        let is_kept = |(_, record): &(String, String)| record.contains("/docker-stopped/");
        store.iter().any(is_kept).ok_or(format!("{store:?}"))
    });
    site.engine.run_cli("start web").status(0);
    assert_eq!(addresses(&site), before);
    site.engine.run_cli("rm -f web").status(0);
}

/// With `live-restore`, containers keep running while Docker restarts, and it does not request
/// their links again.
#[test]
fn containers_keep_their_links_across_a_docker_live_restore() {
    let site = DriverFixture::new(None);
    fs::write(site.private.directory().join("runtime/live-restore"), "").unwrap();
    site.private.run_engine_script(&["restart"]);
    let docker = |line: &str| site.engine.run_cli(line).status(0).out;
    let run = |name: &str| {
        docker(&format!("run -d --name {name} --network lan local/busybox"));
        site.agent.wait_for_line(&format!("attached: {name} eth0"));
    };
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.104.0.0/24 -o bridge=br104 lan",
    );
    run("web");
    run("db");
    let state = || (docker("inspect -f {{.State.Pid}} web db"), addresses(&site));
    let before = state();
    site.private.run_engine_script(&["restart"]);
    assert_eq!(state(), before);
    run("new");
    assert_eq!(addresses(&site).len(), 3);
    docker("exec new ping -c 1 -w 8 web");
    site.host.netpipe("check").status(0);
    docker("rm -f web db new");
    docker("network rm lan");
    assert_eq!(site.host.dump_store(), []);
}

/// Waits until a call from Docker is pending at the socket of a stopped agent.
fn is_asked(site: &DriverFixture) {
    let unread = "ss -xaH | awk '$3 > 0 && /netpipe.sock/ {n++} END {exit !n}'";
    site.host.sh(&format!("until {unread}; do sleep 0.02; done"));
}

#[test]
fn container_starts_although_the_agent_responds_late() {
    let site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.101.0.0/24 -o bridge=br101 lan",
    );
    site.agent.send_signal(Signal::SIGSTOP);
    let line = format!("-H {} run -d --name web --network lan local/busybox", site.engine.url);
    let begun = TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped();
    is_asked(&site);
    site.agent.send_signal(Signal::SIGCONT);
    let ended = begun.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    site.agent.wait_for_line("attached: web eth0");
    site.engine.run_cli("rm -f web").status(0);
}

/// Before version 28, Docker requests the link before it creates the container's process.
#[test]
fn a_slow_start_keeps_its_link_and_address() {
    let mut site = DriverFixture::new(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    site.create_network("--internal --subnet 10.102.0.0/24 -o bridge=br102 lan");
    let directory = site.private.directory();
    let runtime = directory.join("runtime/netpipe-runc").display().to_string();
    site.host.sh(&format!(
        r#"mkfifo {runtime}.go; touch {runtime}; chmod +x {runtime}
        echo '#!/bin/sh
        case "$*" in *" create "*) cat $0.go;; esac; exec runc "$@"' >{runtime}"#
    ));
    for line in [
        "network create --ipam-driver netpipe --subnet 10.103.0.0/24 own",
        "create --name web --runtime netpipe --network lan local/busybox sleep 600",
        "network connect own web",
    ] {
        site.engine.run_cli(line).status(0);
    }
    let line = format!("-H {} start web", site.engine.url);
    let begun = TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped();
    for name in ["lan", "own"] {
        let inspect = || site.engine.run_cli(&format!("network inspect {name}"));
        until("no endpoint", || inspect().out.contains("EndpointID"));
    }

    let network = site.engine.run_cli("network inspect lan").json()[0]["Id"].clone();
    let abandoned = json!({
        "NetworkID": network, "EndpointID": "f".repeat(64),
        "Interface": { "Address": "10.102.0.99/24" },
    });
    call_network_driver(&directory.join("plugins/netpipe.sock"), "CreateEndpoint", &abandoned);
    site.restart_agent("");
    site.host.sh("while ip link | grep -q npifff; do sleep 0.2; done");
    site.host.sh(&format!("echo >{runtime}.go"));
    let ended = begun.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    site.host.netpipe("ip list").stdout_has("10.103.0.2");
}

#[test]
fn agent_finishes_a_pending_call_before_exiting_on_sigterm() {
    let mut site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.102.0.0/24 -o bridge=br102 lan",
    );
    for _ in 0..5 {
        site.agent.send_signal(Signal::SIGSTOP);
        let line = format!("-H {} run -d --name web --network lan local/busybox", site.engine.url);
        let begun = TestCommand::new(site.engine.namespaces(), "docker", line).spawn_piped();
        is_asked(&site);
        site.agent.send_signal(Signal::SIGTERM);
        site.agent.send_signal(Signal::SIGCONT);
        site.agent.wait_for_exit();
        site.restart_agent("");
        let ended = begun.wait_with_output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
        site.engine.run_cli("rm -f web").status(0);
    }
}

/// As in a power failure, the engine, agent, containers and links vanish without a call to the driver.
#[test]
fn containers_have_their_addresses_again_after_a_reboot() {
    let mut site = DriverFixture::new(None);
    site.create_network(
        "--internal --ipam-driver netpipe --subnet 10.103.0.0/24 -o bridge=br103 lan",
    );
    let names = ["db1", "db2", "db3", "web"];
    for name in names {
        let ip = if name == "web" { "--ip 10.103.0.9" } else { "" };
        let line =
            format!("run -d --restart always --name {name} --network lan {ip} local/busybox");
        site.engine.run_cli(&line).status(0);
        site.agent.wait_for_line(&format!("attached: {name} eth0"));
    }
    // Containers that start together may swap addresses, because Docker 28 does not say which one asks.
    let told = |site: &DriverFixture| {
        let of = |name: &str| {
            let line = format!("exec {name} ip -o -4 address show eth0");
            let all = site.engine.run_cli(&line).status(0).out;
            all.split_whitespace().nth(3).unwrap().to_owned()
        };
        let web = of("web");
        let all: BTreeSet<String> = names.iter().map(|name| of(name)).collect();
        (web, all)
    };
    let before = told(&site);

    let pids = site.engine.run_cli("inspect -f {{.State.Pid}} db1 db2 db3 web").status(0);
    site.agent.kill();
    site.private.run_engine_script(&["crash"]);
    let pids = pids.out.replace('\n', " ");
    site.host.sh(&format!("kill -9 {pids}"));
    // The containers' links have vanished with the containers.
    site.host.sh("ip link delete br103");
    fixtures::set_stale_boot_id_in_records(&site.host);
    site.restart_agent("");
    site.private.run_engine_script(&["resume"]);
    for _ in names {
        site.agent.wait_for_line("attached: ");
    }
    assert_eq!(told(&site), before);
    site.host.netpipe("check").status(0);
    site.engine.run_cli("exec db1 ping -c 1 -w 8 web").status(0);
    site.engine.run_cli("rm -f db1 db2 db3 web").status(0);
    site.engine.run_cli("network rm lan").status(0);
    assert_eq!(site.host.dump_store(), []);
}
