//! Extends an access list so that it allows the observed traffic, with entries as narrow as the
//! list's size limits permit.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundClient, InboundEntry, InboundList,
    InboundSource, OutboundDestination, OutboundEntry, OutboundList, OutboundPeer, PortRange,
    TrafficProtocolPort,
};
use crate::PortProtocol;

/// The port written into an inbound list for a client that only sent pings. Any entry allows its
/// clients to ping, and an entry without ports would open all ports.
pub const PING_PLACEHOLDER_PORT: u16 = 7;

/// If more public addresses than this connect to one port, the port is opened to `internet` instead
/// of to each address.
const MAX_LISTED_PUBLIC_CLIENTS: usize = 3;

/// The widening levels, in the order they are tried. Each level has an index into a peer's names (0
/// is the narrowest, 3 the widest), and a flag that merges the peer's ports into one range per
/// protocol.
const WIDENING_LEVELS: [(usize, bool); 8] = [
    (0, false),
    (1, false),
    (2, false),
    (0, true),
    (1, true),
    (2, true),
    (3, false),
    (3, true),
];

/// How closely an extended access list matches the observed traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListExtensionPrecision {
    Exact,
    /// Exact entries would exceed the size limits, so the list allows more than was observed.
    Widened,
    /// The list has no room for further entries, so no entries were added.
    Full,
}

/// One observed connection: four names for the peer, from the narrowest to the widest, and the
/// protocol and port.
type ObservedTraffic<W> = ([W; 4], TrafficProtocolPort);

