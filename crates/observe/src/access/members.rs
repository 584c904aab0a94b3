//! The containers of all tenants on all hosts, with their lists and the words by which lists know them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::served::Served;
use netpipe_base::Result;
use netpipe_context::{Context, targets};
use netpipe_plan::router::{names, uplinks};
use netpipe_registry::note::Note;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{Client, Destination, Traffic, Who};
use netpipe_spec::{InList, OutList, Target, TenantName, listed, shown};
use netpipe_tenants::access::wanted::{Direction, Lan};

/// What a list does with a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Allowed,
    /// No entry allows it, and it passes because the list has `watch`.
    Watched,
    Denied,
}

impl State {
    pub fn word(self) -> &'static str {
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
pub enum Zone {
    Host,
    Lan,
    Internet,
}

impl Zone {
    fn who(self) -> Who {
        match self {
            Self::Host => Who::Host,
            Self::Lan => Who::Lan,
            Self::Internet => Who::Internet,
        }
    }

    pub fn all_of(lan: &Lan, client: IpAddr) -> Vec<Self> {
        let all = [Self::Host, Self::Lan, Self::Internet].into_iter();
        all.filter(|zone| lan.admits(&zone.who(), client)).collect()
    }
}

/// The other end of a connection, seen from the container whose list judges it.
#[derive(Debug, Clone)]
pub enum Peer {
    Client(Client),
    Destination(Destination),
}

impl Peer {
    /// A client at a published port. All of the host's containers share the address of an uplink there, so an entry
    /// with that address would be no narrower than it seems.
    pub fn outside(address: IpAddr, zones: &[Zone]) -> Self {
        let is_public = zones == [Zone::Internet] && !is_shared(address);
        let own = is_public.then(|| Who::Subnet(address.into()));
        let zones = zones.iter().map(|zone| zone.who());
        let known_as = own.into_iter().chain(zones).collect();
        Self::Client(Client { address, known_as })
    }

    /// Whether it is one of the host's containers or a masqueraded client at a published port, which only `internet` would allow.
    pub fn is_behind_uplink(&self) -> bool {
        matches!(self, Self::Client(it) if is_shared(it.address) && it.word() == Who::Internet)
    }

    pub fn direction(&self) -> Direction {
        match self {
            Self::Client(_) => Direction::In,
            Self::Destination(_) => Direction::Out,
        }
    }

    /// The entry that would allow this traffic.
    pub fn entry(&self, traffic: Traffic) -> String {
        match self {
            Self::Client(client) => client.entry(traffic).to_string(),
            Self::Destination(to) => listed(to.entries(traffic)),
        }
    }
}

fn is_shared(address: IpAddr) -> bool {
    names::uplinks(address.is_ipv6()).contains(address) || uplinks::link_local_of(address).is_some()
}

/// A container's attachment to a tenant, as access lists see it.
pub struct AccessSubject {
    pub record: AttachmentRecord,
    pub tenant: TenantName,
    /// Its Compose service, or else its own name. A service that several projects have is `PROJECT-SERVICE`.
    pub label: String,
    /// The lists in force, which may be its network's.
    pub inbound: Option<InList>,
    pub outbound: Option<OutList>,
}

impl AccessSubject {
    pub fn host(&self) -> &str {
        &self.record.owner.host
    }

    pub fn has_list(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some()
    }

    pub fn has_compose_labels(&self) -> bool {
        self.record.compose().is_some() && !self.record.lists().chosen().is_empty()
    }

    pub fn is_called(&self, target: &Target) -> bool {
        let Target::Container(name) = target else {
            return self.record.owner.target == *target;
        };
        let id = self.record.container.as_deref().unwrap_or_default();
        let project = self.record.compose().map(|(project, _)| project);
        self.label.eq_ignore_ascii_case(name)
            || project == Some(name)
            || targets::names::is_called(&self.record, target)
            || self.record.names().contains(&name.to_ascii_lowercase())
            || name.len() >= 12 && id.starts_with(name.as_str())
    }

    pub fn judges(&self, peer: &Peer, traffic: Traffic) -> State {
        let found = match peer {
            Peer::Client(client) => (self.inbound.as_ref())
                .map(|list| (list.allowing(client, traffic).is_some(), list.watch)),
            Peer::Destination(to) => (self.outbound.as_ref())
                .map(|list| (list.allowing(to, traffic).is_some(), list.watch)),
        };
        match found {
            None | Some((true, _)) => State::Allowed,
            Some((false, true)) => State::Watched,
            Some((false, false)) => State::Denied,
        }
    }

    /// The words that stand for it in a list `in`, first the one that survives a new container.
    pub fn known_as(&self) -> Vec<Who> {
        let (record, all) = (&self.record, self.record.names());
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
        let mut words = Vec::from_iter(self.record.is_host().then_some(Who::Host));
        words.extend(names.filter_map(Who::of_name));
        words
    }

    /// What its labels belong to: its Compose service in all tenants, or else its own label in its tenant.
    pub fn unit(&self) -> (Option<&TenantName>, &str, &str) {
        match self.record.compose() {
            Some((project, service)) => (None, project, service),
            None => (Some(&self.tenant), "", &self.label),
        }
    }

