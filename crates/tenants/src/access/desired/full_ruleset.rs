//! The whole table, and its differences in words.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::base_ruleset::build_base_ruleset;
use super::deny_log::build_log_only_chains;
use super::list_chains::{
    add_desired_chains_for_attachment_ip, chain_names_for_address,
    parse_chain_direction_and_address, preserve_lost_network_chains,
};
use super::member_names::{AddressOwnerAndNames, address_in_element};
use super::{AccessDirection, HostLanAddresses, TABLE_NAME};
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AttachmentIdAndAccessListNames;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{TenantName, escape_and_truncate};
use netpipe_sys::firewall::{
    DesiredChainsAndElements, NftTablePatch, NftTableSnapshot, NftValue, SetElement,
};

/// Whether a network of the tenant, or one of these attachments, has a list.
pub fn has_access_lists<'r>(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> bool {
    let mut networks = managed_networks.networks_of_tenant(tenant);
    networks.any(|(_, it)| it.inbound.is_some() || it.outbound.is_some())
        || (records.into_iter()).any(|it| it.inbound.is_some() || it.outbound.is_some())
}

/// All that a router's table follows from.
pub struct AccessTableInputs<'f> {
    pub served: &'f ManagedNetworks,
    pub tenant: &'f TenantName,
    pub lan: HostLanAddresses,
    /// The tenant's attachments on this host.
    pub records: Vec<AttachmentRecord>,
    /// The names of the router's links.
    pub links: BTreeSet<String>,
    /// The addresses that the router leads to containers' ports, each with its port.
    pub routes: BTreeMap<IpAddr, String>,
    /// The tenant's members on other hosts.
    pub far: BTreeMap<IpAddr, AttachmentIdAndAccessListNames>,
    /// Whether those were just read from the store. Otherwise the kernel may know better.
    pub is_current: bool,
}

