//! Hosts in different subnets, joined by a router: the underlay for tests of tunnels.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use super::{Container, Host, IntoArgs, Namespaces, RunOutput};

/// Long enough for an emulated machine.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(50);

/// A router, and hosts that have a network each behind it: host N is 192.0.N.2 and
/// fd00:N::2, on its link `up0`.
pub struct Wan {
    router: Host,
    /// `hosts[0]` is host 1.
    pub hosts: Vec<WanHost>,
}

/// A host that netpipe knows as `hN`, where N is its number.
pub struct WanHost {
    pub host: Host,
    number: usize,
}

impl Wan {
    /// Creates `hosts` hosts, whose uplinks have `mtu`.
    pub fn new(hosts: usize, mtu: u32) -> Self {
        let router = Host::new();
        router.sh("echo 1 > /proc/sys/net/ipv4/ip_forward && \
             echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
        let hosts = (1..=hosts).map(|number| create_host_behind_router(&router, number, mtu));
        let hosts = hosts.collect();
        Self { router, hosts }
    }

    /// Puts an empty host in the place of `hosts[nth]`, and returns the old one.
    pub fn replace_host(&mut self, nth: usize, mtu: u32) -> WanHost {
        self.router_sh(&format!("ip link del to{}", nth + 1));
        std::mem::replace(
            &mut self.hosts[nth],
            create_host_behind_router(&self.router, nth + 1, mtu),
        )
    }

    pub fn router_namespaces(&self) -> &Namespaces {
        self.router.namespaces()
    }

    #[track_caller]
    pub fn router_sh(&self, command: &str) -> String {
        self.router.sh(command)
    }
}

fn create_host_behind_router(router: &Host, number: usize, mtu: u32) -> WanHost {
    let host = Host::new();
    // Neighbour discovery waits for the link-local addresses.
    for one in [router, &host] {
        one.sh("echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad");
    }
    router.sh(&format!(
        "ip link add to{number} mtu {mtu} type veth peer name up0 mtu {mtu} netns {} && \
         ip address add 192.0.{number}.1/24 dev to{number} && \
         ip -6 address add fd00:{number}::1/64 dev to{number} nodad && \
         ip link set to{number} up",
        host.namespaces().netns_path()
    ));
    host.sh(&format!(
        "ip address add 192.0.{number}.2/24 dev up0 && \
         ip -6 address add fd00:{number}::2/64 dev up0 nodad && ip link set up0 up && \
         ip route add default via 192.0.{number}.1 && \
         ip -6 route add default via fd00:{number}::1"
    ));
    WanHost { host, number }
}

impl WanHost {
    #[track_caller]
    pub fn netpipe(&self, args: impl IntoArgs) -> RunOutput {
        let name = format!("h{}", self.number);
        self.host.command(args).env("NETPIPE_HOST", name).run()
    }

    /// The host's address in the underlay.
    pub fn underlay_ip(&self, over_ipv6: bool) -> String {
        if over_ipv6 {
            format!("fd00:{}::2", self.number)
        } else {
            format!("192.0.{}.2", self.number)
        }
    }

    /// The options for a tunnel from this host to `other`.
    pub fn tunnel_endpoint_args(&self, other: &Self, over_ipv6: bool) -> String {
        let (local, remote) = (self.underlay_ip(over_ipv6), other.underlay_ip(over_ipv6));
        format!("--local {local} --remote {remote}")
    }
}

/// Asserts that packets of exactly `mtu` bytes pass both ways, and that no larger one is sent
/// unfragmented.
#[track_caller]
pub fn assert_path_mtu(from: &Container, address: &str, mtu: u32) {
    // The headers of IP and ICMP.
    let headers = if address.contains(':') { 48 } else { 28 };
    let ping = |size: u32, times: &str| {
        from.try_sh(&format!("ping -n -q {times} -M do -s {size} {address}"))
    };
    // The first packets are dropped while switches learn and neighbours resolve, longer on a busy
    // machine.
    let run = ping(mtu - headers, "-c 1 -w 10");
    assert_eq!(run.code(), Some(0), "{mtu} bytes to {address}: {run:?}");
    assert!(ping(mtu - headers + 1, "-c 3 -i 0.05 -W 3").code() != Some(0));
    let link = from
        .sh(&format!("ip -o link show $(ip route get {address} | sed 's/.* dev //;s/ .*//;q')"));
    assert!(link.contains(&format!("mtu {mtu} ")), "{link}");
}

/// Sends 10 MB over TCP, which a wrong MTU or checksum stalls.
#[track_caller]
pub fn assert_tcp_transfer(from: &Container, to: &Container, address: &str) {
    const TRANSFER_BYTES: usize = 10_000_000;
    let ip = address.parse().unwrap();
    let listener = to.namespaces().run(|| TcpListener::bind(SocketAddr::new(ip, 0))).unwrap();
    let port = listener.local_addr().unwrap().port();
    let receiver = thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        let mut block = vec![0; 1 << 16];
        let (mut count, mut wrong) = (0, 0);
        loop {
            match stream.read(&mut block)? {
                0 => return Ok::<_, std::io::Error>((count, wrong)),
                size => {
                    wrong += block[..size].iter().filter(|byte| **byte != 0x5a).count();
                    count += size;
                }
            }
        }
    });
    let sent = from.namespaces().run(|| {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(ip, port), SOCKET_TIMEOUT)?;
        stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
        stream.write_all(&vec![0x5a; TRANSFER_BYTES])
    });
    sent.unwrap_or_else(|error| panic!("to {address}: {error}"));
    assert_eq!(receiver.join().unwrap().unwrap(), (TRANSFER_BYTES, 0), "to {address}");
}

/// Asserts that two containers reach each other both ways, with full-sized packets and with 10 MB
/// of TCP.
#[track_caller]
pub fn assert_connected(one: (&Container, &str), other: (&Container, &str), mtu: u32) {
    for ((from, _), (to, address)) in [(one, other), (other, one)] {
        // The first packet may have to wait for ARP through a learning bridge.
        assert!(from.eventually_reaches(address), "no answer from {address}");
        assert_path_mtu(from, address, mtu);
        assert_tcp_transfer(from, to, address);
    }
}
