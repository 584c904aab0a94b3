//! The frames that pass a secured port, and those that do not.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::{SECURED, scene, tables};
use crate::links::traffic::{self, BROADCAST_MAC, Mac, PAYLOAD_MARKER, Sniffer};
use crate::support::{Container, needs, tcp_transfer};

const OTHER: Mac = [2, 0, 0, 0, 0, 0x66];

/// The bytes that [`arriving`] appends to each frame.
const TAIL: usize = PAYLOAD_MARKER.len() + 1;

/// A description, and a frame from its source MAC on.
type Sample = (&'static str, Vec<u8>);

fn v4(ip: &str) -> [u8; 4] {
    ip.parse::<Ipv4Addr>().unwrap().octets()
}

fn v6(ip: &str) -> [u8; 16] {
    ip.parse::<Ipv6Addr>().unwrap().octets()
}

fn ipv4(mac: Mac, from: &str, protocol: u8, offset: u16, body: &[u8]) -> Vec<u8> {
    let length = (body.len() + TAIL) as u16;
    let mut header =
        etherparse::Ipv4Header::new(length, 64, protocol.into(), v4(from), v4("10.0.0.200"))
            .unwrap();
    header.fragment_offset = offset.try_into().unwrap();
    header.header_checksum = header.calc_header_checksum();
    [&mac[..], &[8, 0], &header.to_bytes(), body].concat()
}

fn ipv6(mac: Mac, from: &str, next: u8, body: &[u8]) -> Vec<u8> {
    let start = [0x86, 0xdd, 0x60, 0, 0, 0, 0, (body.len() + TAIL) as u8, next, 255];
    [&mac[..], &start, &v6(from), &v6("fd00::200"), body].concat()
}

fn udp(from: u16, to: u16) -> Vec<u8> {
    [from, to, 8 + TAIL as u16, 0].map(u16::to_be_bytes).concat()
}

/// The allowed and the forbidden frames of a container with 10.0.0.5 and fd00::5.
#[rustfmt::skip] // One line for each frame.
fn samples(mac: Mac) -> [Vec<Sample>; 2] {
    let own4 = |protocol, body: &[u8]| ipv4(mac, "10.0.0.5", protocol, 0, body);
    let own6 = |next, body: &[u8]| ipv6(mac, "fd00::5", next, body);
    let arp = |sender: Mac, ip| [&mac[..], &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2], &sender, &v4(ip), &[0; 10]].concat();
    let icmp = |kind| [kind, 0, 0, 0, 0, 0, 0, 0];
    let about = |kind, ip| [&icmp(kind)[..], &v6(ip)].concat();
    let tagged = |tag: [u8; 4]| [&mac[..], &tag, &own4(6, &[0; 20])[6..]].concat();
    let padded = |next, body: &[u8]| { let mut frame = own6(next, body); frame[13] = body.len() as u8; frame };
    let allowed = vec![
        ("TCP", own4(6, &[0; 20])),
        ("UDP", own4(17, &udp(9, 9))),
        ("UDP from a high port", own4(17, &udp(50_000, 9))),
        ("a fragment that looks like DHCP", ipv4(mac, "10.0.0.5", 17, 9, &udp(67, 68))),
        ("a DHCP request", ipv4(mac, "0.0.0.0", 17, 0, &udp(68, 67))),
        ("ARP", arp(mac, "10.0.0.5")),
        ("an ARP probe", arp(mac, "0.0.0.0")),
        ("TCP over IPv6", own6(6, &[0; 20])),
        ("a DHCPv6 request", own6(17, &udp(546, 547))),
        ("an IPv6 fragment", own6(44, &[[58, 0, 0, 64, 0, 0, 0, 1], icmp(134)].concat())),
        ("its own advertisement", own6(58, &about(136, "fd00::5"))),
        ("duplicate address detection", ipv6(mac, "::", 58, &about(135, "fd00::5"))),
    ];
    let forbidden = vec![
        ("another MAC", ipv4(OTHER, "10.0.0.5", 6, 0, &[0; 20])),
        ("another MAC over IPv6", ipv6(OTHER, "fd00::5", 6, &[0; 20])),
        ("another address", ipv4(mac, "10.0.0.6", 6, 0, &[0; 20])),
        ("another's fragment", ipv4(mac, "10.0.0.6", 17, 9, &udp(9, 9))),
        ("no address", ipv4(mac, "0.0.0.0", 17, 0, &udp(9, 9))),
        ("another IPv6 address", ipv6(mac, "fd00::6", 6, &[0; 20])),
        ("another link-local address", ipv6(mac, "fe80::1", 17, &udp(9, 9))),
        ("no IPv6 address", ipv6(mac, "::", 58, &icmp(134))),
        ("ARP for another address", arp(mac, "10.0.0.6")),
        ("ARP for another MAC", arp(OTHER, "10.0.0.5")),
        ("a DHCP answer", own4(17, &udp(9, 68))),
        ("a DHCP answer to a relay", own4(17, &udp(67, 67))),
        ("a DHCP answer without an address", ipv4(mac, "0.0.0.0", 17, 0, &udp(67, 67))),
        ("a DHCPv6 answer", own6(17, &udp(9, 546))),
        ("a redirect", own4(1, &icmp(5))),
        ("a multicast query", own4(2, &icmp(0x11))),
        ("an IPv6 redirect", own6(58, &icmp(137))),
        ("a router advertisement", own6(58, &icmp(134))),
        ("the same behind options", own6(60, &[[58, 0, 1, 4, 0, 0, 0, 0], icmp(134)].concat())),
        ("the same in a fragment", own6(44, &[[58, 0, 0, 1, 0, 0, 0, 2], icmp(134)].concat())),
        ("an incomplete header chain", own6(44, &[60, 0, 0, 1, 0, 0, 0, 3, 58, 9, 1, 4, 0, 0, 0, 0])),
        ("headers up to the padding", padded(44, &[60, 0, 0, 1, 0, 0, 0, 4, 58, 0, 1, 4, 0, 0, 0, 0])),
        ("the same after options", padded(60, &[[44, 0, 1, 4, 0, 0, 0, 0], [60, 0, 0, 1, 0, 0, 0, 5], [58, 0, 1, 4, 0, 0, 0, 0]].concat())),
        ("an empty first fragment", padded(44, &[58, 0, 0, 1, 0, 0, 0, 6])),
        ("a router advertisement behind AH", own6(51, &[[58, 2, 0, 0, 0, 0, 1, 0], [0; 8], icmp(134)].concat())),
        ("another's advertisement", own6(58, &about(136, "fd00::6"))),
        ("a VLAN tag", tagged([0x81, 0, 0, 10])),
        ("a priority tag", tagged([0x81, 0, 0, 0])),
        ("an outer VLAN tag", tagged([0x88, 0xa8, 0, 10])),
        ("another EtherType", [&mac[..], &[0x88, 0xb5]].concat()),
    ];
    [allowed, forbidden]
}

