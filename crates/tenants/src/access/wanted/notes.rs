//! The chains at the end of a list, which note a packet and then stop it or let it pass.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::{Direction, first_syn, goto};
use crate::ports::ingress;
use crate::rules::rule;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{
    Counted, Family, Field, NftRule, Set, Term, Transport, Type, Value, Verdict,
};

/// How long a pair is kept after its last packet.
pub const NOTED_FOR: Duration = Duration::from_secs(SECONDS as u64);
const SECONDS: u32 = 24 * 60 * 60;

/// The most pairs with ports that a router keeps for each family, and the most without.
pub const MOST_NOTED: u32 = 16_384;

/// The new pairs that one list may note at once. After those, it notes one a minute.
pub const NOTED_AT_ONCE: u32 = 512;

const TCP: u8 = Transport::Tcp as u8;
const UDP: u8 = Transport::Udp as u8;

/// Packets between two addresses that no entry has allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Noted {
    pub direction: Direction,
    /// Whether they passed because of `watch`.
    pub is_watched: bool,
    /// Whether the client came by a published port of any host.
    pub is_from_outside: bool,
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: u8,
    /// The server's own port; 0 unless the protocol is TCP or UDP.
    pub port: u16,
    /// In both directions.
    pub packets: u64,
    /// The time since the last one.
    pub age: Duration,
}

/// The packets that no entry of a router's lists has allowed, since its table was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Denied {
    pub inbound: u64,
    pub outbound: u64,
    /// Those that passed because of `watch`, in both directions.
    pub watched: u64,
}

impl Denied {
    /// Sums the counters of the first rules in the chains that end lists.
    pub fn read<E>(mut packets: impl FnMut(&str) -> Result<u64, E>) -> Result<Self, E> {
        let mut all = Self::default();
        for (end, family) in ends() {
            let total = match end.direction {
                _ if end.is_watched => &mut all.watched,
                Direction::In => &mut all.inbound,
                Direction::Out => &mut all.outbound,
            };
            *total += packets(&end.chain(family))?;
        }
        Ok(all)
    }
}

/// The fate of a packet that no entry allows.
#[derive(Clone, Copy)]
pub(super) struct Ending {
    pub direction: Direction,
    pub is_watched: bool,
}

fn ends() -> impl Iterator<Item = (Ending, Family)> {
    let both = |direction| {
        [false, true].map(|is_watched| Ending {
            direction,
            is_watched,
        })
    };
    let all = Direction::BOTH.into_iter().flat_map(both);
    all.flat_map(|end| Family::ALL.map(|family| (end, family)))
}

/// The bits of a key's first part.
const OUT: u32 = 1;
const WATCHED: u32 = 2;
const FROM_OUTSIDE: u32 = 4;

impl Ending {
    pub(super) fn chain(self, family: Family) -> String {
        let verb = if self.is_watched { "watch" } else { "deny" };
        Set::name_for(&format!("{verb}-{}", self.direction.word()), family)
    }

    fn rules(self, family: Family) -> Vec<NftRule> {
        let note = Verdict::Jump(format!("note-{}", self.chain(family)));
        let mut rules = vec![rule!("no entry" => Term::Count, Term::Verdict(note))];
        let reset = rule!("ends the connection" => Term::Protocol(TCP), Term::Reset);
        let drop = || Term::Verdict(Verdict::Drop);
        match self.direction {
            _ if self.is_watched => return [rules, vec![rule!("watch" => Term::Accept)]].concat(),
            Direction::In => {
                // The client's name may be on its way from another host, and then the next SYN passes.
                let [is_tcp, is_syn] = first_syn();
                rules.extend([rule!("new connections" => is_tcp, is_syn, drop()), reset]);
            }
            Direction::Out => rules.extend([reset, rule!("tells the client" => Term::Prohibit)]),
        }
        rules.push(rule!("denied" => drop()));
        rules
    }

