//! The fixture for tenant tests: a host in a LAN, containers with echo servers, and reachability
//! tables.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::sockets::{
    EchoClient, EchoReply, EchoServers, FrameCapture, PROTOCOLS, Protocol, REPLY_TIMEOUT,
    dual_stack_ips,
};
use crate::links::traffic::{BROADCAST_MAC, read_mac, send_marked_frame};
use crate::support::{Container, Host};

/// The timeout of one attempt, and of the wait for a reply that must not come.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The host has 192.168.7.2 and 192.168.7.3, and a service on port 81. Its router `far` has 192.168.7.9, and
/// 203.0.113.1 and 169.254.9.9 for what lies beyond. It sends everything to the host, even to 127.0.0.1.
/// `side` is 192.168.8.9 in a second LAN. These two and the containers answer on port 80.
pub struct TenantFixture {
    pub servers: EchoServers,
    pub host: Host,
}

impl TenantFixture {
    pub fn new() -> Self {
        let host = Host::new();
        let far = host.add_container("far");
        // Strict reverse path filtering, as some distributions set it.
        host.sh("set -e; echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter
            ip link add eth0 up type veth peer name eth0 netns far
            ip address add 192.168.7.2/24 dev eth0; ip address add 192.168.7.3/24 dev eth0
            ip address add fd00:192:168:7::2/64 dev eth0 nodad
            ip address add fd00:192:168:7::3/64 dev eth0 nodad preferred_lft 0
            ip route add default via 192.168.7.9; ip route add default via fd00:192:168:7::9");
        far.sh("set -e; ip link set eth0 up; ip link set lo up
            ip address add 192.168.7.9/24 dev eth0; ip address add fd00:192:168:7::9/64 dev eth0 nodad
            ip address add 203.0.113.1/32 dev lo; ip address add fd00:203:0:113::1/128 dev lo nodad
            ip address add 169.254.9.9/32 dev lo
            ip route add default via 192.168.7.2; ip route add default via fd00:192:168:7::2");
        route_loopback_via_gateway(&far);
        let side = host.add_container("side");
        host.sh("set -e; ip link add eth1 up type veth peer name eth0 netns side; ip -n side link set eth0 up
            for net in '192.168.8. 24' 'fd00:192:168:8:: 64 nodad'; do set -- $net
              ip address add ${1}2/$2 dev eth1 $3; ip -n side address add ${1}9/$2 dev eth0 $3
              ip -n side route add default via ${1}2; done");
        let mut servers = EchoServers::default();
        servers.add("side", side.namespaces(), (Ipv6Addr::UNSPECIFIED, 80).into());
        servers.add("host", host.namespaces(), (Ipv6Addr::UNSPECIFIED, 81).into());
        // One server per address, so that a datagram is answered from the address that it was sent to.
        for address in ["192.168.7.9", "203.0.113.1", "169.254.9.9"] {
            for ip in dual_stack_ips(address) {
                servers.add("far", far.namespaces(), (ip, 80).into());
            }
        }
        Self { servers, host }
    }

    /// Three tenants with one subnet, and with ports. acme has two more networks, one of them internal.
    pub fn with_tenants() -> Self {
        let mut site = Self::new();
        site.add_network("shop", "10.1.0.0", "--tenant acme");
        site.add_network("back", "10.2.0.0", "--tenant acme");
        site.add_network("vault", "10.3.0.0", "--tenant acme --internal");
        site.add_network("blog", "10.1.0.0", "--tenant emca");
        site.add_network("wiki", "10.1.0.0", "--tenant mace");
        let [second, third] = ["2", "3"].map(|nth| {
            let on = |address| publish_tcp_udp_args(&format!("{address}:8081:80"));
            on(format!("192.168.7.{nth}")) + &on(format!("[fd00:192:168:7::{nth}]"))
        });
        site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
        site.attach("a2", "shop", "10.1.0.6", &publish_tcp_udp_args("127.0.0.1:8082:80"));
        site.attach("a3", "back", "10.2.0.5", &publish_tcp_udp_args("0.0.0.0:8084:80"));
        site.attach("a4", "vault", "10.3.0.5", "");
        site.attach("b1", "blog", "10.1.0.5", &second);
        site.attach("b2", "blog", "10.1.0.7", &publish_tcp_udp_args("8089-8090:79-80"));
        site.attach("c1", "wiki", "10.1.0.5", &third);
        site.attach("c2", "wiki", "10.1.0.6", "-p 8083:80");
        route_loopback_via_gateway(&site.host.get_container("b2"));
        site
    }

    #[track_caller]
    pub fn add_network(&self, name: &str, subnet: &str, options: &str) {
        let [four, six] = dual_stack_ips(subnet).try_into().unwrap();
        let line = format!("network add {name} --subnet {four}/24 --subnet {six}/64 {options}");
        self.host.netpipe(line).status(0);
    }

    /// Creates a container with echo servers, without attaching it.
    pub fn start_container(&mut self, name: &str) -> Container {
        let container = self.host.add_container(name);
        let anywhere = (Ipv6Addr::UNSPECIFIED, 80).into();
        self.servers.add(name, container.namespaces(), anywhere);
        container
    }

    /// Creates a container, and attaches it with an address and its IPv6 twin.
    #[track_caller]
    pub fn attach(&mut self, name: &str, network: &str, address: &str, options: &str) {
        self.start_container(name);
        let [four, six] = dual_stack_ips(address).try_into().unwrap();
        let line = format!("attach netns:{name} net:{network} {four}/24 {six}/64 {options}");
        self.host.netpipe(line).status(0);
    }

    /// The name of a tenant's router for `ip netns`.
    #[track_caller]
    pub fn router_netns_name(&self, tenant: &str) -> String {
        let name = self.host.sh(&format!("cd /run/netns; ls netpipe-{tenant}-*"));
        name.trim().to_owned()
    }

    /// Asserts a reachability table. Each row is `FROM ADDRESS:PORT WHO [SAW]`: WHO answers, or `-`
    /// if nobody may receive the probe, and SAW is the source address that it sees. A row covers
    /// TCP and UDP unless the port ends in `/tcp` or `/udp`, and the IPv6 twin too unless the word
    /// `4` precedes the address.
    #[track_caller]
    pub fn assert_reachability(&self, table: &str) {
        let rows = table.lines().map(|row| row.split('#').next().unwrap());
        let probes = rows.flat_map(|row| Probe::all(&self.host, row));
        let (open, shut): (Vec<_>, Vec<_>) = probes.partition(|probe| probe.who.is_some());
        // Probe the open rows first, because silence proves something only once neighbours are
        // resolved.
        let mut faults = self.faults(&open);
        faults.extend(self.faults(&shut));
        let leaks = shut.iter().filter(|one| self.servers.have_received(&one.line));
        faults.extend(leaks.map(|probe| format!("{}: it was heard", probe.line)));
        assert!(faults.is_empty(), "{faults:#?}\n{}", self.state());
    }

    fn faults(&self, probes: &[Probe]) -> Vec<String> {
        let host = self.host.namespaces();
        thread::scope(|scope| {
            let ask = |probe: &'_ Probe| {
                let place = probe.from.as_ref().map_or(host, Container::namespaces);
                probe.judge(|| {
                    EchoClient::connect(place, probe.protocol, None, probe.to, PROBE_TIMEOUT)
                })
            };
            let all: Vec<_> = probes.iter().map(|probe| scope.spawn(move || ask(probe))).collect();
            let ended = all.into_iter().map(|one| one.join().unwrap());
            ended.flatten().collect()
        })
    }

    fn state(&self) -> String {
        let shown = self.host.try_sh("ip -br address; nft list ruleset");
        shown.out
    }

    /// Asserts that the `deaf` containers receive no frame while another tenant's run the table and
    /// broadcast. The first of `loud` broadcasts, and the second must receive the table's traffic.
    #[track_caller]
    pub fn assert_no_frame_leaks(&self, loud: [&str; 2], deaf: &[&str], table: &str) {
        let loud = loud.map(|name| self.host.get_container(name));
        let capture = |name: &&str| FrameCapture::start(self.host.get_container(name).namespaces());
        let captures: Vec<_> = deaf.iter().map(capture).collect();
        let witness = FrameCapture::start(loud[1].namespaces());
        send_marked_frame(&loud[0], "eth1", BROADCAST_MAC, &[], 1);
        loud[0].try_sh(
            "for to in '-b 10.1.0.255' '-b 255.255.255.255' 224.0.0.1 ff02::1; do
            ping -n -q -c 1 -W 0.1 -I eth1 $to & done; wait",
        );
        self.assert_reachability(table);
        assert!(witness.frames().iter().any(|frame| is_traffic(frame)));
        let senders = loud.each_ref().map(|one| read_mac(one, "eth1"));
        for (name, capture) in deaf.iter().zip(captures) {
            let mut frames = capture.frames();
            frames.retain(|frame| {
                is_traffic(frame) || senders.iter().any(|mac| frame[6..12] == *mac)
            });
            assert!(frames.is_empty(), "{name} got {frames:02x?}");
        }
    }

    /// Asserts that containers which all have 10.1.0.5 can talk to one server from the same port at
    /// once. The port must be below the ephemeral range, which earlier probes may still use.
    #[track_caller]
    pub fn assert_same_source_port_works(&self, names: &[&str], port: u16) {
        let ends = dual_stack_ips("10.1.0.5").into_iter().zip(dual_stack_ips("203.0.113.1"));
        for ((own, far), protocol) in ends.flat_map(|ends| PROTOCOLS.map(|one| (ends, one))) {
            let (own, far) = (Some((own, port).into()), (far, 80).into());
            let open = |name: &&str| {
                EchoClient::connect(
                    self.host.get_container(name).namespaces(),
                    protocol,
                    own,
                    far,
                    REPLY_TIMEOUT,
                )
                .unwrap()
            };
            let clients: Vec<_> = names.iter().map(open).collect();
            // Each client gets the reply to its own line, also after the others have sent theirs.
            for (name, client) in names.iter().zip(&clients).cycle().take(2 * names.len()) {
                let answer = client.round_trip(name);
                assert!(answer.is_ok(), "{name}, {protocol:?} to {far}: {answer:?}");
            }
        }
    }
}

/// The options that publish a port for TCP and for UDP.
pub fn publish_tcp_udp_args(port: &str) -> String {
    format!(" -p {port} -p {port}/udp")
}

/// Makes a machine send packets for 127.0.0.1 to its router.
pub fn route_loopback_via_gateway(machine: &Container) {
    machine.sh("ip link set lo up && ip address del 127.0.0.1/8 dev lo && \
         echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet");
}

/// Whether a frame is anything but neighbour discovery or multicast membership.
fn is_traffic(frame: &[u8]) -> bool {
    const HOP_BY_HOP: u8 = 0;
    const ICMP6: u8 = 58;
    match frame[12..14] {
        [0x08, 0x06] => false,
        [0x86, 0xdd] if frame[20] == ICMP6 => !(130..=137).contains(&frame[54]),
        [0x86, 0xdd] => frame[20] != HOP_BY_HOP,
        _ => true,
    }
}

/// One probe of a reachability table.
struct Probe {
    /// `None` for the host.
    from: Option<Container>,
    protocol: Protocol,
    to: SocketAddr,
    who: Option<String>,
    saw: Option<IpAddr>,
    /// The payload, which is unique to this probe.
    line: String,
}

impl Probe {
    fn all(host: &Host, row: &str) -> Vec<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let mut words: Vec<_> = row.split_whitespace().collect();
        let only_ipv4 = words.get(1) == Some(&"4");
        words.retain(|word| *word != "4");
        let [from, to, who, ref saw @ ..] = words[..] else {
            assert!(words.is_empty(), "no row: {row}");
            return Vec::new();
        };
        let (to, protocols) = match to.split_once('/') {
            Some((to, "tcp")) => (to, &[Protocol::Tcp][..]),
            Some((to, _)) => (to, &[Protocol::Udp][..]),
            None => (to, &PROTOCOLS[..]),
        };
        let (address, port) = to.rsplit_once(':').unwrap();
        let addresses = dual_stack_ips(address).into_iter().enumerate();
        let mut all = Vec::new();
        for (family, ip) in addresses.take(if only_ipv4 { 1 } else { 2 }) {
            for &protocol in protocols {
                let to = SocketAddr::new(ip, port.parse().unwrap());
                let count = COUNT.fetch_add(1, Ordering::Relaxed);
                all.push(Self {
                    from: (from != "host").then(|| host.get_container(from)),
                    protocol,
                    to,
                    who: (who != "-").then(|| who.to_owned()),
                    saw: saw.first().map(|saw| dual_stack_ips(saw)[family]),
                    line: format!("probe {count} from {from} to {to} by {protocol:?}"),
                });
            }
        }
        all
    }

    /// Runs the probe, and describes the failure, if any.
    fn judge(&self, open: impl Fn() -> std::io::Result<EchoClient>) -> Option<String> {
        let end = Instant::now() + REPLY_TIMEOUT;
        let got = loop {
            match open().and_then(|client| client.round_trip(&self.line)) {
                Err(_) if self.who.is_some() && Instant::now() < end => {
                    thread::sleep(PROBE_TIMEOUT / 10);
                }
                got => break got,
            }
        };
        let is_wanted = |(who, saw): &EchoReply| {
            self.who.as_ref() == Some(who) && self.saw.is_none_or(|ip| ip == *saw)
        };
        let is_right = got.as_ref().map_or(self.who.is_none(), is_wanted);
        let Self { line, who, saw, .. } = self;
        (!is_right).then(|| format!("{line}: {got:?} instead of {who:?}, {saw:?}"))
    }
}
