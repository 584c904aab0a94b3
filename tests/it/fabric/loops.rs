//! No command gives a VLAN a second path between hosts, and a loop that arises otherwise is reported.

use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;
use crate::support::{RunOutput, has_feature};

const FABRIC: &str = "the fabric (network `acme`)";

/// Hosts whose `br0` is of Open vSwitch if the kernel cannot filter VLANs.
struct Site {
    scene: FabricFixture,
    is_ovs: bool,
}

impl Site {
    fn new() -> Self {
        Self::with_hosts(2)
    }

    /// The first host is in a fabric.
    fn with_hosts(count: usize) -> Self {
        let (scene, is_ovs) = (FabricFixture::new(count), !has_feature("vlan_filtering"));
        for number in 1..=count {
            let mut option = "--vlan-filtering";
            if is_ovs {
                scene.host(number).start_ovs();
                option = "--ovs --datapath netdev";
            }
            scene.netpipe(number, format!("bridge add br0 {option}")).status(0);
        }
        scene.init_fabric("");
        scene.start_agent(1);
        Self { scene, is_ovs }
    }

    fn join(&self) {
        self.scene.join_fabric(2, &self.scene.create_join_token(""));
    }

    #[track_caller]
    fn run(&self, number: usize, line: &str) -> RunOutput {
        self.scene.run_until_store_responds(number, line)
    }

    fn add_network(&self, carrier: &str) -> RunOutput {
        let options = "--tenant acme --bridge br0 --vlan 10 --subnet 10.1.0.0/24";
        self.run(1, &format!("network add acme {options} --carried-by {carrier}"))
    }

    fn add_tunnel(&self, number: usize, options: &str) -> RunOutput {
        let ends = format!("--remote 192.0.{}.2 --vni 7", 3 - number);
        self.run(number, &format!("tunnel add vxlan wan {ends} --bridge br0 {options}"))
    }

    /// Carries VLAN 10 on a host's `eth1`, and returns the last command's result.
    fn add_port(&self, number: usize) -> RunOutput {
        if self.is_ovs {
            return self.run(number, "bridge add ovs:br0 --port eth1");
        }
        self.run(number, "bridge port add br0 eth1").status(0);
        self.run(number, "vlan add br0 eth1 10")
    }

    /// Gives each host a slow cable `eth1`. Only the first is plugged into the switch.
    fn add_cables(&self) {
        let wan = &self.scene.wan;
        wan.router_sh("ip link add switch up type bridge mcast_snooping 0");
        for number in [1, 2] {
            let netns = self.scene.host(number).namespaces().netns_path();
            wan.router_sh(&format!(
                "ip link add sw{number} up type veth peer name eth1 netns {netns} && \
                 tc qdisc add dev sw{number} root tbf rate 200kbit burst 4k latency 100ms"
            ));
        }
        wan.router_sh("ip link set sw1 master switch");
    }

    #[track_caller]
    fn await_fabric_link(&self, number: usize, exists: bool) {
        until_within(FAILOVER_TIMEOUT, "the router does not follow", || {
            let router = self.scene.find_router_netns(number, "acme").ok_or(0_usize)?;
            let links = format!("ip -n {router} -br link show type vxlan");
            // One link carries the routed networks.
            let count = self.scene.host(number).sh(&links).lines().count();
            (count == 1 + usize::from(exists)).ok_or(count)
        });
    }

    #[track_caller]
    fn await_problem(&self, number: usize, pieces: &[&str]) {
        until_within(FAILOVER_TIMEOUT, "status names no such problem", || {
            let problems = self.run(number, "status --json").json()["problems"].to_string();
            let is_named = pieces.iter().all(|piece| problems.contains(piece));
            is_named.ok_or(problems)
        });
    }
}

#[track_caller]
fn assert_loop(run: RunOutput, path: &str, remedy: &str) {
    let run = run.status(3).stderr_has("would close a loop").stderr_has(FABRIC);
    run.stderr_has(path).stderr_has(remedy);
}

#[test]
fn two_hosts_never_run_stp_across_two_vlans() {
    let site = Site::new();
    site.join();
    let bridge = if site.is_ovs { "ovs:br0" } else { "br0" };
    let add_stp = |number| site.run(number, &format!("bridge add {bridge} --stp"));
    let add_second = |carrier| {
        let options = "--tenant emca --bridge br0 --vlan 20 --subnet 10.2.0.0/24";
        site.run(1, &format!("network add emca {options} --carried-by {carrier}"))
    };

    site.add_network("fabric").status(0);
    add_second("fabric").status(0);
    add_stp(1).status(0);
    add_stp(2).status(3).stderr_has("block a gateway");

    add_second("trunk").status(0);
    add_stp(2).status(0);
    add_second("fabric").status(3).stderr_has("block a gateway");
}

