//! An index of the tenants' containers on all hosts, by which logged addresses are turned into
//! names. Tenants can use the same addresses, so every lookup also takes the tenant.
//!
//! A *stopped* container has no record, but Docker still reserves its address. An *ended* container
//! has given up its address, and is known from a host's copy of its last record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::managed_network::ObservedManagedNetworks;
use netpipe_base::Result;
use netpipe_context::{Context, targets};
use netpipe_plan::router::{names, tenant_snat_range};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::access::{InboundClient, InboundSource, OutboundPeer, TrafficProtocolPort};
use netpipe_spec::{
    InboundList, OutboundList, Target, TenantName, escape_and_truncate, join_with_commas,
};
use netpipe_sys::firewall::IpFamily;
use netpipe_tenants::access::desired::{AccessDirection, HostLanAddresses};

/// The length of Docker's short container IDs. A shorter name is not taken as an ID prefix.
const SHORT_CONTAINER_ID_LEN: usize = 12;

/// What an access list does with a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessVerdict {
    Allowed,
    /// No entry allows the connection, but the list has the keyword `watch`, so the connection is
    /// only logged and not blocked.
    Watched,
    Denied,
}

impl AccessVerdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Watched => "watched",
            Self::Denied => "denied",
        }
    }
}

/// A group of clients outside the tenant, which an inbound access list names by a keyword. Only the
/// destination container's host can determine which groups a client belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExternalClientZone {
    Host,
    Lan,
    Internet,
}

impl ExternalClientZone {
    fn to_inbound_source(self) -> InboundSource {
        match self {
            Self::Host => InboundSource::Host,
            Self::Lan => InboundSource::Lan,
            Self::Internet => InboundSource::Internet,
        }
    }

    /// Returns each zone that `client` belongs to, judged by this host's addresses in `lan`.
    pub fn zones_containing_client_ip(lan: &HostLanAddresses, client: IpAddr) -> Vec<Self> {
        [Self::Host, Self::Lan, Self::Internet]
            .into_iter()
            .filter(|zone| {
                lan.external_client_matches_acl_source(&zone.to_inbound_source(), client)
            })
            .collect()
    }
}

/// The other end of a connection, as seen from the container whose access list applies.
#[derive(Debug, Clone)]
pub enum FlowPeer {
    Client(InboundClient),
    Destination(OutboundPeer),
}

impl FlowPeer {
    /// Describes a client outside the tenant that connects to a published port.
    ///
    /// Only a client on the internet can be suggested for an access list by its own address. The
    /// address of a router's uplink is never suggested: all of the host's containers share it, so
    /// the entry would allow more than it seems to.
    pub fn external_client(address: IpAddr, zones: &[ExternalClientZone]) -> Self {
        let is_public =
            zones == [ExternalClientZone::Internet] && !is_uplink_or_snat_address(address);
        // `matching_sources` lists the names by which an inbound list could admit the client, with
        // its own address first if that may be suggested.
        let by_address = is_public.then(|| InboundSource::Subnet(address.into()));
        let zones = zones.iter().map(|zone| zone.to_inbound_source());
        let matching_sources = by_address.into_iter().chain(zones).collect();
        Self::Client(InboundClient { address, matching_sources })
    }

    /// Returns whether the peer is a client whose real address was hidden by masquerading on the
    /// way to a published port. This also happens to other containers of the same host. The
    /// narrowest keyword of an access list that allows such a client is `internet`.
    pub fn is_masqueraded(&self) -> bool {
        let Self::Client(client) = self else {
            return false;
        };
        is_uplink_or_snat_address(client.address)
            && client.client_name_or_address_for_new_entry() == InboundSource::Internet
    }

    pub fn direction(&self) -> AccessDirection {
        match self {
            Self::Client(_) => AccessDirection::In,
            Self::Destination(_) => AccessDirection::Out,
        }
    }

    pub fn format_allow_entry(&self, traffic: TrafficProtocolPort) -> String {
        match self {
            Self::Client(client) => client.suggest_allow_entry(traffic).to_string(),
            Self::Destination(to) => join_with_commas(to.suggest_allow_entries(traffic)),
        }
    }
}

