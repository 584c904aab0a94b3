//! The containers of all tenants on all hosts, with their lists and the words by which lists know them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::managed_network::TenantAndNatNetworkList;
use netpipe_base::Result;
use netpipe_context::{Context, targets};
use netpipe_plan::router::{names, tenant_snat_range};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::access::{InboundClient, InboundSource, OutboundPeer, TrafficProtocolPort};
use netpipe_spec::{
    InboundList, OutboundList, Target, TenantName, escape_and_truncate, join_with_commas,
};
use netpipe_tenants::access::desired::{AccessDirection, HostLanAddresses};

/// What a list does with a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessVerdict {
    Allowed,
    /// No entry allows it, and it passes because the list has `watch`.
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

/// A keyword for clients outside the tenant. Only the container's own host knows which of them apply.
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

    pub fn all_containing(lan: &HostLanAddresses, client: IpAddr) -> Vec<Self> {
        let all = [Self::Host, Self::Lan, Self::Internet].into_iter();
        all.filter(|zone| lan.client_matches_source(&zone.to_inbound_source(), client))
            .collect()
    }
}

/// The other end of a connection, seen from the container whose list judges it.
#[derive(Debug, Clone)]
pub enum FlowClientOrDestination {
    Client(InboundClient),
    Destination(OutboundPeer),
}

impl FlowClientOrDestination {
    /// A client at a published port. All of the host's containers share the address of an uplink there, so an entry
    /// with that address would be no narrower than it seems.
    pub fn external_client(address: IpAddr, zones: &[ExternalClientZone]) -> Self {
        let is_public =
            zones == [ExternalClientZone::Internet] && !is_uplink_or_snat_address(address);
        let own = is_public.then(|| InboundSource::Subnet(address.into()));
        let zones = zones.iter().map(|zone| zone.to_inbound_source());
        let known_as = own.into_iter().chain(zones).collect();
        Self::Client(InboundClient { address, known_as })
    }

    /// Whether it is one of the host's containers or a masqueraded client at a published port, which only `internet` would allow.
    pub fn is_masqueraded(&self) -> bool {
        matches!(self, Self::Client(it) if is_uplink_or_snat_address(it.address) && it.preferred_source() == InboundSource::Internet)
    }

    pub fn direction(&self) -> AccessDirection {
        match self {
            Self::Client(_) => AccessDirection::In,
            Self::Destination(_) => AccessDirection::Out,
        }
    }

    /// The entry that would allow this traffic.
    pub fn format_allow_entry(&self, traffic: TrafficProtocolPort) -> String {
        match self {
            Self::Client(client) => client.suggest_allow_entry(traffic).to_string(),
            Self::Destination(to) => join_with_commas(to.suggest_allow_entries(traffic)),
        }
    }
}

fn is_uplink_or_snat_address(address: IpAddr) -> bool {
    names::uplink_supernet(address.is_ipv6()).contains(address)
        || tenant_snat_range::private_to_link_local(address).is_some()
}

/// A container's attachment to a tenant, as access lists see it.
pub struct AttachmentWithAccessLists {
    pub record: AttachmentRecord,
    pub tenant: TenantName,
    /// Its Compose service, or else its own name. A service that several projects have is `PROJECT-SERVICE`.
    pub label: String,
    /// The lists in force, which may be its network's.
    pub inbound: Option<InboundList>,
    pub outbound: Option<OutboundList>,
}

impl AttachmentWithAccessLists {
    pub fn host(&self) -> &str {
        &self.record.owner.host
    }

    pub fn has_access_list(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some()
    }

    pub fn has_compose_access_labels(&self) -> bool {
        self.record.compose_project_and_service().is_some()
            && !self
                .record
                .own_access_lists()
                .without_image_lists()
                .is_empty()
    }

    pub fn matches_target(&self, target: &Target) -> bool {
        let Target::Container(name) = target else {
            return self.record.owner.target == *target;
        };
        let id = self.record.container.as_deref().unwrap_or_default();
        let project = self
            .record
            .compose_project_and_service()
            .map(|(project, _)| project);
        self.label.eq_ignore_ascii_case(name)
            || project == Some(name)
            || targets::aliases::matches_name_or_alias(&self.record, target)
            || self
                .record
                .access_list_names()
                .contains(&name.to_ascii_lowercase())
            || name.len() >= 12 && id.starts_with(name.as_str())
    }

