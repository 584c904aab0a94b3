//! The access lists that apply to an attachment, and the names by which the lists of others know it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::record::AttachmentRecord;
use netpipe_spec::{
    AccessLists, HOST_KEYWORD, IfName, InboundList, NetworkSpec, OutboundList, Target, TenantName,
};

impl AttachmentRecord {
    /// The far end of a link in a tenant's network: its port in the router, or on the bridge of its VLAN.
    pub fn tenant_port_name(&self) -> Option<&IfName> {
        let on_bridge = self.host_ifname.as_ref().filter(|_| self.tenant.is_some());
        self.router_port.as_ref().or(on_bridge)
    }

    /// Its own lists, without its network's.
    pub fn own_access_lists(&self) -> AccessLists {
        AccessLists {
            inbound: self.inbound.clone(),
            outbound: self.outbound.clone(),
        }
    }

    /// Its own list `in`, or else its network's. None allows everything.
    pub fn effective_inbound_list(&self, network: &NetworkSpec) -> Option<InboundList> {
        InboundList::effective_list(self.inbound.as_ref(), network.inbound.as_ref())
    }

    /// The same for the list `out`.
    pub fn effective_outbound_list(&self, network: &NetworkSpec) -> Option<OutboundList> {
        OutboundList::effective_list(self.outbound.as_ref(), network.outbound.as_ref())
    }

    /// Its target's DNS name. A process and a file have none, and the target is a placeholder until Docker has
    /// reported the container.
    pub fn target_dns_name(&self) -> Option<&str> {
        match &self.owner.target {
            _ if self.awaits_engine_move() => None,
            Target::Container(name) | Target::Netns(name) => Some(name.as_str()),
            Target::Cgroup(path) => path.rsplit('/').next(),
            Target::Pid(_) | Target::Path(_) | Target::Host => None,
        }
    }

    /// Its addresses, each with the tenant in which it has them; none outside a tenant.
    pub fn tenant_addresses(&self) -> impl Iterator<Item = (&TenantName, IpAddr)> {
        let all = self.addresses.iter();
        all.filter_map(|it| Some((self.tenant.as_ref()?, it.ip())))
    }

    /// Its Compose service, by whichever way it was connected.
    pub fn compose_service(&self) -> Option<&str> {
        let of_docker = self.dns.as_ref().and_then(|dns| dns.service.as_ref());
        Some(self.service.as_ref().or(of_docker)?.as_str())
    }

    /// Its Compose project and service. In records of version 0.4.0, the DNS settings or the container's name tell.
    pub fn compose_project_and_service(&self) -> Option<(&str, &str)> {
        if let Some(role) = &self.compose {
            return Some((role.project.as_str(), role.service.as_str()));
        }
        if let Some((project, service)) = self.dns.as_ref().and_then(|it| it.compose.as_ref()) {
            return Some((project.as_str(), service.as_str()));
        }
        let (start, number) = self.target_dns_name()?.rsplit_once(['-', '_'])?;
        let service = self.compose_service()?;
        let project = start.strip_suffix(service)?.strip_suffix(['-', '_'])?;
        number.parse::<u32>().is_ok().then_some((project, service))
    }

    /// Whether its container is a one-off job of Compose.
    pub fn is_compose_job(&self) -> bool {
        self.compose.iter().any(|role| !role.job_of.is_empty())
    }

    /// The names that an entry of a list `in` matches. Only a member host has `host`, which no container can claim.
    pub fn access_list_names(&self) -> BTreeSet<String> {
        let mut names = self.dns_names();
        names.extend(self.services().map(|service| service.name.to_string()));
        let of_job = self.compose.iter().flat_map(|role| &role.job_of);
        names.extend(of_job.map(|name| name.as_str().to_ascii_lowercase()));
        names.remove(HOST_KEYWORD);
        names.extend(self.is_host_target().then(|| HOST_KEYWORD.to_owned()));
        names
    }

    /// The name of its container. Until Docker has reported the start, the record has it only among the DNS names,
    /// after the short id.
    pub fn container_name(&self) -> Option<&str> {
        let joined = self.dns.as_ref().filter(|_| self.awaits_engine_move());
        let name = joined.and_then(|dns| dns.names.get(1));
        self.target_dns_name().or(name.map(|it| it.as_str()))
    }

    /// The target by which its namespace is found, also before Docker has reported the start.
    pub fn current_target(&self) -> Target {
        let name = self.container_name().filter(|_| self.awaits_engine_move());
        name.map_or_else(
            || self.owner.target.clone(),
            |it| Target::Container(it.into()),
        )
    }

    /// All its names in lower case, which DNS answers.
    pub fn dns_names(&self) -> BTreeSet<String> {
        let automatic = self.dns.iter().flat_map(|dns| &dns.names);
        let aliases = self.aliases.iter().chain(&self.service).chain(automatic);
        let all = aliases
            .map(|alias| alias.as_str())
            .chain(self.target_dns_name());
        all.map(str::to_ascii_lowercase).collect()
    }
}
