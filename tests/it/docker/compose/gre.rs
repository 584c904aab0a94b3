//! gre.yaml: one subnet on two hosts, each with an engine of its own.

use std::path::Path;

use super::project::{Project, import_image};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::{Host, Namespaces, needs_no, ovs, tcp_transfer};

/// The link between two hosts, deleted on drop.
pub struct Underlay<'a>(&'a Host);

impl<'a> Underlay<'a> {
    pub fn create_between(one: &'a Host, two: &Host) -> Self {
        one.sh(&format!(
            "ip link add wan0 type veth peer name wan0 netns {}",
            two.namespaces().netns_path()
        ));
        for (nth, host) in [(1, one), (2, two)] {
            host.sh(&format!("ip address add 192.0.2.{nth}/24 dev wan0 && ip link set wan0 up"));
        }
        Self(one)
    }
}

impl Drop for Underlay<'_> {
    fn drop(&mut self) {
        // ovs-vswitchd's links outlive the daemon.
        let _ = self.0.try_sh("ip link del wan0; ip link del phy; ip link del sw-wan");
    }
}

/// The userspace datapath encapsulates only if the route to the peer leaves through one of its bridges.
fn start_switch(host: &Host, nth: u32) {
    host.start_ovs();
    if ovs::has_kernel_datapath() {
        return;
    }
    host.vsctl(&format!(
        "add-br phy -- set Bridge phy datapath_type=netdev \
         other_config:hwaddr='\"02:00:00:00:00:0{nth}\"' -- add-port phy wan0"
    ));
    host.sh(&format!(
        "ip address flush dev wan0 && ip address add 192.0.2.{nth}/24 dev phy && ip link set phy up"
    ));
}

/// The network namespace of a service's container.
fn place(project: &Project<'_>, engine: &Engine) -> Namespaces {
    let id = project.compose_ok("ps -q node").out;
    let line = format!("inspect --format {{{{.State.Pid}}}} {}", id.trim());
    let pid = engine.run_cli(&line).status(0).out;
    Namespaces::open(&Path::new("/proc").join(pid.trim()).join("ns/net").display().to_string())
}

#[test]
fn two_hosts_share_a_subnet() {
    let (engine, second) = (Engine::docker(), PrivateEngine::start(None));
    let other = Engine::in_directory(&second.directory());
    let (one, two) = (engine.host(), other.host());
    let _underlay = Underlay::create_between(&one, &two);
    for (nth, engine, host) in [(1, &engine, &one), (2, &other, &two)] {
        import_image(engine, host);
        start_switch(host, nth);
    }
    let before = links(&two);
    let datapath = if ovs::has_kernel_datapath() { "" } else { "netdev" };
    let example = |engine, host, nth: u32| {
        Project::from_test_file(engine, host, "gre", &["ovs.yaml"])
            .with_env("BRIDGE", "ovs:sw-wan")
            .with_env("DATAPATH", datapath)
            .with_env("LOCAL", format!("192.0.2.{nth}"))
            .with_env("REMOTE", format!("192.0.2.{}", 3 - nth))
            .with_env("ADDRESS", format!("10.70.0.{nth}/24"))
    };
    let here = example(&engine, &one, 1);
    let there = example(&other, &two, 2);
    here.compose_ok("up -d");
    there.compose_ok("up -d");
    for again in [false, true] {
        if again {
            here.compose_ok("up -d");
            there.compose_ok("restart -t 1");
        }
        here.assert_wired(2);
        there.assert_wired(2);
        // ovs-vswitchd drops packets while it resolves the next hop.
        here.assert_reaches("node", "10.70.0.2");
        there.assert_reaches("node", "10.70.0.1");
    }
    // The container's MTU is the underlay's less the tunnel's overhead.
    let link = here.exec("node", "ip -o link show eth1").status(0).out;
    assert!(link.contains("mtu 1454 "), "{link}");
    let (first, last) = (place(&here, &engine), place(&there, &other));
    tcp_transfer::assert_transfers(&first, &last, "10.70.0.2");
    for project in [&here, &there] {
        project.compose_ok("down -t 1");
        project.assert_gone();
        assert!(!project.host.vsctl("list-br").contains("sw-wan"));
    }
    assert_eq!(links(&two), before);
}

/// Lists the links of a host whose engine no other test uses.
fn links(host: &Host) -> String {
    host.sh("ip -br link | cut -d' ' -f1 | sort")
}

#[test]
fn compose_up_fails_if_the_kernel_lacks_the_tunnel_kind() {
    if !needs_no("gretap") {
        return;
    }
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    host.sh("ip link add wan1 type veth peer name wan2 && ip link set wan2 up && \
             ip address add 198.51.100.1/24 dev wan1 && ip link set wan1 up");
    let project = Project::from_test_file(&engine, &host, "gre", &[])
        .with_env("BRIDGE", "br-wan")
        .with_env("LOCAL", "198.51.100.1")
        .with_env("REMOTE", "198.51.100.2")
        .with_env("ADDRESS", "10.70.0.1/24");
    let run = project.compose("up -d");
    assert_ne!(run.code(), Some(0));
    run.stderr_has("kernel has no gretap support").stderr_has("modprobe ip_gre");
    assert_eq!(host.dump_store(), []);
    project.compose_ok("down -t 1");
    project.assert_gone();
    project.assert_no_link("br-wan");
    host.sh("ip link del wan1");
}
