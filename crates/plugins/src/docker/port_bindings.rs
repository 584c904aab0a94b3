//! Turns the `-p` options of `docker run` into the ports that netpipe publishes.
//!
//! Docker leaves it to the driver to pick the host port: `-p 8080:80` is *fixed*, `-p 8000-8010:80`
//! gets the first free port of the range, and `-p 80` one from `publish::AUTO_PORT_RANGE`. Docker
//! may pass the same bindings again while the container runs, so a port that was chosen before
//! keeps its number if possible.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::parse_ip;
use netpipe_attach::publish::{self, HostPortAllocator};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::ports::DockerPortBinding;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::labels::merge_published_ports;
use netpipe_spec::{PortIndex, PortMapping, PortProtocol};

// The IP protocol numbers by which Docker names a binding's protocol.
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
const IPPROTO_SCTP: u8 = 132;

/// How many times to choose host ports, if a chosen port turns out to be taken.
const MAX_PUBLISH_ATTEMPTS: usize = 16;

/// The maximum number of automatically chosen ports that are recorded one by one, which makes each
/// easy to find in a list of ports. Beyond this number, the ports are merged into ranges.
const MAX_UNMERGED_PORTS: usize = 16;

/// A port to publish. The host port is chosen between `first.host_port` and `last`, or freely if
/// `first.host_port` is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestedPort {
    /// The mapping with the lowest acceptable host port.
    pub first: PortMapping,
    /// The highest acceptable host port.
    last: u16,
}

impl RequestedPort {
    fn parse(binding: &DockerPortBinding) -> Result<Self> {
        let port = binding.port;
        let host_port = binding.host_port;
        let protocol = match binding.proto {
            IPPROTO_TCP => PortProtocol::Tcp,
            IPPROTO_UDP => PortProtocol::Udp,
            other => {
                let name = if other == IPPROTO_SCTP { "SCTP" } else { "its protocol" };
                let message =
                    format!("port {port} cannot be published: netpipe does not forward {name}");
                return Err(Error::usage(message).with_hint("publish only ports of TCP and UDP"));
            }
        };

        let first = PortMapping {
            // Publish on this host only, not on every host of a multi-host fabric.
            fabric: false,
            address: parse_ip(&binding.host_ip)?,
            host_port,
            container_port: port,
            count: 1,
            protocol,
        };
        let last = binding.host_port_end.max(host_port);
        Ok(Self { first, last })
    }

    fn accepts_any_host_port(&self) -> bool {
        self.first.host_port == 0
    }

    fn fixed_mapping(&self) -> Option<PortMapping> {
        let is_fixed = !self.accepts_any_host_port() && self.first.host_port == self.last;
        is_fixed.then_some(self.first)
    }

    /// Returns whether netpipe could have chosen `host_port` for this request.
    fn allows_host_port(&self, host_port: u16) -> bool {
        if self.accepts_any_host_port() {
            publish::AUTO_PORT_RANGE.contains(&host_port)
        } else {
            (self.first.host_port..=self.last).contains(&host_port)
        }
    }

    /// Returns the mapping that `earlier` has for this container port, if its host port still fits
    /// the request.
    fn find_previous_mapping(&self, earlier: &[PortMapping]) -> Option<PortMapping> {
        let host_port = earlier
            .iter()
            .filter(|mapping| mapping.protocol == self.first.protocol)
            .filter_map(|mapping| mapping.host_port_for(self.first.container_port))
            .find(|host_port| self.allows_host_port(*host_port))?;
        Some(PortMapping { host_port, ..self.first })
    }

    pub(super) fn covers_ipv4(&self) -> bool {
        let is_ipv6 = false;
        self.first.covers_ip_family(is_ipv6)
    }

    /// Returns whether the port is on `[::1]`, or on `[::]` for a container without IPv6.
    fn is_on_unusable_ipv6_address(&self, has_ipv6: bool) -> bool {
        self.first.address.is_some_and(|ip| {
            ip == Ipv6Addr::LOCALHOST || (ip == Ipv6Addr::UNSPECIFIED && !has_ipv6)
        })
    }

