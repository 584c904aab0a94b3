//! Judges the packets of two containers on different hosts that both send first, between the same ports.
//!
//! Each router tracks its own container as the client, and takes the other's packets for answers, so neither list
//! would apply. Therefore a router judges such a connection the other way round too. If its container's list does not
//! admit the far end, the container's packets cannot be answers, and get a TTL that says so. A router that takes such
//! a packet for an answer drops it, unless the receiver's list admits the sender.

use ipnetwork::IpNetwork;

use super::{Direction, chain_name, goto, icmp, list_map};
use crate::rules::{link, rule};
use netpipe_plan::router::names;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{Connection, Family, Field, Mark, NftRule, Term, Transport};

const CROSSING: &str = "crossing";
const UNADMITTED: &str = "unadmitted";
pub(super) const CHAINS: usize = 2;

/// The mark of a packet while a list judges it the other way round.
const REVERSED: u32 = 1;

/// The TTL of a packet that is no answer. Any other has lost at least one by then.
const NO_ANSWER: u8 = 255;

/// The tunnel would choose the host's route by the mark.
pub(super) fn unmark() -> Term {
    Term::Mark(Mark::Set(0))
}

pub(super) fn is_reversed() -> Term {
    Term::Mark(Mark::Is(REVERSED))
}

/// The end of a list's reversed rules.
pub(super) fn ending() -> NftRule {
    rule!("both send first" => is_reversed(), unmark(), goto(UNADMITTED.into()))
}

/// The rules that find those packets. TCP and ICMP show by themselves which packet is an answer.
pub(super) fn sorting() -> Vec<NftRule> {
    let overlay = |end| link(end, names::overlay().as_str());
    let sent = |end| Term::Connection(Connection::SentBy(end));
    let evident = [Transport::Tcp as u8, icmp(Family::V4), icmp(Family::V6)];
    let mut leaving = rule!("both may send first" => overlay(Destination), sent(Source));
    leaving.terms.extend(evident.map(Term::NotProtocol));
    leaving.terms.push(goto(CROSSING.into()));
    let arriving = Family::ALL.map(|family| {
        let hops = Term::Hops(family, NO_ANSWER - 1, NO_ANSWER - 1);
        rule!("both have sent first" => overlay(Source), sent(Destination), hops, goto(CROSSING.into()))
    });
    [leaving].into_iter().chain(arriving).collect()
}

/// `defaults` are the subnets with a list `in`.
pub(super) fn chains(
    defaults: impl Iterator<Item = IpNetwork>,
) -> [(String, Vec<NftRule>); CHAINS] {
    let mut lists = vec![rule!("the other way round" => Term::Mark(Mark::Set(REVERSED)))];
    lists.extend(Family::ALL.map(|family| {
        let own = vec![Field::Peer(family, Source)];
        rule!("a container's list" => Term::VerdictMap(list_map(Direction::In, family).name, own))
    }));
    lists.extend(defaults.map(|subnet| {
        let within = Term::Connection(Connection::Within(Source, subnet));
        rule!("a network's list" => within, goto(chain_name(Direction::In, subnet)))
    }));
    lists.push(rule!("no list" => unmark(), Term::Accept));
    let answer = Term::Connection(Connection::SentBy(Destination));
    let mut unadmitted = vec![rule!("it is no answer" => answer, Term::Drop)];
    // A packet of traceroute still ends at the next router.
    unadmitted.extend(Family::ALL.map(|family| {
        rule!("tell the other host" => Term::Hops(family, 2, u8::MAX), Term::SetHops(family, NO_ANSWER))
    }));
    unadmitted.push(rule!("the server's host decides" => Term::Accept));
    [(CROSSING.into(), lists), (UNADMITTED.into(), unadmitted)]
}
