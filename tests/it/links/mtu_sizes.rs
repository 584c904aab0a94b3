//! Combines cards, bridges, tunnels, trunks and containers of different sizes in a seeded order, and
//! sends full-sized TCP and UDP between all containers and hosts.
//!
//! NETPIPE_TEST_SEED gives the first seed, and NETPIPE_TEST_ROUNDS the number of seeds.

use std::net::UdpSocket;
use std::time::Duration;

use fastrand::Rng;

use super::mtu::{bridge_hosts_card, read_mtus, restart_container};
use crate::support::wan::{Wan, WanHost};
use crate::support::{Namespaces, env_number, needs, poll, tcp_transfer};

const CARD_MTUS: [u32; 3] = [1400, 1500, 9000];
const CONTAINERS: [&str; 2] = ["c1", "c2"];
const TRANSFER_BYTES: usize = 200_000;
const IP_AND_UDP_HEADER_BYTES: u32 = 28;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bridge {
    Own,
    /// netpipe's bridge, which takes the NIC with `--take-address` at some point.
    OwnWithCard,
    Foreign,
    ForeignWithCard,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Attach(usize),
    AddTunnel,
    TakeAddress,
}

#[derive(Debug)]
struct Site {
    bridge: Bridge,
    requested_mtus: [Option<u32>; 2],
    actions: Vec<Action>,
}

#[derive(Debug)]
struct Scene {
    /// The options of `tunnel add` that name the kind, and the bytes that the tunnel takes.
    tunnel: (&'static str, u32),
    has_trunk: bool,
    /// The MTU of the cards at first, and after they have been changed.
    cards: [u32; 2],
    sites: [Site; 2],
}

struct Party<'a> {
    place: &'a Namespaces,
    address: String,
    /// The largest packet that it can exchange with the other host's parties.
    remote_mtu: u32,
    mtu: u32,
    site: usize,
}

#[test]
fn full_packets_pass_over_vxlan() {
    if needs("vxlan") {
        play_seeds(("vxlan wan --vni 7", 50), &[false], 1..5);
    }
}

#[test]
fn full_packets_pass_over_gre_and_trunks() {
    if needs("gretap") && needs("vlan_filtering") {
        play_seeds(("gretap wan --key 7", 42), &[false, true], 5..7);
    }
}

#[test]
fn full_packets_pass_over_all_tunnels_with_more_seeds() {
    if ["vxlan", "gretap", "vlan_filtering"].into_iter().all(needs) {
        play_seeds(("vxlan wan --vni 7", 50), &[false, true], 10..18);
        play_seeds(("gretap wan --key 7", 42), &[false, true], 20..28);
    }
}

