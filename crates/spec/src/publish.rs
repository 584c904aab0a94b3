//! Parses and compares published ports, in the syntax of `docker run -p`. netpipe adds the form
//! `fabric:443:8000`, which opens the port on every host of the fabric.
//!
//! `80:80` clashes with `10.0.0.1:80:90`, because a mapping without an address covers all
//! addresses, but not with `80:80/udp`.

use std::collections::HashSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::ip::is_ipv6_link_local;
use crate::{
    PortIndex, invalid_value_error, keyword_enum, parse_digits_only_number, serde_as_text,
};
use netpipe_base::{Error, Result};

/// The maximum number of ports that one attachment may publish. Each port is an element in an
/// nftables map.
const MAX_PUBLISHED_PORTS: usize = 65_535;

keyword_enum! {
    PortProtocol, "a protocol whose ports can be published", "write tcp or udp",
    {
        Tcp = "tcp",
        Udp = "udp",
    }
}

/// The prefix, written in place of an address, that publishes a port on every host of the fabric.
const FABRIC_PREFIX: &str = "fabric:";

/// A published port or port range, in the syntax of `docker run -p`:
/// `[ADDRESS:]HOST[-END]:PORT[-END][/tcp|udp]`. ADDRESS may also be `fabric`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PortMapping {
    /// The host address to publish on. `0.0.0.0` or `::` means all addresses of that family, and
    /// `None` all addresses of both families.
    pub address: Option<IpAddr>,
    /// The first host port of the range.
    pub host_port: u16,
    /// The first container port of the range.
    pub container_port: u16,
    pub count: u16,
    pub protocol: PortProtocol,
    /// Whether every host of the fabric publishes the port, for all backends of the container's
    /// service. If `true`, `address` is `None`.
    pub fabric: bool,
}

impl PortMapping {
    pub fn host_ports(&self) -> RangeInclusive<u16> {
        self.host_port..=self.host_port.saturating_add(self.count.saturating_sub(1))
    }

    pub fn host_port_for(&self, port: u16) -> Option<u16> {
        let offset = port.checked_sub(self.container_port).filter(|offset| *offset < self.count)?;
        self.host_port.checked_add(offset)
    }

    /// Sorts the mappings, drops duplicates, and merges consecutive ports into ranges. Container
    /// engines pass a range as single ports.
    pub fn merge_into_ranges(mut mappings: Vec<Self>) -> Vec<Self> {
        mappings.sort_by_key(|mapping| (mapping.protocol, mapping.address, mapping.host_port));
        mappings.dedup();

        let mut ranges: Vec<Self> = Vec::new();
        for mapping in mappings {
            match ranges.last_mut() {
                Some(range) if range.is_port_range_continued_by(&mapping) => {
                    range.count = range.count.saturating_add(mapping.count);
                }
                _ => ranges.push(mapping),
            }
        }
        ranges
    }

    fn is_port_range_continued_by(&self, next: &Self) -> bool {
        next.protocol == self.protocol
            && next.address == self.address
            && next.fabric == self.fabric
            && self.host_port.checked_add(self.count) == Some(next.host_port)
            && self.container_port.checked_add(self.count) == Some(next.container_port)
    }

    fn into_single_ports(self) -> impl Iterator<Item = Self> {
        self.host_ports().zip(self.container_port..=u16::MAX).map(
            move |(host_port, container_port)| Self { host_port, container_port, count: 1, ..self },
        )
    }