/// Sends the frames, and returns the descriptions of those that arrive.
fn arriving(from: &Container, ifname: &str, to: &Container, all: &[Sample]) -> Vec<&'static str> {
    let sniffer = Sniffer::start(to);
    for (mark, (_, frame)) in (0..).zip(all) {
        traffic::send_frame(
            from,
            ifname,
            &[&BROADCAST_MAC[..], frame, PAYLOAD_MARKER, &[mark]].concat(),
        );
    }
    let marks = sniffer.stop().marks.into_iter();
    marks.map(|mark| all[usize::from(mark)].0).collect()
}

fn names(all: &[Sample]) -> Vec<&'static str> {
    all.iter().map(|(name, _)| *name).collect()
}

/// Returns the source addresses whose packets arrive.
pub fn probe_allowed_sources(
    from: &Container,
    ifname: &str,
    to: &Container,
    all: &[&'static str],
) -> Vec<&'static str> {
    let mac = traffic::read_mac(from, ifname);
    let all = all.iter().map(|ip| (*ip, ipv4(mac, ip, 17, 0, &udp(9, 9))));
    arriving(from, ifname, to, &Vec::from_iter(all))
}

/// Asserts that exactly the allowed frames arrive.
#[track_caller]
pub fn assert_secured(web: &Container, peer: &Container) {
    assert!(web.eventually_reaches("10.0.0.9"));
    let all = samples(traffic::read_mac(web, "eth1"));
    assert_eq!(arriving(web, "eth1", peer, &all.concat()), names(&all[0]));
}

#[test]
fn only_the_containers_own_frames_pass() {
    let Some((host, web, peer)) = scene() else {
        return;
    };
    let before = host.snapshot();
    host.netpipe("attach netns:web br0 10.0.0.5/24 fd00::5/64").status(0);
    assert!(web.eventually_reaches("10.0.0.9"));
    let all = samples(traffic::read_mac(&web, "eth1")).concat();
    assert_eq!(arriving(&web, "eth1", &peer, &all), names(&all));
    host.netpipe(SECURED).status(0);
    peer.sh("ip neigh flush all");
    assert_secured(&web, &peer);
    for address in ["10.0.0.9", "fd00::9"] {
        tcp_transfer::assert_transfers(web.namespaces(), peer.namespaces(), address);
        web.sh(&format!("ping -c 1 -W 5 -s 5000 {address}"));
    }
    host.netpipe("show netns:web").status(0).stdout_has("port security on");
    assert_eq!(host.netpipe("show netns:web --json").json()[0]["port_security"], true);

    // Older versions of nft load a field of no bits, and newer ones refuse the whole ruleset.
    host.sh("! nft list ruleset | grep -E '@(ll|nh|th),[0-9]+,0 '");
    // nft writes its own expressions when it restores a saved ruleset.
    host.sh("saved=$(nft list ruleset) && nft flush ruleset && echo \"$saved\" | nft -f -");
    assert_secured(&web, &peer);
    host.netpipe("check").status(0);
    host.netpipe("detach netns:web").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn port_security_works_in_a_vlan_on_linux_and_ovs_bridges() {
    if !["nftables_netdev", "vlan_filtering", "openvswitch"].into_iter().all(needs) {
        return;
    }
    let host = super::host();
    host.start_ovs();
    let (web, peer) = (host.add_container("web"), host.add_container("peer"));
    for bridge in ["br0", "ovs0"] {
        host.netpipe(format!("attach netns:peer {bridge} 10.0.0.9/24 --vlan 10")).status(0);
        host.netpipe(format!("{} --vlan 10", SECURED.replace("br0", bridge))).status(0);
        assert_secured(&web, &peer);
        host.sh("nft list tables netdev | sed 's/^/flush /' | nft -f -");
        host.netpipe("check --repair").status(0).stdout_has("port security");
        assert_secured(&web, &peer);
        host.netpipe("detach netns:web").status(0);
        host.netpipe("detach netns:peer").status(0);
        assert_eq!(tables(&host), 0);
    }
}
