//! Who may connect to whom, and who has tried in vain: the data of `netpipe graph --access`. Field names and values
//! are those of `--json`, and are stable.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::DeniedFlowWithContainers;
use super::tenant_attachments::{
    AccessVerdict, AttachmentWithAccessLists, FlowClientOrDestination,
};
use netpipe_base::{Error, Result};
use netpipe_spec::TenantName;
use netpipe_spec::access::{InboundSource, PortRange};

/// The most destinations without an entry that a service has by name or address. More are `lan` or `internet`.
const MAX_NAMED_DESTINATIONS: usize = 5;

/// The paths of one tenant.
#[derive(Debug, Serialize)]
pub struct AccessGraph {
    pub tenant: String,
    pub nodes: Vec<AccessNode>,
    pub edges: Vec<AllowedOrDeniedEdge>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessNodeKind {
    /// A Compose service with all its replicas, or a container.
    Service,
    /// Any other word of a list `in`, or a client outside the tenant.
    Client,
    Destination,
}

#[derive(Debug, Serialize)]
pub struct AccessNode {
    pub kind: AccessNodeKind,
    pub name: String,
    pub containers: usize,
    pub hosts: BTreeSet<String>,
    /// The service addresses that lead to its containers, by name.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<String>,
    /// The lists of a service. None allows everything.
    #[serde(rename = "in")]
    pub inbound: Option<String>,
    #[serde(rename = "out")]
    pub outbound: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct AllowedOrDeniedEdge {
    /// Indices of nodes.
    pub from: usize,
    pub to: usize,
    pub state: AccessVerdict,
    /// Empty for all ports and protocols.
    pub ports: Vec<String>,
    /// None for an allowed path, whose packets are not counted.
    pub packets: Option<u64>,
}

#[derive(Default)]
struct AccessGraphBuilder {
    nodes: Vec<AccessNode>,
    indices: BTreeMap<(AccessNodeKind, String), usize>,
    edges: BTreeMap<(usize, usize, AccessVerdict), AllowedOrDeniedEdge>,
}

impl AccessGraphBuilder {
    fn ensure_node(&mut self, kind: AccessNodeKind, name: &str) -> usize {
        let known = self.indices.entry((kind, name.to_owned()));
        *known.or_insert_with(|| {
            self.nodes.push(AccessNode {
                kind,
                name: name.to_owned(),
                containers: 0,
                hosts: BTreeSet::new(),
                services: BTreeSet::new(),
                inbound: None,
                outbound: None,
            });
            self.nodes.len() - 1
        })
    }

    /// Adds ports to an edge. No ports stand for all, and then the edge keeps none.
    fn add_or_merge_edge(
        &mut self,
        (from, to): (usize, usize),
        state: AccessVerdict,
        ports: &[String],
    ) -> &mut AllowedOrDeniedEdge {
        let edge = self
            .edges
            .entry((from, to, state))
            .or_insert_with(|| AllowedOrDeniedEdge {
                from,
                to,
                state,
                ports: ports.iter().take(1).cloned().collect(),
                packets: None,
            });
        if ports.is_empty() || edge.ports.is_empty() {
            edge.ports.clear();
        } else {
            edge.ports.extend_from_slice(ports);
        }
        edge
    }

    fn add_service_node(&mut self, name: &str, members: &[&AttachmentWithAccessLists]) {
        let index = self.ensure_node(AccessNodeKind::Service, name);
        let node = &mut self.nodes[index];
        let all = || members.iter();
        let containers = all().map(|it| (it.host(), &it.record.owner.target));
        node.containers = BTreeSet::from_iter(containers).len();
        node.hosts = all().map(|it| it.host().to_owned()).collect();
        let services = all().flat_map(|it| it.record.services());
        node.services = services.map(|it| it.name.to_string()).collect();
        node.inbound = all().find_map(|it| Some(it.inbound.as_ref()?.to_string()));
        node.outbound = all().find_map(|it| Some(it.outbound.as_ref()?.to_string()));
    }

    /// Adds the entries of a container's lists. `named` has the services that each name stands for.
    fn add_allowed_edges(
        &mut self,
        member: &AttachmentWithAccessLists,
        named: &BTreeMap<InboundSource, BTreeSet<usize>>,
    ) {
        let own = self.ensure_node(AccessNodeKind::Service, &member.label);
        for entry in member.inbound.iter().flat_map(|list| &list.entries) {
            let ports = Vec::from_iter(entry.ports.iter().map(PortRange::to_string));
            for who in &entry.from {
                let services = named.get(who).cloned();
                let other = || [self.ensure_node(AccessNodeKind::Client, &who.to_string())].into();
                for from in services.unwrap_or_else(other) {
                    self.add_or_merge_edge((from, own), AccessVerdict::Allowed, &ports);
                }
            }
        }
        for entry in member.outbound.iter().flat_map(|list| &list.entries) {
            let to = self.ensure_node(AccessNodeKind::Destination, &entry.to.to_string());
            let ports = Vec::from_iter(entry.ports.iter().map(PortRange::to_string));
            self.add_or_merge_edge((own, to), AccessVerdict::Allowed, &ports);
        }
    }

