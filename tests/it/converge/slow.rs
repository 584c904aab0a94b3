//! One slow repair delays no other.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::agent::Agent;
use super::{make, until_sh};
use crate::dhcp::server::{
    DhcpLan, NAK, ScriptedDhcpServer, encode_option, fixed_lease_responder, valid_lease_options,
};
use crate::support::poll::REPAIR_TIMEOUT;
use crate::support::{Host, TestEtcd};

/// How long netpipe waits for a shared store before it works from its copy.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(3);

#[test]
fn agent_repairs_other_targets_while_waiting_for_a_dhcp_server() {
    let DhcpLan { host, srv, .. } = DhcpLan::new();
    let server = ScriptedDhcpServer::start(
        &srv,
        fixed_lease_responder([10, 9, 0, 70], valid_lease_options(3600)),
    );
    host.add_container("near");
    host.add_container("apart");
    make(
        &host,
        &[
            "attach netns:blue br0 dhcp",
            "attach netns:near br0 10.9.0.5/24 --no-probe",
            "attach netns:apart br1 10.1.0.5/24",
        ],
    );
    let agent = Agent::start_settled(&host);
    let (note, asked) = mpsc::channel();
    // Silence would end the wait early, with the recorded lease.
    server.set_responder(move |asked| {
        let _ = note.send(());
        vec![asked.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))]
    });
    host.sh("ip -n blue link del eth1");
    asked.recv_timeout(REPAIR_TIMEOUT).unwrap();
    for name in ["apart", "near"] {
        host.sh(&format!("ip -n {name} link del eth1"));
        agent.wait_for_event("repaired", &format!("netns:{name}"));
        for end in ["failed", "repaired"] {
            let told = agent.events_about(end, "netns:blue");
            assert!(told.is_empty(), "{name} has waited for {told:?}");
        }
    }
    server.set_responder(fixed_lease_responder([10, 9, 0, 70], valid_lease_options(3600)));
    until_sh(&host, "ip -n blue address show eth1 | grep 10.9.0.70");
}

#[test]
fn repairs_do_not_each_wait_for_a_hung_store() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    let shared = [("NETPIPE_KV", etcd.url.as_str())];
    let names = ["a", "b", "c", "d", "e", "f"];
    for (nth, name) in (1..).zip(names) {
        host.add_container(name);
        let attach = host.command(format!("attach netns:{name} br0 10.0.0.{nth}/24"));
        attach.envs(shared).run().status(0);
    }
    let agent = Agent::start_with(&host, &shared);
    let repair = |name: &str| {
        let begin = Instant::now();
        host.sh(&format!("ip -n {name} link del eth1"));
        agent.wait_for_event("repaired", &format!("netns:{name}"));
        begin.elapsed()
    };
    repair(names[0]);
    etcd.send_signal(Signal::SIGSTOP);
    // A repair that waits for the store takes at least the timeout, so a quicker one did not wait.
    let times: Vec<_> = names[1..].iter().map(|name| repair(name)).collect();
    assert!(times.iter().any(|time| *time < STORE_TIMEOUT), "{times:?}");
    etcd.send_signal(Signal::SIGCONT);
    host.command("check").envs(shared).run().status(0);
}
