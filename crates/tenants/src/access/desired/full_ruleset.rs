//! Builds a router's complete access list table, and describes how the kernel's differs from it.
//!
//! A record may be lost while its container still runs. Its lists cannot be rebuilt, and deleting
//! them would leave it unprotected. So they are *hidden*: removed from the snapshot of the kernel's
//! table, because a patch deletes only what the snapshot has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::base_ruleset::build_base_ruleset;
use super::deny_log::build_deny_logging_chains;
use super::list_chains::{
    add_desired_chains_for_attachment_ip, chain_names_for_address,
    exempt_lost_network_chains_from_patch, parse_chain_direction_and_address,
};
use super::member_names::{HashedAddressOwnership, ip_in_name_set_or_owner_map_element};
use super::{AccessDirection, HostLanAddresses, TABLE_NAME};
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AccessListIdentity;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{TenantName, escape_and_truncate};
use netpipe_sys::firewall::{
    DesiredTableContents, NftTablePatch, NftTableSnapshot, NftValue, SetElement,
};

/// Returns whether any network of the tenant, or any of `records`, has an access list.
pub fn has_access_lists<'r>(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> bool {
    let mut networks = managed_networks.networks_of_tenant(tenant);
    networks.any(|(_, spec)| spec.inbound.is_some() || spec.outbound.is_some())
        || records.into_iter().any(|record| record.inbound.is_some() || record.outbound.is_some())
}

pub struct AccessTableInputs<'f> {
    pub managed_networks: &'f ManagedNetworks,
    pub tenant: &'f TenantName,
    /// The host's addresses, which define the keywords `lan` and `host`.
    pub lan: HostLanAddresses,
    /// The tenant's attachments on this host.
    pub records: Vec<AttachmentRecord>,
    /// The names of the router's links, and of the containers' ports in the tenant's VLANs.
    pub links: BTreeSet<String>,
    /// The router's routes to local containers: each container address, with the name of the port
    /// that leads to it.
    pub routes: BTreeMap<IpAddr, String>,
    /// The tenant's containers on other hosts, by address.
    pub remote_members: BTreeMap<IpAddr, AccessListIdentity>,
    /// Whether `remote_members` was just read from the store. If not, the kernel's table may be
    /// more recent.
    pub is_current: bool,
}

/// Decides which attachment gets an address that several records list. The highest rank wins, and
/// earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimRank {
    /// Whether the record is unfinished and not detaching, so its link may not exist yet.
    is_starting: bool,
    /// Whether the router's route to the address leads to the attachment's port.
    is_routed: bool,
    /// Whether the attachment's port exists. A record that names no port counts as having
    /// one, unless it is detaching.
    has_link: bool,
}

/// The addresses that this host's attachments have, or for which the router has a route to a local
/// container.
struct LocalAddresses<'r> {
    /// The attachment that owns each address.
    attachments: BTreeMap<IpAddr, &'r AttachmentRecord>,
    /// The addresses whose record is lost or unreadable. Such a container keeps its access lists,
    /// just as it keeps its port.
    unrecorded: BTreeSet<IpAddr>,
}

