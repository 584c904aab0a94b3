//! Builds the chains that handle a packet which no entry of an access list allows, and parses the
//! *deny log*: nftables sets to which those chains add an element for each flow.
//!
//! New flows are logged at a limited rate for each container, so that a port scan of one does not
//! crowd out the others. Names in the kernel say "note" for logging, and "pair" for a flow.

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

/// How long a deny log entry is kept after its last packet.
pub const DENY_LOG_TIMEOUT: Duration = Duration::from_secs(DENY_LOG_TIMEOUT_SECS as u64);
const DENY_LOG_TIMEOUT_SECS: u32 = 24 * 60 * 60;

/// The capacity of each deny log set. A router has two sets per IP family: for flows with a port,
/// and for flows without.
pub const MAX_DENY_LOG_ENTRIES: u32 = 16_384;

/// How many new flows may be logged in a burst for one container and direction. After the burst,
/// one new flow a minute is logged.
pub const DENY_LOG_BURST: u32 = 512;

const IPPROTO_TCP: u8 = L4Protocol::Tcp as u8;
const IPPROTO_UDP: u8 = L4Protocol::Udp as u8;

// The bits in the first field of a deny log key.
const OUTBOUND_FLAG: u32 = 1;
const WATCH_MODE_FLAG: u32 = 2;
const VIA_PUBLISHED_PORT_FLAG: u32 = 4;

pub(super) fn build_unmatched_packet_chains() -> BTreeMap<String, Vec<NftRule>> {
    all_unmatched_packet_actions()
        .map(|(action, family)| (action.chain_name(family), action.build_verdict_rules(family)))
        .collect()
}

pub(super) fn build_deny_logging_chains() -> BTreeMap<String, Vec<NftRule>> {
    let mut chains = BTreeMap::new();
    for (action, family) in all_unmatched_packet_actions() {
        let name = format!("note-{}", action.chain_name(family));
        let mut rules = Vec::new();
        // Clients at a published port are logged with another flag, and so get a logging rate of
        // their own. Only inbound lists see such clients.
        if action.direction == AccessDirection::In {
            let outside_chain = format!("{name}-outside");
            chains.insert(
                outside_chain.clone(),
                action.build_logging_rules(family, ClientPath::PublishedPort),
            );
            rules.push(rule!("published ports" => ingress::match_published_port_connmark(), goto_verdict(outside_chain)));
        }
        rules.extend(action.build_logging_rules(family, ClientPath::Direct));
        chains.insert(name, rules);
    }
    chains
}

/// A deny log entry: packets between two addresses that no access list entry allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeniedFlowLogEntry {
    pub direction: AccessDirection,
    /// Whether the packets were let through because the list is in `watch` mode.
    pub is_watched: bool,
    /// Whether the client connected through a published port, on any host.
    pub is_from_outside: bool,
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: u8,
    /// The port on which the server listens; 0 unless the protocol is TCP or UDP.
    pub port: u16,
    /// The number of packets, counting both directions.
    pub packets: u64,
    pub age: Duration,
}

impl DeniedFlowLogEntry {
    /// Parses an element of one of the [`deny_log_sets`]. Returns `None` if its key has another
    /// layout.
    pub fn from_set_element(element: &ExpiringSetElement) -> Option<Self> {
        use NftValue::{Address, Number, Port, Protocol};
        // The key is that of `deny_log_key_fields`.
        let [Number(flags), Address(from), Address(to), Protocol(protocol), ref optional_port @ ..] =
            element.key[..]
        else {
            return None;
        };

        Some(Self {
            direction: if flags & OUTBOUND_FLAG == 0 {
                AccessDirection::In
            } else {
                AccessDirection::Out
            },
            is_watched: flags & WATCH_MODE_FLAG != 0,
            is_from_outside: flags & VIA_PUBLISHED_PORT_FLAG != 0,
            from,
            to,
            protocol,
            port: if let [Port(port)] = optional_port { *port } else { 0 },
            packets: element.packets,
            // Each packet resets the element's timeout, so the time that has run off is the time
            // since the last packet.
            age: DENY_LOG_TIMEOUT.saturating_sub(element.expires_in),
        })
    }
}

