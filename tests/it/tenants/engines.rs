//! Tenants and a bridge with `--nat` open no path into networks that other programs keep closed.

use super::site::{TenantFixture, publish_tcp_udp_args};
use crate::converge::agent::Agent;
use crate::support::poll::until;

/// The rules of Docker 20.10 to 27 for a network with one published port.
const DOCKER: &str = "$ipt -N DOCKER || true
    $ipt -I FORWARD -i $br -j ACCEPT; $ipt -I FORWARD -o $br -j DOCKER
    $ipt -I FORWARD -o $br -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $ipt -A DOCKER -o $br -m conntrack --ctstate DNAT -j ACCEPT
    $ipt -t nat -A PREROUTING -p tcp --dport 80$n -j DNAT --to $server:80";

const PODMAN: &str = "$ipt -N NETAVARK_FORWARD; $ipt -I FORWARD -j NETAVARK_FORWARD
    $ipt -A NETAVARK_FORWARD -d $subnet -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $ipt -A NETAVARK_FORWARD -s $subnet -j ACCEPT";

const PODMAN_NFT: &str =
    "nft \"table inet netavark { chain FORWARD { type filter hook forward priority 0
    $ip daddr $subnet ct state established,related accept; $ip saddr $subnet accept; }; }\"";

/// The rules of CNI's plugin `firewall` for one container.
const CNI: &str =
    "$ipt -N CNI-FORWARD || true; $ipt -I FORWARD -m comment --comment CNI -j CNI-FORWARD
    $ipt -A CNI-FORWARD -d ${2}5 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $ipt -A CNI-FORWARD -s ${2}5 -j ACCEPT";

/// Docker 28.0.0 jumps by an ipset. A mark needs no such module, and is equally unknown to netpipe.
const UNDECIDED: &str = "$ipt -N DOCKER; $ipt -A FORWARD -m mark --mark 7 -j DOCKER";

const LIBVIRT: &str = "$ipt -I FORWARD -o $br -j REJECT; $ipt -I FORWARD -i $br -j ACCEPT";

/// Adds a bridge with these rules, and behind it the machine of the same name at 10.`number`.0.5.
fn bridge(site: &TenantFixture, backend: &str, name: &str, number: u8, rules: &str) {
    site.host.sh(&format!(
        "set -ef; br={name} n={number}; ip link add $br up type bridge
        ip link add v$n up master $br type veth peer name eth0 netns $br; ip -n $br link set eth0 up
        for net in \"ip 10.$n.0. 24 10.$n.0.5\" \"ip6 fd00:10:$n:: 64 [fd00:10:$n::5] nodad\"; do set -- $net
          ip=$1 ipt=\"${{1}}tables-{backend} -w\" subnet=${{2}}0/$3 server=$4
          ip address add ${{2}}1/$3 dev $br $5; ip -n $br address add ${{2}}5/$3 dev eth0 $5
          ip -n $br route add default via ${{2}}1
          $ipt -P FORWARD DROP; {rules}
        done"
    ));
}

fn with_lan(backend: &str, machines: &str) -> TenantFixture {
    let mut site = TenantFixture::new();
    for name in machines.split(' ').chain(["br-lan", "pods", "cni4", "cni6"]) {
        site.start_container(name);
    }
    site.host.sh("cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding");
    bridge(&site, backend, "br-lan", 20, UNDECIDED);
    bridge(&site, backend, "pods", 21, PODMAN);
    for (name, number, family) in [("cni4", 26, "ip"), ("cni6", 27, "ip6")] {
        let rules = format!("if [ $ip = {family} ]; then {CNI}; fi");
        bridge(&site, backend, name, number, &rules);
    }
    site
}

fn populate(site: &mut TenantFixture) {
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("lan", "10.5.0.0", "--bridge br0 --nat");
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("n1", "lan", "10.5.0.5", "");
}

/// Asserts the rows for both containers, and that only the host reaches the `closed` machines.
fn holds(site: &TenantFixture, rows: &[&str], closed: &[(&str, u8)]) {
    let usual = ["10.20.0.5:80 br-lan", "203.0.113.1:80 far"];
    let open = rows.iter().chain(&usual).map(|row| format!("a1 {row}\nn1 {row}\n"));
    let always = [("pods", 21), ("cni4", 26), ("cni6", 27)];
    let closed = closed.iter().chain(&always).map(|(name, number)| {
        let to = format!("10.{number}.0.5:80");
        format!("host {to} {name}\na1 {to} -\nn1 {to} -\n")
    });
    site.assert_reachability(&String::from_iter(open.chain(closed)));
}

#[test]
fn older_dockers_networks_are_closed_to_tenants_from_their_creation() {
    for backend in ["nft", "legacy"] {
        let mut site = with_lan(backend, "blog virbr0 br-0a1b2c3d4e5f wiki");
        bridge(&site, backend, "blog", 22, DOCKER);
        bridge(&site, backend, "virbr0", 23, LIBVIRT);
        populate(&mut site);
        let later = [("br-0a1b2c3d4e5f", 24), ("wiki", 25)];
        for (name, number) in later {
            bridge(&site, backend, name, number, DOCKER);
        }
        let ports = ["192.168.7.2:8022/tcp blog", "192.168.7.2:8025/tcp wiki"];
        holds(&site, &ports, &[later, [("blog", 22), ("virbr0", 23)]].concat());
        for line in ["check", "detach netns:n1", "network del lan", "check"] {
            site.host.netpipe(line).status(0);
        }
    }
}

#[test]
fn the_agent_follows_engines_and_bridges_that_come_later() {
    let mut site = with_lan("nft", "newer blog br-dmz wan");
    populate(&mut site);
    let _agent = Agent::start_settled(&site.host);
    bridge(&site, "nft", "newer", 22, PODMAN_NFT);
    until("Podman", || site.host.netpipe("check").into_result());
    holds(&site, &[], &[("newer", 22)]);

    bridge(&site, "nft", "blog", 23, DOCKER);
    bridge(&site, "nft", "br-dmz", 24, "");
    // Docker may use the bridge that has the host's default route.
    bridge(&site, "nft", "wan", 25, DOCKER);
    site.host.sh("ip route add default via 10.25.0.5 metric 9");
    until("Docker", || site.host.netpipe("check").into_result());
    let open = ["10.24.0.5:80 br-dmz", "10.25.0.5:80 wan"];
    holds(&site, &open, &[("newer", 22), ("blog", 23)]);
}
