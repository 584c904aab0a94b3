//! Builds the main nftables table of a tenant's router.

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

/// The cloud metadata addresses that are not link-local: Alibaba's, Azure's, Amazon's, Google's and
/// Oracle's.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
];

/// Builds the chain that drops packets to cloud metadata services. DNS is exempt, because Azure
/// serves it at the same address. The verdict for DNS is `return` instead of `accept`, so that an
/// internal network still blocks the queries.
fn build_cloud_metadata_drop_chain() -> NftChain {
    let dns = |protocol| rule!("DNS" => NftExpr::Port(protocol, Destination, 53), NftExpr::Verdict(NftVerdict::Return));
    let mut rules = vec![dns(L4Protocol::Udp), dns(L4Protocol::Tcp)];
    rules.extend(
        CLOUD_METADATA_ADDRESSES
            .map(|ip| rule!("metadata" => Within(Destination, ip.into()), Drop)),
    );
    regular_chain("metadata", rules)
}

pub(crate) struct RouterTableInputs<'t> {
    /// The subnets that have outbound access.
    pub translated: &'t [IpNetwork],
    /// The subnets of internal networks, which have no outbound access.
    pub internal: &'t [IpNetwork],
    /// The source address for the router's IPv4 NAT. `None` means the uplink's own address.
    pub private: Option<Ipv4Addr>,
    pub helpers: &'t [ConntrackHelper],
    pub overlay: Option<&'t LocalOverlayConfig>,
    pub limit: (NftChain, NftSet),
}

/// Builds the table that isolates a tenant. The access lists are in a separate table, because this
/// table's `forward` chain accepts replies unchecked.
pub(crate) fn build_router_nft_table(store: StoreId, inputs: RouterTableInputs<'_>) -> NftTable {
    let RouterTableInputs {
        translated,
        internal,
        private,
        helpers,
        overlay,
        limit: (limit, groups),
    } = inputs;
    let from_uplink = || match_ifname(Source, ROUTER_UPLINK_IFNAME);
    let to_uplink = || match_ifname(Destination, ROUTER_UPLINK_IFNAME);

    let mut source = Vec::from_iter(
        overlay.and_then(underlay_firewall::desired::build_unverified_vxlan_drop_rule),
    );
    source.extend(overlay.map(|_| ingress::source_check_exemption_rule()));
    source.push(
        rule!("nobody sends as another" => NftExpr::FailsReversePath, match_not_ifname(Source, "lo"), Drop),
    );

    // Assign helpers before NAT: on most kernels, NAT adjusts TCP sequence numbers only for a
    // helper that was set before the translation.
    let helper_rules = |link_match: NftExpr| {
        let port =
            |helper: &ConntrackHelper| NftExpr::Port(helper.transport, Destination, helper.port);
        Vec::from_iter(helpers.iter().map(
            |helper| rule!("helper" => link_match.clone(), port(helper), NftExpr::SetHelper(*helper)),
        ))
    };
    let mut ports = helper_rules(from_uplink());
    ports.extend(IpFamily::ALL.map(|family| {
        let by_address = false;
        rule!("published ports" => from_uplink(), DnatPortMapKind { family, by_address }.dnat_expr())
    }));

    let mut forward =
        Vec::from_iter(overlay.and_then(underlay_firewall::desired::build_tenant_encap_drop_rule));
    let mut sets = [DnatPortMapKind::build_all_nft_maps(), vec![groups]].concat();
    let (jumps, reused_ip_chains) = blocked_addresses::build_reused_ip_nft_drop_rules();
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
        rule!("published ports" => from_uplink(), Translated, Accept),
        rule!("no way in" => from_uplink(), Drop),
    ]);

    let metadata = build_cloud_metadata_drop_chain();
    forward.push(rule!("a cloud's services" => to_uplink(), NftExpr::Jump(metadata.name)));
    for subnet in link_local_subnets() {
        forward
            .push(rule!("link-local addresses" => to_uplink(), Within(Destination, subnet), Drop));
    }

    for subnet in internal {
        // Reject, so that the client gets an error at once, as in Docker. The drop rule is for a
        // kernel that cannot reject.
        let from_subnet = || Within(Source, *subnet);
        forward.extend(
            [NftExpr::Reject, Drop]
                .map(|verdict| rule!("internal network" => to_uplink(), from_subnet(), verdict)),
        );
    }
    if !internal.is_empty() {
        // Also block unknown sources: a container in an internal network may have a second address
        // from Docker's allocator.
        let allow_outbound =
            |subnet| rule!("outbound access" => to_uplink(), Within(Source, subnet), Accept);
        forward.extend(translated.iter().copied().map(allow_outbound));
        forward.extend(
            [NftExpr::Reject, Drop]
                .map(|verdict| rule!("internal network" => to_uplink(), verdict)),
        );
    }

    // Check the connection limit in the NAT chain, which sees only the first packet of each
    // connection.
    let mut translate = vec![rule!("new connections" => to_uplink(), NftExpr::Jump(limit.name))];
    translate.extend(helper_rules(to_uplink()));
    translate.extend(private.map(|ip| rule!("outbound access" => to_uplink(), NftExpr::Snat(ip))));
    translate.push(rule!("way out" => to_uplink(), Masquerade));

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
    if overlay.is_some() {
        chains.extend(reused_ip_chains);
    }
    NftTable {
        sets,
        ..build_table(ROUTER_TABLE, store, chains)
    }
}
