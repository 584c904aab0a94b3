//! Extends a list so that it allows the traffic that was seen, as narrowly as the limits of a list permit.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Client, Destination, Domain, Entry, InEntry, InList, List, OutEntry, OutList, Ports, Traffic,
    Where, Who,
};
use crate::Protocol;

/// Stands for pings in a list `in`. Any entry allows them, and one without ports would open all ports.
pub const ECHO_PORT: u16 = 7;

/// With more public addresses than this at one port, the port is taken to be open to `internet`.
const MOST_ADDRESSES: usize = 3;

/// The attempts in their order: how much wider the other ends are named, and whether their ports become one range.
const ATTEMPTS: [(usize, bool); 8] = [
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
pub enum Fit {
    Exact,
    /// Exact entries would pass the limits, so it allows more than was seen.
    Widened,
    /// It has no room for further entries, and got none.
    Full,
}

/// Ever wider words for one end of a connection, and its traffic.
type Seen<W> = ([W; 4], Traffic);

impl InList {
    /// Its entries, and those that the traffic needs, without `watch`.
    pub fn extended(&self, seen: &[(&Client, Traffic)]) -> (Self, Fit) {
        let is_public = |client: &Client| client.known_as.contains(&Who::Internet);
        let mut public: BTreeMap<Traffic, BTreeSet<Who>> = BTreeMap::new();
        for (client, traffic) in seen.iter().filter(|(client, _)| is_public(client)) {
            public.entry(*traffic).or_default().insert(client.word());
        }
        let words = |&(client, traffic): &(&Client, Traffic)| {
            let own = client.word();
            let widest = client.known_as.last().unwrap_or(&own).clone();
            let wider = if is_public(client) { &widest } else { &own };
            let is_crowd = |all: &BTreeSet<Who>| all.len() > MOST_ADDRESSES || all.contains(wider);
            let is_crowd = public.get(&traffic).is_some_and(is_crowd);
            let first = if is_crowd { wider } else { &own };
            ([first.clone(), wider.clone(), widest, Who::Any], traffic)
        };
        let seen = Vec::from_iter(seen.iter().map(words));
        let (mut list, fit) = fitted(self, &seen, Traffic::Ping, |needs| {
            let mut by_ports: BTreeMap<Vec<Ports>, Vec<Who>> = BTreeMap::new();
            for (who, ports) in needs {
                let echo = || vec![Ports::one(Protocol::Tcp, ECHO_PORT)];
                let ports = ports.unwrap_or_else(echo);
                by_ports.entry(ports).or_default().push(who);
            }
            let all = by_ports.into_iter();
            all.map(|(ports, from)| InEntry { ports, from }).collect()
        });
        // Behind an entry with ports, one without any reads as if it had the same.
        list.entries.sort_by_key(|entry| !entry.ports.is_empty());
        (list, fit)
    }
}

impl OutList {
    /// Its entries, and those that the traffic needs, without `watch`.
    pub fn extended(&self, seen: &[(&Destination, Traffic)]) -> (Self, Fit) {
        let mut all = Vec::new();
        for (to, traffic) in seen {
            for own in to.words() {
                let (wider, widest) = match &own {
                    Where::Domain(domain) => {
                        let above = wildcard_above(domain).filter(|_| !to.is_lan);
                        (own.clone(), above.unwrap_or_else(|| own.clone()))
                    }
                    _ => (to.zone(), to.zone()),
                };
                all.push(([own, wider, widest, to.zone()], *traffic));
            }
        }
        fitted(self, &all, Traffic::Lookup, |needs| {
            let mut entries = Vec::new();
            for (to, ports) in needs {
                let ports = ports.unwrap_or_default();
                let whole = ports.is_empty().then_some(None);
                for ports in ports.into_iter().map(Some).chain(whole) {
                    let to = to.clone();
                    entries.push(OutEntry { to, ports });
                }
            }
            entries
        })
    }
}

/// `*.example.com` for `api.example.com`, but never the wildcard of a top-level domain.
fn wildcard_above(domain: &Domain) -> Option<Where> {
    let (_, above) = domain.name.as_str().split_once('.')?;
    let name = above.parse().ok().filter(|_| above.contains('.'))?;
    let is_wildcard = true;
    Some(Where::Domain(Domain { name, is_wildcard }))
}

/// Takes the first attempt that gives a valid list. `write` gets the ports that each word needs: an empty list for
/// all ports, and none if there was only the `incidental` traffic that any entry allows.
fn fitted<W: Ord + Clone, E: Entry>(
    list: &List<E>,
    seen: &[Seen<W>],
    incidental: Traffic,
    write: impl Fn(Vec<(W, Option<Vec<Ports>>)>) -> Vec<E>,
) -> (List<E>, Fit) {
    let with = |more: Vec<E>| List::of([list.entries.clone(), more].concat());
    for (width, as_ranges) in ATTEMPTS {
        let mut all: BTreeMap<&W, BTreeSet<Traffic>> = BTreeMap::new();
        for (words, traffic) in seen {
            let own = all.entry(&words[width]).or_default();
            own.extend((*traffic != incidental).then_some(*traffic));
        }
        let needs = all.into_iter().map(|(word, own)| {
            let ports = (!own.is_empty()).then(|| joined(&own, as_ranges));
            (word.clone(), ports)
        });
        if let Ok(longer) = List::in_use(&with(write(needs.collect())).to_string()) {
            let is_exact = width == 0 && !as_ranges;
            return (longer, if is_exact { Fit::Exact } else { Fit::Widened });
        }
    }
    (with(Vec::new()), Fit::Full)
}

/// Joins neighbouring ports, or all of each protocol. The result is empty if some of the traffic has no port.
fn joined(traffic: &BTreeSet<Traffic>, as_ranges: bool) -> Vec<Ports> {
    let all: Option<Vec<Ports>> = traffic.iter().map(|one| one.ports()).collect();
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
    use super::super::judge::tests::{client, destination, tcp};
    use super::*;

    fn inbound(list: &str, seen: &[(Client, Traffic)]) -> (String, Fit) {
        let seen = Vec::from_iter(seen.iter().map(|(from, traffic)| (from, *traffic)));
        let (list, fit) = list.parse::<InList>().unwrap().extended(&seen);
        let is_allowed = |(from, traffic): &(&Client, _)| list.allowing(from, *traffic).is_some();
        assert!(fit == Fit::Full || seen.iter().all(is_allowed), "{list}");
        (list.to_string(), fit)
    }

    fn outbound(list: &str, seen: &[(Destination, Traffic)]) -> (String, Fit) {
        let seen = Vec::from_iter(seen.iter().map(|(to, traffic)| (to, *traffic)));
        let (list, fit) = list.parse::<OutList>().unwrap().extended(&seen);
        let is_allowed = |(to, traffic): &(&Destination, _)| list.allowing(to, *traffic).is_some();
        assert!(seen.iter().all(is_allowed), "{list}");
        (list.to_string(), fit)
    }

    #[test]
    fn a_watched_list_without_traffic_becomes_none() {
        assert_eq!(inbound("watch", &[]), ("none".into(), Fit::Exact));
        assert_eq!(outbound("lan, watch", &[]), ("lan".into(), Fit::Exact));
    }

    #[test]
    fn clients_with_the_same_ports_share_an_entry() {
        let member = |name: &str| client("10.1.0.5", &format!("{name} net:shop"));
        let seen = [
            (member("api"), tcp(5432)),
            (member("api"), Traffic::Ping),
            (member("backup"), tcp(5432)),
            (member("web"), tcp(8000)),
            (member("web"), tcp(8001)),
            (member("web"), Traffic::of(17, 53)),
            (member("monitor"), Traffic::Ping),
            (member("vpn"), Traffic::of(47, 0)),
            (member("vpn"), tcp(1723)),
        ];
        let expected = "vpn, 22 from lan, 7 from monitor, 5432 from api backup, \
                        8000-8001 53/udp from web";
        assert_eq!(inbound("22 from lan, watch", &seen).0, expected);
    }

    #[test]
    fn a_few_public_clients_keep_their_addresses_and_many_are_the_internet() {
        let public = |last: u8, port| {
            let address = format!("203.0.113.{last}");
            (client(&address, &format!("{address} internet")), tcp(port))
        };
        let mut seen = Vec::from_iter((1..=4).map(|last| public(last, 443)));
        seen.extend([public(9, 22), (client("192.168.1.9", "lan"), tcp(443))]);
        let expected = "22 from 203.0.113.9, 443 from lan internet";
        assert_eq!(inbound("watch", &seen), (expected.into(), Fit::Exact));
    }

    #[test]
    fn destinations_are_named_where_a_name_is_known() {
        let seen = [
            (destination("203.0.113.1", "api.example.com"), tcp(443)),
            (destination("203.0.113.2", "api.example.com"), tcp(443)),
            (destination("", "api.example.com"), Traffic::Lookup),
            (destination("", "new.example.com"), Traffic::Lookup),
            (destination("2001:db8::1", ""), tcp(25)),
        ];
        let expected = "[2001:db8::1]:25, api.example.com:443, new.example.com";
        assert_eq!(outbound("watch", &seen), (expected.into(), Fit::Exact));
    }

    #[test]
    fn too_many_entries_are_widened() {
        let many = || (0..100u16).map(|nth| (nth, tcp(1000 + 2 * nth)));
        let member = |nth: u16| client("10.1.0.5", &format!("c{nth} net:shop"));
        let clients = Vec::from_iter(many().map(|(nth, _)| (member(nth), tcp(80))));
        let ports = Vec::from_iter(many().map(|(_, port)| (member(0), port)));
        let both = Vec::from_iter(many().map(|(nth, port)| (member(nth), port)));
        let named = |nth| destination("203.0.113.1", &format!("n{nth}.example.com"));
        let names = Vec::from_iter(many().map(|(nth, _)| (named(nth), tcp(443))));
        let bare = |nth| destination(&format!("203.0.113.{nth}"), "");
        let addresses = Vec::from_iter(many().map(|(nth, _)| (bare(nth), tcp(443))));
        for (found, expected) in [
            (inbound("watch", &clients), "80 from net:shop"),
            (inbound("watch", &ports), "1000-1198 from c0"),
            (inbound("watch", &both), "1000-1198 from net:shop"),
            (outbound("watch", &names), "*.example.com:443"),
            (outbound("watch", &addresses), "internet:443"),
        ] {
            assert_eq!(found, (expected.into(), Fit::Widened));
        }
        let full = Vec::from_iter((0..64).map(|nth| format!("d{nth}"))).join(" ");
        let found = inbound(&full, &clients);
        assert_eq!(found, (full, Fit::Full));
    }
}
