//! Builds the nftables table that confines the tunnels of `netpipe tunnel` to their peers.
//!
//! A VXLAN link takes packets from any sender, so `input` drops those of strangers. The other kinds,
//! and Open vSwitch, compare the sender themselves. `output` drops the packets that would leave through
//! another interface than a recorded one. It matches names, so it outlasts a VPN's restart.
//! `postrouting` drops the packets of containers to which any program's NAT has given the host's address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::port_security::IPV6_EXTENSION_HEADERS;
use netpipe_registry::tunnel::{PeerPath, TunnelRecord};
use netpipe_spec::TunnelKind;
use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};
use netpipe_sys::firewall::NftExpr::{self, Accept, Bits, Drop, IsFamily, Port, Protocol};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, NfHook, NftChain, NftRule, NftSet, NftTable, NftValue, SetElement, SetKeyField,
};

/// The set of each tunnel's peers.
const PEERS_SET: &str = "peers";
/// The set of each tunnel's peers, each with its interface.
const PATHS_SET: &str = "paths";
/// The set of the peers that a tunnel may reach through any interface.
const UNBOUND_SET: &str = "unbound";

const FILTER_PRIORITY: i32 = 0;
/// The kernel runs all source NAT chains at priority 100 (`nf_nat_ipv4_ops` in nf_nat_proto.c).
const AFTER_SNAT_PRIORITY: i32 = 101;

const FORGED_CHAIN: &str = "forged";

/// The offset of the VNI in a UDP packet (RFC 7348 section 5, RFC 8926 section 3.1).
const VNI_OFFSET: u32 = 12;
const VNI_BYTES: usize = 3;

const IPPROTO_GRE: u8 = 47;
/// The bit in a GRE header's first byte that announces a key, and that key's offset (RFC 2890 section 2).
const GRE_KEY_FLAG: u8 = 0x20;
const GRE_KEY_OFFSET: u32 = 4;

/// What tells a tunnel's packets from others. Tunnels to different peers may share it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PacketSelector {
    family: IpFamily,
    /// `None` for GRE.
    port: Option<u16>,
    id: Option<u32>,
}

impl PacketSelector {
    fn of(record: &TunnelRecord) -> Self {
        let encap = &record.encap;
        Self {
            family: IpFamily::from_is_ipv6(encap.is_over_ipv6()),
            port: encap.port.or(encap.kind.default_udp_port()),
            id: encap.id,
        }
    }

    fn build_rule(self, description: &'static str, further_terms: Vec<NftExpr>) -> NftRule {
        let id = self.id.unwrap_or_default().to_be_bytes();
        let mut terms = match (self.port, self.id) {
            (Some(port), _) => vec![
                Port(Udp, Destination, port),
                Bits(VNI_OFFSET, vec![0xff; VNI_BYTES], id[1..].into()),
            ],
            (None, Some(_)) => {
                vec![Protocol(IPPROTO_GRE), Bits(GRE_KEY_OFFSET, vec![0xff; id.len()], id.into())]
            }
            // In the other order, nft 1.0.6 aborts when it lists the rule.
            (None, None) => vec![Bits(0, vec![GRE_KEY_FLAG], vec![0]), Protocol(IPPROTO_GRE)],
        };
        terms.push(IsFamily(self.family));
        terms.extend(further_terms);
        NftRule { description, terms }
    }

    fn format_set_name(self, stem: &str) -> String {
        NftSet::name_with_family_suffix(stem, self.family)
    }
}

/// The peers of the tunnels that have one selector.
#[derive(Default)]
struct AllowedPeers<'a> {
    /// Whether one kernel VXLAN link has all packets of the selector, whatever their peer.
    is_vxlan_link: bool,
    /// Whether a tunnel may not use every interface for one of its peers.
    has_bound_peer: bool,
    unbound_peers: BTreeSet<IpAddr>,
    /// The source addresses of the tunnels to `unbound_peers`. `None` stands for any address.
    unbound_sources: BTreeSet<Option<IpAddr>>,
    peers: BTreeSet<IpAddr>,
    paths: BTreeSet<(IpAddr, &'a str)>,
}

