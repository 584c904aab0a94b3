//! Published ports: ports of the host that lead to a container.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::ip::is_ipv6_link_local;
use crate::{invalid_value_error, keyword_enum, parse_digits_only_number, serde_as_text};
use netpipe_base::{Error, Result};

/// The most ports of one attachment. Each is an element in the kernel's maps.
const MAX_PUBLISHED_PORTS: usize = 65_535;

keyword_enum! {
    /// The transport protocol of a published port.
    PortProtocol, "a protocol whose ports can be published", "write tcp or udp",
    {
        Tcp = "tcp",
        Udp = "udp",
    }
}

/// The word in place of an address that opens a port on every host.
const FABRIC_PREFIX: &str = "fabric:";

/// `[ADDRESS:]HOST[-END]:PORT[-END][/tcp|udp]`, as `docker run -p` has it. ADDRESS may also be `fabric`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortMapping {
    /// The host's address; `0.0.0.0` or `::` for all of one family, none for all of both.
    pub address: Option<IpAddr>,
    /// The first port of the host.
    pub host: u16,
    /// The first port of the container.
    pub port: u16,
    /// The number of consecutive ports.
    pub count: u16,
    pub protocol: PortProtocol,
    /// Whether every host of the fabric opens it, for all backends of the container's service. It then has no address.
    pub fabric: bool,
}

impl PortMapping {
    pub fn host_ports(&self) -> RangeInclusive<u16> {
        self.host..=self.host.saturating_add(self.count.saturating_sub(1))
    }

    /// The host's port that leads to this port of the container.
    pub fn host_port_for(&self, port: u16) -> Option<u16> {
        let nth = port
            .checked_sub(self.port)
            .filter(|nth| *nth < self.count)?;
        self.host.checked_add(nth)
    }

    /// Joins consecutive ports into ranges, which engines split.
    pub fn merge_into_ranges(mut all: Vec<Self>) -> Vec<Self> {
        all.sort_by_key(|port| (port.protocol == PortProtocol::Udp, port.address, port.host));
        all.dedup();
        all.dedup_by(|next, range| {
            let goes_on = (next.protocol, next.address, next.fabric)
                == (range.protocol, range.address, range.fabric)
                && range.host.checked_add(range.count) == Some(next.host)
                && range.port.checked_add(range.count) == Some(next.port);
            if goes_on {
                range.count = range.count.saturating_add(next.count);
            }
            goes_on
        });
        all
    }

    /// Limits the ports without an address to IPv4 where another entry has them at `[::]`. Before version 6,
    /// Podman passes `0.0.0.0` as no address.
    pub fn restrict_overlaps_to_ipv4(all: Vec<Self>) -> Vec<Self> {
        let is_named = |one: &Self| one.address == Some(Ipv6Addr::UNSPECIFIED.into());
        let named = Vec::from_iter(all.iter().copied().filter(is_named));
        let is_shared = |one: &Self| {
            one.address.is_none()
                && named
                    .iter()
                    .any(|other| other.conflicting_host_port(one).is_some())
        };
        if !all.iter().any(is_shared) {
            return all;
        }
        let each = all.into_iter().flat_map(|range| {
            let ports = range.host_ports().zip(range.port..=u16::MAX);
            ports.map(move |(host, port)| Self {
                host,
                port,
                count: 1,
                ..range
            })
        });
        let limited = each.map(|mut one| {
            if is_shared(&one) {
                one.address = Some(Ipv4Addr::UNSPECIFIED.into());
            }
            one
        });
        Self::merge_into_ranges(limited.collect())
    }

    /// Whether it takes packets of that family.
    pub fn covers_ip_family(&self, ipv6: bool) -> bool {
        self.address.is_none_or(|own| own.is_ipv6() == ipv6)
    }

    /// The first port of the host that both would take.
    pub fn conflicting_host_port(&self, other: &Self) -> Option<u16> {
        let meet = match (self.address, other.address) {
            (Some(one), Some(other)) if one.is_ipv6() != other.is_ipv6() => false,
            (Some(one), Some(other)) => {
                one == other || one.is_unspecified() || other.is_unspecified()
            }
            _ => true,
        };
        let first = self.host.max(other.host);
        let is_shared = self.host_ports().contains(&first) && other.host_ports().contains(&first);
        (meet && is_shared && self.protocol == other.protocol).then_some(first)
    }

    /// Checks ports that may have been put together without the grammar, and against each other.
    pub fn validate_list(all: &[Self]) -> Result<()> {
        let count: usize = all.iter().map(|one| usize::from(one.count)).sum();
        if count > MAX_PUBLISHED_PORTS {
            return Err(Error::usage(format!(
                "{count} ports are more than the {MAX_PUBLISHED_PORTS} that one interface can publish"
            )));
        }
        for (nth, one) in all.iter().enumerate() {
            one.validate()?;
            if let Some(port) = all[..nth]
                .iter()
                .find_map(|other| other.conflicting_host_port(one))
            {
                let protocol = one.protocol;
                return Err(Error::usage(format!(
                    "port {port}/{protocol} of the host is published twice"
                )));
            }
        }
        Ok(())
    }

