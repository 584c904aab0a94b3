//! The host as a member of tenants' networks: the table that guards its links, and its routes to a tenant's other
//! networks.
//!
//! The tenant's router sends only packets for the member's own addresses to such a link, and applies the list `in`.

use ipnetwork::IpNetwork;

use crate::rules::{FILTER, chain, link, other, rule, table};
use crate::served::Networks;
use netpipe_plan::router::choose;
use netpipe_plan::router::names::MEMBERS;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{Accept, Drop, Established, Translated, Within};
use netpipe_sys::firewall::{At, NftTable};
use netpipe_sys::static_route::StaticRoute;

/// It is apart from NAT's table, which a tenant with only internal networks does not have.
pub const TABLE: &str = "netpipe-host";

/// The host's table for these attachments of its own.
pub fn guard(store: StoreId, members: &[AttachmentRecord]) -> NftTable {
    // NAT would give a forwarded packet the member's address, and with it the host's place in the lists.
    let forward =
        [Source, Destination].map(|end| rule!("the host is no router" => link(end, MEMBERS), Drop));
    let mut input = vec![
        rule!("the host itself" => link(Source, "lo"), Accept),
        rule!("answers" => Established, Accept),
        rule!("no other address" => link(Source, MEMBERS), Translated, Drop),
    ];
    for member in members {
        // Linux takes packets for each of its addresses on every link.
        input.extend(member.addresses.iter().map(|own| {
            let elsewhere = other(Source, member.owner.ifname.as_str());
            rule!("only the tenant" => elsewhere, Within(Destination, own.ip().into()), Drop)
        }));
    }
    let chains = vec![
        chain("input", At::Input, FILTER, input),
        chain("forward", At::Forward, FILTER, forward.into()),
    ];
    table(TABLE, store, chains)
}

impl Networks {
    /// The routes from a member's link to the other subnets of its tenant, in the families of its addresses. `link`
    /// is the index of that link.
    pub fn member_routes(&self, member: &AttachmentRecord, link: u32) -> Vec<StaticRoute<u32>> {
        let own = member.network.as_ref();
        let own = own.and_then(|name| self.networks.get(name));
        let Some((own, tenant)) = own.zip(member.tenant.as_ref()) else {
            return Vec::new();
        };
        let route = |to: &IpNetwork| {
            let mut held = member.addresses.iter();
            let source = held.find(|held| held.is_ipv4() == to.is_ipv4())?;
            let is_connected = choose::meeting(&[*to], &member.addresses).is_some();
            let gateway = own.gateway_for(*source).filter(|_| !is_connected)?;
            Some(StaticRoute {
                via: Some(gateway),
                to: *to,
                link: Some(link),
                mtu: None,
            })
        };
        let subnets = self.networks_of(tenant).flat_map(|(_, spec)| &spec.subnets);
        subnets.filter_map(route).collect()
    }
}
