//! The host's DNS servers, as glibc reads them from resolv.conf(5) (`resolv/res_init.c`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use netpipe_base::file;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;

const DNS_PORT: u16 = 53;

/// The servers that systemd-resolved asks.
const SYSTEMD_RESOLV_CONF_FILE: &str = "/run/systemd/resolve/resolv.conf";

/// The most bytes that are read of the file.
const MAX_RESOLV_CONF_BYTES: u64 = 1 << 20;

/// glibc's MAXNS, RES_MAXRETRANS and RES_MAXRETRY.
const MAX_NAMESERVERS: usize = 3;
const MAX_TIMEOUT_SECS: u32 = 30;
const MAX_QUERY_ATTEMPTS: u32 = 5;

#[derive(Debug, PartialEq, Eq)]
pub struct UpstreamDnsConfig {
    /// In the order in which they are asked.
    pub servers: Vec<SocketAddr>,
    /// The time that a server has for an answer.
    pub timeout: Duration,
    /// How often a question is sent to a server; at least once.
    pub attempts: u32,
    pub only_tcp: bool,
}

impl UpstreamDnsConfig {
    /// Reads the file. Doing so for each question follows every way in which it changes, mounts too.
    pub fn read() -> Self {
        Self::from_file("/etc/resolv.conf")
    }

    /// The same with only the servers that another namespace can ask, which may be none. systemd-resolved's own
    /// servers take the place of its stub.
    pub fn read_non_local_servers() -> Self {
        let mut found = Self::read();
        if found.servers.iter().any(|server| server.ip().is_loopback()) {
            let mut behind = Self::from_file(SYSTEMD_RESOLV_CONF_FILE).servers;
            behind.retain(|server| !found.servers.contains(server));
            found.servers.extend(behind);
        }
        // A server at the host's own address, such as a container's published port, asks on by the host's route.
        let mut netlink = NetlinkSocket::open().ok();
        let mut is_elsewhere = |ip| {
            let netlink = netlink.as_mut();
            netlink.is_some_and(|it| {
                !route_get::lookup_route_to_ip(it, ip, None).is_ok_and(|way| way.is_own)
            })
        };
        found.servers.retain(|server| match server.ip() {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => !ip.is_loopback() && !ip.is_unspecified() && is_elsewhere(ip),
        });
        found
    }

    /// The addresses of the host's name servers, and of those that systemd-resolved asks for it.
    pub fn read_nameserver_ips() -> impl Iterator<Item = IpAddr> {
        let both = [Self::read(), Self::from_file(SYSTEMD_RESOLV_CONF_FILE)];
        let servers = both.into_iter().flat_map(|file| file.servers);
        servers.map(|server| server.ip())
    }

    fn from_file(path: &str) -> Self {
        // A missing file says as much as an empty one.
        let bytes = file::read_first_bytes(path, MAX_RESOLV_CONF_BYTES).unwrap_or_default();
        let index_of = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        Self::parse(&String::from_utf8_lossy(&bytes), index_of)
    }

