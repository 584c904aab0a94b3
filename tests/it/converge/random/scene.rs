//! A host in a LAN, with one thing of each kind that netpipe makes.
//!
//! | Link | Has |
//! |---|---|
//! | `br0`, 10.0.0.0/24 | `blue`, Docker's `byhand` and `bydevice`, the port `nic0` to `printer`, and the tunnel `vx0` to `gateway` and `other` |
//! | `br1`, 10.1.0.0/24 | `red`, which reaches 10.2.0.0/24 behind `other` by a direct route |
//! | `br-auto` | `blue` and `red`; it was made for their links |
//! | a veth pair | `blue` and `green` |
//! | `eth0`, the LAN | macvlans of `green`, with a shim, and of `leased`, with an address from DHCP |
//! | the router of `acme`, 10.5.0.0/24 | `front`, with port 8080, and `back` in an internal network |
//! | `br-nat`, 10.7.0.0/24, with NAT | `hidden`, with port 8081 |

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::converge::holder;
use crate::dhcp::server::{LoggingProcess, start_dnsmasq};
use crate::docker::engine::{Container, Engine};
use crate::support::poll::until;
use crate::support::{Host, Namespaces, RunOutput, Snapshot, fixtures, has_feature, routers};

const HOST: &[&str] = &[
    "bridge add br0 --address 10.0.0.1/24 --address fd00::1/64 --port nic0",
    "bridge add br1 --address 10.1.0.1/24 --mtu 1500",
    "network add lab --bridge br0 --subnet 10.0.0.0/24",
    "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.1 --bridge br0",
    "tunnel peer add vx0 192.168.7.9",
    "direct-route add 10.2.0.0/24 via 192.168.7.9",
    "network add shop --tenant acme --subnet 10.5.0.0/24 --subnet fd05::/64",
    "network add store --tenant acme --subnet 10.6.0.0/24 --internal",
    "network add out --bridge br-nat --subnet 10.7.0.0/24 --nat",
];

const ATTACHMENTS: &[&str] = &[
    "byhand br0 10.0.0.6/24@10.0.0.1",
    "netns:blue br0 10.0.0.5/24@10.0.0.1 fd00::5/64 --route default,via=10.0.0.1,table=100",
    "netns:blue br-auto 10.3.0.5/24 -i auto0",
    "netns:blue veth:netns:green 10.4.0.1/30 -i wire0 --peer-ifname wire0 --peer-address 10.4.0.2/30",
    "netns:red br1 10.1.0.5/24 --route 10.2.0.0/24,via=10.1.0.1 \
     --sysctl net.ipv4.conf.eth1.rp_filter=2",
    "netns:red br-auto 10.3.0.6/24 -i auto0",
    "netns:green eth0 192.168.7.50/24 -i eth1 --host-shim",
    "netns:leased eth0 dhcp --hold=background",
    "netns:front net:shop --publish 8080:80",
    "netns:back net:store",
    "netns:hidden net:out --publish 8081:80",
];

/// Each container, and the addresses that it must reach.
const PATHS: &[(&str, &str)] = &[
    ("blue", "10.0.0.1 fd00::1 10.0.0.6 10.0.0.7 10.0.0.20"),
    ("blue", "10.0.0.101 10.0.0.109 10.3.0.6 10.4.0.2"),
    ("byhand", "10.0.0.7"),
    ("red", "10.2.0.1"),
    ("green", "192.168.7.1 192.168.7.2"),
    ("leased", "192.168.7.1"),
    ("front", "10.6.0.2 fd05::1 192.168.7.1"),
    ("hidden", "192.168.7.1"),
];

pub struct ConvergeFixture<'a> {
    pub host: Host,
    pub devices: PathBuf,
    pub is_shaped: bool,
    engine: &'a Engine,
    /// `ip -n NAME` finds these as it finds the namespaces.
    containers: Vec<(Container<'a>, Namespaces)>,
    _server: LoggingProcess,
}