/// Returns whether `address` is one that a tenant's outbound traffic is masqueraded to: that of a
/// router's uplink to the host, or one of the range for the tenants' source NAT.
fn is_uplink_or_snat_address(address: IpAddr) -> bool {
    let is_uplink = names::uplink_supernet(IpFamily::from_ip(address)).contains(address);
    // `private_to_link_local` returns `Some` only for an address in a range for the tenants' source
    // NAT.
    let is_in_snat_range = tenant_snat_range::private_to_link_local(address).is_some();
    is_uplink || is_in_snat_range
}

/// Identifies the containers that count as one service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceGroupKey<'a> {
    /// The replicas of a Compose service, in all tenants.
    Compose { project: &'a str, service: &'a str },
    /// Any other container, by its display name.
    Container { tenant: &'a TenantName, label: &'a str },
}

#[derive(Default)]
pub struct TenantAttachmentIndex {
    pub all: Vec<AttachmentAccessProfile>,
    /// The index in `all` of each address's owner.
    index_by_address: BTreeMap<(TenantName, IpAddr), usize>,
    /// The container names of addresses that Docker has reserved. A stopped container keeps its
    /// address, but has no entry in `all`.
    stopped: BTreeMap<(TenantName, IpAddr), String>,
    /// The networks whose gateway netpipe provides. They supply a container's default access lists.
    managed_networks: ObservedManagedNetworks,
}

impl TenantAttachmentIndex {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut index =
            Self { managed_networks: ObservedManagedNetworks::read(ctx)?, ..Self::default() };
        if index.managed_networks.tenants().is_empty() {
            return Ok(index);
        }

