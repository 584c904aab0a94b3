//! The agent's repairs for containers of a real engine.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, RwLock, mpsc};
use std::thread;
use std::time::Instant;

use nix::sys::signal::Signal;

use super::agent::Agent;
use super::slow::STORE_TIMEOUT;
use super::{host_end, until_sh};
use crate::docker::compose::project::Project;
use crate::docker::engine::Engine;
use crate::docker::hook::HookFixture;
use crate::docker::proxy;
use crate::support::poll::{REPAIR_TIMEOUT, until};
use crate::support::{Host, TestCommand, TestEtcd};

#[test]
fn agent_repairs_a_container_before_and_after_its_restart() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let of_engine = [("NETPIPE_ENGINE", engine.url.as_str())];
    let attach = host.command(format!("attach {} br0 10.0.0.5/24@10.0.0.1", web.name));
    attach.envs(of_engine).run().status(0);
    let agent = Agent::start_settled_with(&host, &of_engine);
    let is_whole = || {
        until("no default route", || {
            let routes = web.sh("ip route");
            let has = routes.contains("default via 10.0.0.1");
            has.ok_or(routes)
        });
    };
    web.sh("ip -4 address flush dev eth1");
    is_whole();
    web.run_cli("restart -t 2");
    is_whole();
    agent.settle();
    web.sh("ip route del default");
    is_whole();
}

#[test]
fn repeated_container_restarts_are_not_reported_as_contested() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let of_engine = [("NETPIPE_ENGINE", engine.url.as_str())];
    let attach = host.command(format!("attach {} br0 10.0.0.5/24", web.name));
    attach.envs(of_engine).run().status(0);
    let agent = Agent::start_with(&host, &of_engine);
    agent.wait_for_event("connected", "");
    for before in 0..12 {
        web.run_cli("restart -t 2");
        agent.wait_for_more_events(before, "repaired", &web.name);
    }
    assert!(agent.events_about("contested", &web.name).is_empty());
}

#[test]
fn agent_repairs_other_targets_while_an_engine_hangs() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let (gate, (note, held)) = (Arc::new(RwLock::new(())), mpsc::channel());
    let (passage, name, id) = (Arc::clone(&gate), web.name.clone(), web.id.clone());
    let socket = host.directory().join("engine.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    proxy::serve_with_client(listener, &engine, move |request, client| {
        if passage.try_read().is_err() && (request.contains(&name) || request.contains(&id)) {
            let _ = note.send(client.try_clone().unwrap());
        }
        drop(passage.read());
    });
    let url = format!("unix://{}", socket.display());
    let of_engine = [("NETPIPE_ENGINE", url.as_str())];
    let attach = host.command(format!("attach {} br0 10.0.0.5/24", web.name));
    attach.envs(of_engine).run().status(0);
    let end = host_end(&host, &web.name);
    let agent = Agent::start_settled_with(&host, &of_engine);
    agent.wait_for_event("connected", "");

    let closed = gate.write().unwrap();
    host.sh(&format!("ip link del {end}"));
    let mut question = held.recv_timeout(REPAIR_TIMEOUT).unwrap();
    agent.break_sentinel_and_wait();
    // This fails once the other end has closed the connection.
    let is_waited_for = question.write(&[]).is_ok();
    assert!(is_waited_for, "the agent gave up on the engine first");
    drop(closed);
    agent.wait_for_event("repaired", &web.name);
}

#[test]
fn repairs_of_restarted_containers_do_not_queue_behind_a_hung_store() {
    let (engine, host) = (Engine::docker(), Host::new());
    let etcd = TestEtcd::start(host.namespaces());
    let variables = [("NETPIPE_ENGINE", engine.url.as_str()), ("NETPIPE_KV", etcd.url.as_str())];
    let all = [1, 2, 3].map(|nth| {
        let one = engine.run("--network none");
        let attach = host.command(format!("attach {} br0 10.0.0.{nth}/24", one.name));
        attach.envs(variables).run().status(0);
        one
    });
    let agent = Agent::start_settled_with(&host, &variables);
    agent.wait_for_event("connected", "");
    agent.settle();
    etcd.send_signal(Signal::SIGSTOP);
    let names = all.each_ref().map(|one| one.name.as_str());
    let count = || {
        let repaired = |name: &&&str| !agent.events_about("repaired", name).is_empty();
        names.iter().filter(repaired).count()
    };
    let times = thread::scope(|scope| {
        scope.spawn(|| {
            let line = format!("restart -t 2 {}", names.join(" "));
            engine.run_cli(&line).status(0);
        });
        [1, 2, 3].map(|wanted| {
            until("links are missing", || (count() >= wanted).then(Instant::now).ok_or(count()))
        })
    });
    // Repairs that each wait for the store are a whole timeout apart.
    let gaps = [times[1] - times[0], times[2] - times[1]];
    let least = gaps[0].min(gaps[1]);
    assert!(least < STORE_TIMEOUT * 9 / 10, "{gaps:?}");
}