#[test]
fn a_tunnel_and_the_fabric_never_share_a_vlan() {
    let site = Site::new();
    let (scene, wan) = (&site.scene, "the tunnel `wan`");
    site.add_network("fabric").status(0);

    // Until the second host joins, it is foreign equipment.
    site.add_tunnel(1, "--trunk 10,20").status(0);
    site.add_tunnel(2, "--trunk 10,20").status(0);
    let join = format!("fabric join {}", scene.create_join_token(""));
    assert_loop(site.run(2, &join), wan, "netpipe vlan del br0 wan 10");
    site.add_network("trunk").status(0);
    site.join();

    // The fabric takes over once no trunk carries the VLAN.
    for number in [1, 2] {
        assert_loop(site.add_network("fabric"), wan, &format!("on `h{number}`"));
        site.run(number, "vlan del br0 wan 10").status(0);
    }
    site.add_network("fabric").status(0);
    site.await_fabric_link(2, true);

    let before = site.run(2, "export").out;
    for run in [
        site.run(2, "vlan add br0 wan 10"),
        site.run(2, "vlan add br0 wan 10 --dry-run"),
        site.add_tunnel(2, "--trunk 10,20"),
        site.add_tunnel(2, "--vlan 10 --exact"),
        site.run(2, "tunnel add vxlan more --vni 8 --remote 192.0.1.2 --bridge br0 --vlan 10"),
    ] {
        assert_loop(run, "the tunnel `", "--carried-by trunk");
    }
    let file = scene.host(2).state_dir().join("both.yaml");
    let both = "version: 1
networks: {emca: {tenant: emca, bridge: br0, vlan: 30, carried-by: fabric}}
tunnels: {more: {kind: vxlan, vni: 8, remote: 192.0.1.2, bridge: br0, vlan: 30}}";
    std::fs::write(&file, both).unwrap();
    for command in ["plan", "apply"] {
        let run = site.run(2, &format!("{command} -f {}", file.display()));
        run.stderr_has("the tunnel `more` and the fabric (network `emca`)");
    }
    assert_eq!(site.run(2, "export").out, before);
    site.run(2, "tunnel add vxlan far --vni 9 --remote 192.0.2.1 --bridge br0 --vlan 10").status(0);
    assert_loop(site.run(2, "tunnel peer add far 192.0.1.2"), "`far`", "--trunk");
    site.run(2, "tunnel del far").status(0);

    // An old backup can restore a state that no command would allow.
    let key = "/netpipe/v1/networks/acme";
    let record = site.run(1, &format!("kv get --print-value-only {key}")).out;
    site.add_network("trunk").status(0);
    site.await_fabric_link(2, false);
    for number in [1, 2] {
        site.run(number, "vlan add br0 wan 10").status(0);
    }
    scene.netpipe(1, ["kv", "put", key, record.trim()]).status(0);
    site.await_problem(1, &[wan, FABRIC, "the fabric does not carry it here"]);
    for number in [1, 2] {
        site.run(number, "check --repair");
        site.await_fabric_link(number, false);
    }
    for number in [1, 2] {
        site.run(number, "vlan del br0 wan 10").status(0);
        site.await_fabric_link(number, true);
    }
}

#[test]
fn at_most_one_of_two_racing_commands_succeeds() {
    let site = Site::new();
    site.join();
    site.add_network("trunk").status(0);
    site.add_tunnel(2, "--trunk 20").status(0);
    for _ in 0..5 {
        let mut racers = [(1, "network add acme --carried-by fabric"), (2, "vlan add br0 wan 10")]
            .map(|(number, line)| site.scene.call(number, line).spawn());
        let results = racers.each_mut().map(|racer| racer.wait().unwrap().success());
        assert_ne!(results, [true, true]);
        site.add_network("trunk").status(0);
        site.run(2, "vlan del br0 wan 10").status(0);
    }
}

#[test]
fn one_switch_on_two_hosts_is_a_loop_but_separate_machines_are_not() {
    let site = Site::new();
    let plug = |master| site.scene.wan.router_sh(&format!("ip link set sw2 {master}"));
    site.join();
    site.add_cables();
    site.add_network("fabric").status(0);
    site.await_fabric_link(2, true);
    site.add_port(1).status(0);
    plug("master switch");
    assert_loop(site.add_port(2), "`eth1`", "from one host only");

    plug("nomaster");
    site.add_port(2).status(0);
    plug("master switch");
    site.await_problem(1, &["there is a loop", "`eth1`", FABRIC]);

    site.add_network("trunk").status(0);
    site.await_fabric_link(2, false);
    assert_loop(site.add_network("fabric"), "`eth1`", "--carried-by trunk");
    for number in [1, 2] {
        site.await_fabric_link(number, false);
    }
}

#[test]
fn fabric_refuses_a_vlan_with_uplinks_on_two_other_hosts() {
    let site = Site::with_hosts(3);
    let add_port = |number| {
        let host = site.scene.host(number);
        host.sh("ip link add eth1 up type veth peer name switch");
        site.add_port(number).status(0);
    };
    site.join();
    site.scene.join_fabric(3, &site.scene.create_join_token(""));
    add_port(2);
    site.add_network("fabric").status(0);

    site.add_network("trunk").status(0);
    add_port(3);
    site.add_network("fabric")
        .status(3)
        .stderr_has("VLAN 10 of `br0` leaves through `eth1` on `h2`, `eth1` on `h3`");
    site.run(2, "network add acme --carried-by fabric").status(0);
}

#[test]
fn a_vlan_that_all_trunks_lack_is_a_problem() {
    let site = Site::new();
    site.join();
    site.run(1, "network add late --bridge br0 --vlan 30 --subnet 10.0.0.0/24").status(0);
    let _containers = [1, 2].map(|number| {
        site.add_tunnel(number, "--trunk 10,20").status(0);
        let container = site.scene.host(number).add_container("web");
        site.run(number, "attach netns:web net:late").status(0);
        container
    });
    site.await_problem(1, &["VLAN 30 does not cross", "netpipe vlan add br0 wan 30"]);
}