impl AccessTableInputs<'_> {
    /// Returns the desired table, or `None` if nothing needs a table. Also removes from `snapshot`
    /// the chains and elements that must stay in the kernel, because a patch deletes only what the
    /// snapshot shows.
    pub fn build_ruleset_and_prune_snapshot(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Option<DesiredTableContents> {
        let local_addresses = self.group_local_ips_by_having_record();
        let records = local_addresses.attachments.values().copied();
        let has_lists = has_access_lists(self.managed_networks, self.tenant, records);
        let keeps_chains = self.exempt_unrecorded_chains_from_deletion(snapshot, &local_addresses);
        let kept_defaults = self.exempt_lost_default_acls_from_deletion(snapshot);
        if !has_lists && !keeps_chains && kept_defaults.is_empty() {
            return None;
        }
        exempt_ip_set_elements_from_deletion(snapshot, &local_addresses.unrecorded);

        let mut ruleset =
            build_base_ruleset(self.managed_networks, self.tenant, &self.lan, &kept_defaults);
        ruleset.chains.extend(build_deny_logging_chains());
        for (&ip, record) in &local_addresses.attachments {
            add_desired_chains_for_attachment_ip(&mut ruleset, self.managed_networks, record, ip);
        }
        for (ip, ownership) in self.owners_and_names_of_all_ips(snapshot, &local_addresses) {
            ruleset.elements.extend(ownership.build_set_elements(ip));
        }
        Some(ruleset)
    }

    fn group_local_ips_by_having_record(&self) -> LocalAddresses<'_> {
        let attachments = self.local_attachments_by_address();
        let routed_ips = self.routes.keys().copied();
        let unrecorded = routed_ips.filter(|ip| !attachments.contains_key(ip)).collect();
        LocalAddresses { attachments, unrecorded }
    }

    /// Returns the local attachment that owns each address. The record of a removed container may
    /// still list an address that another container has received since.
    fn local_attachments_by_address(&self) -> BTreeMap<IpAddr, &AttachmentRecord> {
        let mut claims = Vec::new();
        for record in &self.records {
            for address in record.addresses_routed_by_tenant_router() {
                if let Some(rank) = self.rank_record_as_owner_of_ip(record, address.ip()) {
                    claims.push((rank, address.ip(), record));
                }
            }
        }

        // The highest-ranked claim to an address is inserted last, and wins.
        claims.sort_by_key(|(rank, ..)| *rank);
        claims.into_iter().map(|(_, ip, record)| (ip, record)).collect()
    }

    /// Returns the rank of `record` among the records that list `ip`, or `None` if `record` cannot
    /// be the address's owner.
    fn rank_record_as_owner_of_ip(
        &self,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> Option<ClaimRank> {
        let port = record.tenant_port_name().map(|port| port.as_str());
        let rank = ClaimRank {
            is_starting: record.is_unfinished() && !record.detaching,
            // Without the `is_some` test, a record without a port would match an address without a
            // route.
            is_routed: port.is_some() && self.routes.get(&ip).map(String::as_str) == port,
            has_link: port.map_or(!record.detaching, |port| self.links.contains(port)),
        };
        if rank.has_link || rank.is_starting {
            return Some(rank);
        }

        // The attachment has lost its link. It keeps the address, unless it is being detached or
        // another container, here or on another host, now uses the address.
        let is_in_use = self.remote_members.contains_key(&ip) || self.routes.contains_key(&ip);
        (!is_in_use && !record.detaching).then_some(rank)
    }

    /// Removes from `snapshot` the chains of addresses whose attachment record or network record is
    /// lost, so that the patch does not delete them. Returns whether there were any.
    fn exempt_unrecorded_chains_from_deletion(
        &self,
        snapshot: &mut NftTableSnapshot,
        local_addresses: &LocalAddresses<'_>,
    ) -> bool {
        let chains_before = snapshot.chains.len();
        for ip in &local_addresses.unrecorded {
            for chain in chain_names_for_address(*ip) {
                snapshot.chains.remove(&chain);
            }
        }
        // The attachment's record is there, but its network's may be lost. That matters while the
        // router still has a route to the container.
        for (ip, record) in &local_addresses.attachments {
            if self.routes.contains_key(ip) {
                exempt_lost_network_chains_from_patch(snapshot, self.managed_networks, record, *ip);
            }
        }
        snapshot.chains.len() < chains_before
    }

    /// Removes from `snapshot` the default lists of lost or unreadable networks, so that the patch
    /// does not delete them while containers have routes in their subnets. Returns the direction
    /// and subnet of each such list.
    fn exempt_lost_default_acls_from_deletion(
        &self,
        snapshot: &mut NftTableSnapshot,
    ) -> Vec<(AccessDirection, IpNetwork)> {
        let orphaned_ips = self.routed_ips_outside_known_subnets();
        let chains = Vec::from_iter(snapshot.chains.keys().cloned());

        let mut hidden = Vec::new();
        for chain in chains {
            if let Some((direction, subnet)) = parse_default_acl_chain_name(&chain)
                && orphaned_ips.iter().any(|&ip| subnet.contains(ip))
            {
                snapshot.chains.remove(&chain);
                hidden.push((direction, subnet));
            }
        }
        hidden
    }

    /// Returns the addresses of local containers that are in no subnet of a recorded network, which
    /// is the sign of a lost network record.
    fn routed_ips_outside_known_subnets(&self) -> Vec<IpAddr> {
        let networks = self.managed_networks.networks_of_tenant(self.tenant);
        let known_subnets = Vec::from_iter(networks.flat_map(|(_, spec)| &spec.subnets));
        let is_known = |ip: IpAddr| known_subnets.iter().any(|subnet| subnet.contains(ip));
        self.routes.keys().copied().filter(|&ip| !is_known(ip)).collect()
    }

    /// Returns the owner and names of each recorded address. A local owner wins over a remote one.
    fn owners_and_names_of_all_ips(
        &self,
        snapshot: &NftTableSnapshot,
        local_addresses: &LocalAddresses<'_>,
    ) -> BTreeMap<IpAddr, HashedAddressOwnership> {
        let mut ownerships = self.owners_and_names_of_remote_ips(snapshot);
        // The router has routes to local containers for the `unrecorded` addresses, so those
        // addresses must not get the names of a container on another host.
        ownerships.retain(|ip, _| !local_addresses.unrecorded.contains(ip));

        let is_local = true;
        for (&ip, record) in &local_addresses.attachments {
            let member = AccessListIdentity::from_record(record);
            ownerships.insert(ip, HashedAddressOwnership::new(&member, is_local));
        }
        ownerships
    }

    /// Returns the owner and names of each address on another host. If the records may be outdated,
    /// the entries of the kernel's table take precedence.
    fn owners_and_names_of_remote_ips(
        &self,
        snapshot: &NftTableSnapshot,
    ) -> BTreeMap<IpAddr, HashedAddressOwnership> {
        let is_local = false;
        let mut ownerships: BTreeMap<_, _> = self
            .remote_members
            .iter()
            .map(|(ip, member)| (*ip, HashedAddressOwnership::new(member, is_local)))
            .collect();
        if !self.is_current {
            let mut in_kernel =
                HashedAddressOwnership::parse_owner_map_into_ip_ownerships(&snapshot.elements);
            in_kernel.retain(|_, ownership| !ownership.owner.is_local());
            ownerships.extend(in_kernel);
        }
        ownerships
    }
}

