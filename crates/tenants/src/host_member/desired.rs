//! Computes the nftables table and the routes that the host needs as a member of a tenant's
//! network.
//!
//! Unlike a container, the host has other links and forwards packets, so the table keeps it from
//! becoming a way into the tenant. The tenant's router applies the host's inbound list.

use ipnetwork::IpNetwork;

use crate::managed_network::ManagedNetworks;
use crate::nft::{
    FILTER_PRIORITY, build_hooked_base_chain, build_table, match_ifname, match_not_ifname, rule,
};
use netpipe_plan::router::allocation;
use netpipe_plan::router::names::HOST_MEMBER_IFNAME_PATTERN;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::NftExpr::{Accept, Drop, Established, Translated, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{NfHook, NftTable};
use netpipe_sys::route::static_route::StaticRoute;

/// The name of the host's filter table. It is separate from the NAT table, which does not exist if
/// all networks are internal.
pub const TABLE_NAME: &str = "netpipe-host";

pub fn build_host_filter_table(store: StoreId, members: &[AttachmentRecord]) -> NftTable {
    // Never forward through the host's link into a tenant's network. NAT would give the packet the
    // host's address in that network, and thereby the host's rights in the access lists.
    let forward = [Source, Destination].map(
        |side| rule!("the host is no router" => match_ifname(side, HOST_MEMBER_IFNAME_PATTERN), Drop),
    );

    let mut input = vec![
        rule!("the host itself" => match_ifname(Source, "lo"), Accept),
        rule!("answers" => Established, Accept),
        rule!("no other address" => match_ifname(Source, HOST_MEMBER_IFNAME_PATTERN), Translated, Drop),
    ];
    for member in members {
        // Linux accepts packets for any of its addresses on any link, so restrict each member
        // address to its own link.
        input.extend(member.addresses.iter().map(|address| {
            let from_other_link = match_not_ifname(Source, member.owner.ifname.as_str());
            rule!("only the tenant" => from_other_link, Within(Destination, address.ip().into()), Drop)
        }));
    }

    let chains = vec![
        build_hooked_base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
        build_hooked_base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward.into()),
    ];
    build_table(TABLE_NAME, store, chains)
}

impl ManagedNetworks {
    /// Returns the routes through a member's link to the other subnets of its tenant, for the IP
    /// families in which the member has an address. `link` is the index of the member's link.
    pub fn host_routes_to_tenant_subnets(
        &self,
        member: &AttachmentRecord,
        link: u32,
    ) -> Vec<StaticRoute<u32>> {
        let network = member.network.as_ref().and_then(|name| self.networks.get(name));
        let Some((network, tenant)) = network.zip(member.tenant.as_ref()) else {
            return Vec::new();
        };

        let route_to = |subnet: &IpNetwork| {
            let source =
                member.addresses.iter().find(|address| address.is_ipv4() == subnet.is_ipv4())?;
            // If the member has an address in this subnet, the link's own route leads there
            // already.
            let is_connected =
                allocation::first_overlapping_subnets(&[*subnet], &member.addresses).is_some();
            if is_connected {
                return None;
            }

            let gateway = network.gateway_for(*source)?;
            Some(StaticRoute { via: Some(gateway), to: *subnet, link: Some(link), mtu: None })
        };

        self.networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets)
            .filter_map(route_to)
            .collect()
    }
}
