//! The chains at the end of a list, which note a packet and then stop it or let it pass.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::{AccessDirection, goto_verdict, match_initial_syn};
use crate::nft::rule;
use crate::ports::ingress;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ExpiringSetElement, IpFamily, L4Protocol, NftDataType, NftExpr, NftRule, NftSet, NftValue,
    NftVerdict, SetKeyField,
};

/// How long a pair is kept after its last packet.
pub const DENY_LOG_TIMEOUT: Duration = Duration::from_secs(DENY_LOG_TIMEOUT_SECS as u64);
const DENY_LOG_TIMEOUT_SECS: u32 = 24 * 60 * 60;

/// The most pairs with ports that a router keeps for each family, and the most without.
pub const MAX_DENY_LOG_ENTRIES: u32 = 16_384;

/// The new pairs that one list may note at once. After those, it notes one a minute.
pub const DENY_LOG_BURST: u32 = 512;

const IPPROTO_TCP: u8 = L4Protocol::Tcp as u8;
const IPPROTO_UDP: u8 = L4Protocol::Udp as u8;

/// Packets between two addresses that no entry has allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeniedFlowLogEntry {
    pub direction: AccessDirection,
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
pub struct DeniedPacketTotals {
    pub inbound: u64,
    pub outbound: u64,
    /// Those that passed because of `watch`, in both directions.
    pub watched: u64,
}

impl DeniedPacketTotals {
    /// Sums the counters of the first rules in the chains that end lists.
    pub fn from_chain_counters<E>(
        mut packets: impl FnMut(&str) -> Result<u64, E>,
    ) -> Result<Self, E> {
        let mut all = Self::default();
        for (end, family) in all_unmatched_packet_actions() {
            let total = match end.direction {
                _ if end.is_watched => &mut all.watched,
                AccessDirection::In => &mut all.inbound,
                AccessDirection::Out => &mut all.outbound,
            };
            *total += packets(&end.chain_name(family))?;
        }
        Ok(all)
    }
}

/// The fate of a packet that no entry allows.
#[derive(Clone, Copy)]
pub(super) struct UnmatchedPacketAction {
    pub direction: AccessDirection,
    pub is_watched: bool,
}

fn all_unmatched_packet_actions() -> impl Iterator<Item = (UnmatchedPacketAction, IpFamily)> {
    let both = |direction| {
        [false, true].map(|is_watched| UnmatchedPacketAction {
            direction,
            is_watched,
        })
    };
    let all = AccessDirection::BOTH.into_iter().flat_map(both);
    all.flat_map(|end| IpFamily::ALL.map(|family| (end, family)))
}

/// The bits of a key's first part.
const OUTBOUND_FLAG: u32 = 1;
const WATCH_MODE_FLAG: u32 = 2;
const VIA_PUBLISHED_PORT_FLAG: u32 = 4;

impl UnmatchedPacketAction {
    pub(super) fn chain_name(self, family: IpFamily) -> String {
        let verb = if self.is_watched { "watch" } else { "deny" };
        NftSet::name_with_family_suffix(&format!("{verb}-{}", self.direction.as_str()), family)
    }

    fn build_verdict_rules(self, family: IpFamily) -> Vec<NftRule> {
        let note = NftVerdict::Jump(format!("note-{}", self.chain_name(family)));
        let mut rules = vec![rule!("no entry" => NftExpr::Count, NftExpr::Verdict(note))];
        let reset = rule!("ends the connection" => NftExpr::Protocol(IPPROTO_TCP), NftExpr::Reset);
        let drop = || NftExpr::Verdict(NftVerdict::Drop);
        match self.direction {
            _ if self.is_watched => {
                return [rules, vec![rule!("watch" => NftExpr::Accept)]].concat();
            }
            AccessDirection::In => {
                // The client's name may be on its way from another host, and then the next SYN passes.
                let [is_tcp, is_syn] = match_initial_syn();
                rules.extend([rule!("new connections" => is_tcp, is_syn, drop()), reset]);
            }
            AccessDirection::Out => {
                rules.extend([reset, rule!("tells the client" => NftExpr::Prohibit)]);
            }
        }
        rules.push(rule!("denied" => drop()));
        rules
    }

