//! Containers get their DHCP lease before their first instruction.

use std::fs;
use std::process::Child;
use std::time::{Duration, Instant};

use super::HookFixture;
use super::agent::Agent;
use crate::docker::engine::skip_unless_docker_28;
use crate::docker::locks::start_lock_checking_proxy;
use crate::support::TestCommand;
use crate::support::poll::until;

/// A DHCP server on the host's bridge.
struct Server(Child);

impl Server {
    fn start(ready: &HookFixture) -> Self {
        Self::start_with_lease(ready, 3600)
    }

    fn start_with_lease(ready: &HookFixture, seconds: u32) -> Self {
        let bridge = &ready.class;
        ready.netpipe(&format!("bridge add {bridge} --address 10.7.0.1/24"));
        Self::spawn(ready, seconds)
    }

    fn again(ready: &HookFixture) -> Self {
        Self::spawn(ready, 3600)
    }

    fn spawn(ready: &HookFixture, seconds: u32) -> Self {
        let bridge = &ready.class;
        let path = |name: &str| ready.host.directory().join(name).display().to_string();
        let settings = format!(
            "start 10.7.0.100\nend 10.7.0.109\ninterface {bridge}\nlease_file {}\npidfile {}\n\
             auto_time 1\noption subnet 255.255.255.0\noption lease {seconds}\nmin_lease 1\n",
            path("leases"),
            path("pid")
        );
        fs::write(path("udhcpd.conf"), settings).unwrap();
        fs::write(path("leases"), "").unwrap();
        let words = ["udhcpd", "-f", &path("udhcpd.conf")];
        Self(TestCommand::new(ready.host.namespaces(), "busybox", words).spawn())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn lease_is_ready_at_start_and_renewed_by_a_background_process() {
    skip_unless_docker_28();
    let ready = HookFixture::new();
    let _server = Server::start(&ready);
    let label = format!("netpipe.attach={} dhcp", ready.class);
    let options = ["--label", &label, "--hostname", "shop-nas"];
    ready.run_container("web", "label", &options).status(0);
    let address = ready.address("web");
    assert!(address.starts_with("10.7.0.10"), "{address}");
    until("the server does not get the host name", || {
        let leases = fs::read(ready.host.directory().join("leases")).unwrap();
        String::from_utf8_lossy(&leases).contains("shop-nas")
    });
    for _ in 0..2 {
        // A DHCP renewer takes its lock before it has found the container.
        until("nobody renews it", || {
            let leases = ready.netpipe("dhcp list --json").json();
            let words = ["exec", &ready.container_name("web"), "cat", "/proc/net/packet"];
            let listens = ready.docker(&words).out.lines().count() > 1;
            let is_held = leases[0]["holder"].is_u64() && listens;
            is_held.ok_or(leases)
        });
        ready.docker(&["restart", "-t", "2", &ready.container_name("web")]).status(0);
        assert_eq!(ready.address("web"), address);
    }
    let (url, late) = start_lock_checking_proxy(&ready.host, &ready.engine);
    let renew = format!("dhcp renew {}", ready.container_name("web"));
    let renew = ready.host.command(&renew).env("NETPIPE_ENGINE", url);
    renew.run().status(0);
    assert_eq!(*late.lock().unwrap(), [""; 0]);
    ready.netpipe(&format!("detach {}", ready.container_name("web")));
}

#[test]
fn container_restarts_without_a_dhcp_server_and_agent_adds_the_address() {
    let ready = HookFixture::new();
    let server = Server::start_with_lease(&ready, 20);
    let _agent = Agent::start(&ready);
    let label = format!("netpipe.attach={} dhcp --dhcp-timeout 10", ready.class);
    ready.run_container("web", "label", &["--label", &label]).status(0);
    let has_leases = |count: usize| {
        let end = Instant::now() + Duration::from_secs(90);
        let leases = || ready.netpipe("dhcp list --json").json();
        let is_valid = |lease: &&serde_json::Value| lease["left"].as_u64() > Some(0);
        while leases().as_array().unwrap().iter().filter(is_valid).count() != count {
            assert!(Instant::now() < end, "not {count} leases: {}", leases());
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let name = ready.container_name("web");
    has_leases(1);
    drop(server);
    ready.docker(&["stop", "-t", "2", &name]).status(0);
    has_leases(0);
    ready.docker(&["start", &name]).status(0);
    assert!(!ready.first_words("web").contains("10.7.0."));
    let _server = Server::again(&ready);
    has_leases(1);
    // The record is written before the address is assigned.
    until("it lacks the address", || {
        let shown = ready.docker(&["exec", &name, "ip", "address"]).status(0).out;
        shown.contains("10.7.0.10").ok_or(shown)
    });
}