impl InboundList {
    /// Returns this list plus the entries needed to allow the `observed` traffic, with `watch`
    /// turned off.
    pub fn extended_to_allow(
        &self,
        observed: &[(&InboundClient, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let is_public =
            |client: &InboundClient| client.matching_sources.contains(&InboundSource::Internet);
        let mut public_clients: BTreeMap<TrafficProtocolPort, BTreeSet<InboundSource>> =
            BTreeMap::new();
        for (client, traffic) in observed.iter().filter(|(client, _)| is_public(client)) {
            public_clients
                .entry(*traffic)
                .or_default()
                .insert(client.preferred_source());
        }

        let with_peer_names = |&(client, traffic): &(&InboundClient, TrafficProtocolPort)| {
            let preferred = client.preferred_source();
            let widest = client.matching_sources.last().unwrap_or(&preferred).clone();
            let wider = if is_public(client) {
                &widest
            } else {
                &preferred
            };

            let should_widen = |clients: &BTreeSet<InboundSource>| {
                clients.len() > MAX_LISTED_PUBLIC_CLIENTS || clients.contains(wider)
            };
            let has_many_public_clients = public_clients.get(&traffic).is_some_and(should_widen);
            let narrowest = if has_many_public_clients {
                wider
            } else {
                &preferred
            };
            (
                [narrowest.clone(), wider.clone(), widest, InboundSource::Any],
                traffic,
            )
        };

        let observed = Vec::from_iter(observed.iter().map(with_peer_names));
        let (mut list, precision) = build_narrowest_extended_list(
            self,
            &observed,
            TrafficProtocolPort::Ping,
            |required_ports| {
                let mut by_ports: BTreeMap<Vec<PortRange>, Vec<InboundSource>> = BTreeMap::new();
                for (source, ports) in required_ports {
                    let ping_ports =
                        || vec![PortRange::single(PortProtocol::Tcp, PING_PLACEHOLDER_PORT)];
                    let ports = ports.unwrap_or_else(ping_ports);
                    by_ports.entry(ports).or_default().push(source);
                }
                by_ports
                    .into_iter()
                    .map(|(ports, from)| InboundEntry { ports, from })
                    .collect()
            },
        );

        // Put entries without ports first: after an entry with ports, a reader would assume that
        // those ports still apply.
        list.entries.sort_by_key(|entry| !entry.ports.is_empty());
        (list, precision)
    }
}

impl OutboundList {
    /// Returns this list plus the entries needed to allow the `observed` traffic, with `watch`
    /// turned off.
    pub fn extended_to_allow(
        &self,
        observed: &[(&OutboundPeer, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let mut named_traffic = Vec::new();
        for (peer, traffic) in observed {
            for preferred in peer.preferred_destinations() {
                let (wider, widest) = match &preferred {
                    OutboundDestination::Domain(domain) => {
                        let parent_wildcard = if peer.is_lan {
                            None
                        } else {
                            parent_domain_wildcard(domain)
                        };
                        (
                            preferred.clone(),
                            parent_wildcard.unwrap_or_else(|| preferred.clone()),
                        )
                    }
                    _ => (peer.lan_or_internet(), peer.lan_or_internet()),
                };
                named_traffic.push(([preferred, wider, widest, peer.lan_or_internet()], *traffic));
            }
        }

        build_narrowest_extended_list(
            self,
            &named_traffic,
            TrafficProtocolPort::Lookup,
            |required_ports| {
                let mut entries = Vec::new();
                for (to, ports) in required_ports {
                    let ports = ports.unwrap_or_default();
                    let all_ports = ports.is_empty().then_some(None);
                    for ports in ports.into_iter().map(Some).chain(all_ports) {
                        let to = to.clone();
                        entries.push(OutboundEntry { to, ports });
                    }
                }
                entries
            },
        )
    }
}

/// Returns the wildcard of the parent domain, such as `*.example.com` for `api.example.com`.
/// Returns `None` if the parent is a top-level domain.
fn parent_domain_wildcard(domain: &DomainPattern) -> Option<OutboundDestination> {
    let (_, parent) = domain.name.as_str().split_once('.')?;
    if !parent.contains('.') {
        return None;
    }

    Some(OutboundDestination::Domain(DomainPattern {
        name: parent.parse().ok()?,
        is_wildcard: true,
    }))
}

/// Extends `list` at the first widening level that yields a valid list.
///
/// `build_entries` receives each peer name with the ports that it needs. An empty list means all
/// ports, and `None` means that the peer had only the `incidental` traffic that any entry allows.
fn build_narrowest_extended_list<W: Ord + Clone, E: AccessEntryGrammar>(
    list: &AccessList<E>,
    observed: &[ObservedTraffic<W>],
    incidental: TrafficProtocolPort,
    build_entries: impl Fn(Vec<(W, Option<Vec<PortRange>>)>) -> Vec<E>,
) -> (AccessList<E>, ListExtensionPrecision) {
    let with_entries = |new_entries: Vec<E>| {
        AccessList::from_entries([list.entries.clone(), new_entries].concat())
    };

    for (width, as_ranges) in WIDENING_LEVELS {
        let mut traffic_by_peer: BTreeMap<&W, BTreeSet<TrafficProtocolPort>> = BTreeMap::new();
        for (peer_names, traffic) in observed {
            let peer_traffic = traffic_by_peer.entry(&peer_names[width]).or_default();
            if *traffic != incidental {
                peer_traffic.insert(*traffic);
            }
        }

        let required_ports = traffic_by_peer
            .into_iter()
            .map(|(peer_name, peer_traffic)| {
                let ports = (!peer_traffic.is_empty())
                    .then(|| traffic_to_port_ranges(&peer_traffic, as_ranges));
                (peer_name.clone(), ports)
            });

        if let Ok(extended) = AccessList::parse_lenient(
            &with_entries(build_entries(required_ports.collect())).to_string(),
        ) {
            let is_exact = width == 0 && !as_ranges;
            return (
                extended,
                if is_exact {
                    ListExtensionPrecision::Exact
                } else {
                    ListExtensionPrecision::Widened
                },
            );
        }
    }

    (with_entries(Vec::new()), ListExtensionPrecision::Full)
}

/// Merges adjacent ports into ranges, or with `as_ranges` all ports of each protocol into one
/// range. Returns an empty list, meaning all ports, if any of the traffic has no port.
fn traffic_to_port_ranges(
    traffic: &BTreeSet<TrafficProtocolPort>,
    as_ranges: bool,
) -> Vec<PortRange> {
    let ranges: Option<Vec<PortRange>> = traffic.iter().map(|item| item.ports()).collect();
    let mut ranges = ranges.unwrap_or_default();

    ranges.dedup_by(|next, range| {
        let extends_range =
            next.protocol == range.protocol && (as_ranges || next.first - 1 == range.last);
        if extends_range {
            range.last = next.last;
        }
        extends_range
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::super::matching::tests::{sample_client, sample_destination, tcp_traffic};
    use super::*;

    fn extended_inbound_text(
        list: &str,
        observed: &[(InboundClient, TrafficProtocolPort)],
    ) -> (String, ListExtensionPrecision) {
        let observed = Vec::from_iter(observed.iter().map(|(client, traffic)| (client, *traffic)));
        let (list, precision) = list
            .parse::<InboundList>()
            .unwrap()
            .extended_to_allow(&observed);

        let is_allowed = |(client, traffic): &(&InboundClient, _)| {
            list.find_allowing_entry(client, *traffic).is_some()
        };
        assert!(
            precision == ListExtensionPrecision::Full || observed.iter().all(is_allowed),
            "{list}"
        );
        (list.to_string(), precision)
    }

    fn extended_outbound_text(
        list: &str,
        observed: &[(OutboundPeer, TrafficProtocolPort)],
    ) -> (String, ListExtensionPrecision) {
        let observed = Vec::from_iter(observed.iter().map(|(peer, traffic)| (peer, *traffic)));
        let (list, precision) = list
            .parse::<OutboundList>()
            .unwrap()
            .extended_to_allow(&observed);

        let is_allowed = |(peer, traffic): &(&OutboundPeer, _)| {
            list.find_allowing_entry(peer, *traffic).is_some()
        };
        assert!(observed.iter().all(is_allowed), "{list}");
        (list.to_string(), precision)
    }

    #[test]
    fn a_watched_list_without_traffic_becomes_none() {
        assert_eq!(
            extended_inbound_text("watch", &[]),
            ("none".into(), ListExtensionPrecision::Exact)
        );
        assert_eq!(
            extended_outbound_text("lan, watch", &[]),
            ("lan".into(), ListExtensionPrecision::Exact)
        );
    }

    #[test]
    fn clients_with_the_same_ports_share_an_entry() {
        let member = |name: &str| sample_client("10.1.0.5", &format!("{name} net:shop"));
        let observed = [
            (member("api"), tcp_traffic(5432)),
            (member("api"), TrafficProtocolPort::Ping),
            (member("backup"), tcp_traffic(5432)),
            (member("web"), tcp_traffic(8000)),
            (member("web"), tcp_traffic(8001)),
            (
                member("web"),
                TrafficProtocolPort::from_protocol_and_port(17, 53),
            ),
            (member("monitor"), TrafficProtocolPort::Ping),
            (
                member("vpn"),
                TrafficProtocolPort::from_protocol_and_port(47, 0),
            ),
            (member("vpn"), tcp_traffic(1723)),
        ];

        let expected = "vpn, 22 from lan, 7 from monitor, 5432 from api backup, \
                        8000-8001 53/udp from web";
        assert_eq!(
            extended_inbound_text("22 from lan, watch", &observed).0,
            expected
        );
    }

    #[test]
    fn a_few_public_clients_keep_their_addresses_and_many_are_the_internet() {
        let public_client = |last: u8, port| {
            let address = format!("203.0.113.{last}");
            (
                sample_client(&address, &format!("{address} internet")),
                tcp_traffic(port),
            )
        };
        let mut observed = Vec::from_iter((1..=4).map(|last| public_client(last, 443)));
        observed.extend([
            public_client(9, 22),
            (sample_client("192.168.1.9", "lan"), tcp_traffic(443)),
        ]);

        let expected = "22 from 203.0.113.9, 443 from lan internet";
        assert_eq!(
            extended_inbound_text("watch", &observed),
            (expected.into(), ListExtensionPrecision::Exact)
        );
    }

    #[test]
    fn destinations_are_named_where_a_name_is_known() {
        let observed = [
            (
                sample_destination("203.0.113.1", "api.example.com"),
                tcp_traffic(443),
            ),
            (
                sample_destination("203.0.113.2", "api.example.com"),
                tcp_traffic(443),
            ),
            (
                sample_destination("", "api.example.com"),
                TrafficProtocolPort::Lookup,
            ),
            (
                sample_destination("", "new.example.com"),
                TrafficProtocolPort::Lookup,
            ),
            (sample_destination("2001:db8::1", ""), tcp_traffic(25)),
        ];

        let expected = "[2001:db8::1]:25, api.example.com:443, new.example.com";
        assert_eq!(
            extended_outbound_text("watch", &observed),
            (expected.into(), ListExtensionPrecision::Exact)
        );
    }

    #[test]
    fn too_many_entries_are_widened() {
        let many = || (0..100u16).map(|index| (index, tcp_traffic(1000 + 2 * index)));
        let member = |index: u16| sample_client("10.1.0.5", &format!("c{index} net:shop"));
        let clients = Vec::from_iter(many().map(|(index, _)| (member(index), tcp_traffic(80))));
        let ports = Vec::from_iter(many().map(|(_, port)| (member(0), port)));
        let clients_and_ports = Vec::from_iter(many().map(|(index, port)| (member(index), port)));

        let named_peer =
            |index| sample_destination("203.0.113.1", &format!("n{index}.example.com"));
        let names = Vec::from_iter(many().map(|(index, _)| (named_peer(index), tcp_traffic(443))));
        let unnamed_peer = |index| sample_destination(&format!("203.0.113.{index}"), "");
        let addresses =
            Vec::from_iter(many().map(|(index, _)| (unnamed_peer(index), tcp_traffic(443))));

        for (actual, expected) in [
            (extended_inbound_text("watch", &clients), "80 from net:shop"),
            (extended_inbound_text("watch", &ports), "1000-1198 from c0"),
            (
                extended_inbound_text("watch", &clients_and_ports),
                "1000-1198 from net:shop",
            ),
            (extended_outbound_text("watch", &names), "*.example.com:443"),
            (extended_outbound_text("watch", &addresses), "internet:443"),
        ] {
            assert_eq!(actual, (expected.into(), ListExtensionPrecision::Widened));
        }

        let full_list = Vec::from_iter((0..64).map(|index| format!("d{index}"))).join(" ");
        let actual = extended_inbound_text(&full_list, &clients);
        assert_eq!(actual, (full_list, ListExtensionPrecision::Full));
    }
}
