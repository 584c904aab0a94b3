//! The bytes that an operation reads from a shared store do not grow with the store.
//! `scripts/bench scale` measures the same with ten times as many records.

use std::net::Ipv4Addr;

use super::agent::Agent;
use crate::docker::engine::Engine;
use crate::docker::hook::HookFixture;
use crate::support::poll::until;
use crate::support::{ByteCountingProxy, Container, Host, TestEtcd};

/// The numbers of attachments on other hosts, and on this one.
const OF_OTHERS: u32 = 1000;
const OWN: u32 = 60;

/// Slack in bytes for operations that read almost nothing, because an agent also renews its lease.
const NOISE: usize = 1000;

const NETWORK: &str = "network add lab --bridge BRIDGE --subnet 10.64.0.0/16";

/// A host whose store is behind a proxy that counts bytes.
struct Shared<'a> {
    host: &'a Host,
    etcd: &'a TestEtcd,
    meter: &'a ByteCountingProxy,
    /// The bridge of the network `lab`.
    bridge: &'a str,
    /// The container that gets the host's many links.
    many: Container,
    /// The record of an attachment of `netns:model` with 10.64.0.1.
    model: String,
}

impl<'a> Shared<'a> {
    fn new(
        host: &'a Host,
        etcd: &'a TestEtcd,
        meter: &'a ByteCountingProxy,
        bridge: &'a str,
    ) -> Self {
        let name = Engine::unique_name();
        let mut shared = Self {
            host,
            etcd,
            meter,
            bridge,
            many: host.add_container(&name),
            model: String::new(),
        };
        shared.netpipe(&format!("bridge add {bridge} --address 10.64.255.254/16"));
        shared.netpipe(&NETWORK.replace("BRIDGE", bridge));
        shared.netpipe(&format!("attach netns:{name} net:lab 10.64.0.1/16"));
        let get = format!("get --print-value-only /netpipe/v1/attachments/h1/netns:{name}/eth1");
        let record = etcd.etcdctl(&get).run().status(0).out;
        shared.model = record.trim().replace(&name, "model");
        shared
    }

    #[track_caller]
    fn netpipe(&self, line: &str) {
        let call = self.host.command(line).env("NETPIPE_KV", &self.meter.url);
        call.run().status(0);
    }

    /// The keys of an attachment of another host.
    fn of_other(&self, host: &str, name: &str, address: Ipv4Addr) -> [(String, String); 2] {
        let record = self.model.replace("\"h1\"", &format!("\"{host}\""));
        let record = record.replace("netns:model", &format!("netns:{name}"));
        let owner = format!(r#"{{"host":"{host}","target":"netns:{name}","ifname":"eth1"}}"#);
        [
            (
                format!("/netpipe/v1/attachments/{host}/netns:{name}/eth1"),
                record.replace("10.64.0.1/", &format!("{address}/")),
            ),
            (
                format!("/netpipe/v1/addresses/lab/{address}"),
                format!(r#"{{"version":1,"owner":{owner}}}"#),
            ),
        ]
    }

    /// Others get the first addresses of `lab`, where `auto` begins to look.
    fn fill(&self) {
        let others = (0..OF_OTHERS).flat_map(|nth| {
            let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 64, 0, 2).to_bits() + nth);
            self.of_other(&format!("o{}", nth / 100), &format!("c{nth}"), address)
        });
        self.etcd.put(&others.collect::<Vec<_>>());
        let (path, bridge) = (self.many.netns_path(), self.bridge);
        let own = (1..=OWN).map(|nth| {
            format!(
                "attach {path} {bridge} 10.64.200.{nth}/16 -i e{nth} --same-subnet --no-announce\n"
            )
        });
        let batch = self.host.command("batch -").env("NETPIPE_KV", &self.meter.url);
        batch.stdin_text(&own.collect::<String>()).run().status(0);
    }

