//! The calls that create and delete a network, with its bridge and its tunnel.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;

use super::options::{self, NetworkOptions};
use super::{Driver, holder, parse_ip, pool, records};
use crate::bridge;
use crate::builtin::{self, Map};
use netpipe_attach::attach;
use netpipe_base::{Error, Kind, Result};
use netpipe_containers::networks::TENANT;
use netpipe_context::{Context, Origin, links};
use netpipe_host::bridge::{owner, repair};
use netpipe_host::tunnel;
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::record::VERSION;
use netpipe_spec::{
    AddressSpec, AttachArgs, LinkArg, LinkKind, LinkMode, LinkSpec, NetworkName, NetworkSpec,
    NicMode, Trunk, TunnelKind, TunnelOptions, TunnelSpec, VlanId,
};
use netpipe_sys::lock::{self, Lock};
use netpipe_tenants::ipam::{self, declared, network};
use netpipe_tenants::users::{self, ObjectUser, SharedObject, UserQuery};

/// A new network. Docker's first question about it has the options alone.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NewNetwork {
    #[serde(rename = "NetworkID", default)]
    id: String,
    options: Option<Map>,
    #[serde(rename = "IPv4Data")]
    v4: Option<Vec<Subnet>>,
    #[serde(rename = "IPv6Data")]
    v6: Option<Vec<Subnet>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Subnet {
    address_space: String,
    pool: String,
    gateway: String,
    aux_addresses: Option<BTreeMap<String, String>>,
}

pub(super) fn parse_options(ctx: &Context, request: &NewNetwork) -> Result<NetworkOptions> {
    let options = request.options.clone().unwrap_or_default();
    let mut all = options::of_user(&options)?;
    builtin::split_parent(ctx, &mut all)?;
    NetworkOptions::parse(all, options::is_internal(&options))
}

/// `CreateNetwork`: checks the options, and creates the bridge and the tunnel.
pub(super) fn create(driver: &Driver, ctx: &Context, request: &NewNetwork) -> Result<()> {
    let mut wanted = parse_options(ctx, request)?;
    let mut gateways = request.subnets().filter(|subnet| subnet.is_netpipes());
    if gateways.any(|it| matches!(it.gateway_ip(), Ok(Some(ip)) if driver.pending.has_gateway(ip)))
    {
        let why = "Docker was creating a network with the option `tenant` at the same time";
        return Err(Error::conflict(why).hint("try again"));
    }
    let of_tunnel = || Some(format!("bridge:br{}", identity(wanted.ends.as_ref()?).2));
    let of_network = || Some(format!("bridge:{}", bridge::name_for(&request.id)?));
    let link = wanted.link.clone().or_else(of_tunnel).or_else(of_network);
    let link = link.ok_or_else(|| Error::usage("the network has no id"))?;
    let args = AttachArgs {
        link: link.parse()?,
        addresses: vec![AddressSpec::None],
        options: wanted.options.clone(),
    };
    let kind = kind_of(&args.link);
    if let Some(kind @ (LinkKind::Phys | LinkKind::Veth | LinkKind::Ipoib)) = kind {
        let why = format!("a network of Docker's cannot be a link `{kind}:…`");
        return Err(Error::usage(why).hint("attach each container to it: netpipe attach"));
    }
    wanted.words.insert(0, link);
    let ends = wanted.ends.take();
    let tunnel = ends
        .map(|ends| tunnel(ctx, ends, wanted.trunk.take(), &args))
        .transpose()?;
    let _lock = lock(ctx)?;
    let network = request.record(driver, ctx, &args, wanted)?;
    let mode = args.options.mode.and_then(LinkMode::of_nic);
    let mode = mode.or_else(|| NicMode::default_of(kind?));
    // Docker gives each container a MAC if netpipe gives the addresses.
    if let Some(mode) = mode.filter(|mode| mode.shares_mac() && network.gives_addresses) {
        return Err(Error::usage(format!(
            "--ipam-driver netpipe needs a MAC for each container, which mode `{mode}` does not have"
        ))
        .hint("leave --ipam-driver out"));
    }
    // A served network was checked when it was added.
    if network.words.len() > 1 || records::served_network(ctx, &args.link)?.is_none() {
        check(ctx, &request.id, args.clone())?;
    }
    if let (LinkArg::Link(link), Some(LinkKind::Bridge | LinkKind::Ovs)) = (&args.link, kind) {
        for subnet in &network.subnets {
            pool::set_bridge(ctx, *subnet, &link.name, args.options.vlan)?;
        }
    }
    let made = make(ctx, network, &args, tunnel);
    // Docker forgets a network that it cannot create.
    if made.is_err()
        && let Err(error) = delete(ctx, &request.id)
    {
        ctx.warn(format!("cannot remove an incomplete network: {error}"));
    }
    made
}