    /// `PROJECT-SERVICE`, or `host@NAME`.
    fn full_label(&self) -> Option<String> {
        if self.record.is_host() {
            return Some(format!("{}@{}", self.label, shown(self.host())));
        }
        self.record
            .compose()
            .map(|(project, service)| format!("{project}-{service}"))
    }
}

#[derive(Default)]
pub struct Members {
    pub all: Vec<AccessSubject>,
    /// Indices into `all`.
    holders: BTreeMap<(TenantName, IpAddr), usize>,
    /// The names of Docker's stopped containers, which keep their addresses.
    stopped: BTreeMap<(TenantName, IpAddr), String>,
    served: Served,
}

impl Members {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut members = Self {
            served: Served::read(ctx)?,
            ..Self::default()
        };
        if members.served.tenants().is_empty() {
            return Ok(members);
        }
        for record in ctx.registry()?.everything()?.attachments.records {
            members.add(record);
        }
        members.part_projects();
        Ok(members)
    }

    fn add(&mut self, record: AttachmentRecord) {
        let network = record.network.as_ref().and_then(|it| self.served.named(it));
        let Some((tenant, network)) = record.tenant.clone().zip(network) else {
            return;
        };
        for address in record.own_addresses() {
            let key = (tenant.clone(), address.ip());
            self.holders.insert(key, self.all.len());
        }
        let service = record.compose_service();
        let alias = record.aliases.first().map(|name| name.as_str());
        let name = service.or(record.container_name()).or(alias);
        self.all.push(AccessSubject {
            tenant,
            label: name.map_or_else(|| record.owner.target.to_string(), str::to_owned),
            inbound: record.inbound_list(&network.spec),
            outbound: record.outbound_list(&network.spec),
            record,
        });
    }

    /// Adds the last holders of free addresses, the latest first. Each is judged by its service's latest lists.
    pub fn add_ended<'r>(&mut self, all: impl Iterator<Item = &'r AttachmentRecord>) {
        let count = self.all.len();
        for record in all {
            if record.in_tenant().all(|(it, ip)| self.at(it, ip).is_none()) {
                self.add(record.clone());
            }
        }
        for nth in count..self.all.len() {
            let (later, rest) = self.all.split_at_mut(nth);
            let one = &mut rest[0];
            if let Some(now) = later
                .iter()
                .find(|it| it.tenant == one.tenant && it.unit() == one.unit())
            {
                (one.inbound, one.outbound) = (now.inbound.clone(), now.outbound.clone());
                one.label.clone_from(&now.label);
            }
        }
        self.part_projects();
    }

    /// Tells the services of the same name in one tenant apart, and its hosts, because each has its own lists.
    fn part_projects(&mut self) {
        let key = |member: &AccessSubject| (member.tenant.clone(), member.label.clone());
        let mut projects: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for member in &self.all {
            let full = member.full_label();
            projects.entry(key(member)).or_default().extend(full);
        }
        for member in &mut self.all {
            let is_shared = projects.get(&key(member)).is_some_and(|all| all.len() > 1);
            if let Some(full) = member.full_label().filter(|_| is_shared) {
                member.label = full;
            }
        }
    }

    /// Adds the names of stopped containers: a job that was denied has often ended before somebody looks.
    pub fn with_stopped(mut self, ctx: &Context) -> Result<Self> {
        for network in &self.served.0 {
            let Some(tenant) = &network.spec.tenant else {
                continue;
            };
            let taken = ctx.registry()?.each_taken(Some(&network.name))?;
            for (_, ip, held) in taken.into_iter().flatten() {
                if let Some(Note::Docker(_, holder)) = held.note.as_deref().map(Note::from)
                    && !holder.name.is_empty()
                {
                    self.stopped.insert((tenant.clone(), ip), holder.name);
                }
            }
        }
        Ok(self)
    }

    pub fn at(&self, tenant: &TenantName, ip: IpAddr) -> Option<&AccessSubject> {
        self.all.get(*self.holders.get(&(tenant.clone(), ip))?)
    }

    /// The name for an address of the tenant, if a container has it.
    pub fn name(&self, tenant: &TenantName, ip: IpAddr) -> Option<&str> {
        let running = self.at(tenant, ip).map(|member| &member.label);
        let name = running.or_else(|| self.stopped.get(&(tenant.clone(), ip)));
        name.map(String::as_str)
    }

    pub fn name_or_address(&self, tenant: &TenantName, ip: IpAddr) -> String {
        let name = self.name(tenant, ip);
        name.map_or_else(|| ip.to_string(), str::to_owned)
    }

    /// A client inside the tenant.
    pub fn client(&self, tenant: &TenantName, address: IpAddr) -> Peer {
        let mut known_as = match self.at(tenant, address) {
            Some(member) => member.known_as(),
            None => Vec::from_iter(self.name(tenant, address).and_then(Who::of_name)),
        };
        if known_as.is_empty() {
            known_as.push(Who::Subnet(address.into()));
        }
        let network = self.served.with(tenant, address);
        known_as.extend(network.map(|it| Who::Network(it.name.clone())));
        Peer::Client(Client { address, known_as })
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        self.served.tenants()
    }

    /// The tenants in which a container has a list.
    pub fn guarded_tenants(&self) -> BTreeSet<&TenantName> {
        let all = self.all.iter().filter(|member| member.has_list());
        all.map(|member| &member.tenant).collect()
    }
}
