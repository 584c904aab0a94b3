//! Runs the expressions of an nf_tables rule on a flow's sample packet.
//!
//! Source: linux/netfilter/nf_tables.h, where each expression has an enum of its attributes;
//! net/netfilter/nft_*.c.

use std::cmp::Ordering;

use super::flow::{Flow, Service};
use super::walk::{DATAGRAM_MATCHES, Met, NO_CHAIN, STATEFUL_MATCHES};
use super::xt_match;
use crate::firewall::Verdict;
use crate::firewall::term::IPS_DST_NAT;
use crate::firewall::uapi::*;
use crate::netlink::attribute::{Attributes, octets};

/// The bytes of the data registers (`NFT_REG32_COUNT`).
const REGISTERS: usize = 64;

/// Bytes, each none if it is not known.
type Bytes = Vec<Option<u8>>;

/// A set's answer to a key.
pub(super) enum Element {
    Unknown,
    Absent,
    /// With the verdict, if the set is a map to verdicts.
    Present(Option<Verdict>),
}

/// Looks up a key, which is the start of these bytes, in the set of that name.
pub(super) type Sets<'a> = &'a mut dyn FnMut(&str, &[Option<u8>]) -> Element;

/// None for `continue`.
pub(super) fn verdict(data: Attributes<'_>) -> Option<Verdict> {
    let code = data.inside(NFTA_DATA_VERDICT)?.be32(NFTA_VERDICT_CODE)?;
    match code.cast_signed() {
        libc::NF_DROP | libc::NFT_JUMP | libc::NFT_GOTO | libc::NFT_RETURN => Verdict::read(data),
        libc::NFT_CONTINUE | libc::NFT_BREAK => None,
        _ => Some(Verdict::Accept),
    }
}

/// None if the rule has no verdict for the packet. In a table of the bridge family the interfaces
/// are ports, which a flow does not name.
pub(super) fn meet(rule: &[u8], flow: &Flow, sees_ports: bool, sets: Sets<'_>) -> Option<Met> {
    let mut registers = Registers(vec![None; REGISTERS]);
    let mut met = Met::unconditional(Verdict::Accept);
    for (_, element) in Attributes(rule).inside(NFTA_RULE_EXPRESSIONS)? {
        let element = Attributes(element);
        let data = element.inside(NFTA_EXPR_DATA).unwrap_or(Attributes(&[]));
        met.is_stateful |= is_stateful(element);
        met.reads_transport_header |= reads_transport_header(element);
        let mut ends = None;
        match element.string(NFTA_EXPR_NAME)? {
            "counter" | "log" => {}
            "meta" => registers.load(data.be32(1), meta(data, flow, sees_ports)),
            "payload" => registers.load(data.be32(1), payload(data, flow)),
            "ct" => registers.load(data.be32(1), connection(data, flow)),
            "fib" => registers.load(data.be32(1), fib(data, flow)),
            "bitwise" => registers.load(data.be32(2), registers.masked(data)),
            "cmp" => met.given(registers.compares(data))?,
            "range" => met.given(registers.is_within(data))?,
            "match" if data.string(1) == Some("comment") => {}
            "match" => met.given(xt_match::holds(data, flow))?,
            "lookup" => {
                let is_inverted = data.be32(5) == Some(1);
                match sets(data.string(1)?, registers.at(data.be32(2))) {
                    Element::Absent => met.given(Some(is_inverted))?,
                    Element::Present(verdict) => {
                        met.given(Some(!is_inverted))?;
                        ends = verdict;
                    }
                    Element::Unknown => {
                        met.given(None)?;
                        // Among all packets, a map of verdicts may drop some.
                        let assumed = if flow.is_any_packet {
                            Verdict::Drop
                        } else {
                            Verdict::Accept
                        };
                        ends = (data.be32(3) == Some(0)).then_some(assumed);
                    }
                }
                registers.load(data.be32(3), None);
            }
            "immediate" if data.be32(1) == Some(0) => ends = verdict(data.inside(2)?),
            "reject" => ends = Some(Verdict::Drop),
            "target" if data.string(1) == Some("REJECT") => ends = Some(Verdict::Drop),
            // A program decides.
            "queue" => ends = Some(Verdict::Accept),
            "target" if data.string(1) == Some("NFQUEUE") => ends = Some(Verdict::Accept),
            _ => {
                registers.0.fill(None);
                met.given(None)?;
            }
        }
        if let Some(verdict) = ends {
            return Some(Met { verdict, ..met });
        }
    }
    let verdict = Verdict::Jump(NO_CHAIN.into());
    (flow.is_any_packet && met.is_stateful).then_some(Met { verdict, ..met })
}

