//! Docker's call `CreateNetwork`: checks the options, and makes the bridge and the tunnel.

use ipnetwork::IpNetwork;
use serde::Deserialize;

use super::ipam::ip;
use super::options::{self, Wanted};
use super::{address_space, links as networks};
use super::{gateway, served};
use crate::engines::bridge;
use crate::engines::builtin::{self, Map};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::attach;
use crate::ops::context::links;
use crate::ops::host::tunnel::choice;
use crate::ops::ipam::{self, network};
use crate::registry::docker::DockerNetwork;
use crate::registry::record::VERSION;
use crate::spec::{
    AddressSpec, AttachArgs, LinkArg, LinkKind, LinkMode, LinkSpec, NicMode, TunnelKind,
    TunnelOptions, TunnelSpec,
};

/// A new network. Docker's first question about it has the options alone.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NewNetwork {
    #[serde(rename = "NetworkID", default)]
    id: String,
    #[serde(default)]
    options: Option<Map>,
    #[serde(rename = "IPv4Data", default)]
    v4: Option<Vec<Subnet>>,
    #[serde(rename = "IPv6Data", default)]
    v6: Option<Vec<Subnet>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct Subnet {
    address_space: String,
    pool: String,
    gateway: String,
}

pub(super) fn wanted(ctx: &Context, request: &NewNetwork) -> Result<Wanted> {
    let options = request.options.clone().unwrap_or_default();
    let mut all = options::of_user(&options)?;
    builtin::split_parent(ctx, &mut all)?;
    Wanted::of(all, options::is_internal(&options))
}

pub(super) fn create(ctx: &mut Context, request: &NewNetwork) -> Result<()> {
    let mut wanted = wanted(ctx, request)?;
    let of_tunnel = || Some(format!("bridge:br{}", identity(wanted.ends.as_ref()?).2));
    let of_network = || Some(format!("bridge:{}", bridge::name_for(&request.id)?));
    let link = wanted.link.clone().or_else(of_tunnel).or_else(of_network);
    let link = link.ok_or_else(|| Error::usage("the network has no id"))?;
    let args = AttachArgs {
        link: shared(link.parse()?)?,
        addresses: vec![AddressSpec::None],
        options: wanted.options.clone(),
    };
    wanted.words.insert(0, link);
    let ends = wanted.ends.take();
    let tunnel = ends.map(|ends| tunnel(ctx, ends, &args)).transpose()?;
    let _lock = networks::lock(ctx)?;
    let network = request.record(ctx, &args, wanted)?;
    refuse_macs(&network, &args)?;
    // A served network was checked when it was added.
    if network.words.len() > 1 || served::of(ctx, &args.link)?.is_none() {
        check(ctx, &request.id, args.clone())?;
    }
    if let LinkArg::Link(LinkSpec {
        kind: Some(LinkKind::Bridge | LinkKind::Ovs),
        name,
    }) = &args.link
    {
        for pool in &network.subnets {
            address_space::tie(ctx, *pool, name, args.options.vlan)?;
        }
    }
    let made = make(ctx, network, &args, tunnel);
    // Docker forgets a network that it cannot create.
    if made.is_err()
        && let Err(error) = networks::delete(ctx, &request.id)
    {
        ctx.warn(error.to_string());
    }
    made
}

/// Refuses kinds of link that are not for many containers.
fn shared(link: LinkArg) -> Result<LinkArg> {
    let kind = match &link {
        LinkArg::Veth(_) => Some(LinkKind::Veth),
        LinkArg::Link(LinkSpec { kind, .. }) | LinkArg::Nic(kind, _) => *kind,
        LinkArg::Network(_) => None,
    };
    match kind {
        Some(kind @ (LinkKind::Phys | LinkKind::Veth | LinkKind::Ipoib)) => Err(Error::usage(
            format!("a network of Docker's cannot be a link `{kind}:…`"),
        )
        .hint("attach each container to it: netpipe attach")),
        _ => Ok(link),
    }
}

/// Docker gives each container a MAC if netpipe gives the addresses, and cannot set it on such a link.
fn refuse_macs(network: &DockerNetwork, args: &AttachArgs) -> Result<()> {
    let kind = match &args.link {
        LinkArg::Link(LinkSpec { kind, .. }) | LinkArg::Nic(kind, _) => *kind,
        _ => None,
    };
    let mode = args.options.mode.and_then(LinkMode::of_nic);
    match mode.or_else(|| NicMode::default_of(kind?)) {
        Some(mode) if mode.shares_mac() && network.gives_addresses => Err(Error::usage(format!(
            "--ipam-driver netpipe needs a MAC for each container, which mode `{mode}` does not have"
        ))
        .hint("leave --ipam-driver out")),
        _ => Ok(()),
    }
}

/// The kind of a network's tunnel, the prefix of its name, and its number.
fn identity(ends: &TunnelOptions) -> (TunnelKind, &'static str, u32) {
    match ends.vni {
        Some(vni) => (TunnelKind::Vxlan, "vx", vni.0),
        None => (TunnelKind::Gretap, "gr", ends.key.map_or(0, |key| key.0)),
    }
}