fn play_seeds(
    tunnel: (&'static str, u32),
    trunk_choices: &[bool],
    mut seeds: std::ops::Range<u64>,
) {
    if let Some(first) = env_number("NETPIPE_TEST_SEED") {
        seeds = first..first + env_number("NETPIPE_TEST_ROUNDS").unwrap_or(1);
    }
    for seed in seeds {
        let mut random = Rng::with_seed(seed);
        // Any four seeds in a row have each kind of bridge.
        let nth = usize::try_from(seed).unwrap();
        let scene = Scene {
            tunnel,
            has_trunk: trunk_choices[nth % trunk_choices.len()],
            cards: [(); 2].map(|()| random.choice(CARD_MTUS).unwrap()),
            sites: [nth, random.usize(..4)].map(|kind| choose_site(&mut random, kind)),
        };
        eprintln!("NETPIPE_TEST_SEED={seed}: {scene:?}");
        scene.play();
    }
}

fn choose_site(random: &mut Rng, kind: usize) -> Site {
    use Bridge::{Foreign, ForeignWithCard, Own, OwnWithCard};
    let bridge = [Own, OwnWithCard, ForeignWithCard, Foreign][kind % 4];
    let mut actions = vec![Action::Attach(0), Action::Attach(1), Action::AddTunnel];
    if bridge == OwnWithCard {
        actions.push(Action::TakeAddress);
    }
    random.shuffle(&mut actions);

    let widest = if bridge == Foreign { 1500 } else { 9000 };
    let sizes = [None, None, Some(1280), Some(1300), Some(widest)];
    Site { bridge, requested_mtus: [(); 2].map(|()| random.choice(sizes).unwrap()), actions }
}

impl Scene {
    fn play(&self) {
        let [first_card, second_card] = self.cards;
        let wan = Wan::new(2, first_card);
        // The tunnel may join the router's two networks.
        wan.router_sh("echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore");
        for (number, host) in (1..).zip(&wan.hosts) {
            self.build_site(host, number);
        }
        self.assert_sizes_and_traffic(&wan, first_card);

        // As at a reboot, the cards get their new MTU while netpipe's links are gone.
        for (number, site) in (1..).zip(&wan.hosts) {
            for name in CONTAINERS {
                restart_container(&site.host, name);
            }
            site.host.sh(&format!("ip link del wan && ip link set up0 mtu {second_card}"));
            // A bridge without a MAC of its own may get another with the new tunnel.
            site.host.sh("ip neighbour flush dev br0");
            wan.router_sh(&format!("ip link set to{number} mtu {second_card}"));
        }
        for site in &wan.hosts {
            site.netpipe("check --repair").status(0);
        }
        self.assert_sizes_and_traffic(&wan, second_card);
    }

    fn build_site(&self, wan_host: &WanHost, number: usize) {
        let site = &self.sites[number - 1];
        let host = &wan_host.host;
        let (filtering, vlan, trunk) = if self.has_trunk {
            ("vlan_filtering 1", "--vlan 10", "--trunk 10")
        } else {
            ("", "", "")
        };
        match site.bridge {
            Bridge::Own | Bridge::OwnWithCard => drop(wan_host.netpipe("bridge add br0").status(0)),
            Bridge::Foreign => drop(
                host.sh(&format!("ip link add br0 up type bridge mcast_snooping 0 {filtering}")),
            ),
            Bridge::ForeignWithCard => bridge_hosts_card(host, number, filtering),
        }

        for action in &site.actions {
            let command = match *action {
                Action::Attach(nth) => {
                    let name = CONTAINERS[nth];
                    host.add_container(name);
                    let mtu = site.requested_mtus[nth].map(|mtu| format!("--mtu {mtu}"));
                    let mtu = mtu.unwrap_or_default();
                    format!(
                        "attach netns:{name} br0 10.0.{number}.1{nth}/16 --no-probe {vlan} {mtu}"
                    )
                }
                Action::AddTunnel => {
                    let remote = format!("192.0.{}.2", 3 - number);
                    format!("tunnel add {} --remote {remote} --bridge br0 {trunk}", self.tunnel.0)
                }
                Action::TakeAddress => "bridge port add br0 up0 --take-address".into(),
            };
            wan_host.netpipe(&command).status(0);
            if let Some(mtu) = site.fixed_bridge_mtu(self.cards[0]) {
                assert_eq!(read_mtus(host, ["br0"]), [mtu], "after {command}");
            }
        }
        host.sh(&format!("ip address add 10.0.{number}.1/16 dev br0"));
    }

    fn assert_sizes_and_traffic(&self, wan: &Wan, card: u32) {
        let tunnel_mtu = card - self.tunnel.1 - if self.has_trunk { 4 } else { 0 };
        let containers =
            wan.hosts.iter().map(|site| CONTAINERS.map(|name| site.host.get_container(name)));
        let containers: Vec<_> = containers.collect();

        let mut parties = Vec::new();
        for (site, wan_host) in wan.hosts.iter().enumerate() {
            let (host, number) = (&wan_host.host, site + 1);
            wan_host.netpipe("check").status(0);
            let router = format!("192.0.{number}.1");
            host.sh(&format!(
                "ping -c 1 -w 20 -M do -s {} {router}",
                card - IP_AND_UDP_HEADER_BYTES
            ));

            let [bridge_mtu, first, second] = read_mtus(host, ["br0", "c1/eth1", "c2/eth1"]);
            assert_eq!(bridge_mtu, self.sites[site].fixed_bridge_mtu(card).unwrap_or(bridge_mtu));
            for (nth, mtu) in [first, second].into_iter().enumerate() {
                match self.sites[site].requested_mtus[nth] {
                    Some(requested) => assert_eq!(mtu, requested.min(tunnel_mtu)),
                    None => assert!((tunnel_mtu.min(1500)..=tunnel_mtu).contains(&mtu), "{mtu}"),
                }
                parties.push(Party {
                    place: containers[site][nth].namespaces(),
                    address: format!("10.0.{number}.1{nth}"),
                    remote_mtu: mtu,
                    mtu,
                    site,
                });
            }
            // The host is in no tagged VLAN.
            if !self.has_trunk {
                parties.push(Party {
                    place: host.namespaces(),
                    address: format!("10.0.{number}.1"),
                    remote_mtu: bridge_mtu.min(tunnel_mtu),
                    mtu: bridge_mtu,
                    site,
                });
            }
        }

        for from in &parties {
            for to in parties.iter().filter(|to| to.address != from.address) {
                assert_full_packets_pass(from, to);
            }
        }
    }
}

impl Site {
    /// Returns the MTU that no command may change, if the bridge is somebody else's.
    fn fixed_bridge_mtu(&self, card: u32) -> Option<u32> {
        match self.bridge {
            Bridge::Foreign => Some(1500),
            Bridge::ForeignWithCard => Some(card),
            Bridge::Own | Bridge::OwnWithCard => None,
        }
    }
}

fn assert_full_packets_pass(from: &Party<'_>, to: &Party<'_>) {
    let mtu = if from.site == to.site {
        from.mtu.min(to.mtu)
    } else {
        from.remote_mtu.min(to.remote_mtu)
    };
    let [sender, receiver] = [from, to].map(|party| {
        let address = party.address.as_str();
        party.place.run(|| UdpSocket::bind((address, 0))).unwrap()
    });
    receiver.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let datagram = vec![7; (mtu - IP_AND_UDP_HEADER_BYTES) as usize];
    let what = format!("{mtu} bytes from {} reach {}", from.address, to.address);
    poll::until(&what, || {
        let _ = sender.send_to(&datagram, receiver.local_addr().unwrap());
        receiver.recv(&mut [0; 9000]).is_ok_and(|length| length == datagram.len())
    });

    tcp_transfer::measure_transfer_time(from.place, to.place, &to.address, TRANSFER_BYTES);
}