    /// The rules that note a pair, unless it is new and its list has noted too many.
    fn build_logging_rules(self, family: IpFamily, from_outside: u32) -> Vec<NftRule> {
        let kind = from_outside
            | if self.direction == AccessDirection::Out {
                OUTBOUND_FLAG
            } else {
                0
            }
            | if self.is_watched { WATCH_MODE_FLAG } else { 0 };
        let too_often = NftExpr::TooOften {
            per_minute: 1,
            set: log_rate_limit_set(family).name,
            key: vec![
                SetKeyField::Number(kind),
                SetKeyField::Peer(family, self.direction.filtered_connection_end()),
            ],
            seconds: DENY_LOG_TIMEOUT_SECS,
            burst: DENY_LOG_BURST,
        };
        let mut rules = Vec::new();
        for protocol in [Some(IPPROTO_TCP), Some(IPPROTO_UDP), None] {
            let others = || {
                vec![
                    NftExpr::NotProtocol(IPPROTO_TCP),
                    NftExpr::NotProtocol(IPPROTO_UDP),
                ]
            };
            let class = protocol.map_or_else(others, |it| vec![NftExpr::Protocol(it)]);
            let set = deny_log_set(family, protocol.is_some()).name;
            let key = deny_log_key_fields(family, kind, protocol.is_some());
            let is_new = NftExpr::NotIn(set.clone(), key.clone());
            let skip = vec![
                is_new,
                too_often.clone(),
                NftExpr::Verdict(NftVerdict::Return),
            ];
            for (why, terms) in [
                ("too many pairs", skip),
                ("note", vec![NftExpr::Note(set, key, DENY_LOG_TIMEOUT_SECS)]),
            ] {
                let terms = [class.clone(), terms].concat();
                rules.push(NftRule { why, terms });
            }
        }
        rules
    }
}

/// The chains that decide a packet's fate.
pub(super) fn build_unmatched_packet_chains() -> BTreeMap<String, Vec<NftRule>> {
    let chain = |(end, family): (UnmatchedPacketAction, IpFamily)| {
        (end.chain_name(family), end.build_verdict_rules(family))
    };
    all_unmatched_packet_actions().map(chain).collect()
}

/// The chains that only note it.
pub(super) fn build_log_only_chains() -> BTreeMap<String, Vec<NftRule>> {
    let mut all = BTreeMap::new();
    for (end, family) in all_unmatched_packet_actions() {
        let name = format!("note-{}", end.chain_name(family));
        let mut rules = Vec::new();
        if end.direction == AccessDirection::In {
            let outside = format!("{name}-outside");
            all.insert(
                outside.clone(),
                end.build_logging_rules(family, VIA_PUBLISHED_PORT_FLAG),
            );
            rules.push(rule!("published ports" => ingress::match_published_port_connmark(), goto_verdict(outside)));
        }
        rules.extend(end.build_logging_rules(family, 0));
        all.insert(name, rules);
    }
    all
}

fn deny_log_key_fields(family: IpFamily, kind: u32, has_port: bool) -> Vec<SetKeyField> {
    let [from, to] = [Source, Destination].map(|end| SetKeyField::Peer(family, end));
    let mut key = vec![SetKeyField::Number(kind), from, to, SetKeyField::Protocol];
    key.extend(has_port.then_some(SetKeyField::ServerPort));
    key
}

fn deny_log_set(family: IpFamily, has_port: bool) -> NftSet {
    let stem = if has_port { "noted" } else { "noted-portless" };
    let key = Vec::from_iter(
        deny_log_key_fields(family, 0, has_port)
            .into_iter()
            .map(SetKeyField::key_type),
    );
    NftSet::new_with_timeouts(
        NftSet::name_with_family_suffix(stem, family),
        &key,
        Some(MAX_DENY_LOG_ENTRIES),
    )
}

pub fn deny_log_sets() -> impl Iterator<Item = NftSet> {
    let both = |family| [true, false].map(|has_port| deny_log_set(family, has_port));
    IpFamily::ALL.into_iter().flat_map(both)
}

pub(super) fn log_rate_limit_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Number, NftDataType::Address(family)];
    NftSet::new_with_timeouts(
        NftSet::name_with_family_suffix("noting", family),
        &key,
        None,
    )
}

impl DeniedFlowLogEntry {
    /// Reads an element of one of the [`deny_log_sets`].
    pub fn from_set_element(element: &ExpiringSetElement) -> Option<Self> {
        use NftValue::{Address, Number, Port, Protocol};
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
            direction: if kind & OUTBOUND_FLAG == 0 {
                AccessDirection::In
            } else {
                AccessDirection::Out
            },
            is_watched: kind & WATCH_MODE_FLAG != 0,
            is_from_outside: kind & VIA_PUBLISHED_PORT_FLAG != 0,
            from,
            to,
            protocol,
            port: if let [Port(port)] = port { *port } else { 0 },
            packets: element.packets,
            age: DENY_LOG_TIMEOUT.saturating_sub(element.left),
        })
    }
}