    /// Skips what glibc skips: a line that is indented or has no address, and unknown options.
    pub fn parse(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> Self {
        let mut found = Self {
            servers: Vec::new(),
            timeout: Duration::from_secs(5),
            attempts: 2,
            only_tcp: false,
        };
        for line in text.split('\n') {
            let mut words = line.split([' ', '\t']);
            let keyword = words.next();
            let mut words = words.filter(|word| !word.is_empty());
            match keyword {
                Some("nameserver") if found.servers.len() < MAX_NAMESERVERS => {
                    let server = words
                        .next()
                        .and_then(|word| parse_nameserver(word, &index_of));
                    found.servers.extend(server);
                }
                Some("options") => words.for_each(|option| found.apply_option(option)),
                _ => {}
            }
        }
        if found.servers.is_empty() {
            found.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        found
    }

    fn apply_option(&mut self, option: &str) {
        let number = |text: &str, most: u32| {
            let digits = text.chars().map_while(|digit| digit.to_digit(10));
            let number = digits.fold(0, |number, digit| most.min(number * 10 + digit));
            number.max(1)
        };
        match option.split_once(':') {
            Some(("timeout", text)) => {
                self.timeout = Duration::from_secs(number(text, MAX_TIMEOUT_SECS).into());
            }
            Some(("attempts", text)) => self.attempts = number(text, MAX_QUERY_ATTEMPTS),
            _ => self.only_tcp |= option.starts_with("use-vc"),
        }
    }
}

fn parse_nameserver(word: &str, index_of: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    if let Some(address) = inet_aton(word) {
        return Some((address, DNS_PORT).into());
    }
    let (address, zone) = word.split_once('%').unwrap_or((word, ""));
    match address.parse::<Ipv6Addr>().ok()?.to_canonical() {
        IpAddr::V4(address) => Some((address, DNS_PORT).into()),
        IpAddr::V6(address) => {
            let named = Some(zone).filter(|zone| !zone.is_empty());
            let scope = named.and_then(|zone| index_of(zone).or_else(|| zone.parse().ok()));
            Some(SocketAddrV6::new(address, DNS_PORT, 0, scope.unwrap_or(0)).into())
        }
    }
}

/// An address as inet_aton(3) reads it: up to four of C's numbers, of which the last fills the rest.
fn inet_aton(word: &str) -> Option<Ipv4Addr> {
    let number = |text: &str| {
        let (digits, radix) = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
            Some(digits) => (digits, 16),
            None => (text, if text.starts_with('0') { 8 } else { 10 }),
        };
        let number = u32::from_str_radix(digits, radix).ok();
        number.filter(|_| !digits.starts_with('+'))
    };
    let numbers: Vec<u32> = word.split('.').map(number).collect::<Option<_>>()?;
    let (last, first) = numbers.split_last().filter(|(_, first)| first.len() < 4)?;
    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(first) {
        *octet = u8::try_from(*number).ok().filter(|_| *octet == 0)?;
    }
    Some(octets.into())
}

#[cfg(test)]
mod tests {
    use super::UpstreamDnsConfig;

    fn parse_resolv_conf(text: &str) -> UpstreamDnsConfig {
        UpstreamDnsConfig::parse(text, |name| (name == "up0").then_some(7))
    }

    #[test]
    fn the_servers_are_those_of_glibc() {
        for (text, servers) in [
            ("nameserver 127.0.0.53 # the stub", "127.0.0.53:53"),
            ("nameserver\t \t192.0.2.1\t192.0.2.2\n", "192.0.2.1:53"),
            ("nameserver fe80::53%up0", "[fe80::53%7]:53"),
            ("nameserver fe80::53%3", "[fe80::53%3]:53"),
            ("nameserver fd00::53%gone", "[fd00::53]:53"),
            ("nameserver ::ffff:192.0.2.1", "192.0.2.1:53"),
            (
                "nameserver 127.2\nnameserver 0x7f.010.257",
                "127.0.0.2:53 127.8.1.1:53",
            ),
            (
                "nameserver x\nnameserver ::1\nnameserver ::2\nnameserver ::3\nnameserver ::4",
                "[::1]:53 [::2]:53 [::3]:53",
            ),
        ] {
            let found: Vec<_> = parse_resolv_conf(text)
                .servers
                .iter()
                .map(|it| it.to_string())
                .collect();
            assert_eq!(found.join(" "), servers, "{text}");
        }
        for none in [
            "",
            "search lan",
            "nameserver",
            "#nameserver 192.0.2.1\n; nameserver 192.0.2.1",
            " nameserver 192.0.2.1",
            "nameserver192.0.2.1",
            "nameserver 192.0.2.1:53",
            "nameserver 192.0.2.256",
            "nameserver 192.0.2.1.5",
            "nameserver 192.0.2.08",
        ] {
            assert_eq!(
                parse_resolv_conf(none),
                parse_resolv_conf("nameserver 127.0.0.1"),
                "{none}"
            );
        }
    }

    #[test]
    fn options_are_bounded_and_unknown_ones_skipped() {
        for (text, options) in [
            ("", (5, 2, false)),
            (
                "options retrans:3 timeout:1\noptions\tuse-vc attempts:3",
                (1, 3, true),
            ),
            ("options timeout:99999999999999 attempts:9", (30, 5, false)),
            ("options timeout:0 attempts:x", (1, 1, false)),
        ] {
            let found = parse_resolv_conf(text);
            let found = (found.timeout.as_secs(), found.attempts, found.only_tcp);
            assert_eq!(found, options, "{text}");
        }
    }
}
