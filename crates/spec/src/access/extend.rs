//! Writes the access lists that `netpipe denied --suggest` proposes.
//!
//! Entries should be narrow, but a list has room for just 64 pairs of a *peer* (a client or a
//! destination) and a port. So each peer has several names, from narrow to wide, and ports can be
//! merged into ranges. The narrowest combination that fits is taken.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundClient, InboundEntry, InboundList,
    InboundSource, OutboundDestination, OutboundEntry, OutboundList, OutboundPeer, PortRange,
    TrafficProtocolPort,
};
use crate::PortProtocol;

/// The placeholder port in a generated inbound entry for a client that only sent pings. Every entry
/// allows ping, whatever its ports. The entry still needs some port, because an entry without ports
/// would open all ports.
pub const PING_PLACEHOLDER_PORT: u16 = 7;

/// If more public addresses than this connect to one port, the port is opened to `internet` instead
/// of to each address.
const MAX_LISTED_PUBLIC_CLIENTS: usize = 3;

/// The ways to generate entries, from the most precise. They are tried in order until the list fits
/// its size limits.
const WIDENING_LEVELS: [(NameWidth, PortMerging); 8] = [
    (NameWidth::Narrowest, PortMerging::Adjacent),
    (NameWidth::Wider, PortMerging::Adjacent),
    (NameWidth::Widest, PortMerging::Adjacent),
    (NameWidth::Narrowest, PortMerging::PerProtocol),
    (NameWidth::Wider, PortMerging::PerProtocol),
    (NameWidth::Widest, PortMerging::PerProtocol),
    (NameWidth::CatchAll, PortMerging::Adjacent),
    (NameWidth::CatchAll, PortMerging::PerProtocol),
];

/// How broadly a generated access list entry names a peer (a client or a destination).
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameWidth {
    /// The peer's preferred name, such as a container name, a domain or an address.
    Narrowest,
    /// Names a public client as `internet`, and a destination without a domain as `lan` or
    /// `internet`.
    Wider,
    /// Names a client by the broadest source that matches it, such as its network. Names a domain
    /// by the wildcard of its parent domain.
    Widest,
    /// Names every client as `any`, and every destination as `lan` or `internet`.
    CatchAll,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PortMerging {
    /// Merges only consecutive ports into a range.
    Adjacent,
    /// Merges all ports of one protocol into a single range, which also opens the ports between
    /// them.
    PerProtocol,
}

/// How closely an extended access list matches the observed traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListExtensionPrecision {
    /// The new entries fit within the size limits without being made broader. Even so, a port with
    /// many public clients is opened to all of `internet`.
    Exact,
    /// Exact entries would exceed the size limits, so the list allows more than was observed.
    Widened,
    /// The list has no room for further entries, so no entries were added.
    Full,
}

struct ObservedTraffic<Name> {
    peer_names: PeerNames<Name>,
    traffic: TrafficProtocolPort,
}

/// The names that an entry could use for a peer, one for each `NameWidth`.
///
/// Several widths may have the same name. From narrowest to widest, typical names are:
///
/// - A client container: `api`, `api`, `net:shop`, `any`.
/// - A public client: `203.0.113.9`, `internet`, `internet`, `any`.
/// - A public destination with a domain: `api.example.com`, `api.example.com`, `*.example.com`,
///   `internet`.
/// - A public destination without one: `203.0.113.1`, `internet`, `internet`, `internet`.
struct PeerNames<Name> {
    narrowest: Name,
    wider: Name,
    widest: Name,
    catch_all: Name,
}

impl<Name> PeerNames<Name> {
    fn peer_name_at_specificity(&self, width: NameWidth) -> &Name {
        match width {
            NameWidth::Narrowest => &self.narrowest,
            NameWidth::Wider => &self.wider,
            NameWidth::Widest => &self.widest,
            NameWidth::CatchAll => &self.catch_all,
        }
    }
}

/// The ports that the entry for one peer name must allow.
enum RequiredPorts {
    /// The peer had only traffic that any entry allows: pings inbound, or DNS lookups outbound.
    NoPort,
    /// The peer had other traffic without a port, which only an entry without ports allows.
    AllPorts,
    Ranges(Vec<PortRange>),
}