impl AccessTableInputs<'_> {
    /// The local attachment of each address. The record of a container that is gone may still list an address that
    /// another has got since.
    fn local_attachments_by_address(&self) -> BTreeMap<IpAddr, &AttachmentRecord> {
        let mut claims = Vec::new();
        for record in &self.records {
            let port = record.router_port.as_ref().map(|port| port.as_str());
            let has_link = port.map_or(!record.detaching, |port| self.links.contains(port));
            let is_starting = record.is_unfinished() && !record.detaching;
            for ip in record.routed_addresses().into_iter().map(|own| own.ip()) {
                let is_routed = port.is_some() && self.routes.get(&ip).map(String::as_str) == port;
                let is_unclaimed = !self.far.contains_key(&ip) && !self.routes.contains_key(&ip);
                if has_link || is_starting || is_unclaimed && !record.detaching {
                    claims.push(((is_starting, is_routed, has_link), ip, record));
                }
            }
        }
        claims.sort_by_key(|(rank, ..)| *rank);
        claims
            .into_iter()
            .map(|(_, ip, record)| (ip, record))
            .collect()
    }

    /// Takes the default lists of lost or unreadable networks out of `seen`, as long as containers have routes in
    /// their subnets.
    fn preserve_lost_network_defaults(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Vec<(AccessDirection, IpNetwork)> {
        let networks = self.served.networks_of_tenant(self.tenant);
        let known = Vec::from_iter(networks.flat_map(|(_, spec)| &spec.subnets));
        let is_stray = |ip: &&IpAddr| !known.iter().any(|subnet| subnet.contains(**ip));
        let strays = Vec::from_iter(self.routes.keys().filter(is_stray));
        let default = |chain: &str| {
            let (direction, guarded) =
                parse_chain_direction_and_address(chain).filter(|(_, it)| it.contains('/'))?;
            let subnet: IpNetwork = guarded.parse().ok()?;
            let is_used = strays.iter().any(|ip| subnet.contains(**ip));
            is_used.then_some((direction, subnet))
        };
        let mut kept = Vec::new();
        snapshot.chains.retain(|chain, _| {
            let found = default(chain);
            kept.extend(found);
            found.is_none()
        });
        kept
    }

    /// The wanted table, or none if nothing needs one. The pieces that have to stay as they are go out of `seen`.
    pub fn build_desired_ruleset(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Option<DesiredChainsAndElements> {
        let local = self.local_attachments_by_address();
        // A container whose record is lost or unreadable keeps its lists, as it keeps its port.
        let unknown = self.routes.keys().filter(|ip| !local.contains_key(*ip));
        let unknown = BTreeSet::from_iter(unknown.copied());
        let mut is_needed = has_access_lists(self.served, self.tenant, local.values().copied());
        for chain in unknown.iter().copied().flat_map(chain_names_for_address) {
            is_needed |= snapshot.chains.remove(&chain).is_some();
        }
        for (ip, record) in local.iter().filter(|(ip, _)| self.routes.contains_key(*ip)) {
            is_needed |= preserve_lost_network_chains(snapshot, self.served, record, *ip);
        }
        let kept = self.preserve_lost_network_defaults(snapshot);
        if !is_needed && kept.is_empty() {
            return None;
        }
        snapshot
            .elements
            .retain(|it| member_address_in_element(it).is_none_or(|ip| !unknown.contains(&ip)));
        let far = self
            .far
            .iter()
            .map(|(ip, it)| (*ip, AddressOwnerAndNames::new(it, false)));
        let mut holdings = BTreeMap::from_iter(far);
        if !self.is_current {
            let known = AddressOwnerAndNames::parse_map_elements(&snapshot.elements).into_iter();
            holdings.extend(known.filter(|(_, it)| !it.holder.is_local()));
        }
        holdings.retain(|ip, _| !unknown.contains(ip));
        let mut pieces = build_base_ruleset(self.served, self.tenant, &self.lan, &kept);
        pieces.chains.extend(build_log_only_chains());
        for (ip, record) in local {
            holdings.insert(
                ip,
                AddressOwnerAndNames::new(
                    &AttachmentIdAndAccessListNames::from_record(record),
                    true,
                ),
            );
            add_desired_chains_for_attachment_ip(&mut pieces, self.served, record, ip);
        }
        pieces.elements.extend(
            holdings
                .iter()
                .flat_map(|(ip, it)| it.build_set_elements(*ip)),
        );
        Some(pieces)
    }
}

/// The member's address that an element is about.
fn member_address_in_element(element: &SetElement) -> Option<IpAddr> {
    match (&element.key[..], &element.value[..]) {
        ([NftValue::Address(ip)], [NftValue::Verdict(_)])
        | ([NftValue::Address(ip), NftValue::Address(_)], []) => Some(*ip),
        _ => address_in_element(element),
    }
}

/// The difference that a patch removes, in words.
pub fn describe_access_list_drift(patch: &NftTablePatch) -> String {
    let chains = patch.changed_chain_names();
    let chains = chains.map(|chain| match parse_chain_direction_and_address(chain) {
        Some((direction, guarded)) => {
            format!(
                "the list `{}` of {}",
                direction.as_str(),
                escape_and_truncate(&guarded)
            )
        }
        None => "the common rules".to_owned(),
    });
    let elements = patch.edit.new.iter().chain(&patch.edit.gone);
    let elements = elements.map(|element| {
        match (
            address_in_element(element),
            member_address_in_element(element),
        ) {
            (Some(ip), _) => format!("the names of {ip}"),
            (None, Some(ip)) => format!("the lists of {ip}"),
            (None, None) => "the addresses of `lan` and `host`".to_owned(),
        }
    });
    let all = BTreeSet::from_iter(chains.chain(elements));
    let first = all.first().map_or("", String::as_str);
    let line = format!("the access lists in the nftables table `{TABLE_NAME}` differ in {first}");
    match all.len() {
        0 | 1 => line,
        count => format!("{line}, and in {} more places", count - 1),
    }
}