fn kind_of(link: &LinkArg) -> Option<LinkKind> {
    match link {
        LinkArg::Veth(_) => Some(LinkKind::Veth),
        LinkArg::Link(LinkSpec { kind, .. }) | LinkArg::Nic(kind, _) => *kind,
        LinkArg::Network(_) => None,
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
fn tunnel(
    ctx: &Context,
    ends: TunnelOptions,
    trunk: Option<Trunk>,
    args: &AttachArgs,
) -> Result<TunnelSpec> {
    let (kind, prefix, number) = identity(&ends);
    let meant = network::link(ctx, args.link.clone())?;
    let spec = ends.spec(kind, format!("{prefix}{number}").parse()?);
    let mut spec = spec.for_network(args.options.vlan.or(meant.vlan), trunk)?;
    spec.bridge = Some(meant.link.name);
    // The tunnel stays in the default VLAN, for other networks that share it.
    if let Some(trunk) = &args.options.trunk {
        let all = trunk.tagged().ids().chain(trunk.native());
        spec.vlans.added.tagged = all.filter(|id| *id != VlanId::DEFAULT).collect();
    }
    tunnel::refuse_trunk(ctx, &spec).map(|()| spec)
}

/// Plans a container's link, so that wrong options fail now and not at the first start.
fn check(ctx: &Context, id: &str, args: AttachArgs) -> Result<()> {
    let called = records::called(id)?;
    let request = attach::request(ctx, called.target.clone(), args)?;
    attach::dry_run(&ctx.for_origin(Origin::Driver(called)), &request, None).map(drop)
}

/// Makes the bridge and the tunnel. The record names them first, so that a crash leaves no orphan.
fn make(
    ctx: &Context,
    mut network: DockerNetwork,
    args: &AttachArgs,
    tunnel: Option<TunnelSpec>,
) -> Result<()> {
    let _lock = users::lock_users(ctx)?;
    if let LinkArg::Link(LinkSpec { kind, name }) = &args.link
        && *kind == Some(LinkKind::Bridge)
    {
        // Somebody else's bridge does not become the network's because a reboot has removed it.
        repair::revive(ctx, name)?;
        let is_missing = links::find(&mut ctx.host_netlink()?, name)?.is_none();
        network.bridge = is_missing.then(|| name.clone());
    }
    if let Some(TunnelSpec { name, .. }) = &tunnel {
        if tunnel::list(ctx)?
            .iter()
            .any(|other| other.name() == name.as_str())
        {
            network.joined_tunnel = Some(name.clone());
        } else {
            network.tunnel = Some(name.clone());
        }
    }

    records::write_network(ctx, &network)?;
    if let Some(name) = &network.bridge {
        bridge::make(ctx, name, &args.options, &network.bridge_addresses)?;
    }
    if let Some(tunnel) = tunnel {
        netpipe_tenants::tunnel::add(ctx, &tunnel)?;
    }
    network.unfinished = false;
    records::write_network(ctx, &network)
}

impl Subnet {
    /// None for that of `--ipam-driver null`, which has no addresses.
    pub fn pool(&self) -> Option<IpNetwork> {
        let pool = self.pool.parse::<IpNetwork>().ok();
        pool.filter(|pool| pool.prefix() > 0)
    }

    pub fn is_ipv6(&self) -> bool {
        self.pool.contains(':')
    }

    /// Whether it is from `--ipam-driver netpipe`.
    pub fn is_netpipes(&self) -> bool {
        self.address_space == "netpipe"
    }

    pub fn gateway_ip(&self) -> Result<Option<IpAddr>> {
        parse_ip(&self.gateway)
    }

    /// The addresses of `--aux-address`.
    pub fn auxiliary(&self) -> Result<Vec<IpAddr>> {
        let texts = self.aux_addresses.iter().flat_map(BTreeMap::values);
        texts
            .filter_map(|text| parse_ip(text).transpose())
            .collect()
    }

    fn gateway(&self) -> Result<Option<IpNetwork>> {
        let both = self.gateway_ip()?.zip(self.pool());
        Ok(both.and_then(|(ip, pool)| IpNetwork::new(ip, pool.prefix()).ok()))
    }
}

impl NewNetwork {
    pub fn names_tenant(&self) -> bool {
        let given = self.options.as_ref().map(options::of_user);
        given.is_some_and(|given| given.is_ok_and(|given| given.contains_key(TENANT)))
    }

    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        self.v4.iter().chain(&self.v6).flatten()
    }

    /// The record of a network for which nothing is created on the host.
    pub fn bare_record(&self, ctx: &Context, wanted: NetworkOptions) -> DockerNetwork {
        DockerNetwork {
            version: VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            words: wanted.words,
            internal: wanted.internal,
            subnets: Vec::new(),
            gateways: Vec::new(),
            unsure: false,
            strict: true,
            gives_addresses: self.subnets().any(Subnet::is_netpipes),
            bridge: None,
            bridge_addresses: Vec::new(),
            prefix: wanted.prefix,
            on_link: wanted.on_link,
            tunnel: None,
            joined_tunnel: None,
            unfinished: false,
            declaration: None,
        }
    }

    fn record(
        &self,
        driver: &Driver,
        ctx: &Context,
        args: &AttachArgs,
        mut wanted: NetworkOptions,
    ) -> Result<DockerNetwork> {
        let all = || self.subnets();
        let given = all().filter_map(|subnet| subnet.gateway().transpose());
        let mut given: Vec<IpNetwork> = given.collect::<Result<_>>()?;
        let meant = network::link(ctx, args.link.clone())?;
        let gives_addresses = all().any(Subnet::is_netpipes);
        let subnets: Vec<_> = all().filter_map(Subnet::pool).collect();
        if let Some(name) = args.options.network.as_ref().or(meant.network.as_ref()) {
            builtin::keep_to(ctx, name, &subnets, "--ipam-driver netpipe ")?;
        }
        if let Some((name, spec)) = records::served_network(ctx, &args.link)? {
            // Docker's own allocator makes gateways up.
            given.retain(|_| gives_addresses);
            check_served(&name, &spec, &wanted, &given)?;
            wanted.internal = spec.internal;
        } else if wanted.on_host.is_none() {
            driver.spared.remove_from(&mut given);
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
            subnets,
            gateways,
            unsure: !(is_sure || wanted.on_link || wanted.internal),
            bridge_addresses: given,
            unfinished: true,
            ..self.bare_record(ctx, wanted)
        })
    }
}