    /// The rules that note a pair, unless it is new and its list has noted too many.
    fn noting(self, family: Family, from_outside: u32) -> Vec<NftRule> {
        let kind = from_outside
            | if self.direction == Direction::Out {
                OUT
            } else {
                0
            }
            | if self.is_watched { WATCHED } else { 0 };
        let too_often = Term::TooOften {
            per_minute: 1,
            set: quota_set(family).name,
            key: vec![
                Field::Number(kind),
                Field::Peer(family, self.direction.guarded()),
            ],
            seconds: SECONDS,
            burst: NOTED_AT_ONCE,
        };
        let mut rules = Vec::new();
        for protocol in [Some(TCP), Some(UDP), None] {
            let others = || vec![Term::NotProtocol(TCP), Term::NotProtocol(UDP)];
            let class = protocol.map_or_else(others, |it| vec![Term::Protocol(it)]);
            let set = noted_set(family, protocol.is_some()).name;
            let key = noted_key(family, kind, protocol.is_some());
            let is_new = Term::NotIn(set.clone(), key.clone());
            let skip = vec![is_new, too_often.clone(), Term::Verdict(Verdict::Return)];
            for (why, terms) in [
                ("too many pairs", skip),
                ("note", vec![Term::Note(set, key, SECONDS)]),
            ] {
                let terms = [class.clone(), terms].concat();
                rules.push(NftRule { why, terms });
            }
        }
        rules
    }
}

/// The chains that decide a packet's fate.
pub(super) fn ending_chains() -> BTreeMap<String, Vec<NftRule>> {
    let chain = |(end, family): (Ending, Family)| (end.chain(family), end.rules(family));
    ends().map(chain).collect()
}

/// The chains that only note it.
pub(super) fn noting_chains() -> BTreeMap<String, Vec<NftRule>> {
    let mut all = BTreeMap::new();
    for (end, family) in ends() {
        let (name, mut rules) = (format!("note-{}", end.chain(family)), Vec::new());
        if end.direction == Direction::In {
            let outside = format!("{name}-outside");
            all.insert(outside.clone(), end.noting(family, FROM_OUTSIDE));
            rules.push(rule!("published ports" => ingress::is_from_outside(), goto(outside)));
        }
        rules.extend(end.noting(family, 0));
        all.insert(name, rules);
    }
    all
}

fn noted_key(family: Family, kind: u32, has_port: bool) -> Vec<Field> {
    let [from, to] = [Source, Destination].map(|end| Field::Peer(family, end));
    let mut key = vec![Field::Number(kind), from, to, Field::Protocol];
    key.extend(has_port.then_some(Field::ServerPort));
    key
}

fn noted_set(family: Family, has_port: bool) -> Set {
    let stem = if has_port { "noted" } else { "noted-portless" };
    let key = Vec::from_iter(
        noted_key(family, 0, has_port)
            .into_iter()
            .map(Field::key_type),
    );
    Set::timed(Set::name_for(stem, family), &key, Some(MOST_NOTED))
}

pub fn noted_sets() -> impl Iterator<Item = Set> {
    let both = |family| [true, false].map(|has_port| noted_set(family, has_port));
    Family::ALL.into_iter().flat_map(both)
}

pub(super) fn quota_set(family: Family) -> Set {
    let key = [Type::Number, Type::Address(family)];
    Set::timed(Set::name_for("noting", family), &key, None)
}

impl Noted {
    /// Reads an element of one of the [`noted_sets`].
    pub fn read(element: &Counted) -> Option<Self> {
        use Value::{Address, Number, Port, Protocol};
        let [
            Number(kind),
            Address(from),
            Address(to),
            Protocol(protocol),
            ref port @ ..,
        ] = element.key[..]
        else {
            return None;
        };
        Some(Self {
            direction: if kind & OUT == 0 {
                Direction::In
            } else {
                Direction::Out
            },
            is_watched: kind & WATCHED != 0,
            is_from_outside: kind & FROM_OUTSIDE != 0,
            from,
            to,
            protocol,
            port: if let [Port(port)] = port { *port } else { 0 },
            packets: element.packets,
            age: NOTED_FOR.saturating_sub(element.left),
        })
    }
}
