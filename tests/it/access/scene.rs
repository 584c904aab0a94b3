//! The fixture for access list tests: a host in a LAN, containers with echo servers, and
//! reachability tables. Every assertion covers both families.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::poll::REPAIR_TIMEOUT;
use crate::support::{Container, Host, Namespaces};
use crate::tenants::sockets::{EchoClient, EchoServers, PROTOCOLS, Protocol, REPLY_TIMEOUT};

/// The timeout of one attempt, and of the wait for a reply that must not come.
const TRY: Duration = Duration::from_millis(700);

/// The endpoints `lan`, `near`, `world` and `world2` are addresses of the host's router. `near` is
/// in the host's public subnets. All endpoints but the host answer on the ports 80 and 81, by TCP
/// and UDP.
pub struct AccessFixture {
    pub servers: EchoServers,
    /// Each endpoint's namespace (`None` for the host) and addresses.
    places: BTreeMap<String, (Option<Container>, [IpAddr; 2])>,
    networks: Vec<String>,
    containers: usize,
    pub host: Host,
}

fn both(four: &str, six: &str) -> [IpAddr; 2] {
    [four, six].map(|ip| ip.parse().unwrap())
}

impl AccessFixture {
    pub fn new() -> Self {
        let host = Host::new();
        let far = host.add_container("far");
        host.sh(
            "set -e; ip link add eth0 up type veth peer name eth0 netns far
            ip address add 192.168.7.2/24 dev eth0; ip address add fd77:7::2/64 dev eth0 nodad
            ip address add 198.51.100.2/24 dev eth0; ip address add 2001:db8:7::2/64 dev eth0 nodad preferred_lft 0
            ip route add default via 192.168.7.9; ip route add default via fd77:7::9",
        );
        far.sh("set -e; ip link set eth0 up; ip link set lo up
            ip address add 192.168.7.9/24 dev eth0; ip address add fd77:7::9/64 dev eth0 nodad
            ip address add 198.51.100.9/24 dev eth0; ip address add 2001:db8:7::9/64 dev eth0 nodad
            ip route add default via 192.168.7.2; ip route add default via fd77:7::2
            for n in 1 2; do ip address add 203.0.113.$n dev lo; ip address add 2001:db8:ff::$n dev lo nodad; done");
        let own = (None, both("192.168.7.2", "fd77:7::2"));
        let mut scene = Self {
            servers: EchoServers::default(),
            places: [("host".to_owned(), own)].into(),
            networks: Vec::new(),
            containers: 0,
            host,
        };
        for (name, ips) in [
            ("lan", both("192.168.7.9", "fd77:7::9")),
            ("near", both("198.51.100.9", "2001:db8:7::9")),
            ("world", both("203.0.113.1", "2001:db8:ff::1")),
            ("world2", both("203.0.113.2", "2001:db8:ff::2")),
        ] {
            // A server for each address, so that a datagram is answered from the address that it was sent to.
            scene.serve(name, &far, &ips);
            scene.places.insert(name.into(), (Some(far.clone()), ips));
        }
        scene
    }

    fn serve(&mut self, name: &str, container: &Container, ips: &[IpAddr]) {
        for at in ips.iter().flat_map(|ip| [80, 81].map(|port| (*ip, port))) {
            self.servers.add(name, container.namespaces(), at.into());
        }
    }

    /// Adds an endpoint with echo servers, which has or will have these addresses.
    pub fn add_endpoint(&mut self, name: &str, container: Container, ips: [IpAddr; 2]) {
        self.serve(name, &container, &[Ipv6Addr::UNSPECIFIED.into()]);
        self.places.insert(name.into(), (Some(container), ips));
    }

    /// Adds an endpoint for further addresses of a container that already has echo servers.
    pub fn add_addresses(&mut self, name: &str, container: Container, ips: [IpAddr; 2]) {
        self.places.insert(name.into(), (Some(container), ips));
    }

    fn number(&self, network: &str) -> usize {
        1 + self.networks.iter().position(|it| it == network).unwrap()
    }

    /// Runs `network add`, by default for the tenant `acme`. The Nth network has 10.N.0.0/24 and fd00:N::/64.
    #[track_caller]
    pub fn add_network(&mut self, name: &str, options: &[&str]) {
        if !self.networks.iter().any(|it| it == name) {
            self.networks.push(name.into());
        }
        let subnets = format!("10.{0}.0.0/24,fd00:{0}::/64", self.number(name));
        let mut words = [&["network", "add", name, "--subnet", &subnets], options].concat();
        if !options.contains(&"--tenant") {
            words.extend(["--tenant", "acme"]);
        }
        self.host.netpipe(&words[..]).status(0);
    }

    /// A container that is not attached yet. The addresses of the first one end with 10, of the next one with 11.
    pub fn ensure_container(&mut self, name: &str, network: &str) {
        if !self.places.contains_key(name) {
            let (number, last) = (self.number(network), 10 + self.containers);
            self.containers += 1;
            let ips = both(&format!("10.{number}.0.{last}"), &format!("fd00:{number}::{last}"));
            self.add_endpoint(name, self.host.add_container(name), ips);
        }
    }

    pub fn attach_args(&self, name: &str, network: &str, options: &[&str]) -> Vec<String> {
        let [four, six] = self.ips(name);
        let line = format!("attach netns:{name} net:{network} {four}/24 {six}/64");
        line.split(' ').chain(options.iter().copied()).map(Into::into).collect()
    }

    /// Runs `attach` for a new or a known container.
    #[track_caller]
    pub fn attach(&mut self, name: &str, network: &str, options: &[&str]) {
        self.ensure_container(name, network);
        self.host.netpipe(&self.attach_args(name, network, options)[..]).status(0);
    }

    #[track_caller]
    pub fn ips(&self, name: &str) -> [IpAddr; 2] {
        self.places[name].1
    }

    #[track_caller]
    pub fn container(&self, name: &str) -> Container {
        self.places[name].0.clone().unwrap()
    }

    /// The name of a tenant's router for `ip netns`.
    #[track_caller]
    pub fn router_netns_name(&self, tenant: &str) -> String {
        let name = self.host.sh(&format!("cd /run/netns; ls netpipe-{tenant}-*"));
        name.trim().to_owned()
    }

    #[track_caller]
    pub fn router_sh(&self, tenant: &str, command: &str) -> String {
        self.host.sh(&format!("ip netns exec {} {command}", self.router_netns_name(tenant)))
    }

    /// The probes of `FROM TO:PORT`. PORT is `ping`, or a number for TCP and UDP unless it ends with `/tcp` or `/udp`.
    /// TO may be `loopback`, which has only IPv4.
    fn probes(&self, from: &str, to: &str) -> Vec<Probe<'_>> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (name, port) = to.split_once(':').unwrap();
        let (port, protocols) = match port.split_once('/') {
            _ if port == "ping" => ("0", vec![None]),
            Some((port, "tcp")) => (port, vec![Some(Protocol::Tcp)]),
            Some((port, _)) => (port, vec![Some(Protocol::Udp)]),
            None => (port, PROTOCOLS.map(Some).into()),
        };
        let (container, own) = &self.places[from];
        let place = container.as_ref().map_or(self.host.namespaces(), Container::namespaces);
        let ends = match name {
            "loopback" => vec![(Ipv4Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into())],
            _ => Vec::from_iter(own.iter().copied().zip(self.ips(name))),
        };
        let mut all = Vec::new();
        for (own, ip) in ends {
            for &protocol in &protocols {
                let count = COUNT.fetch_add(1, Ordering::Relaxed);
                all.push(Probe {
                    place,
                    protocol,
                    own,
                    to: SocketAddr::new(ip, port.parse().unwrap()),
                    line: format!("probe {count} from {from} to {to} at {ip} by {protocol:?}"),
                });
            }
        }
        all
    }