    fn validate(&self) -> Result<()> {
        let fits = |first: u16| first > 0 && u32::from(first) + u32::from(self.count) <= 1 << 16;
        if self.count == 0 || !fits(self.host) || !fits(self.port) {
            return Err(Error::usage("ports are numbers from 1 to 65535"));
        }
        let Some(address) = self.address else {
            return Ok(());
        };
        if self.fabric {
            return Err(Error::usage("a port on every host cannot have an address")
                .with_hint("write fabric:HOST-PORT:PORT, such as fabric:443:8000"));
        }
        let is_mapped = matches!(address, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some());
        if address == Ipv6Addr::LOCALHOST
            || is_mapped
            || is_ipv6_link_local(address)
            || address.is_multicast()
        {
            return Err(Error::usage(format!(
                "no port can be published at {address}: the kernel does not forward from there"
            ))
            .with_hint("specify 127.0.0.1, another address of the host, or none"));
        }
        Ok(())
    }
}

/// The first port and the number of ports.
fn parse_port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (
        parse_digits_only_number(first)?,
        parse_digits_only_number(last)?,
    );
    (0 < first && first <= last).then(|| (first, last - first + 1))
}

impl FromStr for PortMapping {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let refuse = |why: &str| {
            let hint = "write [ADDRESS:]HOST-PORT:PORT[/udp], such as 8080:80, 127.0.0.1:5353:53/udp or fabric:443:8000";
            invalid_value_error(text, format_args!("a published port: {why}"), hint)
        };
        let (rest, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let rest = rest.to_ascii_lowercase();
        let fabric = rest.starts_with(FABRIC_PREFIX);
        let rest = rest.strip_prefix(FABRIC_PREFIX).unwrap_or(&rest);
        let (rest, port) = rest
            .rsplit_once(':')
            .ok_or_else(|| refuse("it needs the host's port and the container's"))?;
        let (address, host) = match rest.rsplit_once(':') {
            Some((address, host)) => {
                let bare = address
                    .strip_prefix('[')
                    .and_then(|it| it.strip_suffix(']'));
                let parsed = bare.unwrap_or(address).parse();
                (Some(parsed.map_err(|_| refuse("bad address"))?), host)
            }
            None => (None, rest),
        };
        let ports = parse_port_range(host).zip(parse_port_range(port));
        let ((host, count), (port, inside)) =
            ports.ok_or_else(|| refuse("ports are numbers from 1 to 65535"))?;
        if count != inside {
            return Err(refuse("its ranges differ in length"));
        }
        let publish = Self {
            address,
            host,
            port,
            count,
            protocol: protocol.parse()?,
            fabric,
        };
        publish.validate().map(|()| publish)
    }
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None if self.fabric => f.write_str(FABRIC_PREFIX)?,
            None => {}
        }
        let range = |first: u16| match self.count {
            0 | 1 => first.to_string(),
            count => format!("{first}-{}", first.saturating_add(count - 1)),
        };
        write!(
            f,
            "{}:{}/{}",
            range(self.host),
            range(self.port),
            self.protocol
        )
    }
}

serde_as_text!(PortMapping);

#[cfg(test)]
mod tests {
    use super::PortMapping;

    fn parse_mapping(text: &str) -> PortMapping {
        text.parse().unwrap()
    }

    #[test]
    fn ports_are_written_as_for_docker() {
        for (text, printed) in [
            ("8080:80", "8080:80/tcp"),
            ("127.0.0.1:53:5353/udp", "127.0.0.1:53:5353/udp"),
            ("[fd00::1]:1-3:65533-65535", "[fd00::1]:1-3:65533-65535/tcp"),
            (":::80:80", "[::]:80:80/tcp"),
        ] {
            assert_eq!(parse_mapping(text).to_string(), printed);
            assert_eq!(parse_mapping(printed), parse_mapping(text));
        }
        let bad =
            "80 0:80 80:65536 80:80/sctp 1-2:3 2-1:2-1 x:80:80 [::1]:80:80 :80 +1:2 [fe80::1]:1:1";
        for text in bad.split(' ') {
            assert!(text.parse::<PortMapping>().is_err(), "{text}");
        }
    }

    fn parse_mappings(line: &str) -> Vec<PortMapping> {
        line.split(' ').map(parse_mapping).collect()
    }

    #[test]
    fn only_ports_that_continue_on_both_sides_form_a_range() {
        let ranges = PortMapping::merge_into_ranges(parse_mappings(
            "81:8081 80:8080 81:8081 82-83:8082-8083 84:9000",
        ));
        assert_eq!(ranges, parse_mappings("80-83:8080-8083 84:9000"));
    }

    #[test]
    fn a_port_without_an_address_leaves_ipv6_to_a_named_one() {
        let limited = PortMapping::restrict_overlaps_to_ipv4(parse_mappings(
            "80-82:80-82 [::]:82:90 [::]:80:80/udp",
        ));
        let expected = parse_mappings("80-81:80-81 0.0.0.0:82:82 [::]:82:90 [::]:80:80/udp");
        assert_eq!(limited, expected);
    }

    #[test]
    fn ports_clash_where_a_packet_would_fit_both() {
        for (one, other, clash) in [
            ("80:1", "80:2", Some(80)),
            ("80:1", "80:1/udp", None),
            ("70-90:70-90", "10.0.0.1:85-95:85-95", Some(85)),
            ("10.0.0.1:80:1", "10.0.0.2:80:1", None),
            ("10.0.0.1:80:1", "0.0.0.0:80:1", Some(80)),
            ("[::]:80:1", "0.0.0.0:80:1", None),
        ] {
            assert_eq!(
                parse_mapping(one).conflicting_host_port(&parse_mapping(other)),
                clash,
                "{one} {other}"
            );
            assert_eq!(
                parse_mapping(other).conflicting_host_port(&parse_mapping(one)),
                clash,
                "{other} {one}"
            );
        }
    }
}