fn reads_transport_header(expression: Attributes<'_>) -> bool {
    let data = expression.inside(NFTA_EXPR_DATA).unwrap_or(Attributes(&[]));
    match expression.string(NFTA_EXPR_NAME) {
        Some("match") => data
            .string(NFTA_MATCH_NAME)
            .is_some_and(|name| DATAGRAM_MATCHES.contains(&name)),
        Some("payload") => data.be32(NFTA_PAYLOAD_BASE) == Some(NFT_PAYLOAD_TRANSPORT_HEADER),
        _ => false,
    }
}

/// Whether an expression reads the packet's connection.
fn is_stateful(expression: Attributes<'_>) -> bool {
    let data = expression.inside(NFTA_EXPR_DATA).unwrap_or(Attributes(&[]));
    match expression.string(NFTA_EXPR_NAME) {
        Some("match") => data
            .string(NFTA_MATCH_NAME)
            .is_some_and(|name| STATEFUL_MATCHES.contains(&name)),
        Some("dynset") => data.inside(NFTA_DYNSET_EXPR).is_some_and(is_stateful),
        name => matches!(name, Some("ct" | "connlimit")),
    }
}

/// Whether the rule has a verdict other than `accept`, for any packet.
pub(super) fn may_stop(rule: &[u8]) -> bool {
    let all = Attributes(rule).inside(NFTA_RULE_EXPRESSIONS).into_iter();
    all.flatten().map(|(_, it)| Attributes(it)).any(|element| {
        let data = element.inside(NFTA_EXPR_DATA).unwrap_or(Attributes(&[]));
        match element.string(NFTA_EXPR_NAME) {
            Some("immediate") => data.inside(2).and_then(verdict) != Some(Verdict::Accept),
            Some("lookup") => data.be32(3) == Some(0),
            Some("target") => matches!(data.string(1), Some("REJECT" | "NFQUEUE")),
            name => matches!(name, Some("reject" | "queue")),
        }
    })
}

struct Registers(Bytes);

impl Registers {
    /// Registers 1 to 4 have 16 bytes; those from 8 on are the same memory in parts of 4.
    fn offset(register: Option<u32>) -> usize {
        match register.map(|register| register as usize) {
            Some(wide @ 1..=4) => (wide - 1) * 16,
            Some(narrow @ 8..=23) => (narrow - 8) * 4,
            _ => REGISTERS,
        }
    }

    fn at(&self, register: Option<u32>) -> &[Option<u8>] {
        &self.0[Self::offset(register)..]
    }

    /// The kernel pads a value with zeros to whole registers. An unknown value has no known length,
    /// but a rule loads its registers in ascending order.
    fn load(&mut self, register: Option<u32>, value: Option<Bytes>) {
        let place = &mut self.0[Self::offset(register)..];
        let Some(mut value) = value else {
            return place.fill(None);
        };
        value.resize(value.len().next_multiple_of(4), Some(0));
        place
            .iter_mut()
            .zip(value)
            .for_each(|(to, byte)| *to = byte);
    }

    fn masked(&self, data: Attributes<'_>) -> Option<Bytes> {
        // Operations other than 0 shift, or combine two registers.
        let mask = value(data, 4).filter(|_| data.be32(6).unwrap_or(0) == 0)?;
        let all = self.at(data.be32(1)).iter().zip(mask).zip(value(data, 5)?);
        let one =
            |byte: Option<u8>, mask: u8| byte.or((mask == 0).then_some(0)).map(|it| it & mask);
        Some(
            all.map(|((byte, mask), xor)| Some(one(*byte, *mask)? ^ xor))
                .collect(),
        )
    }

    fn order(&self, register: Option<u32>, other: &[u8]) -> Option<Ordering> {
        for (byte, other) in self.at(register).get(..other.len())?.iter().zip(other) {
            match (*byte)?.cmp(other) {
                Ordering::Equal => {}
                order => return Some(order),
            }
        }
        Some(Ordering::Equal)
    }

    fn compares(&self, data: Attributes<'_>) -> Option<bool> {
        let order = self.order(data.be32(1), value(data, 3)?)?;
        Some(match data.be32(2)?.cast_signed() {
            libc::NFT_CMP_EQ => order.is_eq(),
            libc::NFT_CMP_NEQ => order.is_ne(),
            libc::NFT_CMP_LT => order.is_lt(),
            libc::NFT_CMP_LTE => order.is_le(),
            libc::NFT_CMP_GT => order.is_gt(),
            _ => order.is_ge(),
        })
    }

    fn is_within(&self, data: Attributes<'_>) -> Option<bool> {
        let order = |bound| self.order(data.be32(1), value(data, bound)?);
        let is_within = order(3)?.is_ge() && order(4)?.is_le();
        Some(is_within == (data.be32(2)?.cast_signed() == libc::NFT_RANGE_EQ))
    }
}