/// Builds the table for these records, which during a change include the replaced ones. Returns `None`
/// if no tunnel needs it. A peer without a path gets no packets.
pub fn build_tunnel_table(
    name: &'static str,
    owner: String,
    records: &[TunnelRecord],
) -> Option<NftTable> {
    let allowed_by_selector = collect_allowed_peers(records);
    if allowed_by_selector.is_empty() {
        return None;
    }

    let mut table = NftTable::new(name, owner, Vec::new());
    let mut sets = BTreeSet::new();
    let mut input = Vec::new();
    let mut output = Vec::new();
    let mut after_nat = Vec::new();
    for (number, (selector, allowed)) in (1..).zip(&allowed_by_selector) {
        let peers_set = selector.format_set_name(PEERS_SET);
        let paths_set = selector.format_set_name(PATHS_SET);
        let peer_key = |side: PacketSide| {
            vec![SetKeyField::Number(number), SetKeyField::Address(selector.family, side)]
        };
        let path_key = [peer_key(Destination), vec![SetKeyField::Link(Destination)]].concat();
        sets.insert(build_empty_nft_set(&peers_set, &peer_key(Source)));
        sets.insert(build_empty_nft_set(&paths_set, &path_key));

        for peer in &allowed.peers {
            let key = [NftValue::Number(number), NftValue::Address(*peer)];
            table.elements.insert(SetElement::new(&peers_set, &key, &[]));
        }
        for (peer, link) in &allowed.paths {
            let link = NftValue::Link((*link).into());
            let key = [NftValue::Number(number), NftValue::Address(*peer), link];
            table.elements.insert(SetElement::new(&paths_set, &key, &[]));
        }

        // A VXLAN link takes packets at all of its host's addresses.
        let mut is_forged = Vec::from_iter(
            (!allowed.is_vxlan_link).then(|| NftExpr::In(peers_set.clone(), peer_key(Destination))),
        );
        is_forged.extend([NftExpr::FromLocal, Drop]);
        after_nat.push(selector.build_rule("no container sends into a tunnel", is_forged));

        if allowed.is_vxlan_link {
            let is_stranger = NftExpr::NotIn(peers_set.clone(), peer_key(Source));
            input.push(selector.build_rule("only from peers", vec![is_stranger, Drop]));
        }
        if allowed.has_bound_peer || allowed.unbound_peers.is_empty() {
            let unbound_set = selector.format_set_name(UNBOUND_SET);
            for peer in &allowed.unbound_peers {
                let key = [NftValue::Number(number), NftValue::Address(*peer)];
                table.elements.insert(SetElement::new(&unbound_set, &key, &[]));
            }
            for source in &allowed.unbound_sources {
                sets.insert(build_empty_nft_set(&unbound_set, &peer_key(Destination)));
                let mut terms = Vec::from_iter(source.map(|ip| NftExpr::Within(Source, ip.into())));
                terms.extend([NftExpr::In(unbound_set.clone(), peer_key(Destination)), Accept]);
                output.push(selector.build_rule("by any interface", terms));
            }

            let mut terms = vec![NftExpr::NotIn(paths_set, path_key)];
            // Another program's tunnel may have the same key to another host.
            if !allowed.is_vxlan_link {
                terms.push(NftExpr::In(peers_set, peer_key(Destination)));
            }
            terms.push(Drop);
            output.push(selector.build_rule("only by the peer's interface", terms));
        }
    }
    input.extend(build_short_fragment_rules(&allowed_by_selector));

    table.sets = Vec::from_iter(sets);
    let skip_tcp =
        || NftRule { description: "no tunnel", terms: vec![Protocol(Tcp as u8), Accept] };
    // The tunnel's own packets have its link as their input link (`ip_output` in net/ipv4/ip_output.c).
    let from_containers = ["bridge", "veth"].map(|kind| NftRule {
        description: "containers",
        terms: vec![NftExpr::LinkKind(Source, kind), NftExpr::Jump(FORGED_CHAIN)],
    });
    table.chains.push(NftChain { name: FORGED_CHAIN, hook: None, is_nat: false, rules: after_nat });
    for (name, hook, mut rules) in [
        ("input", (NfHook::Input, FILTER_PRIORITY), input),
        ("output", (NfHook::Output, FILTER_PRIORITY), output),
        ("postrouting", (NfHook::Postrouting, AFTER_SNAT_PRIORITY), from_containers.into()),
    ] {
        if !rules.is_empty() {
            rules.insert(0, skip_tcp());
            table.chains.push(NftChain { name, hook: Some(hook), is_nat: false, rules });
        }
    }
    Some(table)
}

