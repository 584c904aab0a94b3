//! Builds the graph of hosts, bridges, VLANs, NICs, tunnels, routers and containers. The records
//! describe all hosts; the kernel adds the state of this one.

mod fabric;
pub mod model;
mod routers;
mod services;
mod tunnels;

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::host_list;
use crate::list::{self, Kernel};
use crate::served::Served;
use crate::service::Services;
use model::{Edge, EdgeKind, Graph, Node, NodeKind, State};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge;
use netpipe_plan::router::names;
use netpipe_registry::port::PortRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortVlan};

/// A graph under construction, with its nodes unique by kind and id.
struct Draft<'a> {
    here: &'a str,
    nodes: BTreeMap<(NodeKind, String), Node>,
    edges: Vec<Edge>,
    links: HashMap<String, State>,
    /// The names of the kernel's bridges.
    bridges: HashSet<String>,
    served: &'a Served,
    services: &'a Services,
}

pub fn collect(ctx: &Context) -> Result<Graph> {
    let everything = ctx.registry()?.everything()?;
    for broken in &everything.broken {
        ctx.warn(broken.clone());
    }
    let served = Served::read(ctx)?;
    let services = Services::read(ctx)?;
    let mut draft = Draft::new(ctx, &served, &services)?;
    let bridges = bridge::list(ctx)?;
    for bridge in bridges.iter().filter(|bridge| bridge.is_ours()) {
        draft.bridge(&ctx.host, &bridge.link.name, LinkKind::Bridge);
    }
    for listed in list::list(ctx, None)? {
        let kernel = match listed.far {
            Some((_, Kernel::Missing)) => Kernel::Missing,
            _ => listed.kernel,
        };
        draft.attachment(&listed.record, state(kernel));
    }
    let elsewhere = |record: &&AttachmentRecord| record.owner.host != ctx.host;
    for record in everything.attachments.records.iter().filter(elsewhere) {
        draft.attachment(record, State::Recorded);
    }
    for broken in everything.attachments.broken {
        // `list` has already warned about this host's broken records.
        let owner = broken.owner.as_ref();
        if owner.is_none_or(|owner| owner.host != ctx.host) {
            ctx.warn(broken.to_string());
        }
    }
    routers::draw(ctx, &mut draft);
    services.all.iter().for_each(|one| draft.service(one));
    everything.ports.iter().for_each(|port| draft.port(port));
    let ends = tunnels::ends(ctx, everything.tunnels)?;
    tunnels::draw(&mut draft, &ends);
    fabric::draw(ctx, &mut draft)?;
    for bridge in &bridges {
        let id = format!("bridge:{}/{}", ctx.host, bridge.link.name);
        if let Some(node) = draft.node(NodeKind::Bridge, &id) {
            let given = bridge.addresses.iter().filter(|held| !held.link_scope);
            node.addresses = given.map(|held| held.ip.to_string()).collect();
        }
    }
    let hosts = ctx
        .records
        .is_shared()
        .then(|| host_list::list(ctx))
        .transpose()?;
    for (name, _) in hosts.iter().flatten().filter(|(_, agent)| agent.is_none()) {
        if let Some(node) = draft.node(NodeKind::Host, &format!("host:{name}")) {
            node.about = Some("no agent".into());
        }
    }
    Ok(draft.done())
}

fn state(kernel: Kernel) -> State {
    match kernel {
        Kernel::Up => State::Up,
        Kernel::Down | Kernel::Unplugged => State::Down,
        Kernel::Missing => State::Missing,
        Kernel::Unknown => State::Recorded,
    }
}