    fn key(&self) -> PortKey {
        PortKey {
            is_udp: self.first.protocol == PortProtocol::Udp,
            container_port: self.first.container_port,
            first_host_port: self.first.host_port,
            last_host_port: self.last,
        }
    }
}

/// A requested port without its host address. The order of the fields is the sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PortKey {
    is_udp: bool,
    container_port: u16,
    first_host_port: u16,
    last_host_port: u16,
}

/// Parses Docker's port bindings, and sorts them by host address, protocol and container port.
///
/// Users write `-p 127.0.0.1:80:80 -p [::1]:80:80`, or likewise `0.0.0.0` and `[::]`, to publish a
/// port in both address families. The IPv6 half of such a pair is dropped where it cannot work,
/// because clients fall back to IPv4.
pub(super) fn parse_requested_ports(
    bindings: &[DockerPortBinding],
    has_ipv6: bool,
) -> Result<Vec<RequestedPort>> {
    let mut ports: Vec<_> = bindings.iter().map(RequestedPort::parse).collect::<Result<_>>()?;
    let ipv4_keys: BTreeSet<_> =
        ports.iter().filter(|port| port.covers_ipv4()).map(RequestedPort::key).collect();
    let is_redundant_ipv6_half = |port: &RequestedPort| {
        port.is_on_unusable_ipv6_address(has_ipv6) && ipv4_keys.contains(&port.key())
    };
    ports.retain(|port| !is_redundant_ipv6_half(port));

    ports.sort_by_key(|port| (port.first.address, port.key()));
    Ok(ports)
}

/// Restricts `ports` to one address family, so that another network can publish them in the other
/// family.
pub(super) fn restrict_to_ip_family(ports: &mut Vec<RequestedPort>, ipv6: bool) {
    let wildcard: IpAddr =
        if ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    // A port without a host address would cover both families, so pin it to this family's wildcard.
    for port in ports.iter_mut() {
        port.first.address = port.first.address.or(Some(wildcard));
    }
    ports.retain(|port| port.first.address.is_some_and(|ip| ip.is_ipv6() == ipv6));
}

/// Replaces an attachment's published ports atomically, and returns the updated record.
///
/// Previously chosen host ports keep their numbers if possible, and the ports from the
/// `netpipe.publish` label are kept.
pub(super) fn choose_host_ports_and_publish(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[RequestedPort],
) -> Result<AttachmentRecord> {
    if ports.is_empty() && record.publish.is_empty() {
        return Ok(record.clone());
    }

    // Ports with one possible host port need no choice. Neither do those from the container's
    // label.
    let mut fixed_mappings = PortMapping::merge_into_ranges(
        ports.iter().filter_map(RequestedPort::fixed_mapping).collect(),
    );
    merge_published_ports(&mut fixed_mappings, &record.labelled_ports);
    let unassigned = Vec::from_iter(ports.iter().filter(|port| port.fixed_mapping().is_none()));
    if unassigned.is_empty() {
        return publish::replace_published_ports(ctx, record, fixed_mappings);
    }

    let mut mappings_to_reuse = record.publish.as_slice();
    let mut attempts_left = MAX_PUBLISH_ATTEMPTS;
    loop {
        let mappings =
            choose_host_ports(ctx, &record.owner, &fixed_mappings, &unassigned, mappings_to_reuse)?;
        attempts_left -= 1;
        match publish::replace_published_ports(ctx, record, mappings) {
            // A container that is starting concurrently may have chosen the same host port. Choose
            // all ports afresh.
            Err(error) if error.kind() == ErrorKind::Conflict && attempts_left > 0 => {
                mappings_to_reuse = &[];
            }
            result => return result,
        }
    }
}