type PortsByPeer<Name> = BTreeMap<Name, RequiredPorts>;

impl InboundList {
    /// Returns this list plus the entries needed to allow the `observed` traffic, with `watch`
    /// turned off. The precision says whether the entries had to be widened, or did not fit at all.
    pub fn extended_to_allow(
        &self,
        observed: &[(&InboundClient, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let mut public_clients: BTreeMap<TrafficProtocolPort, BTreeSet<InboundSource>> =
            BTreeMap::new();
        for &(client, traffic) in observed {
            if is_internet_client(client) {
                public_clients
                    .entry(traffic)
                    .or_default()
                    .insert(client.client_name_or_address_for_new_entry());
            }
        }

        let mut named_traffic = Vec::new();
        for &(client, traffic) in observed {
            let peer_names =
                client_sources_narrowest_to_widest(client, public_clients.get(&traffic));
            named_traffic.push(ObservedTraffic { peer_names, traffic });
        }
        extend_list_to_allow_observed_traffic(
            self,
            &named_traffic,
            // Any inbound entry allows ping, so a ping needs no port.
            TrafficProtocolPort::Ping,
            build_inbound_entries,
        )
    }
}

/// Adds entries for the `observed` traffic to `list`, trying ever broader entries until the list
/// fits its size limits. `always_allowed` is the traffic, such as ping, that needs no port because
/// any entry allows it.
fn extend_list_to_allow_observed_traffic<Name: Ord + Clone, E: AccessEntryGrammar>(
    list: &AccessList<E>,
    observed: &[ObservedTraffic<Name>],
    always_allowed: TrafficProtocolPort,
    build_entries: impl Fn(PortsByPeer<Name>) -> Vec<E>,
) -> (AccessList<E>, ListExtensionPrecision) {
    for (width, merging) in WIDENING_LEVELS {
        let new_entries =
            build_entries(collect_observed_ports_by_peer(observed, always_allowed, width, merging));
        let entries = [list.entries.clone(), new_entries].concat();
        let Some(extended) = AccessList::list_from_entries_if_within_limits(entries) else {
            continue;
        };
        let precision = match (width, merging) {
            (NameWidth::Narrowest, PortMerging::Adjacent) => ListExtensionPrecision::Exact,
            _ => ListExtensionPrecision::Widened,
        };
        return (extended, precision);
    }

    // Even the widest entries do not fit, so the list keeps just the entries that it had.
    let unextended = AccessList::from_entries(list.entries.clone());
    (unextended, ListExtensionPrecision::Full)
}

fn collect_observed_ports_by_peer<Name: Ord + Clone>(
    observed: &[ObservedTraffic<Name>],
    always_allowed: TrafficProtocolPort,
    width: NameWidth,
    merging: PortMerging,
) -> PortsByPeer<Name> {
    let mut traffic_by_peer: BTreeMap<&Name, BTreeSet<TrafficProtocolPort>> = BTreeMap::new();
    for connection in observed {
        let peer_name = connection.peer_names.peer_name_at_specificity(width);
        // Every peer gets an item in the map, even if all of its traffic is `always_allowed`,
        // because the peer still needs an entry in the list.
        let peer_traffic = traffic_by_peer.entry(peer_name).or_default();
        if connection.traffic != always_allowed {
            peer_traffic.insert(connection.traffic);
        }
    }

    traffic_by_peer
        .into_iter()
        .map(|(peer_name, traffic)| {
            (peer_name.clone(), ports_needed_to_allow_traffic(&traffic, merging))
        })
        .collect()
}

fn ports_needed_to_allow_traffic(
    traffic: &BTreeSet<TrafficProtocolPort>,
    merging: PortMerging,
) -> RequiredPorts {
    if traffic.is_empty() {
        return RequiredPorts::NoPort;
    }

    let mut single_ports = Vec::new();
    for protocol_port in traffic {
        // Traffic without a port, such as GRE, needs an entry that opens all ports, and that entry
        // covers the rest too.
        let Some(port) = protocol_port.ports() else {
            return RequiredPorts::AllPorts;
        };
        single_ports.push(port);
    }
    RequiredPorts::Ranges(merge_ports(single_ports, merging))
}

/// Merges sorted single ports into ranges.
fn merge_ports(single_ports: Vec<PortRange>, merging: PortMerging) -> Vec<PortRange> {
    let can_merge = |range: &PortRange, port: &PortRange| {
        port.protocol == range.protocol
            && (merging == PortMerging::PerProtocol || port.first - 1 == range.last)
    };

    let mut ranges: Vec<PortRange> = Vec::new();
    for port in single_ports {
        match ranges.last_mut() {
            Some(range) if can_merge(range, &port) => range.last = port.last,
            _ => ranges.push(port),
        }
    }
    ranges
}

fn is_internet_client(client: &InboundClient) -> bool {
    client.matching_sources.contains(&InboundSource::Internet)
}

/// Returns the names for `client`, from the narrowest to the widest. `public_clients_of_port` are
/// the public clients that connected to the same port.
fn client_sources_narrowest_to_widest(
    client: &InboundClient,
    public_clients_of_port: Option<&BTreeSet<InboundSource>>,
) -> PeerNames<InboundSource> {
    let preferred = client.client_name_or_address_for_new_entry();
    // `matching_sources` lists the names that match the client, with the widest last.
    let widest = client.matching_sources.last().unwrap_or(&preferred).clone();
    let wider = if is_internet_client(client) { widest.clone() } else { preferred.clone() };

    // Another client of this port may be listed under the wider name anyway. That entry covers this
    // client too, so a narrower entry would be redundant.
    let is_wider_name_listed =
        public_clients_of_port.is_some_and(|clients| clients.contains(&wider));
    let has_many_clients =
        public_clients_of_port.is_some_and(|clients| clients.len() > MAX_LISTED_PUBLIC_CLIENTS);
    let narrowest =
        if has_many_clients || is_wider_name_listed { wider.clone() } else { preferred };

    PeerNames { narrowest, wider, widest, catch_all: InboundSource::Any }
}

fn build_inbound_entries(ports_by_peer: PortsByPeer<InboundSource>) -> Vec<InboundEntry> {
    let mut sources_by_ports: BTreeMap<Vec<PortRange>, Vec<InboundSource>> = BTreeMap::new();
    for (source, required_ports) in ports_by_peer {
        let ports = match required_ports {
            RequiredPorts::NoPort => {
                vec![PortRange::single(PortProtocol::Tcp, PING_PLACEHOLDER_PORT)]
            }
            RequiredPorts::AllPorts => Vec::new(),
            RequiredPorts::Ranges(ranges) => ranges,
        };
        sources_by_ports.entry(ports).or_default().push(source);
    }

    sources_by_ports.into_iter().map(|(ports, from)| InboundEntry { ports, from }).collect()
}

impl OutboundList {
    /// Returns this list plus the entries needed to allow the `observed` traffic, with `watch`
    /// turned off. The precision says whether the entries had to be widened, or did not fit at all.
    pub fn extended_to_allow(
        &self,
        observed: &[(&OutboundPeer, TrafficProtocolPort)],
    ) -> (Self, ListExtensionPrecision) {
        let mut named_traffic = Vec::new();
        for &(peer, traffic) in observed {
            // A destination with several DNS names counts once for each of them. One without a name
            // goes by its address.
            for preferred in peer.dns_names_or_address_for_new_entries() {
                let peer_names = destinations_narrowest_to_widest(peer, preferred);
                named_traffic.push(ObservedTraffic { peer_names, traffic });
            }
        }

        extend_list_to_allow_observed_traffic(
            self,
            &named_traffic,
            // Any outbound entry allows the DNS lookup of its name, so a lookup needs no port.
            TrafficProtocolPort::Lookup,
            build_outbound_entries,
        )
    }
}

/// Returns the names for `peer`, from the narrowest, which is `preferred`, to the widest.
fn destinations_narrowest_to_widest(
    peer: &OutboundPeer,
    preferred: OutboundDestination,
) -> PeerNames<OutboundDestination> {
    let catch_all = peer.covering_keyword_or_address();
    // A destination that is known just by its address has nothing between that address and `lan` or
    // `internet`.
    let OutboundDestination::Domain(domain) = &preferred else {
        return PeerNames {
            narrowest: preferred,
            wider: catch_all.clone(),
            widest: catch_all.clone(),
            catch_all,
        };
    };

    // A wildcard does not allow addresses on the LAN, so a destination there keeps its exact name.
    let widest = match parent_domain_wildcard(domain) {
        Some(wildcard) if !peer.is_nearby => wildcard,
        _ => preferred.clone(),
    };
    PeerNames { narrowest: preferred.clone(), wider: preferred, widest, catch_all }
}

fn build_outbound_entries(ports_by_peer: PortsByPeer<OutboundDestination>) -> Vec<OutboundEntry> {
    let mut entries = Vec::new();
    for (to, required_ports) in ports_by_peer {
        // A name that was merely looked up (`NoPort`) gets the same entry as one that needs
        // `AllPorts`: an entry without ports.
        let RequiredPorts::Ranges(ranges) = required_ports else {
            entries.push(OutboundEntry { to, ports: None });
            continue;
        };
        for range in ranges {
            entries.push(OutboundEntry { to: to.clone(), ports: Some(range) });
        }
    }
    entries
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
        excludes_lan: true,
    }))
}