impl<'a> Draft<'a> {
    fn new(ctx: &'a Context, served: &'a Served, services: &'a Services) -> Result<Self> {
        let up = |up: bool| if up { State::Up } else { State::Down };
        let links = links::list(&mut ctx.host_netlink()?)?;
        let bridges = links.iter().filter(|link| link.is_bridge());
        let bridges = bridges.map(|link| link.name.clone()).collect();
        let links = links.into_iter().map(|link| {
            // The other end of a router's link is netpipe's too, so it must have carrier.
            let of_router = link.alias.as_deref().and_then(names::of_mark).is_some();
            (link.name, up(link.up && (link.running || !of_router)))
        });
        Ok(Self {
            here: &ctx.host,
            nodes: BTreeMap::new(),
            edges: Vec::new(),
            links: links.collect(),
            bridges,
            served,
            services,
        })
    }

    fn put(&mut self, node: Node) -> &mut Node {
        let key = (node.kind, node.id.clone());
        self.nodes.entry(key).or_insert(node)
    }

    fn thing(&mut self, kind: NodeKind, host: &str, name: &str, state: State) -> &mut Node {
        self.host(host);
        let id = format!("{}:{host}/{name}", kind.word());
        self.put(Node::plain(kind, id, name, Some(host), state))
    }

    fn host(&mut self, host: &str) {
        let here = host == self.here;
        let state = if here { State::Up } else { State::Recorded };
        let id = format!("host:{host}");
        self.put(Node::plain(NodeKind::Host, id, host, Some(host), state));
    }

    fn node(&mut self, kind: NodeKind, id: &str) -> Option<&mut Node> {
        self.nodes.get_mut(&(kind, id.to_owned()))
    }

    fn bridge(&mut self, host: &str, name: &str, kind: LinkKind) -> String {
        let state = match kind {
            _ if host != self.here => State::Recorded,
            // A bridge of the userspace datapath has no kernel link.
            LinkKind::Ovs => State::Up,
            _ => self.link(name),
        };
        let node = self.thing(NodeKind::Bridge, host, name, state);
        if kind == LinkKind::Ovs {
            node.about = Some("Open vSwitch".into());
        }
        node.id.clone()
    }

    fn link(&self, name: &str) -> State {
        self.links.get(name).copied().unwrap_or(State::Missing)
    }

    fn nic(&mut self, host: &str, name: &str) -> String {
        let state = match host == self.here {
            true => self.link(name),
            false => State::Recorded,
        };
        self.thing(NodeKind::Nic, host, name, state).id.clone()
    }

    fn port(&mut self, record: &PortRecord) {
        let host = record.host.as_str();
        let nic = self.nic(host, record.nic.as_str());
        let bridge = self.bridge(host, record.bridge.as_str(), LinkKind::Bridge);
        let state = self.nodes[&(NodeKind::Nic, nic.clone())].state;
        self.join(EdgeKind::Port, &nic, &bridge, state);
    }

    fn join(&mut self, kind: EdgeKind, from: &str, to: &str, state: State) {
        self.edges.push(Edge::plain(kind, from, to, state));
    }

    fn moved_nic(&mut self, host: &str, name: &str, state: State) -> String {
        let node = self.thing(NodeKind::Nic, host, name, state);
        node.about = Some("moved in".to_owned());
        node.id.clone()
    }

    fn container(&mut self, record: &AttachmentRecord) -> String {
        let host = &record.owner.host;
        let target = record.owner.target.to_string();
        let state = match *host == *self.here {
            true => State::Up,
            false => State::Recorded,
        };
        let node = self.thing(NodeKind::Container, host, &target, state);
        node.id.clone()
    }

    fn vlan(&mut self, parent: &str, host: &str, vlan: &str, network: Option<&str>) -> String {
        let name = format!("{}/{vlan}", parent.rsplit('/').next().unwrap_or_default());
        let parent_node = self.nodes.values().find(|node| node.id == parent);
        let state = parent_node.map(|node| node.state).unwrap_or_default();
        let node = self.thing(NodeKind::Vlan, host, &name, state);
        node.name = vlan.to_owned();
        node.parent = Some(parent.to_owned());
        node.state = state;
        if node.network.is_none() {
            node.network = network.map(str::to_owned);
        }
        node.id.clone()
    }