/// Refuses a new network of Docker's that contradicts the served one. `gateways` are the user's.
fn check_served(
    name: &NetworkName,
    spec: &NetworkSpec,
    wanted: &NetworkOptions,
    gateways: &[IpNetwork],
) -> Result<()> {
    if wanted.internal && spec.has_way_out() {
        return Err(
            Error::usage(format!("network `{name}` has outbound access"))
                .hint("leave --internal out, or use a network that was added with it"),
        );
    }
    let mut gateways = gateways.iter().map(IpNetwork::ip);
    if let Some(other) = gateways.find(|ip| !spec.gateways.contains(ip)) {
        let why = format!("{other} is not the gateway of network `{name}`");
        return Err(Error::usage(why).hint("leave --gateway out"));
    }
    Ok(())
}

/// `DeleteNetwork`: removes the bridge and the tunnel unless they have other users, and then the
/// record. The caller holds the [`lock()`].
pub fn delete(ctx: &Context, id: &str) -> Result<()> {
    let mut network = match records::network(ctx, id) {
        Err(error) if error.kind() == Kind::NotFound => return Ok(()),
        found => found?,
    };
    network.unfinished = true;
    records::write_network(ctx, &network)?;

    for (object, is_creator) in users::objects_of_docker_network(ctx, &network)? {
        match release(ctx, &network, &object, is_creator) {
            // An object that someone else has replaced or attached to stays.
            Err(error) if error.kind() == Kind::Conflict => {
                ctx.warn(format!("cannot remove all of a Docker network: {error}"));
            }
            released => released?,
        }
    }

    if let Some((name, declaration)) = network.declared_name().zip(network.declaration.as_ref()) {
        // Stopped containers have kept these addresses.
        holder::free_all(ctx, &name, &declaration.tokens)?;
    }
    ctx.registry()?.forget(&network)?;
    if network.declaration.is_some() {
        declared::remove_unused(ctx)?;
    }
    Ok(())
}

fn release(
    ctx: &Context,
    network: &DockerNetwork,
    object: &SharedObject,
    is_creator: bool,
) -> Result<()> {
    let _lock = users::lock_users(ctx)?;
    let user = ObjectUser::Driver(network.id.clone());
    let is_last = || {
        Ok::<_, Error>(
            UserQuery::new(ctx)
                .usage_of(object)?
                .ends_with(&user, is_creator),
        )
    };

    let stays = match object {
        SharedObject::Bridge(name) if is_last()? => {
            let made = owner::of(ctx, name)?.and_then(|record| record.made);
            match made.filter(|_| !is_creator) {
                Some(made) => !made.ovs && bridge::is_in_use(ctx, name, &made.addresses)?,
                None => bridge::is_in_use(ctx, name, &network.bridge_addresses)?,
            }
        }
        // `declared::remove_unused` removes a tenant's network, once stopped containers have left it too.
        SharedObject::Network(name) if network.declaration.is_some() => {
            let record = ctx.registry()?.network_record(name)?;
            record.is_none_or(|record| record.sharing.topologies.is_empty())
        }
        _ => false,
    };
    if !stays {
        users::release_object(ctx, object, &user, is_creator)?;
    }
    Ok(())
}

/// Locks the creation and removal of networks. Any unfinished network is then left from a crash,
/// and is removed.
pub fn lock(ctx: &Context) -> Result<Lock> {
    let lock = lock::take(&ctx.state_dir, "docker", "networks", &ctx.interrupt)?;
    let all = ctx.registry()?.docker_networks()?.into_iter();
    for network in all.filter(|network| network.unfinished) {
        if let Err(error) = delete(ctx, &network.id) {
            ctx.warn(format!("cannot remove an incomplete network: {error}"));
        }
    }
    Ok(lock)
}
