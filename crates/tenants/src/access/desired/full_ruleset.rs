//! Builds a router's complete access list table, and describes how the kernel's table differs from
//! it.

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

/// Returns whether any network of the tenant, or any of `records`, has an access list.
pub fn has_access_lists<'r>(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> bool {
    let mut networks = managed_networks.networks_of_tenant(tenant);
    networks.any(|(_, spec)| spec.inbound.is_some() || spec.outbound.is_some())
        || records
            .into_iter()
            .any(|record| record.inbound.is_some() || record.outbound.is_some())
}

/// Everything from which a router's access list table is computed.
pub struct AccessTableInputs<'f> {
    pub managed_networks: &'f ManagedNetworks,
    pub tenant: &'f TenantName,
    /// The host's addresses, which define the keywords `lan` and `host`.
    pub lan: HostLanAddresses,
    /// The tenant's attachments on this host.
    pub records: Vec<AttachmentRecord>,
    /// The names of the router's links.
    pub links: BTreeSet<String>,
    /// The router's routes to local containers: each container address, with the name of the port
    /// that leads to it.
    pub routes: BTreeMap<IpAddr, String>,
    /// The tenant's containers on other hosts, by address.
    pub remote_members: BTreeMap<IpAddr, AttachmentIdAndAccessListNames>,
    /// Whether `remote_members` was just read from the store. If not, the kernel's table may be
    /// more recent.
    pub is_current: bool,
}

/// How strongly an attachment claims an address. Earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimRank {
    /// Whether the record is unfinished and not detaching, so its link may not exist yet.
    is_starting: bool,
    /// Whether the router's route to the address leads to the attachment's port.
    is_routed: bool,
    /// Whether the router has the attachment's port. A record that names no port counts as having
    /// one, unless it is detaching.
    has_link: bool,
}

