//! Networks of tenants that are VLANs of one bridge, with a machine behind its trunk.

use std::net::UdpSocket;

use super::site::{PROBE_TIMEOUT, TenantFixture, publish_tcp_udp_args};
use crate::support::poll::until;
use crate::support::{fixtures, needs};

/// `box` is the machine behind the trunk.
const OF_ACME: &str = "
    a1 10.1.0.6:80       a2 10.1.0.5
    a1 10.1.0.200:80     box 10.1.0.5
    box 10.1.0.5:80      a1 10.1.0.200
    a1 10.2.0.5:80       a3 10.1.0.5      # a routed network of the tenant
    a3 10.1.0.200:80     box 10.2.0.5
    a1 203.0.113.1:80    far 192.168.7.2
    box 203.0.113.1:80   far 192.168.7.2
    far 192.168.7.2:8080 a1 192.168.7.9
    host 127.0.0.1:8080  a1
    a1 192.168.7.2:8080  a1
    a2 192.168.7.2:8080  a1
    a1 10.1.0.7:80       -
    a1 192.168.7.2:81    -
    a1 169.254.9.9:80    -
    far 10.1.0.5:80      -
";

const OF_EMCA: &str = "
    b1 10.1.0.7:80       b2 10.1.0.5
    b1 203.0.113.1:80    far 192.168.7.2
    far 192.168.7.2:8081 b1 192.168.7.9
    b1 192.168.7.2:8080  a1
    b1 10.1.0.6:80       -
    b1 10.1.0.200:80     -
    b1 10.2.0.5:80       -
";

/// acme gets VLAN 10 of the bridge, and emca a free one.
fn populate(site: &mut TenantFixture, bridge: &str) {
    let options = |tenant, vlan| format!("--tenant {tenant} --bridge {bridge} --vlan {vlan}");
    site.add_network("shop", "10.1.0.0", &options("acme", "10"));
    site.add_network("blog", "10.1.0.0", &options("emca", "auto"));
    site.add_network("back", "10.2.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("a2", "shop", "10.1.0.6", "");
    site.attach("a3", "back", "10.2.0.5", "");
    site.attach("b1", "blog", "10.1.0.5", &publish_tcp_udp_args("8081:80"));
    site.attach("b2", "blog", "10.1.0.7", "");
}

fn keep_apart(site: &TenantFixture) {
    let host = &site.host;
    site.assert_no_frame_leaks(["a1", "a2"], &["b1", "b2"], OF_ACME);
    site.assert_reachability(OF_EMCA);
    site.assert_same_source_port_works(&["a1", "b1"], 20000);

    let socket =
        |name| host.get_container(name).namespaces().run(|| UdpSocket::bind("0.0.0.0:67")).unwrap();
    let sender = socket("a1");
    sender.set_broadcast(true).unwrap();
    for name in ["a2", "box"] {
        let receiver = socket(name);
        receiver.set_read_timeout(Some(PROBE_TIMEOUT)).unwrap();
        until(&format!("{name} gets no broadcast"), || {
            sender.send_to(b"all", "10.1.0.255:67")?;
            receiver.recv(&mut [0; 8])
        });
    }

    host.netpipe("check").status(0);
    let [acme, emca] = ["acme", "emca"].map(|tenant| site.router_netns_name(tenant));
    host.sh(&format!(
        "set -e; nft delete table inet netpipe-nat; ip netns del {acme}
        ip -n {emca} route flush table main; ip -n {emca} -6 route flush fd00:10:1::/64"
    ));
    host.netpipe("check --repair").status(0);
    host.netpipe("check").status(0);
    site.assert_reachability(&[OF_ACME, OF_EMCA].concat());
}

#[test]
fn tenant_vlans_are_isolated_on_open_vswitch() {
    if !needs("nftables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.host.start_ovs();
    populate(&mut site, "ovs0");
    // A second switch removes the tags, because not every kernel has VLAN links.
    site.start_container("box");
    let host = &site.host;
    host.netpipe(
        "attach netns:box ovs1 10.1.0.200/24@10.1.0.1 fd00:10:1::200/64@fd00:10:1::1 \
         --vlan 10 --no-register",
    )
    .status(0);
    host.sh("ip link add trunk0 up type veth peer name trunk1 && ip link set trunk1 up");
    host.vsctl("add-port ovs0 trunk0 -- add-port ovs1 trunk1 trunks=10");
    keep_apart(&site);
}

/// With br_netfilter, the host's connection tracking and NAT see the frames of every VLAN.
#[test]
fn tenant_vlans_are_isolated_on_a_linux_bridge_under_dockers_firewall() {
    if !["vlan_filtering", "nftables", "br_netfilter"].into_iter().all(needs) {
        return;
    }
    let mut site = TenantFixture::new();
    fixtures::add_docker_firewall(&site.host);
    populate(&mut site, "br0");
    let machine = site.start_container("box");
    let host = &site.host;
    host.sh("ip link add trunk0 up master br0 type veth peer name eth0 netns box");
    host.netpipe("vlan add br0 trunk0 10").status(0);
    machine.sh("set -e; ip link set eth0 up; ip link add eth1 link eth0 up type vlan id 10
        ip address add 10.1.0.200/24 dev eth1; ip address add fd00:10:1::200/64 dev eth1 nodad
        ip route add default via 10.1.0.1; ip route add default via fd00:10:1::1");
    keep_apart(&site);
}