        let records = ctx.registry()?.read_all_hosts_records()?;
        for record in records.attachments.records {
            index.add_attachment(record);
        }
        index.disambiguate_duplicate_display_names();
        Ok(index)
    }

    /// Adds an attachment to the index. Ignores an attachment that is not in a tenant's network.
    fn add_attachment(&mut self, record: AttachmentRecord) {
        let Some(tenant) = record.tenant.clone() else {
            return;
        };
        let Some(network_name) = &record.network else {
            return;
        };
        let Some(network) = self.managed_networks.find_by_name(network_name) else {
            return;
        };

        for address in record.static_and_leased_addresses() {
            let key = (tenant.clone(), address.ip());
            self.index_by_address.insert(key, self.all.len());
        }

        let service = record.compose_service();
        let alias = record.aliases.first().map(|name| name.as_str());
        let name = service.or(record.container_name()).or(alias);
        self.all.push(AttachmentAccessProfile {
            tenant,
            label: name.map_or_else(|| record.owner.target.to_string(), str::to_owned),
            inbound: record.effective_inbound_list(&network.spec),
            outbound: record.effective_outbound_list(&network.spec),
            record,
        });
    }

    /// Adds ended containers whose addresses are still free. `records` must list the most recent
    /// container first. Each added container gets the access lists of the newest container of its
    /// service.
    pub fn add_ended_containers<'r>(
        &mut self,
        records: impl Iterator<Item = &'r AttachmentRecord>,
    ) {
        let first_added = self.all.len();
        for record in records {
            // If another container has taken over one of the addresses, that container owns the
            // address in the index.
            let are_addresses_free = record
                .tenant_addresses()
                .all(|(tenant, ip)| self.find_by_address(tenant, ip).is_none());
            if are_addresses_free {
                self.add_attachment(record.clone());
            }
        }

        for index in first_added..self.all.len() {
            self.inherit_acls_and_name_from_replica(index);
        }
        self.disambiguate_duplicate_display_names();
    }

    /// Gives the ended container at `index` the lists and the label of the newest container of its
    /// service, if there is one. Newer containers come earlier in `all`.
    fn inherit_acls_and_name_from_replica(&mut self, index: usize) {
        let ended = &self.all[index];
        let Some(newer) = self.all[..index].iter().find(|candidate| {
            candidate.tenant == ended.tenant
                && candidate.service_group_key() == ended.service_group_key()
        }) else {
            return;
        };
        let inbound = newer.inbound.clone();
        let outbound = newer.outbound.clone();
        let label = newer.label.clone();

        let ended = &mut self.all[index];
        ended.inbound = inbound;
        ended.outbound = outbound;
        ended.label = label;
    }

    /// Replaces each display name that is ambiguous within a tenant by `PROJECT-SERVICE` or
    /// `host@NAME`. Hosts, and same-named services of different Compose projects, must be told
    /// apart because they have separate access lists.
    fn disambiguate_duplicate_display_names(&mut self) {
        let tenant_and_label = |attachment: &AttachmentAccessProfile| {
            (attachment.tenant.clone(), attachment.label.clone())
        };
        let mut qualified_by_label: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for attachment in &self.all {
            if let Some(qualified) = attachment.display_name_with_project_or_host() {
                qualified_by_label
                    .entry(tenant_and_label(attachment))
                    .or_default()
                    .insert(qualified);
            }
        }

        for attachment in &mut self.all {
            let is_shared = qualified_by_label
                .get(&tenant_and_label(attachment))
                .is_some_and(|labels| labels.len() > 1);
            if is_shared && let Some(qualified) = attachment.display_name_with_project_or_host() {
                attachment.label = qualified;
            }
        }
    }

    /// Adds the names of stopped containers, because a job that was denied has often exited before
    /// anybody runs `netpipe denied`.
    pub fn with_stopped_container_names(mut self, ctx: &Context) -> Result<Self> {
        let ObservedManagedNetworks(networks) = &self.managed_networks;
        for network in networks {
            let Some(tenant) = &network.spec.tenant else {
                continue;
            };
            let allocations =
                ctx.registry()?.list_used_addresses_with_decode_errors(Some(&network.name))?;
            // `flatten` skips the records that cannot be read.
            for (_, ip, address_record) in allocations.into_iter().flatten() {
                if let Some(ReservationNote::Docker(_, container)) =
                    address_record.note.as_deref().map(ReservationNote::from)
                    && !container.name.is_empty()
                {
                    self.stopped.insert((tenant.clone(), ip), container.name);
                }
            }
        }
        Ok(self)
    }

    /// Returns the attached or ended container that has `ip` in the tenant. Unlike
    /// `name_by_address`, does not know stopped containers.
    pub fn find_by_address(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
    ) -> Option<&AttachmentAccessProfile> {
        self.all.get(*self.index_by_address.get(&(tenant.clone(), ip))?)
    }

    /// Returns the name of the container that has this address in the tenant, even if the container
    /// has stopped.
    pub fn name_by_address(&self, tenant: &TenantName, ip: IpAddr) -> Option<&str> {
        let indexed_label = self.find_by_address(tenant, ip).map(|attachment| &attachment.label);
        let name = indexed_label.or_else(|| self.stopped.get(&(tenant.clone(), ip)));
        name.map(String::as_str)
    }

    /// Like `name_by_address`, but falls back to the address as text.
    pub fn container_name_or_ip_text(&self, tenant: &TenantName, ip: IpAddr) -> String {
        let name = self.name_by_address(tenant, ip);
        name.map_or_else(|| ip.to_string(), str::to_owned)
    }

    pub fn build_inbound_client_from_ip(&self, tenant: &TenantName, address: IpAddr) -> FlowPeer {
        let mut matching_sources = match self.find_by_address(tenant, address) {
            Some(attachment) => attachment.names_usable_in_inbound_lists(),
            // A stopped container is known by just its name.
            None => Vec::from_iter(
                self.name_by_address(tenant, address).and_then(InboundSource::from_container_name),
            ),
        };
        if matching_sources.is_empty() {
            matching_sources.push(InboundSource::Subnet(address.into()));
        }
        if let Some(network) = self.managed_networks.find_by_address(tenant, address) {
            matching_sources.push(InboundSource::Network(network.name.clone()));
        }
        FlowPeer::Client(InboundClient { address, matching_sources })
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        self.managed_networks.tenants()
    }

    pub fn tenants_with_access_lists(&self) -> BTreeSet<&TenantName> {
        self.all
            .iter()
            .filter(|attachment| attachment.has_access_list())
            .map(|attachment| &attachment.tenant)
            .collect()
    }
}