    /// Asserts that an operation reads at most twice as much from the full store as from the empty
    /// one. `measure` gets a unique number. The minimum of three runs on the full store counts,
    /// because the first may have to catch up, and is compared with the median of three on the
    /// empty store.
    #[track_caller]
    fn stays_cheap(&self, measure: impl Fn(u8) -> usize) {
        let empty = [1, 2, 3].map(&measure);
        self.fill();
        let full = [4, 5, 6].map(&measure);
        let mut sorted = empty;
        sorted.sort_unstable();
        assert!(
            full.iter().any(|bytes| *bytes <= 2 * sorted[1].max(NOISE)),
            "{empty:?} bytes of an empty store, {full:?} of a full one"
        );
    }
}

/// Runs a test on a host of its own, which has a container `web`.
fn on_a_host(test: impl FnOnce(&Shared<'_>)) {
    let host = Host::new();
    host.add_container("web");
    let etcd = TestEtcd::start(host.namespaces());
    test(&Shared::new(&host, &etcd, &etcd.start_counting_proxy(), "br0"));
}

fn attach_stays_cheap(address: &str) {
    on_a_host(|shared| {
        shared.stays_cheap(|_| {
            let attach = format!("attach netns:web net:lab {address}");
            let bytes = shared.meter.bytes_read_during(|| shared.netpipe(&attach));
            shared.netpipe("detach netns:web");
            bytes
        });
    });
}

#[test]
fn attach_reads_do_not_grow_with_the_store() {
    attach_stays_cheap("10.64.100.5/16");
}

#[test]
fn auto_address_attach_reads_do_not_grow_with_the_store() {
    attach_stays_cheap("auto");
}

#[test]
fn repair_reads_do_not_grow_with_the_store() {
    on_a_host(|shared| {
        shared.netpipe("attach netns:web net:lab 10.64.100.5/16");
        let agent = Agent::start_with(shared.host, &[("NETPIPE_KV", &shared.meter.url)]);
        shared.stays_cheap(|_| {
            let before = agent.events_about("repaired", "netns:web").len();
            shared.meter.wait_until_idle();
            shared.meter.bytes_read_during(|| {
                shared.host.sh("ip -n web link del eth1");
                agent.wait_for_more_events(before, "repaired", "netns:web");
                // The agent checks once more after a repair.
                shared.meter.wait_until_idle();
            })
        });
    });
}

/// The answer is one that has just changed, so an agent that reads nothing at all does not pass.
#[test]
fn dns_answer_reads_do_not_grow_with_the_store() {
    on_a_host(|shared| {
        shared.netpipe("attach netns:web net:lab 10.64.100.5/16");
        let _agent = Agent::start_with(shared.host, &[("NETPIPE_KV", &shared.meter.url)]);
        let web = shared.host.get_container("web");
        shared.stays_cheap(|nth| {
            let address = Ipv4Addr::new(10, 64, 101, nth);
            // The agent may still be reading about its start, or about the filling.
            shared.meter.wait_until_idle();
            shared.meter.bytes_read_during(|| {
                shared.etcd.put(&shared.of_other("h2", "db", address));
                until("another answer", || {
                    let run = web.try_sh("busybox nslookup -type=a db.lab 10.64.255.254");
                    let is_new = run.out.contains(&format!(" {address}\n"));
                    is_new.ok_or(run.out)
                });
            })
        });
    });
}

#[test]
fn hook_start_reads_do_not_grow_with_the_store() {
    let etcd = TestEtcd::start(Engine::docker().namespaces());
    let meter = etcd.start_counting_proxy();
    let ready = HookFixture::with_store(Some(meter.url.clone()));
    let bridge = format!("{}m", ready.class);
    let shared = Shared::new(&ready.host, &etcd, &meter, &bridge);
    shared.stays_cheap(|nth| {
        meter.bytes_read_during(|| {
            let name = format!("web{nth}");
            ready.run_container(&name, "lan", &["--network", "none"]).status(0);
        })
    });
    ready.host.sh(&format!("ip link del {bridge}"));
}