    /// Restricts each port without an address to IPv4 if another mapping publishes the same port on
    /// `[::]`.
    ///
    /// Podman before version 6 passes `0.0.0.0` as no address. So `-p 0.0.0.0:80:80 -p [::]:80:90`
    /// arrives as `80:80` and `[::]:80:90`, which would both claim IPv6 port 80.
    pub fn make_ipv4_only_if_also_published_on_ipv6(mappings: Vec<Self>) -> Vec<Self> {
        // `validate_list` refuses so many, and a few ranges could expand into gigabytes here.
        if count_ports(&mappings) > MAX_PUBLISHED_PORTS {
            return mappings;
        }

        let single_ports = || mappings.iter().copied().flat_map(Self::into_single_ports);
        let any_ipv6_address = Some(IpAddr::from(Ipv6Addr::UNSPECIFIED));
        let ipv6_ports: HashSet<_> = single_ports()
            .filter(|port| port.address == any_ipv6_address)
            .map(|port| (port.protocol, port.host_port))
            .collect();
        let overlaps = |port: &Self| {
            port.address.is_none() && ipv6_ports.contains(&(port.protocol, port.host_port))
        };
        if !single_ports().any(|port| overlaps(&port)) {
            return mappings;
        }

        // Only a part of a range may overlap, so the ranges are split and merged again.
        let restrict = |mut port: Self| {
            if overlaps(&port) {
                port.address = Some(Ipv4Addr::UNSPECIFIED.into());
            }
            port
        };
        Self::merge_into_ranges(single_ports().map(restrict).collect())
    }

    pub fn covers_ip_family(&self, ipv6: bool) -> bool {
        self.address.is_none_or(|address| address.is_ipv6() == ipv6)
    }

    /// Returns the first host port that both mappings claim for the same protocol and an
    /// overlapping address.
    pub fn conflicting_host_port(&self, other: &Self) -> Option<u16> {
        // `0.0.0.0` and `::` each cover all addresses of their own family. A mapping without an
        // address covers both families, so it overlaps any other.
        let addresses_overlap = match (self.address, other.address) {
            (Some(a), Some(b)) if a.is_ipv6() != b.is_ipv6() => false,
            (Some(a), Some(b)) => a == b || a.is_unspecified() || b.is_unspecified(),
            _ => true,
        };

        // If two ranges overlap at all, the later of their two starts lies in both.
        let first_common_port = self.host_port.max(other.host_port);
        let ports_overlap = self.host_ports().contains(&first_common_port)
            && other.host_ports().contains(&first_common_port);
        (addresses_overlap && ports_overlap && self.protocol == other.protocol)
            .then_some(first_common_port)
    }

    /// Validates each mapping, since callers may build mappings without the parser, and checks that
    /// no host port is published twice.
    pub fn validate_list(mappings: &[Self]) -> Result<()> {
        let count = count_ports(mappings);
        if count > MAX_PUBLISHED_PORTS {
            return Err(Error::usage(format!(
                "{count} ports are more than the {MAX_PUBLISHED_PORTS} that one interface can \
                 publish"
            )));
        }

        mappings.iter().try_for_each(Self::validate)?;
        let mut earlier = PortIndex::default();
        for &mapping in mappings {
            if let Some(conflict) = earlier.find_conflicts(mapping).next() {
                return Err(Error::usage(format!(
                    "port {}/{} of the host is published twice",
                    conflict.port, mapping.protocol
                )));
            }
            earlier.insert(mapping, ());
        }
        Ok(())
    }