    /// Asserts a table whose rows are `FROM TO:PORT yes` or `FROM TO:PORT no`.
    #[track_caller]
    pub fn assert_reachability(&self, table: &str) {
        let (mut open, mut shut) = (Vec::new(), Vec::new());
        for row in table.lines().map(|row| row.split('#').next().unwrap()) {
            match row.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                [from, to, "yes"] => open.extend(self.probes(from, to)),
                [from, to, "no"] => shut.extend(self.probes(from, to)),
                _ => panic!("no row: {row}"),
            }
        }
        // Probe the open rows first, because silence proves something only once neighbours are
        // resolved.
        let mut faults = faults_of(&open, Probe::comes_through, "no answer");
        faults.extend(faults_of(&shut, |it| !it.is_answered(), "answered"));
        let heard = shut.iter().filter(|it| self.servers.have_received(&it.line));
        faults.extend(heard.map(|it| format!("{}: heard", it.line)));
        let state =
            || self.host.try_sh("ip -all netns exec nft list table inet netpipe-access").out;
        assert!(faults.is_empty(), "{faults:#?}\n{}", state());
    }

    /// Opens the connections of `FROM TO:PORT`, and keeps them.
    #[track_caller]
    pub fn open_connections(&self, row: &str) -> HeldConnections {
        let (from, to) = row.split_once(' ').unwrap();
        let open = |probe: Probe<'_>| {
            assert!(probe.comes_through(), "{}", probe.line);
            let client = probe.open(HELD).unwrap();
            client.round_trip("hello").unwrap();
            (probe.line, client)
        };
        HeldConnections(self.probes(from, to).into_iter().map(open).collect())
    }
}