#[test]
fn agent_removes_a_projects_bridge_and_network_with_their_last_address() {
    let ready = HookFixture::new();
    let (class, bridge) = (&ready.class, format!("{}s", ready.class));
    let text = format!(
        "services:
  net:
    provider: {{type: netpipe, options: {{bridge: {bridge}, network: shop, subnet: 10.6.0.0/24}}}}
  web:
    image: local/busybox
    network_mode: none
    depends_on: [net]
    devices: [netpipe/{class}=label]
    labels: {{netpipe.attach: 'net:shop auto'}}
"
    );
    let agent = Agent::start_with(&ready.host, &[("NETPIPE_ENGINE", &ready.engine.url)]);
    let project = Project::new(&ready.engine, &ready.host, &text);
    project.compose_ok("up -d");
    ready.netpipe("list").stdout_has("10.6.0.");
    project.compose_ok("down -t 0");
    agent.wait_for_event("released", &format!("{}-web-1", project.name));
    until_sh(&ready.host, &format!("! ip link show {bridge}"));
    until("records are left", || {
        let mut keys = ready.host.dump_store();
        keys.retain(|(key, _)| !key.ends_with("/networks/lan"));
        keys.is_empty().ok_or(keys)
    });
    project.assert_no_link(&bridge);
}

#[test]
fn agent_reports_no_failure_for_a_stopped_veth_peer() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    host.add_container("near");
    let of_engine = [("NETPIPE_ENGINE", engine.url.as_str())];
    let call = |line: &str| host.command(line).envs(of_engine).run();
    call(&format!("attach netns:near veth:{} 10.0.0.5/24", web.name)).status(0);
    let agent = Agent::start_settled_with(&host, &of_engine);
    web.run_cli("stop -t 2");
    call("check").status(1).stderr_has("docker start");
    agent.settle();
    assert!(agent.events_about("failed", "netns:near").is_empty());
    web.run_cli("start");
    agent.wait_for_event("repaired", "netns:near");
}

#[test]
fn veth_pair_stays_while_its_unnamed_peer_namespace_exists() {
    let (engine, host) = (Engine::docker(), Host::new());
    let (web, far) = (engine.run("--network none"), host.add_container("far"));
    let of_engine = [("NETPIPE_ENGINE", engine.url.as_str())];
    let line = format!("attach {} veth:netns:far 10.0.0.1/30 --peer-address 10.0.0.2/30", web.name);
    host.command(line).envs(of_engine).run().status(0);
    let mut process = TestCommand::new(far.namespaces(), "sleep", "600").spawn();
    host.remove_container(far);
    let agent = Agent::start_with(&host, &of_engine);
    agent.wait_for_event("failed", &web.name);
    assert!(web.can_ping("10.0.0.2"));
    process.kill().unwrap();
    process.wait().unwrap();
}

#[test]
fn a_stopped_container_has_no_port_in_open_vswitch() {
    let (engine, host) = (Engine::docker(), Host::new());
    host.start_ovs();
    host.vsctl("add-br sw0 -- set bridge sw0 datapath_type=netdev");
    let web = engine.run("--network none");
    let of_engine = [("NETPIPE_ENGINE", engine.url.as_str())];
    let netpipe = |line: &str| host.command(line).envs(of_engine).run();
    let ports = || host.vsctl("list-ports sw0").lines().count();
    netpipe(&format!("attach {} ovs:sw0 10.0.0.5/24 --vlan 10", web.name)).status(0);
    netpipe("gc").status(0);
    assert_eq!(ports(), 1);
    web.run_cli("stop -t 0");
    until("gc leaves the port", || {
        netpipe("gc").status(0);
        ports() == 0
    });
    let _agent = Agent::start_with(&host, &of_engine);
    web.run_cli("start");
    until("the link is not back", || netpipe("check").into_result());
    assert!(web.sh("ip address").contains("10.0.0.5/24"));
    assert_eq!(ports(), 1);
    web.run_cli("stop -t 0");
    until("the agent leaves the port", || ports() == 0);
}
