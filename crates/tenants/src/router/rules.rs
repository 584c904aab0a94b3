//! The nftables table of a tenant's router.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::mesh::blocked_addresses;
use crate::nft::{
    DSTNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY, ROUTER_TABLE, SRCNAT_PRIORITY, base_chain,
    build_table, build_unsolicited_input_drop_rules, link_local_subnets, match_ifname,
    match_not_ifname, regular_chain, rule,
};
use crate::ports::ingress;
use crate::underlay_firewall;
use netpipe_plan::router::names::ROUTER_UPLINK_IFNAME;
use netpipe_plan::router::{DnatPortMapKind, LocalOverlayConfig};
use netpipe_spec::StoreId;
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackHelper, IpFamily, L4Protocol, NfHook, NftChain, NftSet, NftTable, NftVerdict,
};

/// The metadata services that are not link-local: Alibaba's, Azure's, Amazon's, Google's and Oracle's.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
];

/// Azure serves DNS at the same address. Queries return, because an internal network must still stop them.
fn build_cloud_metadata_drop_chain() -> NftChain {
    let dns = |it| rule!("DNS" => NftExpr::Port(it, Destination, 53), NftExpr::Verdict(NftVerdict::Return));
    let mut rules = vec![dns(L4Protocol::Udp), dns(L4Protocol::Tcp)];
    rules.extend(
        CLOUD_METADATA_ADDRESSES
            .map(|ip| rule!("metadata" => Within(Destination, ip.into()), Drop)),
    );
    regular_chain("metadata", rules)
}

pub(crate) struct RouterTableInputs<'t> {
    /// The subnets with outbound access, and those without.
    pub translated: &'t [IpNetwork],
    pub internal: &'t [IpNetwork],
    /// The address to which the router translates, if that is not its uplink's own.
    pub private: Option<Ipv4Addr>,
    pub helpers: &'t [ConntrackHelper],
    pub overlay: Option<&'t LocalOverlayConfig>,
    pub limit: (NftChain, NftSet),
}

/// The rules that keep a tenant apart. Its access lists are in a table of their own, because `forward` accepts
/// answers without a look at them.
pub(crate) fn build_router_nft_table(store: StoreId, inputs: RouterTableInputs<'_>) -> NftTable {
    let RouterTableInputs {
        translated,
        internal,
        private,
        helpers,
        overlay,
        limit: (limit, groups),
    } = inputs;
    let from = || match_ifname(Source, ROUTER_UPLINK_IFNAME);
    let to = || match_ifname(Destination, ROUTER_UPLINK_IFNAME);
    let mut source = Vec::from_iter(
        overlay.and_then(underlay_firewall::desired::build_unverified_vxlan_drop_rule),
    );
    source.extend(overlay.map(|_| ingress::source_check_exemption_rule()));
    source.push(
        rule!("nobody sends as another" => NftExpr::WrongWay, match_not_ifname(Source, "lo"), Drop),
    );
    // On most kernels, a translation adjusts TCP's sequence numbers only for a helper that was set before it.
    let help = |way: NftExpr| {
        let port = |it: &ConntrackHelper| NftExpr::Port(it.transport, Destination, it.port);
        Vec::from_iter(
            helpers
                .iter()
                .map(|it| rule!("helper" => way.clone(), port(it), NftExpr::Help(*it))),
        )
    };
    let mut ports = help(from());
    ports.extend(IpFamily::ALL.map(|family| {
        let by_address = false;
        rule!("published ports" => from(), DnatPortMapKind { family, by_address }.dnat_expr())
    }));
    let mut forward =
        Vec::from_iter(overlay.and_then(underlay_firewall::desired::build_tenant_encap_drop_rule));
    let mut sets = [DnatPortMapKind::build_all_nft_maps(), vec![groups]].concat();
    let (jumps, reused) = blocked_addresses::build_reused_ip_nft_drop_rules();
    if overlay.is_some() {
        forward.extend(jumps);
        sets.extend(
            IpFamily::ALL
                .into_iter()
                .flat_map(blocked_addresses::build_host_and_reused_ip_sets),
        );
    }
    forward.extend([
        rule!("answers" => NftExpr::Established, Accept),
        rule!("no connection" => NftExpr::Invalid, Drop),
        rule!("published ports" => from(), Translated, Accept),
        rule!("no way in" => from(), Drop),
    ]);
    let metadata = build_cloud_metadata_drop_chain();
    forward.push(rule!("a cloud's services" => to(), NftExpr::Jump(metadata.name)));
    for subnet in link_local_subnets() {
        forward.push(rule!("link-local addresses" => to(), Within(Destination, subnet), Drop));
    }
    for subnet in internal {
        // The client gets an error at once, as in Docker. The second rule is for a kernel that cannot reject.
        let from = || Within(Source, *subnet);
        forward.extend(
            [NftExpr::Reject, Drop].map(|end| rule!("internal network" => to(), from(), end)),
        );
    }
    if !internal.is_empty() {
        // A container of an internal network may have a second address, from Docker's allocator.
        let allowed = |from| rule!("outbound access" => to(), Within(Source, from), Accept);
        forward.extend(translated.iter().copied().map(allowed));
        forward.extend([NftExpr::Reject, Drop].map(|end| rule!("internal network" => to(), end)));
    }
    // A chain of NAT sees only the first packet of each connection.
    let mut translate = vec![rule!("new connections" => to(), NftExpr::Jump(limit.name))];
    translate.extend(help(to()));
    translate.extend(private.map(|ip| rule!("outbound access" => to(), NftExpr::Snat(ip))));
    translate.push(rule!("way out" => to(), Masquerade));
    let mut chains = vec![
        base_chain("source", NfHook::Prerouting, RAW_PRIORITY, source),
        base_chain("publish", NfHook::Prerouting, DSTNAT_PRIORITY, ports),
        base_chain(
            "input",
            NfHook::Input,
            FILTER_PRIORITY,
            build_unsolicited_input_drop_rules(ROUTER_UPLINK_IFNAME, "no way in"),
        ),
        base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward),
        base_chain("translate", NfHook::Postrouting, SRCNAT_PRIORITY, translate),
        limit,
        metadata,
    ];
    chains.extend(reused.into_iter().filter(|_| overlay.is_some()));
    NftTable {
        sets,
        ..build_table(ROUTER_TABLE, store, chains)
    }
}
