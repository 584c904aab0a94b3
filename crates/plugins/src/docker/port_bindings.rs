//! Turns Docker's port bindings into published ports: selects them by family, and chooses the host's ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::parse_ip;
use netpipe_attach::publish::{self, HostPortAllocator};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::ports::DockerPortBinding;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::labels::merge_published_ports;
use netpipe_spec::{PortMapping, PortProtocol};

/// The number of attempts when a chosen port turns out to be taken.
const MAX_PUBLISH_ATTEMPTS: usize = 16;

/// Up to this many chosen ports are recorded one by one, so that each is easy to find in a list.
const MAX_UNMERGED_PORTS: usize = 16;

/// A port to publish. The host's port is one from `first.host` to `last`, or any if that is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestedPort {
    pub first: PortMapping,
    last: u16,
}

impl RequestedPort {
    fn parse(binding: &DockerPortBinding) -> Result<Self> {
        let port = binding.port;
        let host = binding.host_port;
        let protocol = match binding.proto {
            6 => PortProtocol::Tcp,
            17 => PortProtocol::Udp,
            other => {
                let name = if other == 132 { "SCTP" } else { "its protocol" };
                let why =
                    format!("port {port} cannot be published: netpipe does not forward {name}");
                return Err(Error::usage(why).with_hint("publish only ports of TCP and UDP"));
            }
        };
        let first = PortMapping {
            fabric: false,
            address: parse_ip(&binding.host_ip)?,
            host,
            port,
            count: 1,
            protocol,
        };
        let last = binding.host_port_end.max(host);
        Ok(Self { first, last })
    }

    fn fixed_mapping(&self) -> Option<PortMapping> {
        (self.first.host > 0 && self.first.host == self.last).then_some(self.first)
    }

    /// The host's port that an earlier choice has given to it.
    fn find_previous_mapping(&self, earlier: &[PortMapping]) -> Option<PortMapping> {
        let Self { first, last } = *self;
        let same = earlier.iter().filter(|one| one.protocol == first.protocol);
        let mut hosts = same.filter_map(|one| one.host_port_for(first.port));
        let host = hosts.find(|host| match first.host {
            0 => publish::AUTO_PORT_RANGE.contains(host),
            _ => (first.host..=last).contains(host),
        })?;
        Some(PortMapping { host, ..first })
    }
}

/// Docker's bindings in the order of the container's ports.
///
/// People write `-p 127.0.0.1:80:80 -p [::1]:80:80`, or the same with `0.0.0.0` and `[::]`, to get a port in both
/// families. The IPv6 half of such a pair is left out where it cannot work, because clients fall back to IPv4.
pub(super) fn parse_requested_ports(
    bindings: &[DockerPortBinding],
    has_ipv6: bool,
) -> Result<Vec<RequestedPort>> {
    let mut ports: Vec<_> = bindings
        .iter()
        .map(RequestedPort::parse)
        .collect::<Result<_>>()?;
    let key = |RequestedPort { first, last }: &RequestedPort| {
        let is_udp = first.protocol == PortProtocol::Udp;
        (is_udp, first.port, first.host, *last)
    };
    let in_ipv4 = ports
        .iter()
        .filter(|port| port.first.covers_ip_family(false));
    let in_ipv4: BTreeSet<_> = in_ipv4.map(key).collect();
    let cannot_work =
        |ip: IpAddr| ip == Ipv6Addr::LOCALHOST || ip == Ipv6Addr::UNSPECIFIED && !has_ipv6;
    ports.retain(|port| {
        !(port.first.address.is_some_and(cannot_work) && in_ipv4.contains(&key(port)))
    });
    ports.sort_by_key(|port| (port.first.address, key(port)));
    Ok(ports)
}

/// Limits ports to one family, so that another network can publish them in the other.
pub(super) fn restrict_to_ip_family(ports: &mut Vec<RequestedPort>, ipv6: bool) {
    let any: IpAddr = if ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    ports.retain_mut(|port| port.first.address.get_or_insert(any).is_ipv6() == ipv6);
}

