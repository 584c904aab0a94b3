//! The check of `netpipe status` for a container that does not listen where its configuration says
//! it should.
//!
//! Many containers publish or allow more ports than they use, so only clear cases are reported.

use std::net::{IpAddr, SocketAddr};

use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{InboundList, PortMapping, PortProtocol, join_with_commas};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::{firewall::L4Protocol, listeners, netns::Netns};

/// The address at which the embedded DNS server listens inside a container.
const EMBEDDED_DNS_IP: [u8; 4] = [127, 0, 0, 11];

const MAX_LISTED_LISTENERS: usize = 4;

/// Returns a description if the container refuses TCP connections on a published or allowed port
/// that it clearly needs. Returns `None` otherwise, and also if the container has just exited.
pub fn probe_and_describe_closed_tcp_port(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Option<String> {
    let list = record.inbound.as_ref().filter(|list| !list.watch);
    if record.publish.is_empty() && list.is_none() {
        return None;
    }

    let container_ip = record.static_and_leased_addresses().first()?.ip();
    let netns = Netns::open(&ctx.find_netns_path_by_cookie(record.netns_cookie)?).ok()?;
    netns
        .run_inside(|| probe_for_closed_port_in_this_netns(container_ip, &record.publish, list))
        .ok()?
}

fn probe_for_closed_port_in_this_netns(
    container_ip: IpAddr,
    published: &[PortMapping],
    list: Option<&InboundList>,
) -> Option<String> {
    let mut listening = listeners::list_listen_addresses(L4Protocol::Tcp);
    // The listener at `EMBEDDED_DNS_IP` is the container's DNS resolver and not its program, so
    // ignore it.
    listening.retain(|address| address.ip() != IpAddr::from(EMBEDDED_DNS_IP));
    let (port, need) = find_port_without_listener(published, list, &listening)?;

    // Confirm with a real connection, because the container may redirect the port. Connect only as
    // the last step, because the connection may appear in the container's log.
    if reachability::probe_tcp_port((container_ip, port).into()) != TcpProbeResult::Refused {
        return None;
    }

    let role = match need {
        PortNeed::Published => "it publishes",
        PortNeed::Allowed => "its list `in` allows",
    };
    let other_ports = if listening.is_empty() {
        String::new()
    } else {
        let listed = listening.iter().take(MAX_LISTED_LISTENERS);
        format!(", only on {}", join_with_commas(listed))
    };
    Some(format!("does not listen on {container_ip} port {port}, which {role}{other_ports}"))
}

enum PortNeed {
    Published,
    Allowed,
}

/// Returns a port on which the container should listen but does not, and the reason why it should.
fn find_port_without_listener(
    published: &[PortMapping],
    list: Option<&InboundList>,
    listening: &[SocketAddr],
) -> Option<(u16, PortNeed)> {
    let ports: Vec<_> = listening
        .iter()
        .filter(|address| !address.ip().is_loopback())
        .map(SocketAddr::port)
        .collect();
    if let Some(port) = find_closed_published_port(published, &ports) {
        return Some((port, PortNeed::Published));
    }

    // Do not check the allowed ports if the container listens on no port at all. It may be a worker
    // that only shares its access list labels with a server.
    if listening.is_empty() {
        return None;
    }
    let port = find_acl_port_without_listener(list?, &ports)?;
    Some((port, PortNeed::Allowed))
}

/// Returns the container port of a published TCP mapping on which nothing listens. A port is
/// returned only if all mappings are TCP and lack a listener, or if the mapping's host port and
/// container port seem swapped.
fn find_closed_published_port(published: &[PortMapping], open_ports: &[u16]) -> Option<u16> {
    let is_closed = |mapping: &&PortMapping| {
        let has_listener =
            open_ports.iter().any(|port| mapping_covers_container_port(mapping, *port));
        mapping.protocol == PortProtocol::Tcp && !has_listener
    };
    // Detect swapped ports, such as `443:8443` for a program that listens on 443.
    let is_mixed_up = |host_port| {
        let is_forwarded_to =
            published.iter().any(|mapping| mapping_covers_container_port(mapping, host_port));
        open_ports.contains(&host_port) && !is_forwarded_to
    };

    let closed = Vec::from_iter(published.iter().filter(is_closed));
    let all_closed = closed.len() == published.len();
    let mapping = closed.iter().find(|mapping| all_closed || is_mixed_up(mapping.host_port))?;
    Some(mapping.container_port)
}

fn mapping_covers_container_port(mapping: &PortMapping, container_port: u16) -> bool {
    mapping.host_port_for(container_port).is_some()
}

/// Returns the list's first port if the list allows only TCP ports, and none of them has a listener.
fn find_acl_port_without_listener(list: &InboundList, open_ports: &[u16]) -> Option<u16> {
    // An entry without ports allows all ports.
    if list.entries.iter().any(|entry| entry.ports.is_empty()) {
        return None;
    }

    let allowed_ranges = Vec::from_iter(list.entries.iter().flat_map(|entry| &entry.ports));
    for range in &allowed_ranges {
        let has_listener = open_ports.iter().any(|port| range.contains(range.protocol, *port));
        // The list may well be right if it allows a port that is open, or one of another protocol,
        // whose listeners were not read.
        if range.protocol != PortProtocol::Tcp || has_listener {
            return None;
        }
    }
    allowed_ranges.first().map(|range| range.first)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_port_that_is_surely_needed_is_reported() {
        for (published, list, listening, expected) in [
            // Nothing listens on the only published port.
            ("80:80", "any", "", Some(80)),
            // One of the published ports is open.
            ("80:80 443:443", "any", "0.0.0.0:80", None),
            // The ports of `443:8443` seem swapped.
            ("80:80 443:8443", "any", "[::]:80 [::]:443", Some(8443)),
            // The container may use only UDP.
            ("53:53 53:53/udp", "any", "", None),
            // A listener on the loopback address does not count.
            ("", "80 from proxy", "127.0.0.1:80", Some(80)),
            // The only allowed port is closed.
            ("", "3306 from app", "0.0.0.0:5432", Some(3306)),
            // One of the allowed ports is open.
            ("", "3306 from app, 5432 from app", "0.0.0.0:5432", None),
            // A container without any listener may be a worker.
            ("", "80 from proxy", "", None),
            // The list allows no port.
            ("", "none", "0.0.0.0:80", None),
        ] {
            let published =
                Vec::from_iter(published.split_whitespace().map(|text| text.parse().unwrap()));
            let listening =
                Vec::from_iter(listening.split_whitespace().map(|text| text.parse().unwrap()));
            let closed = super::find_port_without_listener(
                &published,
                Some(&list.parse().unwrap()),
                &listening,
            );
            assert_eq!(
                closed.map(|(port, _)| port),
                expected,
                "{published:?} {list} {listening:?}"
            );
        }
    }
}