impl<'a> ConvergeFixture<'a> {
    /// On the host of an engine that reads its devices in `cdi`.
    pub fn new(engine: &'a Engine, cdi: &Path) -> Self {
        let host = Host::in_namespaces(engine.namespaces().with_mounts_of(&Namespaces::new_host()));
        surround(&host);
        let range = "--dhcp-range=192.168.7.70,192.168.7.70,1h";
        let mut scene = Self {
            _server: start_dnsmasq(&host, &host.get_container("gateway"), range),
            host,
            devices: cdi.join("netpipe.json"),
            is_shaped: has_feature("tbf"),
            engine,
            containers: Vec::new(),
        };
        for line in HOST {
            scene.netpipe(line).status(0);
        }
        let root = scene.host.directory().to_owned();
        fs::create_dir(root.join("etc")).unwrap();
        symlink(cdi, root.join("etc/cdi")).unwrap();
        let setup = format!("setup --root {}", root.display());
        scene.netpipe(&setup).status(0);
        scene.run("byhand", "");
        let device = "--device netpipe/net=lab --label netpipe.address=10.0.0.7/24";
        scene.run("bydevice", device);
        for line in ATTACHMENTS {
            scene.netpipe(&format!("attach {line}")).status(0);
        }
        if scene.is_shaped {
            scene.netpipe("shape netns:red eth1 --rate 1gbit").status(0);
        }
        scene
    }

    fn run(&mut self, name: &str, options: &str) {
        let options = format!("--network none {options}");
        let container = self.engine.create_named(name, &options);
        container.run_cli("start");
        let place = container.namespaces();
        self.host.sh(&format!("ln -s {} /run/netns/{name}", place.netns_path()));
        self.containers.push((container, place));
    }

    #[track_caller]
    pub fn netpipe(&self, line: &str) -> RunOutput {
        let call = self.host.command(line);
        call.env("NETPIPE_ENGINE", &self.engine.url).run()
    }

    #[track_caller]
    pub fn snapshot(&self) -> Snapshot {
        // The MAC of `br-auto` depends on the attachment whose repair creates it, and two may be
        // repaired at once.
        let kernel =
            self.host.kernel_snapshot().without_lines_containing("ifname=\"br-auto\" ifalias");
        let mut snapshot = routers::add_to_snapshot(kernel, &self.host);
        for (container, place) in &self.containers {
            snapshot.add_namespace(&container.name, place);
        }
        let mut add = |name: &str, text: String| {
            snapshot.add_lines(name, text.lines().map(Into::into).collect());
        };
        let auto = "ip -o link show br-auto up | grep -oE 'mtu [0-9]+|alias .*'";
        add("br-auto", self.host.try_sh(auto).out);
        let peers = "bridge fdb show dev vx0 | grep ^00:00:00:00:00:00 | sort";
        add("peers", self.host.try_sh(peers).out);
        // Lines are compared as sets, in which a rule that is there twice would not show.
        let rules = "iptables-save | grep -c netpipe";
        add("number of rules", self.host.try_sh(rules).out);
        let devices = fs::read_to_string(&self.devices);
        add("devices", devices.unwrap_or_default());
        let is_held = holder(&self.host).is_some();
        add("the lease has a holder", is_held.to_string());
        snapshot
    }

    #[track_caller]
    pub fn wait_for_connectivity(&self, damage: &str) {
        for (from, addresses) in PATHS {
            let pings = format!(
                "ip netns exec {from} sh -ec 'for to in {addresses}; do ping -nqc1 -W1 $to; done'"
            );
            until(&format!("no traffic after `{damage}`"), || {
                self.host.try_sh(&pings).into_result()
            });
        }
    }
}

/// Creates the foreign environment: the LAN, the far ends of port, tunnel and route, and a firewall
/// that drops.
fn surround(host: &Host) {
    fixtures::create_lan(host);
    for name in ["blue", "red", "green", "leased", "printer", "front", "back", "hidden"] {
        host.add_container(name);
    }
    // Docker leaves the policy alone on a machine whose new namespaces forward already.
    host.sh(
        "iptables -w 10 -P FORWARD DROP && echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables && \
         iptables-save | iptables-restore -w 10 && \
         ip link add nic0 up type veth peer name eth0 netns printer && \
         ip -n printer address add 10.0.0.20/24 dev eth0 && ip -n printer link set eth0 up",
    );
    for (name, address) in [("gateway", "10.0.0.101"), ("other", "10.0.0.109")] {
        host.get_container(name).sh(&format!(
            "ip link add vx type vxlan id 7 dstport 4789 remote 192.168.7.2 && \
             ip address add {address}/24 dev vx && ip link set vx up"
        ));
    }
    host.get_container("other")
        .sh("ip address add 10.2.0.1/32 dev lo && ip route add 10.1.0.0/24 via 192.168.7.2");
}