/// Replaces the ports of an attachment, all or none. Ports that were chosen before keep their numbers, and
/// those of the label `netpipe.publish` stay.
pub(super) fn choose_host_ports_and_publish(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[RequestedPort],
) -> Result<AttachmentRecord> {
    if ports.is_empty() && record.publish.is_empty() {
        return Ok(record.clone());
    }
    let mut fixed = PortMapping::merge_into_ranges(
        ports
            .iter()
            .filter_map(RequestedPort::fixed_mapping)
            .collect(),
    );
    merge_published_ports(&mut fixed, &record.labelled_ports);
    let open = Vec::from_iter(ports.iter().filter(|port| port.fixed_mapping().is_none()));
    if open.is_empty() {
        return publish::replace_published_ports(ctx, record, fixed);
    }
    let mut earlier = record.publish.as_slice();
    let mut left = MAX_PUBLISH_ATTEMPTS;
    loop {
        let mut free = HostPortAllocator::load(ctx)?;
        let mut all = fixed.clone();
        for port in &open {
            let kept = port
                .find_previous_mapping(earlier)
                .filter(|kept| has_no_port_conflict(kept, &all));
            all.push(match kept {
                Some(kept) => kept,
                None if port.first.host == 0 => free.choose_free_port(port.first, &all)?,
                None => find_free_port_in_range(ctx, &record.owner, port, &all)?,
            });
        }
        if open.len() > MAX_UNMERGED_PORTS {
            all = PortMapping::merge_into_ranges(all);
        }
        (earlier, left) = (&[], left - 1);
        match publish::replace_published_ports(ctx, record, all) {
            // A container that starts at the same time may have chosen the same.
            Err(error) if error.kind() == ErrorKind::Conflict && left > 0 => {}
            done => return done,
        }
    }
}

fn has_no_port_conflict(mapping: &PortMapping, own: &[PortMapping]) -> bool {
    own.iter()
        .all(|other| other.conflicting_host_port(mapping).is_none())
}

/// The first free port of the host's range, other than those that the container gets already.
fn find_free_port_in_range(
    ctx: &Context,
    owner: &AttachmentId,
    port: &RequestedPort,
    own: &[PortMapping],
) -> Result<PortMapping> {
    let RequestedPort { first, last } = *port;
    let mut cause = Error::conflict(format!("the host has no port left for port {}", first.port));
    let all = (first.host..=last).map(|host| PortMapping { host, ..first });
    for mapping in all.filter(|mapping| has_no_port_conflict(mapping, own)) {
        match publish::check_ports_free(ctx, owner, &[mapping]) {
            Err(error) if error.kind() == ErrorKind::Conflict => cause = error,
            done => return done.map(|()| mapping),
        }
    }
    Err(cause.with_prefix(&format!("no port from {} to {last} is free", first.host)))
}

#[cfg(test)]
mod tests {
    use super::{DockerPortBinding, PortMapping, parse_requested_ports, restrict_to_ip_family};

    fn sample_binding(host_ip: &str, host_port: u16) -> DockerPortBinding {
        DockerPortBinding {
            proto: 6,
            port: 80,
            host_ip: host_ip.into(),
            host_port,
            host_port_end: host_port,
        }
    }

    fn format_ports(all: &[super::RequestedPort]) -> String {
        Vec::from_iter(all.iter().map(|port| port.first.to_string())).join(" ")
    }

    #[test]
    fn only_the_ipv6_half_of_a_pair_is_left_out() {
        for (v4, v6, has_ipv6, left) in [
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
            assert_eq!(ports.len(), left, "{v4:?} {v6:?} {has_ipv6}");
        }
    }

    #[test]
    fn one_family_takes_its_own_ports_and_those_without_an_address() {
        let all = [
            sample_binding("", 1),
            sample_binding("192.0.2.1", 2),
            sample_binding("::", 3),
        ];
        for (ipv6, left) in [
            (false, "0.0.0.0:1:80/tcp 192.0.2.1:2:80/tcp"),
            (true, "[::]:1:80/tcp [::]:3:80/tcp"),
        ] {
            let mut ports = parse_requested_ports(&all, true).unwrap();
            restrict_to_ip_family(&mut ports, ipv6);
            assert_eq!(format_ports(&ports), left);
        }
    }

    #[test]
    fn a_chosen_port_is_found_again_but_a_named_one_is_not_taken_for_it() {
        let earlier: [PortMapping; 2] =
            ["8080:80", "62000-62001:79-80"].map(|text| text.parse().unwrap());
        let any = parse_requested_ports(&[sample_binding("", 0)], true).unwrap()[0];
        assert_eq!(any.find_previous_mapping(&earlier), "62001:80".parse().ok());
        assert_eq!(any.find_previous_mapping(&earlier[..1]), None);
    }
}