    fn attachment(&mut self, record: &AttachmentRecord, state: State) {
        let host = record.owner.host.clone();
        let network = record.network.as_ref().map(|name| name.as_str());
        let from = self.container(record);
        let link = record.link.as_str();
        let parent = match record.kind {
            LinkKind::Dummy | LinkKind::Veth => None,
            LinkKind::Bridge | LinkKind::Ovs => Some(self.bridge(&host, link, record.kind)),
            LinkKind::Routed => {
                let served = self.served;
                let network = record.network.as_ref().and_then(|name| served.named(name));
                network.and_then(|network| self.network(&host, network, State::Recorded))
            }
            LinkKind::Phys => Some(self.moved_nic(&host, link, state)),
            _ => Some(self.nic(&host, link)),
        };
        let texts = |all: &[ipnetwork::IpNetwork]| all.iter().map(ToString::to_string).collect();
        let leased = record.leasing.addresses();
        let held: Vec<_> = record.addresses.iter().chain(leased).copied().collect();
        let mut edge = Edge {
            link: Some(record.kind.word()),
            ifname: Some(record.owner.ifname.to_string()),
            addresses: texts(&held),
            vlan: record.vlan.as_ref().map(ToString::to_string),
            network: network.map(str::to_owned),
            shape: record.shape.as_ref().map(ToString::to_string),
            publish: record.publish.iter().map(ToString::to_string).collect(),
            services: record.services().map(|it| it.name.to_string()).collect(),
            backend: self.services.state(&record.owner).map(|it| it.word()),
            ..Edge::plain(EdgeKind::Attachment, &from, "", state)
        };
        edge.to = match (&parent, &record.vlan) {
            (Some(parent), Some(PortVlan::Access(id))) => {
                Some(self.vlan(parent, &host, &id.to_string(), network))
            }
            _ => parent,
        };
        if let Some(far) = record.far() {
            edge.kind = EdgeKind::Wire;
            edge.to = Some(self.container(&far));
            edge.peer_ifname = Some(far.owner.ifname.to_string());
            edge.peer_addresses = texts(&far.addresses);
        }
        self.edges.push(edge);
    }

    /// Finishes the graph. A bridge without VLANs gets the network of its attachments, if they
    /// agree.
    fn done(mut self) -> Graph {
        let mut of_parents: HashMap<String, Vec<&str>> = HashMap::new();
        for edge in &self.edges {
            if let (EdgeKind::Attachment, Some(to), Some(network)) =
                (edge.kind, &edge.to, &edge.network)
            {
                of_parents.entry(to.clone()).or_default().push(network);
            }
        }
        for node in self.nodes.values_mut() {
            let networks = of_parents
                .get(&node.id)
                .map(Vec::as_slice)
                .unwrap_or_default();
            let agree = networks.windows(2).all(|pair| pair[0] == pair[1]);
            if let Some(network) = networks.first().filter(|_| agree && node.network.is_none()) {
                node.network = Some((*network).to_owned());
            }
        }
        self.lost();
        tunnels::coloured(&mut self.nodes, &self.edges);
        self.edges.sort_by(|one, other| {
            (one.kind, &one.from, &one.ifname, &one.to).cmp(&(
                other.kind,
                &other.from,
                &other.ifname,
                &other.to,
            ))
        });
        Graph {
            nodes: self.nodes.into_values().collect(),
            edges: self.edges,
        }
    }

    /// Marks a container as missing if all its edges are missing.
    fn lost(&mut self) {
        let containers = self.nodes.values_mut();
        for node in containers.filter(|node| node.kind == NodeKind::Container) {
            let mut edges = self.edges.iter().filter(|edge| {
                let far = edge.kind == EdgeKind::Wire && edge.to.as_ref() == Some(&node.id);
                edge.from == node.id || far
            });
            if edges.all(|edge| edge.state == State::Missing) {
                node.state = State::Missing;
            }
        }
    }
}