fn value(data: Attributes<'_>, kind: u16) -> Option<&[u8]> {
    data.inside(kind)?.find(NFTA_DATA_VALUE)
}

fn known(bytes: &[u8]) -> Bytes {
    bytes.iter().copied().map(Some).collect()
}

fn ether_type(flow: &Flow) -> [u8; 2] {
    if flow.source.is_ipv4() {
        [0x08, 0x00]
    } else {
        [0x86, 0xdd]
    }
}

fn meta(data: Attributes<'_>, flow: &Flow, sees_ports: bool) -> Option<Bytes> {
    const NFT_META_BRI_IIFNAME: i32 = 17;
    const NFT_META_BRI_OIFNAME: i32 = 18;
    let name = |name: &str| {
        let mut bytes = known(name.as_bytes());
        bytes.resize(libc::IFNAMSIZ, Some(0));
        bytes
    };
    // No rule can have the index of a bridge that is yet to be made.
    let index = |name: &str| {
        known(
            &nix::net::if_::if_nametoindex(name)
                .unwrap_or(0)
                .to_ne_bytes(),
        )
    };
    Some(match data.be32(2)?.cast_signed() {
        libc::NFT_META_PROTOCOL => known(&ether_type(flow)),
        libc::NFT_META_L4PROTO | libc::NFT_META_PKTTYPE if flow.is_any_packet => return None,
        libc::NFT_META_L4PROTO => known(&[flow.protocol().0]),
        NFT_META_BRI_IIFNAME | NFT_META_BRI_OIFNAME => name(&flow.input),
        _ if sees_ports => return None,
        libc::NFT_META_NFPROTO => known(&[flow.family().nfproto()]),
        libc::NFT_META_IIFNAME => name(&flow.input),
        libc::NFT_META_OIFNAME => name(&flow.output),
        libc::NFT_META_IIF => index(&flow.input),
        libc::NFT_META_OIF => index(&flow.output),
        libc::NFT_META_PKTTYPE => known(&[match flow.destination_kind().0 {
            libc::RTN_BROADCAST => libc::PACKET_BROADCAST,
            libc::RTN_MULTICAST => libc::PACKET_MULTICAST,
            _ => libc::PACKET_HOST,
        }]),
        _ => return None,
    })
}

fn payload(data: Attributes<'_>, flow: &Flow) -> Option<Bytes> {
    let mut header: Bytes = vec![None; 40];
    let mut put =
        |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(&known(bytes));
    match (data.be32(2)?.cast_signed(), flow.port()) {
        (libc::NFT_PAYLOAD_LL_HEADER, _) => put(12, &ether_type(flow)),
        _ if flow.is_any_packet => return None,
        (libc::NFT_PAYLOAD_NETWORK_HEADER, _) => {
            // RFC 791 section 3.1, RFC 8200 section 3.
            let (protocol, source) = if flow.source.is_ipv4() {
                (9, 12)
            } else {
                (6, 8)
            };
            put(protocol, &[flow.protocol().0]);
            let destination = octets(flow.destination);
            put(source + destination.len(), &destination);
            if !flow.has_any_source {
                put(source, &octets(flow.source));
            }
        }
        (libc::NFT_PAYLOAD_TRANSPORT_HEADER, Some(port)) => {
            put(
                0,
                &[flow.source_port().to_be_bytes(), port.to_be_bytes()].concat(),
            );
        }
        (libc::NFT_PAYLOAD_TRANSPORT_HEADER, _)
            if matches!(flow.service, Service::Ping | Service::Pong) =>
        {
            put(0, &[flow.echo(), 0]);
        }
        _ => return None,
    }
    let rest = header.get(data.be32(3)? as usize..)?;
    Some(rest.get(..data.be32(4)? as usize)?.to_vec())
}

fn connection(data: Attributes<'_>, flow: &Flow) -> Option<Bytes> {
    match data.be32(2)?.cast_signed() {
        libc::NFT_CT_STATE => Some(known(&u32::from(flow.state().0).to_ne_bytes())),
        libc::NFT_CT_STATUS if flow.is_translated => Some(known(&IPS_DST_NAT.to_ne_bytes())),
        libc::NFT_CT_DIRECTION | libc::NFT_CT_STATUS if flow.service != Service::Pong => {
            Some(known(&[0; 4]))
        }
        _ => None,
    }
}

fn fib(data: Attributes<'_>, flow: &Flow) -> Option<Bytes> {
    const RESULT_ADDRTYPE: u32 = 3;
    const OF_DESTINATION: u32 = 2;
    let is_kind = data.be32(2)? == RESULT_ADDRTYPE && data.be32(3)? & OF_DESTINATION != 0;
    (is_kind && !flow.is_any_packet)
        .then(|| known(&u32::from(flow.destination_kind().0).to_ne_bytes()))
}