pub struct AttachmentAccessProfile {
    pub record: AttachmentRecord,
    pub tenant: TenantName,
    /// The display name: the Compose service, else the container's name, else an alias or the
    /// target. A service name that several projects use becomes `PROJECT-SERVICE`.
    pub label: String,
    /// The effective inbound list, which may be the network's default.
    pub inbound: Option<InboundList>,
    pub outbound: Option<OutboundList>,
}

impl AttachmentAccessProfile {
    pub fn host(&self) -> &str {
        &self.record.owner.host
    }

    pub fn has_access_list(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some()
    }

    /// Returns whether the container belongs to a Compose service and has access lists of its own
    /// that do not come from its image.
    pub fn has_compose_access_labels(&self) -> bool {
        self.record.compose_project_and_service().is_some()
            && !self.record.own_access_lists().without_lists_from_image_labels().is_empty()
    }

    /// Returns whether `target` refers to this container: by display name, Compose project, alias,
    /// a name that access lists use, or an ID prefix.
    pub fn matches_target(&self, target: &Target) -> bool {
        // A target of another kind, such as a namespace, has no alternative names.
        let Target::Container(name) = target else {
            return self.record.owner.target == *target;
        };

        let id = self.record.container.as_deref().unwrap_or_default();
        let project = self.record.compose_project_and_service().map(|(project, _)| project);
        let is_id_prefix = name.len() >= SHORT_CONTAINER_ID_LEN && id.starts_with(name.as_str());

        self.label.eq_ignore_ascii_case(name)
            || project == Some(name)
            || targets::aliases::matches_name_or_alias(&self.record, target)
            || self.record.names_matched_by_access_lists().contains(&name.to_ascii_lowercase())
            || is_id_prefix
    }

    /// Returns what this container's current access lists would do with `traffic` from or to
    /// `peer`.
    pub fn access_list_verdict_for_traffic(
        &self,
        peer: &FlowPeer,
        traffic: TrafficProtocolPort,
    ) -> AccessVerdict {
        let (has_entry, is_watched) = match (peer, &self.inbound, &self.outbound) {
            (FlowPeer::Client(client), Some(list), _) => {
                (list.find_allowing_entry(client, traffic).is_some(), list.watch)
            }
            (FlowPeer::Destination(to), _, Some(list)) => {
                (list.find_allowing_entry(to, traffic).is_some(), list.watch)
            }
            _ => return AccessVerdict::Allowed,
        };

        if has_entry {
            AccessVerdict::Allowed
        } else if is_watched {
            AccessVerdict::Watched
        } else {
            AccessVerdict::Denied
        }
    }

    /// Returns the sources by which an inbound list can name this container, starting with the most
    /// stable: a service name survives the container's replacement.
    pub fn names_usable_in_inbound_lists(&self) -> Vec<InboundSource> {
        let record = &self.record;
        let list_names = record.names_matched_by_access_lists();

        let mut names: Vec<&str> = Vec::new();
        names.extend(self.own_or_job_compose_service());
        names.extend(record.services().map(|service| service.name.as_str()));
        names.extend(record.container_name());
        names.extend(record.aliases.iter().map(|name| name.as_str()));
        names.extend(list_names.iter().map(String::as_str));

        let mut sources = Vec::new();
        if record.is_host_target() {
            sources.push(InboundSource::Host);
        }
        sources.extend(names.into_iter().filter_map(InboundSource::from_container_name));
        sources
    }

    /// Returns the container's Compose service or, for a job (a one-off container), the service that it
    /// runs for.
    fn own_or_job_compose_service(&self) -> Option<&str> {
        if let Some(service) = self.record.compose_service() {
            return Some(service);
        }
        let job_service = self.record.compose.as_ref()?.job_of.first()?;
        Some(job_service.as_str())
    }

    pub fn service_group_key(&self) -> ServiceGroupKey<'_> {
        match self.record.compose_project_and_service() {
            Some((project, service)) => ServiceGroupKey::Compose { project, service },
            None => ServiceGroupKey::Container { tenant: &self.tenant, label: &self.label },
        }
    }

    fn display_name_with_project_or_host(&self) -> Option<String> {
        if self.record.is_host_target() {
            return Some(format!("{}@{}", self.label, escape_and_truncate(self.host())));
        }
        self.record
            .compose_project_and_service()
            .map(|(project, service)| format!("{project}-{service}"))
    }
}