impl AccessTableInputs<'_> {
    /// Returns the local attachment that owns each address. The record of a removed container may
    /// still list an address that another container has received since.
    fn local_attachments_by_address(&self) -> BTreeMap<IpAddr, &AttachmentRecord> {
        let mut claims = Vec::new();
        for record in &self.records {
            let port = record.router_port.as_ref().map(|port| port.as_str());
            let has_link = port.map_or(!record.detaching, |port| self.links.contains(port));
            let is_starting = record.is_unfinished() && !record.detaching;
            for address in record.routed_addresses() {
                let ip = address.ip();
                let is_routed = port.is_some() && self.routes.get(&ip).map(String::as_str) == port;
                let is_unclaimed =
                    !self.remote_members.contains_key(&ip) && !self.routes.contains_key(&ip);
                if has_link || is_starting || (is_unclaimed && !record.detaching) {
                    let rank = ClaimRank {
                        is_starting,
                        is_routed,
                        has_link,
                    };
                    claims.push((rank, ip, record));
                }
            }
        }

        // Sort by rank: if several attachments claim an address, the highest-ranked claim is
        // inserted into the map last, and wins.
        claims.sort_by_key(|(rank, ..)| *rank);
        claims
            .into_iter()
            .map(|(_, ip, record)| (ip, record))
            .collect()
    }

    /// Removes the default lists of lost or unreadable networks from `snapshot`, so that they are
    /// not deleted while containers still have routes in their subnets. Returns the direction and
    /// subnet of each kept list.
    fn preserve_lost_network_defaults(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Vec<(AccessDirection, IpNetwork)> {
        let networks = self.managed_networks.networks_of_tenant(self.tenant);
        let known_subnets = Vec::from_iter(networks.flat_map(|(_, spec)| &spec.subnets));
        let is_orphaned = |ip: &&IpAddr| !known_subnets.iter().any(|subnet| subnet.contains(**ip));
        let orphaned_ips = Vec::from_iter(self.routes.keys().filter(is_orphaned));

        let parse_used_default = |chain: &str| {
            let (direction, subnet_text) =
                parse_chain_direction_and_address(chain).filter(|(_, text)| text.contains('/'))?;
            let subnet: IpNetwork = subnet_text.parse().ok()?;
            let is_used = orphaned_ips.iter().any(|ip| subnet.contains(**ip));
            is_used.then_some((direction, subnet))
        };

        let mut kept = Vec::new();
        snapshot
            .chains
            .retain(|chain, _| match parse_used_default(chain) {
                Some(default_list) => {
                    kept.push(default_list);
                    false
                }
                None => true,
            });
        kept
    }

    /// Returns the desired table, or `None` if nothing needs a table. Removes from `snapshot` the
    /// chains and elements that must stay unchanged.
    pub fn build_desired_ruleset(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Option<DesiredChainsAndElements> {
        let local_attachments = self.local_attachments_by_address();
        // A container whose record is lost or unreadable keeps its access lists, just as it keeps
        // its port.
        let unknown_ips: BTreeSet<_> = self
            .routes
            .keys()
            .filter(|ip| !local_attachments.contains_key(*ip))
            .copied()
            .collect();

        let has_lists = has_access_lists(
            self.managed_networks,
            self.tenant,
            local_attachments.values().copied(),
        );
        let keeps_chains =
            self.preserve_chains_without_records(snapshot, &local_attachments, &unknown_ips);
        let kept_defaults = self.preserve_lost_network_defaults(snapshot);
        if !has_lists && !keeps_chains && kept_defaults.is_empty() {
            return None;
        }

        // Hide the set elements of addresses without an attachment record from `snapshot`, so that
        // the patch does not delete them.
        snapshot.elements.retain(|element| {
            member_address_in_element(element).is_none_or(|ip| !unknown_ips.contains(&ip))
        });
        let mut ownerships = self.remote_ownerships(snapshot);
        ownerships.retain(|ip, _| !unknown_ips.contains(ip));

        // Build the shared chains, then the chains of each local address, then all owners and
        // names.
        let mut ruleset = build_base_ruleset(
            self.managed_networks,
            self.tenant,
            &self.lan,
            &kept_defaults,
        );
        ruleset.chains.extend(build_log_only_chains());
        for (ip, record) in local_attachments {
            ownerships.insert(
                ip,
                AddressOwnerAndNames::new(
                    &AttachmentIdAndAccessListNames::from_record(record),
                    true,
                ),
            );
            add_desired_chains_for_attachment_ip(&mut ruleset, self.managed_networks, record, ip);
        }
        ruleset.elements.extend(
            ownerships
                .iter()
                .flat_map(|(ip, ownership)| ownership.build_set_elements(*ip)),
        );
        Some(ruleset)
    }

    /// Removes from `snapshot` the chains of addresses whose attachment record or network record is
    /// lost, so that those chains are not deleted. Returns whether there were any.
    fn preserve_chains_without_records(
        &self,
        snapshot: &mut NftTableSnapshot,
        local_attachments: &BTreeMap<IpAddr, &AttachmentRecord>,
        unknown_ips: &BTreeSet<IpAddr>,
    ) -> bool {
        let chains_before = snapshot.chains.len();
        for ip in unknown_ips {
            for chain in chain_names_for_address(*ip) {
                snapshot.chains.remove(&chain);
            }
        }
        for (ip, record) in local_attachments {
            if self.routes.contains_key(ip) {
                preserve_lost_network_chains(snapshot, self.managed_networks, record, *ip);
            }
        }
        snapshot.chains.len() < chains_before
    }

    /// Returns the owner and names of each address on another host. If the records may be outdated,
    /// the entries of the kernel's table take precedence.
    fn remote_ownerships(
        &self,
        snapshot: &NftTableSnapshot,
    ) -> BTreeMap<IpAddr, AddressOwnerAndNames> {
        let mut ownerships: BTreeMap<_, _> = self
            .remote_members
            .iter()
            .map(|(ip, member)| (*ip, AddressOwnerAndNames::new(member, false)))
            .collect();
        if !self.is_current {
            let mut in_kernel = AddressOwnerAndNames::parse_map_elements(&snapshot.elements);
            in_kernel.retain(|_, ownership| !ownership.owner.is_local());
            ownerships.extend(in_kernel);
        }
        ownerships
    }
}

/// Returns the container address to which a set element belongs, if any.
fn member_address_in_element(element: &SetElement) -> Option<IpAddr> {
    match (&element.key[..], &element.value[..]) {
        ([NftValue::Address(ip)], [NftValue::Verdict(_)])
        | ([NftValue::Address(ip), NftValue::Address(_)], []) => Some(*ip),
        _ => address_in_element(element),
    }
}

fn describe_chain(chain: &str) -> String {
    match parse_chain_direction_and_address(chain) {
        Some((direction, address)) => format!(
            "the list `{}` of {}",
            direction.as_str(),
            escape_and_truncate(&address)
        ),
        None => "the common rules".to_owned(),
    }
}

fn describe_element(element: &SetElement) -> String {
    if let Some(ip) = address_in_element(element) {
        format!("the names of {ip}")
    } else if let Some(ip) = member_address_in_element(element) {
        format!("the lists of {ip}")
    } else {
        "the addresses of `lan` and `host`".to_owned()
    }
}

/// Describes, for the user, the difference that `patch` removes.
pub fn describe_access_list_drift(patch: &NftTablePatch) -> String {
    let chains = patch
        .changed_chain_names()
        .map(|chain| describe_chain(chain));
    let changes = &patch.element_changes;
    let elements = changes
        .added
        .iter()
        .chain(&changes.removed)
        .map(describe_element);

    let differences = BTreeSet::from_iter(chains.chain(elements));
    let first = differences.first().map_or("", String::as_str);
    let description =
        format!("the access lists in the nftables table `{TABLE_NAME}` differ in {first}");
    match differences.len() {
        0 | 1 => description,
        count => format!("{description}, and in {} more places", count - 1),
    }
}