    pub fn verdict_for(
        &self,
        peer: &FlowClientOrDestination,
        traffic: TrafficProtocolPort,
    ) -> AccessVerdict {
        let found = match peer {
            FlowClientOrDestination::Client(client) => (self.inbound.as_ref()).map(|list| {
                (
                    list.find_allowing_entry(client, traffic).is_some(),
                    list.watch,
                )
            }),
            FlowClientOrDestination::Destination(to) => (self.outbound.as_ref())
                .map(|list| (list.find_allowing_entry(to, traffic).is_some(), list.watch)),
        };
        match found {
            None | Some((true, _)) => AccessVerdict::Allowed,
            Some((false, true)) => AccessVerdict::Watched,
            Some((false, false)) => AccessVerdict::Denied,
        }
    }

    /// The words that stand for it in a list `in`, first the one that survives a new container.
    pub fn inbound_source_names(&self) -> Vec<InboundSource> {
        let record = &self.record;
        let all = self.record.access_list_names();
        let of_job = record.compose.as_ref().and_then(|role| role.job_of.first());
        let service = record.compose_service().or(of_job.map(|it| it.as_str()));
        let backed = record.services().map(|it| it.name.as_str());
        let preferred = service
            .into_iter()
            .chain(backed)
            .chain(record.container_name());
        let aliases = record.aliases.iter().map(|name| name.as_str());
        let names = preferred
            .chain(aliases)
            .chain(all.iter().map(String::as_str));
        let mut words = Vec::from_iter(self.record.is_host_target().then_some(InboundSource::Host));
        words.extend(names.filter_map(InboundSource::from_container_name));
        words
    }

    /// What its labels belong to: its Compose service in all tenants, or else its own label in its tenant.
    pub fn service_group_key(&self) -> (Option<&TenantName>, &str, &str) {
        match self.record.compose_project_and_service() {
            Some((project, service)) => (None, project, service),
            None => (Some(&self.tenant), "", &self.label),
        }
    }

    /// `PROJECT-SERVICE`, or `host@NAME`.
    fn qualified_label(&self) -> Option<String> {
        if self.record.is_host_target() {
            return Some(format!(
                "{}@{}",
                self.label,
                escape_and_truncate(self.host())
            ));
        }
        self.record
            .compose_project_and_service()
            .map(|(project, service)| format!("{project}-{service}"))
    }
}

#[derive(Default)]
pub struct TenantAttachmentIndex {
    pub all: Vec<AttachmentWithAccessLists>,
    /// Indices into `all`.
    holders: BTreeMap<(TenantName, IpAddr), usize>,
    /// The names of Docker's stopped containers, which keep their addresses.
    stopped: BTreeMap<(TenantName, IpAddr), String>,
    served: TenantAndNatNetworkList,
}