fn parse_default_acl_chain_name(chain: &str) -> Option<(AccessDirection, IpNetwork)> {
    let (direction, address_or_subnet) = parse_chain_direction_and_address(chain)?;
    // A network's chain is named after a subnet, and a container's after a bare address.
    if !address_or_subnet.contains('/') {
        return None;
    }
    Some((direction, address_or_subnet.parse().ok()?))
}

/// Removes from `snapshot` the set elements that belong to any of `ips`, so that the patch does not
/// delete them.
fn exempt_ip_set_elements_from_deletion(snapshot: &mut NftTableSnapshot, ips: &BTreeSet<IpAddr>) {
    snapshot.elements.retain(|element| {
        let container_ip = container_ip_in_acl_dispatch_element(element)
            .or_else(|| ip_in_name_set_or_owner_map_element(element));
        container_ip.is_none_or(|ip| !ips.contains(&ip))
    });
}

/// Returns the container's address in an element that selects its lists.
fn container_ip_in_acl_dispatch_element(element: &SetElement) -> Option<IpAddr> {
    match (&element.key[..], &element.value[..]) {
        // An element of a map from addresses to chains, or of the set of backends that may connect
        // to themselves.
        ([NftValue::Address(ip)], [NftValue::Verdict(_)])
        | ([NftValue::Address(ip), NftValue::Address(_)], []) => Some(*ip),
        _ => None,
    }
}

fn describe_chain(chain: &str) -> String {
    match parse_chain_direction_and_address(chain) {
        Some((direction, address)) => {
            format!("the list `{}` of {}", direction.as_str(), escape_and_truncate(&address))
        }
        None => "the common rules".to_owned(),
    }
}

fn describe_element(element: &SetElement) -> String {
    if let Some(ip) = ip_in_name_set_or_owner_map_element(element) {
        format!("the names of {ip}")
    } else if let Some(ip) = container_ip_in_acl_dispatch_element(element) {
        format!("the lists of {ip}")
    } else {
        "the addresses of `lan` and `host`".to_owned()
    }
}

pub fn describe_access_list_drift(patch: &NftTablePatch) -> String {
    let chains = patch.changed_chain_names().map(|chain| describe_chain(chain));
    let changes = &patch.element_changes;
    let elements = changes.added.iter().chain(&changes.removed).map(describe_element);

    let differences = BTreeSet::from_iter(chains.chain(elements));
    let first = differences.first().map_or("", String::as_str);
    let description =
        format!("the access lists in the nftables table `{TABLE_NAME}` differ in {first}");
    match differences.len() {
        0 | 1 => description,
        count => format!("{description}, and in {} more places", count - 1),
    }
}
