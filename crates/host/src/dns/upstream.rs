//! Finds the DNS servers to which netpipe forwards the queries that it cannot answer itself.
//!
//! When a container looks up `example.com`, it should get the answer that a program on the host
//! would get. So this module reads the host's resolv.conf(5) the way glibc does
//! (`resolv/res_init.c`), quirks included: three servers at most, and `127.2` as another spelling
//! of `127.0.0.2`.
//!
//! Some queries are sent from another network namespace, where a server such as systemd-resolved's
//! `127.0.0.53` is out of reach. `read_non_local_servers` finds the servers behind it instead.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use netpipe_base::file;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;

const DNS_PORT: u16 = 53;

/// The file that lists the upstream servers of systemd-resolved.
const SYSTEMD_RESOLV_CONF_FILE: &str = "/run/systemd/resolve/resolv.conf";

const MAX_RESOLV_CONF_BYTES: u64 = 1 << 20;

/// The maximum number of nameservers that glibc reads from resolv.conf (`MAXNS`).
const MAX_NAMESERVERS: usize = 3;
/// glibc's upper limit for the `timeout` option of resolv.conf (`RES_MAXRETRANS`).
const MAX_TIMEOUT_SECS: u32 = 30;
/// glibc's upper limit for the `attempts` option of resolv.conf (`RES_MAXRETRY`).
const MAX_QUERY_ATTEMPTS: u32 = 5;

#[derive(Debug, PartialEq, Eq)]
pub struct UpstreamDnsConfig {
    /// The nameservers, in the order in which they are queried.
    pub servers: Vec<SocketAddr>,
    /// How long to wait for a server's answer.
    pub timeout: Duration,
    /// How many times a query is sent to a server; at least 1.
    pub attempts: u32,
    /// Whether queries must use TCP (the `use-vc` option).
    pub only_tcp: bool,
}

impl UpstreamDnsConfig {
    /// Reads /etc/resolv.conf. Calling this for each query picks up every kind of change to the
    /// file, including a new mount.
    pub fn read() -> Self {
        Self::from_file("/etc/resolv.conf")
    }

    /// Reads /etc/resolv.conf, keeping only the servers that can be queried from another network
    /// namespace. The list may be empty. If the file names a loopback stub, systemd-resolved's
    /// upstream servers replace the stub.
    pub fn read_non_local_servers() -> Self {
        let mut config = Self::read();
        if config.servers.iter().any(|server| server.ip().is_loopback()) {
            let mut resolved_upstreams = Self::from_file(SYSTEMD_RESOLV_CONF_FILE).servers;
            resolved_upstreams.retain(|server| !config.servers.contains(server));
            config.servers.extend(resolved_upstreams);
        }

        config.drop_local_servers(|_| false);
        config
    }

    /// Drops servers at the host's own addresses, such as a container's published port: they would
    /// forward the query over the host's route, not that of the namespace which sends it.
    pub fn drop_local_servers(&mut self, is_in_tenant: impl Fn(IpAddr) -> bool) {
        let mut netlink = NetlinkSocket::open().ok();
        let mut is_remote = |ip| {
            let Some(netlink) = &mut netlink else {
                return false;
            };
            let route = route_get::lookup_route_to_ip(netlink, ip, None);
            !route.is_ok_and(|route| route.is_local)
        };
        self.servers.retain(|server| match server.ip() {
            ip if is_in_tenant(ip) => true,
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => !ip.is_loopback() && !ip.is_unspecified() && is_remote(ip),
        });
    }

    /// Returns the addresses of the host's nameservers and of systemd-resolved's upstream servers.
    pub fn read_nameserver_ips() -> impl Iterator<Item = IpAddr> {
        [Self::read(), Self::from_file(SYSTEMD_RESOLV_CONF_FILE)]
            .into_iter()
            .flat_map(|config| config.servers)
            .map(|server| server.ip())
    }

    fn from_file(path: &str) -> Self {
        // Treat a missing file like an empty one.
        let bytes = file::read_first_bytes(path, MAX_RESOLV_CONF_BYTES).unwrap_or_default();
        let index_of = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        Self::parse(&String::from_utf8_lossy(&bytes), index_of)
    }

