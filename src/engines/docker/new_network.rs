//! Docker's call `CreateNetwork`: checks the options, and makes the bridge and the tunnel.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;

use super::ipam::ip;
use super::read;
use crate::engines::options::{take_attach, take_link};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::attach;
use crate::ops::context::HostOptions;
use crate::ops::docker::{address_space, bridge, network as networks};
use crate::ops::host::tunnel::choice;
use crate::ops::ipam::{self, network};
use crate::registry::docker::DockerNetwork;
use crate::registry::record::VERSION;
use crate::spec::options::Given;
use crate::spec::{
    AddressSpec, AttachArgs, AttachOptions, LinkArg, LinkKind, LinkSpec, TunnelKind, TunnelOptions,
    TunnelSpec,
};

/// Docker's own options of a network.
const INTERNAL: &str = "com.docker.network.internal";
const GIVEN: &str = "com.docker.network.generic";
const MTU: &str = "com.docker.network.driver.mtu";

/// Options of `netpipe attach` that Docker has for each network or container itself.
const DOCKERS: [(&str, &str); 8] = [
    ("address", "docker run --ip"),
    ("default-route", "docker network create --gateway"),
    ("gateway", "docker network create --gateway"),
    ("host-ifname", ""),
    ("ifname", ""),
    ("mac", "docker run --mac-address"),
    ("metric", ""),
    ("subnet", "docker network create --subnet"),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NewNetwork {
    #[serde(rename = "NetworkID")]
    id: String,
    #[serde(default)]
    options: Option<BTreeMap<String, Value>>,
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

/// The user's options. Docker's own option for the MTU counts as `mtu`.
fn given(request: &NewNetwork) -> Result<Given> {
    let options = request.options.as_ref().and_then(|all| all.get(GIVEN));
    let mut given: BTreeMap<String, Value> = match options {
        None | Some(Value::Null) => BTreeMap::new(),
        Some(options) => read(options.clone())?,
    };
    if let Some(mtu) = given.remove(MTU) {
        given.entry("mtu".into()).or_insert(mtu);
    }
    let given = Given::new(given);
    let of_output = ["json", "verbose"].into_iter().find(|key| given.has(key));
    if let Some(key) = given.any_of::<HostOptions>().as_deref().or(of_output) {
        let error = Error::usage(format!("`{key}` is no option of a network of Docker's"));
        return Err(error.hint("it is one of the agent, which serves all networks"));
    }
    for (key, instead) in DOCKERS {
        if given.has(key) {
            let error = Error::usage(format!("`{key}` is no option of a network of Docker's"));
            return Err(match instead {
                "" => error.hint("leave it out: it is for one container"),
                _ => error.hint(format!("Docker has its own: {instead}")),
            });
        }
    }
    Ok(given)
}

pub(super) fn create(ctx: &mut Context, request: &NewNetwork) -> Result<()> {
    let mut given = given(request)?;
    let link = take_link(&mut given)?;
    let mut words = given.words::<AttachOptions>()?;
    let options = take_attach(&mut given)?;
    let has_tunnel = given.any_of::<TunnelOptions>().is_some();
    let ends = Some(given.take::<TunnelOptions>()?).filter(|_| has_tunnel);
    given.finish()?;
    let link = link.or_else(|| Some(format!("bridge:br{}", identity(ends.as_ref()?).2)));
    let link = link.ok_or_else(|| {
        Error::usage("the network names no link")
            .hint("create it with `-o bridge=br0`, or with `parent`, `ovs`, `network` or `vni`")
    })?;
    let args = AttachArgs {
        link: shared(link.parse()?)?,
        addresses: vec![AddressSpec::None],
        options,
    };
    words.insert(0, link);
    let tunnel = ends.map(|ends| tunnel(ctx, ends, &args)).transpose()?;
    let _lock = networks::lock(ctx)?;
    check(ctx, &request.id, args.clone())?;
    let network = request.record(ctx, &args.link, words)?;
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
        bridge::make(ctx, name, &args.options)?;
    }
    if let Some(tunnel) = tunnel {
        choice::add(ctx, tunnel)?;
    }
    network.unfinished = false;
    networks::write(ctx, &network)
}

impl NewNetwork {
    fn record(&self, ctx: &Context, link: &LinkArg, words: Vec<String>) -> Result<DockerNetwork> {
        let subnets = || self.v4.iter().chain(&self.v6).flatten();
        let gateways = subnets().map(|one| ip(&one.gateway));
        let gateways: Vec<Option<IpAddr>> = gateways.collect::<Result<_>>()?;
        let mut gateways: Vec<IpAddr> = gateways.into_iter().flatten().collect();
        if let (true, LinkArg::Network(name)) = (gateways.is_empty(), link) {
            gateways = ipam::network(ctx, name)?.gateways;
        }
        let internal = self.options.as_ref().and_then(|all| all.get(INTERNAL));
        Ok(DockerNetwork {
            version: VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            words,
            internal: internal == Some(&Value::Bool(true)),
            subnets: subnets().filter_map(|one| one.pool.parse().ok()).collect(),
            gateways,
            gives_addresses: subnets().any(|one| one.address_space == "netpipe"),
            bridge: None,
            tunnel: None,
            unfinished: true,
        })
    }
}