/// Counts of the packets that matched no entry of a router's access lists, since the router's table
/// was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeniedPacketTotals {
    pub inbound: u64,
    pub outbound: u64,
    /// The packets, inbound and outbound, that were let through because the list is in `watch`
    /// mode.
    pub watched: u64,
}

impl DeniedPacketTotals {
    /// Sums the packet counters of the chains that handle unmatched packets. `read_counter` returns
    /// the counter of a chain's first rule.
    pub fn from_chain_counters<E>(
        mut read_counter: impl FnMut(&str) -> Result<u64, E>,
    ) -> Result<Self, E> {
        let mut totals = Self::default();
        for (action, family) in all_unmatched_packet_actions() {
            let total = if action.is_watched {
                &mut totals.watched
            } else if action.direction == AccessDirection::In {
                &mut totals.inbound
            } else {
                &mut totals.outbound
            };
            *total += read_counter(&action.chain_name(family))?;
        }
        Ok(totals)
    }
}

/// What happens to a packet that matches no access list entry: it is denied or, in watch mode, only
/// logged.
#[derive(Clone, Copy)]
pub(super) struct UnmatchedPacketAction {
    pub direction: AccessDirection,
    pub is_watched: bool,
}

/// Returns each combination of direction, watch mode and IP family. Each has a chain of its own.
fn all_unmatched_packet_actions() -> impl Iterator<Item = (UnmatchedPacketAction, IpFamily)> {
    let mut actions = Vec::new();
    for direction in AccessDirection::BOTH {
        for is_watched in [false, true] {
            let action = UnmatchedPacketAction { direction, is_watched };
            actions.extend(IpFamily::ALL.map(|family| (action, family)));
        }
    }
    actions.into_iter()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientPath {
    Direct,
    PublishedPort,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FlowKind {
    WithPort,
    Portless,
}

impl UnmatchedPacketAction {
    pub(super) fn chain_name(self, family: IpFamily) -> String {
        let verb = if self.is_watched { "watch" } else { "deny" };
        NftSet::name_with_family_suffix(&format!("{verb}-{}", self.direction.as_str()), family)
    }

    fn build_verdict_rules(self, family: IpFamily) -> Vec<NftRule> {
        let jump_to_log = NftVerdict::Jump(format!("note-{}", self.chain_name(family)));
        let mut rules = vec![rule!("no entry" => NftExpr::Count, NftExpr::Verdict(jump_to_log))];
        let reset = rule!("ends the connection" => NftExpr::Protocol(IPPROTO_TCP), NftExpr::Reset);
        // This is a bare drop. `NftExpr::Drop` would add a counter, but the first rule has counted
        // the packet already.
        let drop_verdict = || NftExpr::Verdict(NftVerdict::Drop);

        if self.is_watched {
            rules.push(rule!("watch" => NftExpr::Accept));
            return rules;
        }

        match self.direction {
            AccessDirection::In => {
                // Drop a SYN without a reset: a list may allow the client by name, and this router
                // may not have learned the name from the client's host yet. The retransmitted SYN
                // then passes. Any other TCP segment gets the reset.
                let [is_tcp, is_syn] = match_initial_syn();
                rules.extend([rule!("new connections" => is_tcp, is_syn, drop_verdict()), reset]);
            }
            AccessDirection::Out => {
                // The client is the container itself, so let it fail at once: with a reset for TCP,
                // and an ICMP error otherwise.
                rules.extend([reset, rule!("tells the client" => NftExpr::Prohibit)]);
            }
        }
        rules.push(rule!("denied" => drop_verdict()));
        rules
    }

    fn deny_log_key_flag_bits(self, path: ClientPath) -> u32 {
        let mut flags = 0;
        if self.direction == AccessDirection::Out {
            flags |= OUTBOUND_FLAG;
        }
        if self.is_watched {
            flags |= WATCH_MODE_FLAG;
        }
        if path == ClientPath::PublishedPort {
            flags |= VIA_PUBLISHED_PORT_FLAG;
        }
        flags
    }

    fn build_logging_rules(self, family: IpFamily, path: ClientPath) -> Vec<NftRule> {
        let flags = self.deny_log_key_flag_bits(path);
        let tcp = [NftExpr::Protocol(IPPROTO_TCP)];
        let udp = [NftExpr::Protocol(IPPROTO_UDP)];
        let neither_tcp_nor_udp = [IPPROTO_TCP, IPPROTO_UDP].map(NftExpr::NotProtocol);

        let mut rules = Vec::new();
        rules.extend(self.build_protocol_logging_rules(family, flags, &tcp, FlowKind::WithPort));
        rules.extend(self.build_protocol_logging_rules(family, flags, &udp, FlowKind::WithPort));
        rules.extend(self.build_protocol_logging_rules(
            family,
            flags,
            &neither_tcp_nor_udp,
            FlowKind::Portless,
        ));
        rules
    }

    /// Builds the rules that log a flow that matches `protocol_match`, unless the flow is new and
    /// its list has exceeded the logging rate.
    fn build_protocol_logging_rules(
        self,
        family: IpFamily,
        flags: u32,
        protocol_match: &[NftExpr],
        kind: FlowKind,
    ) -> [NftRule; 2] {
        let set = deny_log_set(family, kind).name;
        let key = deny_log_key_fields(family, flags, kind);
        let is_new = NftExpr::NotIn(set.clone(), key.clone());
        let over_rate = self.match_over_logging_rate(family, flags);
        let skip = NftExpr::Verdict(NftVerdict::Return);
        let add_to_log = NftExpr::TrackAndCount(set, key, DENY_LOG_TIMEOUT_SECS);

        let protocol_rule = |description, terms: &[NftExpr]| NftRule {
            description,
            terms: [protocol_match, terms].concat(),
        };
        // The first rule leaves the chain for a new flow that exceeds the rate. A flow that is in
        // the log already skips the rate test, so its packets are still counted.
        [
            protocol_rule("too many pairs", &[is_new, over_rate, skip]),
            protocol_rule("note", &[add_to_log]),
        ]
    }

    /// Matches if the list of the connection's container has logged too many new flows.
    fn match_over_logging_rate(self, family: IpFamily, flags: u32) -> NftExpr {
        NftExpr::OverKeyRateLimit {
            per_minute: 1,
            set: log_rate_limit_set(family).name,
            key: vec![
                SetKeyField::Number(flags),
                SetKeyField::Peer(family, self.direction.connection_side_protected_by_list()),
            ],
            seconds: DENY_LOG_TIMEOUT_SECS,
            burst: DENY_LOG_BURST,
        }
    }
}

fn deny_log_key_fields(family: IpFamily, flags: u32, kind: FlowKind) -> Vec<SetKeyField> {
    let [from, to] = [Source, Destination].map(|side| SetKeyField::Peer(family, side));
    let mut key = vec![SetKeyField::Number(flags), from, to, SetKeyField::Protocol];
    if kind == FlowKind::WithPort {
        key.push(SetKeyField::ServerPort);
    }
    key
}

fn deny_log_set(family: IpFamily, kind: FlowKind) -> NftSet {
    let stem = match kind {
        FlowKind::WithPort => "noted",
        FlowKind::Portless => "noted-portless",
    };
    // Only the fields' types matter here.
    let any_flags = 0;
    let fields = deny_log_key_fields(family, any_flags, kind);
    let key = Vec::from_iter(fields.into_iter().map(SetKeyField::key_type));
    NftSet::new_with_timeouts(
        NftSet::name_with_family_suffix(stem, family),
        &key,
        Some(MAX_DENY_LOG_ENTRIES),
    )
}

pub fn deny_log_sets() -> impl Iterator<Item = NftSet> {
    let kinds = [FlowKind::WithPort, FlowKind::Portless];
    let sets_of_family = move |family| kinds.map(|kind| deny_log_set(family, kind));
    IpFamily::ALL.into_iter().flat_map(sets_of_family)
}

/// Returns the set in which the kernel tracks how quickly each container's list logs new flows.
pub(super) fn log_rate_limit_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Number, NftDataType::Address(family)];
    NftSet::new_with_timeouts(NftSet::name_with_family_suffix("noting", family), &key, None)
}
