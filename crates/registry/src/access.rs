//! Works out the names by which DNS and access lists know a container, and which lists apply to it.
//!
//! The container `shop-web-1` with `--alias www --service api` has the DNS names `shop-web-1`,
//! `www` and `web`, its Compose service. An access list also matches it as `api`. The fields
//! `service` and `dns.service` name the Compose service, whereas `services()` lists the
//! load-balanced ones.
//!
//! On a Docker network, the record's target is a placeholder until Docker reports the container's
//! start.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::migrate;
use crate::record::{AttachmentRecord, RECORD_VERSION, VERSION_WITH_LIST_IN_VLAN};
use netpipe_spec::{
    AccessLists, HOST_KEYWORD, IfName, InboundList, LinkKind, NetworkSpec, OutboundList, Target,
    TenantName,
};

impl AttachmentRecord {
    /// Returns the name of the other end of the container's veth pair in a tenant: a port of the
    /// tenant's router, or a bridge port if the network is a VLAN. `None` if the attachment is in
    /// no tenant.
    pub fn tenant_port_name(&self) -> Option<&IfName> {
        match &self.router_port {
            Some(router_port) => Some(router_port),
            None if self.tenant.is_some() => self.host_ifname.as_ref(),
            None => None,
        }
    }

    /// Returns the attachment's own access lists, without the network's defaults.
    pub fn own_access_lists(&self) -> AccessLists {
        AccessLists { inbound: self.inbound.clone(), outbound: self.outbound.clone() }
    }

    /// Sets the attachment's own lists, and the version that they need. The tenant must be set.
    pub fn set_own_access_lists(&mut self, lists: AccessLists) {
        (self.inbound, self.outbound) = (lists.inbound, lists.outbound);
        self.version = if self.outbound_list_in_vlan().is_some() {
            VERSION_WITH_LIST_IN_VLAN
        } else {
            RECORD_VERSION
        };
    }

    fn outbound_list_in_vlan(&self) -> Option<&OutboundList> {
        let is_in_vlan = self.tenant.is_some() && self.kind.is_kind_with_veth_end_on_host();
        self.outbound.as_ref().filter(|_| is_in_vlan)
    }

    /// Returns whether the port has the rules of port security: because of the option, or because
    /// the router picks the attachment's outbound list by a packet's source.
    pub fn is_port_secured(&self) -> bool {
        self.has_port_security() || self.outbound_list_in_vlan().is_some_and(|list| !list.watch)
    }

    /// Returns `lists` without those from an image that cannot hold on this link.
    pub fn filter_enforceable_access_lists(
        &self,
        lists: AccessLists,
        network: Option<&NetworkSpec>,
    ) -> AccessLists {
        match network {
            // Open vSwitch has port security only on one of its datapaths.
            Some(spec) if !lists.is_empty() && self.kind != LinkKind::Ovs => {
                lists.without_unenforceable_image_lists(&self.to_link_config(), spec)
            }
            _ => lists.without_lists_from_image_labels(),
        }
    }

    /// Returns the inbound list in effect: the attachment's own list, or else the network's
    /// default. A list that may come from the image only narrows the default. `None` allows
    /// everything.
    pub fn effective_inbound_list(&self, network: &NetworkSpec) -> Option<InboundList> {
        InboundList::override_or_intersect_access_lists(
            self.inbound.as_ref(),
            network.inbound.as_ref(),
        )
    }

    /// Returns the outbound list in effect. `None` allows everything.
    pub fn effective_outbound_list(&self, network: &NetworkSpec) -> Option<OutboundList> {
        network.effective_outbound_list(self.outbound.as_ref())
    }

    /// Returns the DNS name of the attachment's target. A process, a namespace file and the host
    /// have no name, and neither does a placeholder target whose container Docker has not reported
    /// yet.
    pub fn target_dns_name(&self) -> Option<&str> {
        if self.awaits_engine_move() {
            return None;
        }
        match &self.owner.target {
            Target::Container(name) | Target::Netns(name) => Some(name.as_str()),
            Target::Cgroup(path) => path.rsplit('/').next(),
            Target::Pid(_) | Target::Path(_) | Target::Host => None,
        }
    }

    pub fn tenant_addresses(&self) -> impl Iterator<Item = (&TenantName, IpAddr)> {
        self.tenant.iter().flat_map(move |tenant| {
            self.addresses.iter().map(move |address| (tenant, address.ip()))
        })
    }

    /// Returns the container's Compose service, from the record itself or from the DNS settings of
    /// a Docker network.
    pub fn compose_service(&self) -> Option<&str> {
        let docker_service = self.dns.as_ref().and_then(|dns| dns.service.as_ref());
        Some(self.service.as_ref().or(docker_service)?.as_str())
    }

    pub fn compose_project_and_service(&self) -> Option<(&str, &str)> {
        if let Some(identity) = &self.compose {
            return Some((identity.project.as_str(), identity.service.as_str()));
        }
        if let Some((project, service)) = self.dns.as_ref().and_then(|dns| dns.compose.as_ref()) {
            return Some((project.as_str(), service.as_str()));
        }
        migrate::infer_compose_project_and_service(self)
    }

    /// Returns whether the container is a one-off Compose container (`docker compose run`).
    pub fn is_compose_job(&self) -> bool {
        self.compose.iter().any(|identity| !identity.job_of.is_empty())
    }

    /// Returns the names by which an inbound list's entries match this attachment. The name `host`
    /// is reserved for attachments of the host itself, so no container can claim it.
    pub fn names_matched_by_access_lists(&self) -> BTreeSet<String> {
        let mut names = self.dns_names();
        names.extend(self.services().map(|service| service.name.to_string()));
        let job_names = self.compose.iter().flat_map(|identity| &identity.job_of);
        names.extend(job_names.map(|name| name.as_str().to_ascii_lowercase()));

        names.remove(HOST_KEYWORD);
        if self.is_host_target() {
            names.insert(HOST_KEYWORD.to_owned());
        }
        names
    }

    /// Returns the name of the container or other named target. Until Docker has reported the
    /// container's start, the name is taken from the record's DNS names, where it follows the
    /// container's short ID. If the name is not a valid DNS name, the hostname or an alias may be
    /// returned instead.
    pub fn container_name(&self) -> Option<&str> {
        const INDEX_OF_CONTAINER_NAME: usize = 1;

        if !self.awaits_engine_move() {
            return self.target_dns_name();
        }
        let name = self.dns.as_ref()?.names.get(INDEX_OF_CONTAINER_NAME)?;
        Some(name.as_str())
    }

    /// Returns the target in which to look for the attachment's namespace. This is the recorded
    /// target, except that the container is looked up by name until Docker has reported its start.
    pub fn target_for_netns_lookup(&self) -> Target {
        match self.container_name() {
            Some(name) if self.awaits_engine_move() => Target::Container(name.into()),
            _ => self.owner.target.clone(),
        }
    }

    /// Returns the attachment's own DNS names, in lower case. The names of the load-balanced
    /// services that it is a backend of are not included.
    pub fn dns_names(&self) -> BTreeSet<String> {
        let user_aliases = self.aliases.iter();
        let compose_service = self.service.iter();
        let names_from_engine = self.dns.iter().flat_map(|dns| &dns.names);
        user_aliases
            .chain(compose_service)
            .chain(names_from_engine)
            .map(|alias| alias.as_str())
            .chain(self.target_dns_name())
            .map(str::to_ascii_lowercase)
            .collect()
    }
}