/// The tunnel from the network's bridge to other hosts, in the network's VLAN.
fn tunnel(ctx: &Context, ends: TunnelOptions, args: &AttachArgs) -> Result<TunnelSpec> {
    let (kind, prefix, number) = identity(&ends);
    let meant = network::link(ctx, args.link.clone())?;
    Ok(TunnelSpec {
        bridge: Some(meant.link.name),
        vlan: args.options.vlan.or(meant.vlan),
        ..ends.spec(kind, format!("{prefix}{number}").parse()?)
    })
}

/// Plans a container's link, so that wrong options fail now and not at the first start.
fn check(ctx: &mut Context, id: &str, args: AttachArgs) -> Result<()> {
    let called = networks::called(id)?;
    let request = attach::request(ctx, called.target.clone(), args)?;
    ctx.called = Some(called);
    let planned = attach::dry_run(ctx, &request, None).map(drop);
    ctx.called = None;
    planned
}

/// Makes the bridge and the tunnel. The record names them first, so that a crash leaves no orphan.
fn make(
    ctx: &Context,
    mut network: DockerNetwork,
    args: &AttachArgs,
    tunnel: Option<TunnelSpec>,
) -> Result<()> {
    network.bridge = bridge::claimed(ctx, &args.link)?;
    if let Some(TunnelSpec { name, .. }) = &tunnel {
        network.tunnel = networks::claims_tunnel(ctx, name)?.then(|| name.clone());
    }
    networks::write(ctx, &network)?;
    if let Some(name) = &network.bridge {
        bridge::make(ctx, name, &args.options, &network.bridge_addresses)?;
    }
    if let Some(tunnel) = tunnel {
        choice::add(ctx, tunnel)?;
    }
    network.unfinished = false;
    networks::write(ctx, &network)
}

impl Subnet {
    /// None for that of `--ipam-driver null`, which has no addresses.
    fn pool(&self) -> Option<IpNetwork> {
        let pool = self.pool.parse::<IpNetwork>().ok();
        pool.filter(|pool| pool.prefix() > 0)
    }

    fn gateway(&self) -> Result<Option<IpNetwork>> {
        let both = ip(&self.gateway)?.zip(self.pool());
        Ok(both.and_then(|(ip, pool)| IpNetwork::new(ip, pool.prefix()).ok()))
    }
}

impl NewNetwork {
    fn record(
        &self,
        ctx: &Context,
        args: &AttachArgs,
        mut wanted: Wanted,
    ) -> Result<DockerNetwork> {
        let all = || self.v4.iter().chain(&self.v6).flatten();
        let given = all().filter_map(|one| one.gateway().transpose());
        let mut given: Vec<IpNetwork> = given.collect::<Result<_>>()?;
        let meant = network::link(ctx, args.link.clone())?;
        let gives_addresses = all().any(|one| one.address_space == "netpipe");
        let subnets: Vec<_> = all().filter_map(Subnet::pool).collect();
        if let Some(name) = args.options.network.as_ref().or(meant.network.as_ref()) {
            builtin::keep_to(ctx, name, &subnets, "--ipam-driver netpipe ")?;
        }
        if let Some(served) = served::of(ctx, &args.link)? {
            // Docker's own allocator makes gateways up.
            given.retain(|_| gives_addresses);
            served::check(&served, &wanted, &given)?;
            wanted.internal = served.1.internal;
        } else if wanted.on_host.is_none() {
            gateway::drop_spared(&mut given);
        }
        let is_sure = gives_addresses || given.is_empty() || wanted.on_host.is_some();
        let mut gateways: Vec<_> = given.iter().map(|gateway| gateway.ip()).collect();
        if let (true, Some(name)) = (gateways.is_empty(), &meant.network) {
            gateways = ipam::network(ctx, name)?.gateways;
        }
        if wanted.on_link {
            gateways.clear();
        }
        // A bridge that is there keeps the addresses that it has.
        let is_new = links::find(&mut ctx.host_netlink()?, &meant.link.name)?.is_none();
        let on_host = wanted.on_host.filter(|_| is_new).unwrap_or_default();
        given.retain(|gateway| on_host[usize::from(gateway.is_ipv6())]);
        if let Some((subnet, link)) = builtin::of_host(ctx, &given)? {
            let subnet = IpNetwork::new(subnet.network(), subnet.prefix()).unwrap_or(subnet);
            return Err(builtin::taken_subnet(subnet, &link));
        }
        Ok(DockerNetwork {
            version: VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            words: wanted.words,
            internal: wanted.internal,
            subnets,
            gateways,
            unsure: !(is_sure || wanted.on_link || wanted.internal),
            strict: true,
            gives_addresses,
            bridge: None,
            bridge_addresses: given,
            prefix: wanted.prefix,
            on_link: wanted.on_link,
            tunnel: None,
            unfinished: true,
        })
    }
}