/// Returns the `fixed` mappings, plus a mapping for each `unassigned` port. A port keeps its host
/// port from `earlier` if possible.
fn choose_host_ports(
    ctx: &Context,
    owner: &AttachmentId,
    fixed: &[PortMapping],
    unassigned: &[&RequestedPort],
    earlier: &[PortMapping],
) -> Result<Vec<PortMapping>> {
    let mut allocator = HostPortAllocator::load(ctx)?;
    let mut mappings = fixed.to_vec();
    let mut chosen: PortIndex = fixed.iter().collect();
    for port in unassigned {
        let mapping = match port.find_previous_mapping(earlier) {
            Some(previous) if !chosen.conflicts_with(&previous) => previous,
            _ if port.accepts_any_host_port() => allocator.choose_free_port(port.first, &chosen)?,
            _ => find_free_port_in_range(ctx, owner, port, &chosen)?,
        };
        chosen.insert(mapping, ());
        mappings.push(mapping);
    }

    if unassigned.len() > MAX_UNMERGED_PORTS {
        mappings = PortMapping::merge_into_ranges(mappings);
    }
    Ok(mappings)
}

fn find_free_port_in_range(
    ctx: &Context,
    owner: &AttachmentId,
    port: &RequestedPort,
    chosen: &PortIndex,
) -> Result<PortMapping> {
    let RequestedPort { first, last } = *port;
    let mut last_conflict =
        Error::conflict(format!("the host has no port left for port {}", first.container_port));

    let candidates = (first.host_port..=last).map(|host_port| PortMapping { host_port, ..first });
    for mapping in candidates.filter(|mapping| !chosen.conflicts_with(mapping)) {
        match publish::check_ports_free(ctx, owner, &[mapping]) {
            Err(error) if error.kind() == ErrorKind::Conflict => last_conflict = error,
            result => return result.map(|()| mapping),
        }
    }
    Err(last_conflict.with_prefix(&format!("no port from {} to {last} is free", first.host_port)))
}

#[cfg(test)]
mod tests {
    use super::{DockerPortBinding, PortMapping, parse_requested_ports, restrict_to_ip_family};

    fn sample_binding(host_ip: &str, host_port: u16) -> DockerPortBinding {
        DockerPortBinding {
            proto: super::IPPROTO_TCP,
            port: 80,
            host_ip: host_ip.into(),
            host_port,
            host_port_end: host_port,
        }
    }

    fn format_ports(ports: &[super::RequestedPort]) -> String {
        Vec::from_iter(ports.iter().map(|port| port.first.to_string())).join(" ")
    }

    #[test]
    fn only_the_ipv6_half_of_a_pair_is_left_out() {
        // Each row has the host address and port of an IPv4 and of an IPv6 binding, whether the
        // container has IPv6, and the number of ports that remain.
        for (v4, v6, has_ipv6, expected_count) in [
            (("0.0.0.0", 1), ("::", 1), false, 1),
            (("0.0.0.0", 1), ("::", 1), true, 2),
            (("0.0.0.0", 1), ("::", 2), false, 2),
            (("127.0.0.1", 1), ("::1", 1), true, 1),
            (("192.0.2.1", 1), ("2001:db8::1", 1), false, 2),
        ] {
            let ports = parse_requested_ports(
                &[sample_binding(v6.0, v6.1), sample_binding(v4.0, v4.1)],
                has_ipv6,
            )
            .unwrap();
            assert_eq!(ports.len(), expected_count, "{v4:?} {v6:?} {has_ipv6}");
        }
    }

    #[test]
    fn one_family_takes_its_own_ports_and_those_without_an_address() {
        let bindings =
            [sample_binding("", 1), sample_binding("192.0.2.1", 2), sample_binding("::", 3)];
        for (ipv6, expected) in
            [(false, "0.0.0.0:1:80/tcp 192.0.2.1:2:80/tcp"), (true, "[::]:1:80/tcp [::]:3:80/tcp")]
        {
            let mut ports = parse_requested_ports(&bindings, true).unwrap();
            restrict_to_ip_family(&mut ports, ipv6);
            assert_eq!(format_ports(&ports), expected);
        }
    }

    #[test]
    fn request_for_any_port_reuses_only_an_automatically_chosen_port() {
        let earlier: [PortMapping; 2] =
            ["8080:80", "62000-62001:79-80"].map(|text| text.parse().unwrap());
        let any = parse_requested_ports(&[sample_binding("", 0)], true).unwrap()[0];
        assert_eq!(any.find_previous_mapping(&earlier), "62001:80".parse().ok());
        assert_eq!(any.find_previous_mapping(&earlier[..1]), None);
    }
}