/// How long a held connection waits for a reply.
const HELD: Duration = Duration::from_secs(3);

/// Runs all probes at once, and names those that fail.
fn faults_of<'s>(all: &[Probe<'s>], is_right: fn(&Probe<'s>) -> bool, fault: &str) -> Vec<String> {
    thread::scope(|scope| {
        let asked = Vec::from_iter(all.iter().map(|it| (it, scope.spawn(move || is_right(it)))));
        let ended = asked.into_iter().map(|(it, thread)| (it, thread.join().unwrap()));
        let wrong = ended.filter(|(_, is_right)| !is_right);
        wrong.map(|(it, _)| format!("{}: {fault}", it.line)).collect()
    })
}

struct Probe<'s> {
    place: &'s Namespaces,
    /// None for a ping.
    protocol: Option<Protocol>,
    own: IpAddr,
    to: SocketAddr,
    /// The payload, which is unique to this probe.
    line: String,
}

impl Probe<'_> {
    fn open(&self, wait: Duration) -> io::Result<EchoClient> {
        let own = Some(SocketAddr::new(self.own, 0));
        EchoClient::connect(self.place, self.protocol.unwrap(), own, self.to, wait)
    }

    fn is_answered(&self) -> bool {
        if self.protocol.is_some() {
            return self.open(TRY).and_then(|it| it.round_trip(&self.line)).is_ok();
        }
        let words = format!("-n -q -c 1 -W 0.7 -I {} {}", self.own, self.to.ip());
        crate::support::TestCommand::new(self.place, "ping", words).run().code() == Some(0)
    }

    fn comes_through(&self) -> bool {
        let end = Instant::now() + REPAIR_TIMEOUT;
        while !self.is_answered() {
            if Instant::now() > end {
                return false;
            }
            thread::sleep(TRY / 10);
        }
        true
    }
}

pub struct HeldConnections(Vec<(String, EchoClient)>);

impl HeldConnections {
    /// Asserts that all connections still work. One that was reset fails at once.
    #[track_caller]
    pub fn assert_alive(&self) {
        let end = Instant::now() + REPLY_TIMEOUT;
        for (line, client) in &self.0 {
            while let Err(error) = client.round_trip("again") {
                let is_late = error.kind() == io::ErrorKind::WouldBlock;
                assert!(is_late && Instant::now() < end, "{line}: {error}");
            }
        }
    }

    #[track_caller]
    pub fn assert_closed(&self) {
        thread::scope(|scope| {
            for (line, client) in &self.0 {
                scope.spawn(move || {
                    assert!(client.round_trip("too late").is_err(), "{line} goes on");
                });
            }
        });
    }
}