#[cfg(test)]
mod tests {
    use super::super::matching::tests::{sample_client, sample_destination, tcp_traffic};
    use super::*;

    const UDP: u8 = 17;
    const GRE: u8 = 47;

    fn extended_inbound_text(
        list: &str,
        observed: &[(InboundClient, TrafficProtocolPort)],
    ) -> (String, ListExtensionPrecision) {
        let observed = Vec::from_iter(observed.iter().map(|(client, traffic)| (client, *traffic)));
        let (list, precision) = list.parse::<InboundList>().unwrap().extended_to_allow(&observed);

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
        let (list, precision) = list.parse::<OutboundList>().unwrap().extended_to_allow(&observed);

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
            (member("web"), TrafficProtocolPort::from_protocol_and_port(UDP, 53)),
            (member("monitor"), TrafficProtocolPort::Ping),
            (member("vpn"), TrafficProtocolPort::from_protocol_and_port(GRE, 0)),
            (member("vpn"), tcp_traffic(1723)),
        ];

        let expected = "vpn, 22 from lan, 7 from monitor, 5432 from api backup, \
                        8000-8001 53/udp from web";
        assert_eq!(extended_inbound_text("22 from lan, watch", &observed).0, expected);
    }

    #[test]
    fn a_few_public_clients_keep_their_addresses_and_many_are_the_internet() {
        let public_client = |last: u8, port| {
            let address = format!("203.0.113.{last}");
            (sample_client(&address, &format!("{address} internet")), tcp_traffic(port))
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
            (sample_destination("203.0.113.1", "api.example.com"), tcp_traffic(443)),
            (sample_destination("203.0.113.2", "api.example.com"), tcp_traffic(443)),
            (sample_destination("", "api.example.com"), TrafficProtocolPort::Lookup),
            (sample_destination("", "new.example.com"), TrafficProtocolPort::Lookup),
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
        let member = |index: u16| sample_client("10.1.0.5", &format!("c{index} net:shop"));
        let named_peer =
            |index| sample_destination("203.0.113.1", &format!("n{index}.example.com"));
        let unnamed_peer = |index| sample_destination(&format!("203.0.113.{index}"), "");

        // Each list of observations has 100 different values of what it is named after.
        let mut clients = Vec::new();
        let mut ports = Vec::new();
        let mut clients_and_ports = Vec::new();
        let mut names = Vec::new();
        let mut addresses = Vec::new();
        for index in 0..100u16 {
            let non_adjacent_port = tcp_traffic(1000 + 2 * index);
            clients.push((member(index), tcp_traffic(80)));
            ports.push((member(0), non_adjacent_port));
            clients_and_ports.push((member(index), non_adjacent_port));
            names.push((named_peer(index), tcp_traffic(443)));
            addresses.push((unnamed_peer(index), tcp_traffic(443)));
        }

        for (actual, expected) in [
            (extended_inbound_text("watch", &clients), "80 from net:shop"),
            (extended_inbound_text("watch", &ports), "1000-1198 from c0"),
            (extended_inbound_text("watch", &clients_and_ports), "1000-1198 from net:shop"),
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
