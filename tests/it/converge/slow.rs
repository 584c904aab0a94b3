//! A slow thing delays nothing else.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::agent::Agent;
use super::{make, until_sh};
use crate::dhcp::server::{Lan, NAK, Script, gives, good, option};
use crate::support::poll::REPAIR;
use crate::support::{Etcd, Host};

/// How long netpipe waits for a shared store before it works from its copy.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(3);

#[test]
fn others_are_repaired_while_a_dhcp_server_is_waited_for() {
    let Lan { host, srv, .. } = Lan::new();
    let server = Script::start(&srv, gives([10, 9, 0, 70], good(3600)));
    host.container("near");
    host.container("apart");
    make(
        &host,
        &[
            "attach netns:blue br0 dhcp",
            "attach netns:near br0 10.9.0.5/24 --no-probe",
            "attach netns:apart br1 10.1.0.5/24",
        ],
    );
    let agent = Agent::settled(&host);
    let (note, asked) = mpsc::channel();
    // Silence would end the wait early, with the recorded lease.
    server.now(move |asked| {
        let _ = note.send(());
        vec![asked.reply(NAK, [0; 4].into(), &option(54, &[10, 9, 0, 1]))]
    });
    host.sh("ip -n blue link del eth1");
    asked.recv_timeout(REPAIR).unwrap();
    for name in ["apart", "near"] {
        host.sh(&format!("ip -n {name} link del eth1"));
        agent.awaits("repaired", &format!("netns:{name}"));
        for end in ["failed", "repaired"] {
            let told = agent.told(end, "netns:blue");
            assert!(told.is_empty(), "{name} has waited for {told:?}");
        }
    }
    server.now(gives([10, 9, 0, 70], good(3600)));
    until_sh(&host, "ip -n blue address show eth1 | grep 10.9.0.70");
}

#[test]
fn the_silence_of_the_store_is_remembered() {
    let host = Host::new();
    let etcd = Etcd::start(host.place());
    let shared = [("NETPIPE_KV", etcd.url.as_str())];
    let names = ["a", "b", "c", "d", "e", "f"];
    for (nth, name) in (1..).zip(names) {
        host.container(name);
        let attach = host.call(format!("attach netns:{name} br0 10.0.0.{nth}/24"));
        attach.envs(shared).run().status(0);
    }
    let agent = Agent::start_with(&host, &shared);
    let repair = |name: &str| {
        let begin = Instant::now();
        host.sh(&format!("ip -n {name} link del eth1"));
        agent.awaits("repaired", &format!("netns:{name}"));
        begin.elapsed()
    };
    repair(names[0]);
    etcd.signal(Signal::SIGSTOP);
    // A repair that waits for the store cannot be quicker than the timeout. One that is shows that it did not.
    let times: Vec<_> = names[1..].iter().map(|name| repair(name)).collect();
    assert!(times.iter().any(|time| *time < STORE_TIMEOUT), "{times:?}");
    etcd.signal(Signal::SIGCONT);
    host.call("check").envs(shared).run().status(0);
}
