//! All kinds of damage to the scene, as shell commands for its host. Each succeeds on an undamaged
//! host.

use super::scene::ConvergeFixture;

/// Damage that is applied to each link inside a container.
const TO_A_LINK: &[&str] =
    &["link del DEV", "link set DEV down", "link set DEV mtu 1300", "-4 address flush dev DEV"];

const INSIDE: &[(&str, &str)] = &[
    ("blue", "eth1"),
    ("blue", "auto0"),
    ("blue", "wire0"),
    ("red", "eth1"),
    ("green", "eth1"),
    ("green", "wire0"),
    ("leased", "eth1"),
    ("byhand", "eth1"),
    ("bydevice", "eth1"),
    ("front", "eth1"),
];

/// ROUTER stands for the name of the router's namespace.
const TO_THE_ROUTER: &[&str] = &[
    "ip netns del ROUTER",
    "ip netns exec ROUTER nft flush ruleset",
    "ip netns exec ROUTER nft flush chain inet netpipe-router forward",
    "ip netns exec ROUTER sh -c 'echo 0 > /proc/sys/net/ipv4/ip_forward'",
    "ip -n ROUTER link del uplink",
    "ip -n ROUTER link set uplink down",
    "ip -n ROUTER route del default",
    "ip -n ROUTER route del 10.5.0.2",
    "ip -n ROUTER address del 10.6.0.1/32 dev lo",
];

const OTHERS: &[&str] = &[
    "ip link del br0",
    "ip link del br1",
    "ip link del br-auto",
    "ip link set br0 down",
    "ip link set br-auto down",
    "ip link set br1 mtu 1400",
    "ip address flush dev br0 scope global",
    "ip address del 10.1.0.1/24 dev br1",
    "ip link set nic0 nomaster",
    "ip link del vx0",
    "ip link set vx0 down",
    "ip link set vx0 nomaster",
    "ip link set vx0 mtu 1300",
    "bridge fdb del 00:00:00:00:00:00 dev vx0 dst 192.168.7.9",
    "ip route del 10.2.0.0/24",
    "echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding",
    "ip route del 192.168.7.50",
    "iptables-save | grep -v netpipe | iptables-restore -w 10",
    "ip -n blue address del fd00::5/64 dev eth1",
    "ip -n blue route del default",
    "ip -n blue route flush table 100",
    "ip -n blue rule del from 10.0.0.5",
    "ip -n blue link set eth1 address 02:00:00:00:00:99",
    "ip -n red route del 10.2.0.0/24",
    "ip netns exec red sh -c 'echo 1 > /proc/sys/net/ipv4/conf/eth1/rp_filter'",
    "ip -n leased route del default",
    "ip -n byhand route del default",
    "ip -n front route del default",
    "ip link set npr1 down",
    "ip -4 address flush dev npr1",
    "ip link del br-nat",
    "ip address del 10.7.0.1/24 dev br-nat",
    "nft delete table inet netpipe-nat",
    "nft flush chain inet netpipe-nat translate",
];

pub fn list_commands(scene: &ConvergeFixture<'_>) -> Vec<String> {
    let mut all: Vec<String> = OTHERS.iter().map(ToString::to_string).collect();
    for (name, link) in INSIDE {
        let line = |how: &&str| format!("ip -n {name} {}", how.replace("DEV", link));
        all.extend(TO_A_LINK.iter().map(line));
    }
    let router = scene.host.sh("basename /run/netns/netpipe-acme-*");
    let line = |how: &&str| how.replace("ROUTER", router.trim());
    all.extend(TO_THE_ROUTER.iter().map(line));
    for target in ["netns:blue", "netns:red", "byhand", "bydevice"] {
        let links = scene.netpipe(&format!("list {target} --json")).json();
        let mut links = links.as_array().unwrap().iter();
        let link = links.find(|one| one["ifname"] == "eth1").unwrap();
        let end = link["host_ifname"].as_str().unwrap();
        let ways = ["down", "nomaster", "mtu 1300"];
        all.extend(ways.map(|how| format!("ip link set {end} {how}")));
    }
    for mark in ["br0", "br-auto", "route"] {
        let list = "iptables -w 10 -n -L FORWARD --line-numbers";
        let number = format!("{list} | awk '/netpipe:{mark}/ {{print $1; exit}}'");
        all.push(format!("iptables -w 10 -D FORWARD $({number})"));
    }
    let shim = "$(ip -o route get 192.168.7.50 | sed 's/.* dev //; s/ .*//')";
    let shim = scene.host.sh(&format!("printf %s {shim}"));
    all.push(format!("ip link del {shim}"));
    all.push(format!("ip link set {shim} down"));
    all.push(format!("rm {}", scene.devices.display()));
    // Once the agent has taken over from the renewer, nobody holds this lock.
    all.push(format!(
        "for file in {}/locks/hold-*; do [ ! -e $file ] || flock -ns $file true || kill -9 $(cat $file); done",
        scene.host.state_dir().display()
    ));
    if scene.is_shaped {
        all.push("tc -n red qdisc del dev eth1 root".into());
    }
    all
}