fn collect_allowed_peers(records: &[TunnelRecord]) -> BTreeMap<PacketSelector, AllowedPeers<'_>> {
    let mut allowed_by_selector = BTreeMap::<_, AllowedPeers<'_>>::new();
    for record in records.iter().filter(|record| record.is_not_multicast_tunnel()) {
        let allowed = allowed_by_selector.entry(PacketSelector::of(record)).or_default();
        allowed.is_vxlan_link |= record.encap.kind == TunnelKind::Vxlan && !record.ovs;
        allowed.peers.extend(record.remotes());
        for peer in record.remotes() {
            let path = record.allowed_egress_path_to_peer(peer);
            if path.is_some_and(PeerPath::is_unbound) {
                allowed.unbound_peers.insert(peer);
                allowed.unbound_sources.insert(record.fixed_source_ip());
            } else {
                allowed.has_bound_peer = true;
                let links = path.into_iter().flat_map(|path| &path.links);
                allowed.paths.extend(links.map(|link| (peer, link.as_str())));
            }
        }
    }
    allowed_by_selector
}

fn build_empty_nft_set(name: &str, key: &[SetKeyField]) -> NftSet {
    NftSet::new(name, &Vec::from_iter(key.iter().map(|field| field.key_type())), &[])
}

/// Builds the rules that drop a first fragment which ends before the VNI. Unlike IPv4, IPv6 reassembles
/// packets after the input hook (`ip6_input` in net/ipv6/ip6_input.c).
fn build_short_fragment_rules(
    allowed_by_selector: &BTreeMap<PacketSelector, AllowedPeers<'_>>,
) -> Vec<NftRule> {
    let ports: BTreeSet<u16> = allowed_by_selector
        .iter()
        .filter(|(selector, allowed)| allowed.is_vxlan_link && selector.family == IpFamily::V6)
        .filter_map(|(selector, _)| selector.port)
        .collect();

    let mut rules = Vec::new();
    if !ports.is_empty() {
        // Such a header can push the UDP header into a later fragment, and no port would match.
        rules.extend(IPV6_EXTENSION_HEADERS.map(|header| NftRule {
            description: "no fragment hides its port",
            terms: vec![IsFamily(IpFamily::V6), NftExpr::FragmentOf(header), Drop],
        }));
    }
    for port in ports {
        let to_port = Port(Udp, Destination, port);
        // A load beyond the packet's end is no match. One rule with an empty mask would do, but nft
        // 1.1 cannot load its own listing of that.
        for last_bit in [0, 1] {
            let has_vni = Bits(VNI_OFFSET + 2, vec![1], vec![last_bit]);
            rules.push(NftRule {
                description: "a whole header",
                terms: vec![to_port.clone(), has_vni, Accept],
            });
        }
        rules.push(NftRule {
            description: "no fragment hides its VNI",
            terms: vec![to_port, IsFamily(IpFamily::V6), Drop],
        });
    }
    rules
}