    /// Parses resolv.conf. Like glibc, skips indented lines, nameserver lines without a valid
    /// address, and unknown options, and falls back to 127.0.0.1 if no server remains. `index_of`
    /// returns the index of the interface that an IPv6 zone names.
    pub fn parse(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> Self {
        let mut config = Self {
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
                Some("nameserver") if config.servers.len() < MAX_NAMESERVERS => {
                    if let Some(word) = words.next()
                        && let Some(server) = parse_nameserver(word, &index_of)
                    {
                        config.servers.push(server);
                    }
                }
                Some("options") => {
                    for option in words {
                        config.apply_resolv_conf_option(option);
                    }
                }
                _ => {}
            }
        }

        if config.servers.is_empty() {
            config.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        config
    }

    fn apply_resolv_conf_option(&mut self, option: &str) {
        // Like atoi(3), read the leading digits and ignore the rest. Clamp the result to `1..=max`.
        let parse_number = |text: &str, max: u32| {
            let digits = text.chars().map_while(|digit| digit.to_digit(10));
            let number = digits.fold(0, |number, digit| max.min(number * 10 + digit));
            number.max(1)
        };

        match option.split_once(':') {
            Some(("timeout", text)) => {
                self.timeout = Duration::from_secs(parse_number(text, MAX_TIMEOUT_SECS).into());
            }
            Some(("attempts", text)) => self.attempts = parse_number(text, MAX_QUERY_ATTEMPTS),
            _ if option.starts_with("use-vc") => self.only_tcp = true,
            _ => {}
        }
    }
}

/// Parses a nameserver's address, with an optional IPv6 `%zone`. An unknown zone is ignored.
fn parse_nameserver(word: &str, index_of: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    if let Some(address) = inet_aton(word) {
        return Some((address, DNS_PORT).into());
    }

    let (address, zone) = word.split_once('%').unwrap_or((word, ""));
    match address.parse::<Ipv6Addr>().ok()?.to_canonical() {
        IpAddr::V4(address) => Some((address, DNS_PORT).into()),
        IpAddr::V6(address) => {
            let zone_name = Some(zone).filter(|zone| !zone.is_empty());
            let scope = zone_name.and_then(|zone| index_of(zone).or_else(|| zone.parse().ok()));
            Some(SocketAddrV6::new(address, DNS_PORT, 0, scope.unwrap_or(0)).into())
        }
    }
}

/// Parses an IPv4 address as inet_aton(3) does: up to four numbers in C notation, of which the last
/// fills the remaining bytes.
fn inet_aton(word: &str) -> Option<Ipv4Addr> {
    let parse_number = |text: &str| {
        let (digits, radix) = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
            Some(digits) => (digits, 16),
            None => (text, if text.starts_with('0') { 8 } else { 10 }),
        };
        // Rust's parser would accept a leading `+`, which is not valid in an address.
        if digits.starts_with('+') {
            return None;
        }
        u32::from_str_radix(digits, radix).ok()
    };

    let numbers: Vec<u32> = word.split('.').map(parse_number).collect::<Option<_>>()?;
    let (last, leading) = numbers.split_last()?;
    let mut octets = last.to_be_bytes();
    if leading.len() >= octets.len() {
        return None;
    }

    for (octet, number) in octets.iter_mut().zip(leading) {
        // The last number must not reach into the bytes of the leading numbers.
        if *octet != 0 {
            return None;
        }
        *octet = u8::try_from(*number).ok()?;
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
            ("nameserver 127.2\nnameserver 0x7f.010.257", "127.0.0.2:53 127.8.1.1:53"),
            (
                "nameserver x\nnameserver ::1\nnameserver ::2\nnameserver ::3\nnameserver ::4",
                "[::1]:53 [::2]:53 [::3]:53",
            ),
        ] {
            let parsed_servers: Vec<_> =
                parse_resolv_conf(text).servers.iter().map(|server| server.to_string()).collect();
            assert_eq!(parsed_servers.join(" "), servers, "{text}");
        }
        for invalid_text in [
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
                parse_resolv_conf(invalid_text),
                parse_resolv_conf("nameserver 127.0.0.1"),
                "{invalid_text}"
            );
        }
    }

    #[test]
    fn options_are_bounded_and_unknown_ones_skipped() {
        for (text, options) in [
            ("", (5, 2, false)),
            ("options retrans:3 timeout:1\noptions\tuse-vc attempts:3", (1, 3, true)),
            ("options timeout:99999999999999 attempts:9", (30, 5, false)),
            ("options timeout:0 attempts:x", (1, 1, false)),
        ] {
            let config = parse_resolv_conf(text);
            let parsed_options = (config.timeout.as_secs(), config.attempts, config.only_tcp);
            assert_eq!(parsed_options, options, "{text}");
        }
    }
}
