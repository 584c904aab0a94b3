//! Access lists on a fabric: the reach matrix with namespaces as containers, and what a start costs other hosts.

mod cost;
mod matrix;

use std::path::Path;

use nix::sys::signal::Signal;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::checkout;
use crate::support::poll::until_within;
use crate::support::server::{Etcd35, TestKvServer};
use crate::support::{Namespaces, RunOutput};
use matrix::{DualStackIps, MatrixContainer, MatrixFabric};

/// Two on each host, because an emulated machine is slow.
const CONTAINERS: usize = 6;

pub(super) const STORE: &str = "198.51.100.9";

impl MatrixFabric for FabricFixture {
    fn addresses(&self, host: usize) -> DualStackIps {
        [false, true].map(|is_ipv6| self.wan.hosts[host].underlay_ip(is_ipv6).parse().unwrap())
    }

    fn run(&self, host: usize, line: &str) -> RunOutput {
        let programs = Path::new(checkout::netpipe_binary()).parent().unwrap();
        let line = format!("PATH={}:$PATH; {line}", programs.display());
        let call = self.wan.hosts[host].host.command_as("sh", ["-c", &line]);
        call.env("NETPIPE_HOST", format!("h{}", host + 1)).run()
    }

    fn on_router(&self, line: &str) {
        self.wan.router_sh(line);
    }

    fn router(&self) -> Namespaces {
        Namespaces::open(&self.wan.router_namespaces().netns_path())
    }

    fn host(&self, host: usize) -> Namespaces {
        Namespaces::open(&self.wan.hosts[host].host.namespaces().netns_path())
    }

    fn container(&self, guest: &MatrixContainer) -> Namespaces {
        Namespaces::open(&self.wan.hosts[guest.host].host.get_container(&guest.name).netns_path())
    }

    fn start(&self, guest: &MatrixContainer) {
        self.wan.hosts[guest.host].host.add_container(&guest.name);
        let line = guest.format_attach_command();
        until_within(FAILOVER_TIMEOUT, &line, || self.run(guest.host, &line).into_result());
    }

    fn kill_agent(&self, host: usize) {
        self.stop_agent(host + 1, Signal::SIGKILL);
    }

    fn start_agent(&self, host: usize) {
        Self::start_agent(self, host + 1);
    }

    fn reboot(&self, host: usize, _: &[&MatrixContainer]) {
        self.cut_power(host + 1);
        // The kernel deletes a namespace in the background, but a rebooted machine must have none
        // of its links.
        until_within(FAILOVER_TIMEOUT, "an uplink is left", || {
            !self.run(host, "ip -o link").out.contains(": npr")
        });
        Self::start_agent(self, host + 1);
    }
}

fn on_a_fabric(prove: impl FnOnce(&FabricFixture)) {
    let scene = FabricFixture::new(3);
    let _etcd = start_etcd(&scene);
    scene.run_until_ok(1, &format!("fabric init --transport vxlan --kv http://{STORE}:2379"));
    let token = scene.run_until_ok(1, "fabric token --uses 2").out;
    scene.start_agent(1);
    (2..=3).for_each(|number| scene.join_fabric(number, &token));
    prove(&scene);
}

/// The store is an etcd on the router, because three members are too much for an emulated machine.
pub(super) fn start_etcd(scene: &FabricFixture) -> TestKvServer {
    scene.on_router(&format!("ip address add {STORE} dev lo"));
    let etcd = TestKvServer::new(Etcd35, &format!("http://{STORE}:2379"))
        .in_namespaces(scene.wan.router_namespaces());
    let mut etcd = etcd.with_options("--unsafe-no-fsync --logger zap --log-level fatal");
    etcd.spawn();
    etcd
}

/// docs/design/testing.md has the command that runs this under Linux 6.1.
#[test]
fn packets_agree_with_the_model() {
    on_a_fabric(|scene| matrix::run_access_matrix(scene, CONTAINERS));
}

#[test]
fn open_connections_close_when_a_change_forbids_them() {
    on_a_fabric(|scene| matrix::run_open_connection_matrix(scene, CONTAINERS, 2));
}

#[test]
#[ignore = "it tries NETPIPE_TEST_SEED with more containers"]
fn explore() {
    on_a_fabric(|scene| matrix::run_access_matrix(scene, 12));
    on_a_fabric(|scene| matrix::run_open_connection_matrix(scene, 9, 10));
}

#[test]
fn ci_seed_covers_each_kind_of_peer() {
    matrix::assert_seed_has_each_kind_of_peer(&[CONTAINERS, 9]);
}