    /// Adds the noted pairs. Clients outside the tenant are drawn as their keyword, since there may be thousands.
    fn add_denied_edges(&mut self, all: &[&DeniedFlowWithContainers<'_>]) {
        let mut destinations: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for seen in all {
            if matches!(seen.peer, FlowClientOrDestination::Destination(_)) {
                let own = destinations.entry(&seen.owner_name).or_default();
                own.insert(&seen.peer_name);
            }
        }
        for seen in all {
            let own = self.ensure_node(AccessNodeKind::Service, &seen.owner_name);
            let ends = match &seen.peer {
                FlowClientOrDestination::Client(_) if seen.client.is_some() => (
                    self.ensure_node(AccessNodeKind::Service, &seen.peer_name),
                    own,
                ),
                FlowClientOrDestination::Client(client) => {
                    let is_public = client.known_as.contains(&InboundSource::Internet);
                    let who = if is_public {
                        InboundSource::Internet
                    } else {
                        client.preferred_source()
                    };
                    (
                        self.ensure_node(AccessNodeKind::Client, &who.to_string()),
                        own,
                    )
                }
                FlowClientOrDestination::Destination(to) => {
                    let count = destinations.get(seen.owner_name.as_str());
                    let is_crowd = count.is_some_and(|all| all.len() > MAX_NAMED_DESTINATIONS);
                    let zone = to.lan_or_internet().to_string();
                    let name = if is_crowd { &zone } else { &seen.peer_name };
                    (own, self.ensure_node(AccessNodeKind::Destination, name))
                }
            };
            let edge =
                self.add_or_merge_edge(ends, seen.verdict(), &[seen.pair.traffic.to_string()]);
            let packets = edge.packets.get_or_insert_default();
            *packets = packets.saturating_add(seen.pair.packets);
        }
    }
}

impl CollectedDenyLogs {
    /// The paths of one tenant, or of all tenants that have lists.
    pub fn build_access_graphs(&self, tenant: Option<&TenantName>) -> Result<Vec<AccessGraph>> {
        let tenants = match tenant {
            None => self.members.tenants_with_access_lists(),
            Some(tenant) if self.members.tenants().contains(tenant) => [tenant].into(),
            Some(tenant) => {
                let missing = Error::not_found(format!("there is no tenant `{tenant}`"));
                return Err(missing.with_hint("see all tenants: netpipe tenant list"));
            }
        };
        let mut seen = self.still_denied_flows();
        seen.retain(|one| one.owner.is_some() && !one.is_only_trace_probes());
        let all = tenants.into_iter();
        Ok(all
            .map(|tenant| self.build_tenant_graph(tenant, &seen))
            .collect())
    }

    fn build_tenant_graph(
        &self,
        tenant: &TenantName,
        seen: &[DeniedFlowWithContainers<'_>],
    ) -> AccessGraph {
        let mut builder = AccessGraphBuilder::default();
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for member in self.members.all.iter().filter(|it| it.tenant == *tenant) {
            services
                .entry((tenant, member.label.as_str()))
                .or_default()
                .push(member);
        }
        let mut named: BTreeMap<InboundSource, BTreeSet<usize>> = BTreeMap::new();
        for ((_, name), members) in &services {
            builder.add_service_node(name, members);
            let index = builder.ensure_node(AccessNodeKind::Service, name);
            for who in members
                .iter()
                .flat_map(|member| member.inbound_source_names())
            {
                named.entry(who).or_default().insert(index);
            }
        }
        for member in services.values().flatten() {
            builder.add_allowed_edges(member, &named);
        }
        let own = seen.iter().filter(|one| one.pair.tenant == *tenant);
        builder.add_denied_edges(&Vec::from_iter(own));
        let mut edges = Vec::from_iter(builder.edges.into_values());
        for edge in &mut edges {
            let order = |text: &String| (text.parse::<PortRange>().ok(), text.clone());
            edge.ports.sort_by_cached_key(order);
            edge.ports.dedup();
        }
        AccessGraph {
            tenant: tenant.to_string(),
            nodes: builder.nodes,
            edges,
        }
    }
}
