//! Extends a list so that it allows the traffic that was seen, as narrowly as the limits of a list permit.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundClient, InboundEntry, InboundList,
    InboundSource, OutboundDestination, OutboundEntry, OutboundList, OutboundPeer, PortRange,
    TrafficProtocolPort,
};
use crate::PortProtocol;

/// Stands for pings in a list `in`. Any entry allows them, and one without ports would open all ports.
pub const PING_PLACEHOLDER_PORT: u16 = 7;

/// With more public addresses than this at one port, the port is taken to be open to `internet`.
const MAX_LISTED_PUBLIC_CLIENTS: usize = 3;

/// The attempts in their order: how much wider the other ends are named, and whether their ports become one range.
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

/// How closely an extended list follows the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListExtensionPrecision {
    Exact,
    /// Exact entries would pass the limits, so it allows more than was seen.
    Widened,
    /// It has no room for further entries, and got none.
    Full,
}

/// Ever wider words for one end of a connection, and its traffic.
type ObservedTraffic<W> = ([W; 4], TrafficProtocolPort);

impl InboundList {
    /// Its entries, and those that the traffic needs, without `watch`.
    pub fn extended_to_allow(
        &self,
        seen: &[(&InboundClient, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let is_public = |client: &InboundClient| client.known_as.contains(&InboundSource::Internet);
        let mut public: BTreeMap<TrafficProtocolPort, BTreeSet<InboundSource>> = BTreeMap::new();
        for (client, traffic) in seen.iter().filter(|(client, _)| is_public(client)) {
            public
                .entry(*traffic)
                .or_default()
                .insert(client.preferred_source());
        }
        let words = |&(client, traffic): &(&InboundClient, TrafficProtocolPort)| {
            let own = client.preferred_source();
            let widest = client.known_as.last().unwrap_or(&own).clone();
            let wider = if is_public(client) { &widest } else { &own };
            let is_crowd = |all: &BTreeSet<InboundSource>| {
                all.len() > MAX_LISTED_PUBLIC_CLIENTS || all.contains(wider)
            };
            let is_crowd = public.get(&traffic).is_some_and(is_crowd);
            let first = if is_crowd { wider } else { &own };
            (
                [first.clone(), wider.clone(), widest, InboundSource::Any],
                traffic,
            )
        };
        let seen = Vec::from_iter(seen.iter().map(words));
        let (mut list, fit) =
            build_narrowest_extended_list(self, &seen, TrafficProtocolPort::Ping, |needs| {
                let mut by_ports: BTreeMap<Vec<PortRange>, Vec<InboundSource>> = BTreeMap::new();
                for (who, ports) in needs {
                    let echo = || vec![PortRange::single(PortProtocol::Tcp, PING_PLACEHOLDER_PORT)];
                    let ports = ports.unwrap_or_else(echo);
                    by_ports.entry(ports).or_default().push(who);
                }
                let all = by_ports.into_iter();
                all.map(|(ports, from)| InboundEntry { ports, from })
                    .collect()
            });
        // Behind an entry with ports, one without any reads as if it had the same.
        list.entries.sort_by_key(|entry| !entry.ports.is_empty());
        (list, fit)
    }
}

impl OutboundList {
    /// Its entries, and those that the traffic needs, without `watch`.
    pub fn extended_to_allow(
        &self,
        seen: &[(&OutboundPeer, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let mut all = Vec::new();
        for (to, traffic) in seen {
            for own in to.preferred_destinations() {
                let (wider, widest) = match &own {
                    OutboundDestination::Domain(domain) => {
                        let above = parent_domain_wildcard(domain).filter(|_| !to.is_lan);
                        (own.clone(), above.unwrap_or_else(|| own.clone()))
                    }
                    _ => (to.lan_or_internet(), to.lan_or_internet()),
                };
                all.push(([own, wider, widest, to.lan_or_internet()], *traffic));
            }
        }
        build_narrowest_extended_list(self, &all, TrafficProtocolPort::Lookup, |needs| {
            let mut entries = Vec::new();
            for (to, ports) in needs {
                let ports = ports.unwrap_or_default();
                let whole = ports.is_empty().then_some(None);
                for ports in ports.into_iter().map(Some).chain(whole) {
                    let to = to.clone();
                    entries.push(OutboundEntry { to, ports });
                }
            }
            entries
        })
    }
}

/// `*.example.com` for `api.example.com`, but never the wildcard of a top-level domain.
fn parent_domain_wildcard(domain: &DomainPattern) -> Option<OutboundDestination> {
    let (_, above) = domain.name.as_str().split_once('.')?;
    let name = above.parse().ok().filter(|_| above.contains('.'))?;
    let is_wildcard = true;
    Some(OutboundDestination::Domain(DomainPattern {
        name,
        is_wildcard,
    }))
}

/// Takes the first attempt that gives a valid list. `write` gets the ports that each word needs: an empty list for
/// all ports, and none if there was only the `incidental` traffic that any entry allows.
fn build_narrowest_extended_list<W: Ord + Clone, E: AccessEntryGrammar>(
    list: &AccessList<E>,
    seen: &[ObservedTraffic<W>],
    incidental: TrafficProtocolPort,
    write: impl Fn(Vec<(W, Option<Vec<PortRange>>)>) -> Vec<E>,
) -> (AccessList<E>, ListExtensionPrecision) {
    let with = |more: Vec<E>| AccessList::from_entries([list.entries.clone(), more].concat());
    for (width, as_ranges) in WIDENING_LEVELS {
        let mut all: BTreeMap<&W, BTreeSet<TrafficProtocolPort>> = BTreeMap::new();
        for (words, traffic) in seen {
            let own = all.entry(&words[width]).or_default();
            own.extend((*traffic != incidental).then_some(*traffic));
        }
        let needs = all.into_iter().map(|(word, own)| {
            let ports = (!own.is_empty()).then(|| traffic_to_port_ranges(&own, as_ranges));
            (word.clone(), ports)
        });
        if let Ok(longer) = AccessList::parse_lenient(&with(write(needs.collect())).to_string()) {
            let is_exact = width == 0 && !as_ranges;
            return (
                longer,
                if is_exact {
                    ListExtensionPrecision::Exact
                } else {
                    ListExtensionPrecision::Widened
                },
            );
        }
    }
    (with(Vec::new()), ListExtensionPrecision::Full)
}

/// Joins neighbouring ports, or all of each protocol. The result is empty if some of the traffic has no port.
fn traffic_to_port_ranges(
    traffic: &BTreeSet<TrafficProtocolPort>,
    as_ranges: bool,
) -> Vec<PortRange> {
    let all: Option<Vec<PortRange>> = traffic.iter().map(|one| one.ports()).collect();
    let mut all = all.unwrap_or_default();
    all.dedup_by(|next, range| {
        let goes_on =
            next.protocol == range.protocol && (as_ranges || next.first - 1 == range.last);
        if goes_on {
            range.last = next.last;
        }
        goes_on
    });
    all
}

#[cfg(test)]
mod tests {
    use super::super::matching::tests::{sample_client, sample_destination, tcp_traffic};
    use super::*;

    fn extended_inbound_text(
        list: &str,
        seen: &[(InboundClient, TrafficProtocolPort)],
    ) -> (String, ListExtensionPrecision) {
        let seen = Vec::from_iter(seen.iter().map(|(from, traffic)| (from, *traffic)));
        let (list, fit) = list
            .parse::<InboundList>()
            .unwrap()
            .extended_to_allow(&seen);
        let is_allowed = |(from, traffic): &(&InboundClient, _)| {
            list.find_allowing_entry(from, *traffic).is_some()
        };
        assert!(
            fit == ListExtensionPrecision::Full || seen.iter().all(is_allowed),
            "{list}"
        );
        (list.to_string(), fit)
    }

    fn extended_outbound_text(
        list: &str,
        seen: &[(OutboundPeer, TrafficProtocolPort)],
    ) -> (String, ListExtensionPrecision) {
        let seen = Vec::from_iter(seen.iter().map(|(to, traffic)| (to, *traffic)));
        let (list, fit) = list
            .parse::<OutboundList>()
            .unwrap()
            .extended_to_allow(&seen);
        let is_allowed =
            |(to, traffic): &(&OutboundPeer, _)| list.find_allowing_entry(to, *traffic).is_some();
        assert!(seen.iter().all(is_allowed), "{list}");
        (list.to_string(), fit)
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
        let seen = [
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
            extended_inbound_text("22 from lan, watch", &seen).0,
            expected
        );
    }

    #[test]
    fn a_few_public_clients_keep_their_addresses_and_many_are_the_internet() {
        let public = |last: u8, port| {
            let address = format!("203.0.113.{last}");
            (
                sample_client(&address, &format!("{address} internet")),
                tcp_traffic(port),
            )
        };
        let mut seen = Vec::from_iter((1..=4).map(|last| public(last, 443)));
        seen.extend([
            public(9, 22),
            (sample_client("192.168.1.9", "lan"), tcp_traffic(443)),
        ]);
        let expected = "22 from 203.0.113.9, 443 from lan internet";
        assert_eq!(
            extended_inbound_text("watch", &seen),
            (expected.into(), ListExtensionPrecision::Exact)
        );
    }

    #[test]
    fn destinations_are_named_where_a_name_is_known() {
        let seen = [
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
            extended_outbound_text("watch", &seen),
            (expected.into(), ListExtensionPrecision::Exact)
        );
    }

    #[test]
    fn too_many_entries_are_widened() {
        let many = || (0..100u16).map(|nth| (nth, tcp_traffic(1000 + 2 * nth)));
        let member = |nth: u16| sample_client("10.1.0.5", &format!("c{nth} net:shop"));
        let clients = Vec::from_iter(many().map(|(nth, _)| (member(nth), tcp_traffic(80))));
        let ports = Vec::from_iter(many().map(|(_, port)| (member(0), port)));
        let both = Vec::from_iter(many().map(|(nth, port)| (member(nth), port)));
        let named = |nth| sample_destination("203.0.113.1", &format!("n{nth}.example.com"));
        let names = Vec::from_iter(many().map(|(nth, _)| (named(nth), tcp_traffic(443))));
        let bare = |nth| sample_destination(&format!("203.0.113.{nth}"), "");
        let addresses = Vec::from_iter(many().map(|(nth, _)| (bare(nth), tcp_traffic(443))));
        for (found, expected) in [
            (extended_inbound_text("watch", &clients), "80 from net:shop"),
            (extended_inbound_text("watch", &ports), "1000-1198 from c0"),
            (
                extended_inbound_text("watch", &both),
                "1000-1198 from net:shop",
            ),
            (extended_outbound_text("watch", &names), "*.example.com:443"),
            (extended_outbound_text("watch", &addresses), "internet:443"),
        ] {
            assert_eq!(found, (expected.into(), ListExtensionPrecision::Widened));
        }
        let full = Vec::from_iter((0..64).map(|nth| format!("d{nth}"))).join(" ");
        let found = extended_inbound_text(&full, &clients);
        assert_eq!(found, (full, ListExtensionPrecision::Full));
    }
}
