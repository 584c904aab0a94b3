//! The host as a member of tenants' networks: the table that guards its links, and its routes to a tenant's other
//! networks.
//!
//! The tenant's router sends only packets for the member's own addresses to such a link, and applies the list `in`.

use ipnetwork::IpNetwork;

use crate::managed_network::ManagedNetworks;
use crate::nft::{FILTER_PRIORITY, base_chain, build_table, match_ifname, match_not_ifname, rule};
use netpipe_plan::router::allocation;
use netpipe_plan::router::names::HOST_MEMBER_IFNAME_PATTERN;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::NftExpr::{Accept, Drop, Established, Translated, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{NfHook, NftTable};
use netpipe_sys::route::static_route::StaticRoute;

/// It is apart from NAT's table, which a tenant with only internal networks does not have.
pub const TABLE_NAME: &str = "netpipe-host";

/// The host's table for these attachments of its own.
pub fn build_host_filter_table(store: StoreId, members: &[AttachmentRecord]) -> NftTable {
    // NAT would give a forwarded packet the member's address, and with it the host's place in the lists.
    let forward = [Source, Destination].map(
        |end| rule!("the host is no router" => match_ifname(end, HOST_MEMBER_IFNAME_PATTERN), Drop),
    );
    let mut input = vec![
        rule!("the host itself" => match_ifname(Source, "lo"), Accept),
        rule!("answers" => Established, Accept),
        rule!("no other address" => match_ifname(Source, HOST_MEMBER_IFNAME_PATTERN), Translated, Drop),
    ];
    for member in members {
        // Linux takes packets for each of its addresses on every link.
        input.extend(member.addresses.iter().map(|own| {
            let elsewhere = match_not_ifname(Source, member.owner.ifname.as_str());
            rule!("only the tenant" => elsewhere, Within(Destination, own.ip().into()), Drop)
        }));
    }
    let chains = vec![
        base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
        base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward.into()),
    ];
    build_table(TABLE_NAME, store, chains)
}

impl ManagedNetworks {
    /// The routes from a member's link to the other subnets of its tenant, in the families of its addresses. `link`
    /// is the index of that link.
    pub fn host_routes_to_tenant_subnets(
        &self,
        member: &AttachmentRecord,
        link: u32,
    ) -> Vec<StaticRoute<u32>> {
        let own = member.network.as_ref();
        let own = own.and_then(|name| self.networks.get(name));
        let Some((own, tenant)) = own.zip(member.tenant.as_ref()) else {
            return Vec::new();
        };
        let route = |to: &IpNetwork| {
            let mut held = member.addresses.iter();
            let source = held.find(|held| held.is_ipv4() == to.is_ipv4())?;
            let is_connected =
                allocation::first_overlapping_subnets(&[*to], &member.addresses).is_some();
            let gateway = own.gateway_for(*source).filter(|_| !is_connected)?;
            Some(StaticRoute {
                via: Some(gateway),
                to: *to,
                link: Some(link),
                mtu: None,
            })
        };
        let subnets = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets);
        subnets.filter_map(route).collect()
    }
}