    fn validate(&self) -> Result<()> {
        let is_valid_range =
            |first: u16| first > 0 && self.count > 0 && first.checked_add(self.count - 1).is_some();
        if !is_valid_range(self.host_port) || !is_valid_range(self.container_port) {
            return Err(Error::usage("ports are numbers from 1 to 65535"));
        }

        let Some(address) = self.address else {
            return Ok(());
        };
        if self.fabric {
            return Err(Error::usage("a port on every host cannot have an address")
                .with_hint("write fabric:HOST-PORT:PORT, such as fabric:443:8000"));
        }

        let is_ipv4_mapped = matches!(address, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some());
        if address == Ipv6Addr::LOCALHOST
            || is_ipv4_mapped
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

fn count_ports(mappings: &[PortMapping]) -> usize {
    mappings.iter().map(|mapping| usize::from(mapping.count)).sum()
}

impl FromStr for PortMapping {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (before_protocol, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let lowercase = before_protocol.to_ascii_lowercase();
        let fabric = lowercase.starts_with(FABRIC_PREFIX);
        let address_and_ports = lowercase.trim_prefix(FABRIC_PREFIX);

        let endpoints = Endpoints::parse(address_and_ports)
            .map_err(|reason| invalid_mapping_error(text, reason))?;
        let mapping = Self {
            address: endpoints.address,
            host_port: endpoints.host.first,
            container_port: endpoints.container.first,
            count: endpoints.host.count,
            protocol: protocol.parse()?,
            fabric,
        };
        mapping.validate()?;
        Ok(mapping)
    }
}

fn invalid_mapping_error(text: &str, reason: &str) -> Error {
    let hint = "write [ADDRESS:]HOST-PORT:PORT[/udp], such as 8080:80, 127.0.0.1:5353:53/udp \
        or fabric:443:8000";
    invalid_value_error(text, format_args!("a published port: {reason}"), hint)
}

/// The part `[ADDRESS:]HOST[-END]:PORT[-END]` of a mapping. Both ranges have the same length.
struct Endpoints {
    address: Option<IpAddr>,
    host: PortRange,
    container: PortRange,
}

impl Endpoints {
    fn parse(text: &str) -> Result<Self, &'static str> {
        // Split from the right, because an IPv6 address contains colons too.
        let (host_side, container_range) =
            text.rsplit_once(':').ok_or("it needs the host's port and the container's")?;
        let (address, host_range) = match host_side.rsplit_once(':') {
            Some((address, host_range)) => {
                let ip = parse_optionally_bracketed_ip(address).ok_or("bad address")?;
                (Some(ip), host_range)
            }
            None => (None, host_side),
        };

        let invalid_port = "ports are numbers from 1 to 65535";
        let host = PortRange::parse(host_range).ok_or(invalid_port)?;
        let container = PortRange::parse(container_range).ok_or(invalid_port)?;
        if host.count != container.count {
            return Err("its ranges differ in length");
        }
        Ok(Self { address, host, container })
    }
}

struct PortRange {
    first: u16,
    count: u16,
}

impl PortRange {
    /// Parses `PORT` or `FIRST-LAST`.
    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: u16 = parse_digits_only_number(first)?;
        let last: u16 = parse_digits_only_number(last)?;
        if first == 0 || first > last {
            return None;
        }
        Some(Self { first, count: last - first + 1 })
    }
}

fn parse_optionally_bracketed_ip(text: &str) -> Option<IpAddr> {
    let unbracketed = text.strip_circumfix('[', ']');
    unbracketed.unwrap_or(text).parse().ok()
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None if self.fabric => f.write_str(FABRIC_PREFIX)?,
            None => {}
        }

        let format_range = |first: u16| match self.count {
            0 | 1 => first.to_string(),
            count => format!("{first}-{}", first.saturating_add(count - 1)),
        };
        write!(
            f,
            "{}:{}/{}",
            format_range(self.host_port),
            format_range(self.container_port),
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
    fn a_port_that_overlaps_an_ipv6_wildcard_is_restricted_to_ipv4() {
        let restricted = PortMapping::make_ipv4_only_if_also_published_on_ipv6(parse_mappings(
            "80-82:80-82 [::]:82:90 [::]:80:80/udp",
        ));
        let expected = parse_mappings("80-81:80-81 0.0.0.0:82:82 [::]:82:90 [::]:80:80/udp");
        assert_eq!(restricted, expected);
    }

    #[test]
    fn mappings_conflict_if_address_port_and_protocol_overlap() {
        for (a, other, clash) in [
            ("80:1", "80:2", Some(80)),
            ("80:1", "80:1/udp", None),
            ("70-90:70-90", "10.0.0.1:85-95:85-95", Some(85)),
            ("10.0.0.1:80:1", "10.0.0.2:80:1", None),
            ("10.0.0.1:80:1", "0.0.0.0:80:1", Some(80)),
            ("[::]:80:1", "0.0.0.0:80:1", None),
        ] {
            assert_eq!(
                parse_mapping(a).conflicting_host_port(&parse_mapping(other)),
                clash,
                "{a} {other}"
            );
            assert_eq!(
                parse_mapping(other).conflicting_host_port(&parse_mapping(a)),
                clash,
                "{other} {a}"
            );
        }
    }
}