impl TenantAttachmentIndex {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut members = Self {
            served: TenantAndNatNetworkList::read(ctx)?,
            ..Self::default()
        };
        if members.served.tenants().is_empty() {
            return Ok(members);
        }
        for record in ctx
            .registry()?
            .read_all_hosts_records()?
            .attachments
            .records
        {
            members.add_attachment(record);
        }
        members.qualify_duplicate_labels();
        Ok(members)
    }

    fn add_attachment(&mut self, record: AttachmentRecord) {
        let network = record
            .network
            .as_ref()
            .and_then(|it| self.served.find_by_name(it));
        let Some((tenant, network)) = record.tenant.clone().zip(network) else {
            return;
        };
        for address in record.static_and_leased_addresses() {
            let key = (tenant.clone(), address.ip());
            self.holders.insert(key, self.all.len());
        }
        let service = record.compose_service();
        let alias = record.aliases.first().map(|name| name.as_str());
        let name = service.or(record.container_name()).or(alias);
        self.all.push(AttachmentWithAccessLists {
            tenant,
            label: name.map_or_else(|| record.owner.target.to_string(), str::to_owned),
            inbound: record.effective_inbound_list(&network.spec),
            outbound: record.effective_outbound_list(&network.spec),
            record,
        });
    }

    /// Adds the last holders of free addresses, the latest first. Each is judged by its service's latest lists.
    pub fn add_ended_containers<'r>(&mut self, all: impl Iterator<Item = &'r AttachmentRecord>) {
        let count = self.all.len();
        for record in all {
            if record
                .tenant_addresses()
                .all(|(it, ip)| self.find_by_address(it, ip).is_none())
            {
                self.add_attachment(record.clone());
            }
        }
        for nth in count..self.all.len() {
            let (later, rest) = self.all.split_at_mut(nth);
            let one = &mut rest[0];
            if let Some(now) = later.iter().find(|it| {
                it.tenant == one.tenant && it.service_group_key() == one.service_group_key()
            }) {
                (one.inbound, one.outbound) = (now.inbound.clone(), now.outbound.clone());
                one.label.clone_from(&now.label);
            }
        }
        self.qualify_duplicate_labels();
    }

    /// Tells the services of the same name in one tenant apart, and its hosts, because each has its own lists.
    fn qualify_duplicate_labels(&mut self) {
        let key =
            |member: &AttachmentWithAccessLists| (member.tenant.clone(), member.label.clone());
        let mut projects: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for member in &self.all {
            let full = member.qualified_label();
            projects.entry(key(member)).or_default().extend(full);
        }
        for member in &mut self.all {
            let is_shared = projects.get(&key(member)).is_some_and(|all| all.len() > 1);
            if let Some(full) = member.qualified_label().filter(|_| is_shared) {
                member.label = full;
            }
        }
    }

    /// Adds the names of stopped containers: a job that was denied has often ended before somebody looks.
    pub fn with_stopped_containers(mut self, ctx: &Context) -> Result<Self> {
        for network in &self.served.0 {
            let Some(tenant) = &network.spec.tenant else {
                continue;
            };
            let taken = ctx.registry()?.used_address_results(Some(&network.name))?;
            for (_, ip, held) in taken.into_iter().flatten() {
                if let Some(ReservationNote::Docker(_, holder)) =
                    held.note.as_deref().map(ReservationNote::from)
                    && !holder.name.is_empty()
                {
                    self.stopped.insert((tenant.clone(), ip), holder.name);
                }
            }
        }
        Ok(self)
    }

    pub fn find_by_address(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
    ) -> Option<&AttachmentWithAccessLists> {
        self.all.get(*self.holders.get(&(tenant.clone(), ip))?)
    }

    /// The name for an address of the tenant, if a container has it.
    pub fn name_by_address(&self, tenant: &TenantName, ip: IpAddr) -> Option<&str> {
        let running = self.find_by_address(tenant, ip).map(|member| &member.label);
        let name = running.or_else(|| self.stopped.get(&(tenant.clone(), ip)));
        name.map(String::as_str)
    }

    pub fn name_or_address(&self, tenant: &TenantName, ip: IpAddr) -> String {
        let name = self.name_by_address(tenant, ip);
        name.map_or_else(|| ip.to_string(), str::to_owned)
    }

    /// A client inside the tenant.
    pub fn client_by_address(
        &self,
        tenant: &TenantName,
        address: IpAddr,
    ) -> FlowClientOrDestination {
        let mut known_as = match self.find_by_address(tenant, address) {
            Some(member) => member.inbound_source_names(),
            None => Vec::from_iter(
                self.name_by_address(tenant, address)
                    .and_then(InboundSource::from_container_name),
            ),
        };
        if known_as.is_empty() {
            known_as.push(InboundSource::Subnet(address.into()));
        }
        let network = self.served.find_by_address(tenant, address);
        known_as.extend(network.map(|it| InboundSource::Network(it.name.clone())));
        FlowClientOrDestination::Client(InboundClient { address, known_as })
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        self.served.tenants()
    }

    /// The tenants in which a container has a list.
    pub fn tenants_with_access_lists(&self) -> BTreeSet<&TenantName> {
        let all = self.all.iter().filter(|member| member.has_access_list());
        all.map(|member| &member.tenant).collect()
    }
}
