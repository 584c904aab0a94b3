//! The calls that create and delete a network, with its bridge and its tunnel.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;

use super::options::{self, DockerNetworkOptions};
use super::{DockerDriver, address_owner, parse_ip, pool, records};
use crate::bridge;
use crate::builtin_driver_options::{self, DriverOptionMap};
use netpipe_attach::attach;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::networks::TENANT_OPTION;
use netpipe_context::{Context, RequestOrigin, links};
use netpipe_host::bridge::{bridge_record, repair};
use netpipe_host::tunnel;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::RECORD_VERSION;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, LinkArg, LinkKind, LinkMode, LinkSpec, NetworkName, NetworkSpec,
    NicSubinterfaceMode, Trunk, TunnelEncapOptions, TunnelKind, TunnelSpec, VlanId,
};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::ipam::{self, docker_declared, network};
use netpipe_tenants::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser,
};

/// A new network. Docker's first question about it has the options alone.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateNetworkRequest {
    #[serde(rename = "NetworkID", default)]
    id: String,
    options: Option<DriverOptionMap>,
    #[serde(rename = "IPv4Data")]
    v4: Option<Vec<DockerIpamData>>,
    #[serde(rename = "IPv6Data")]
    v6: Option<Vec<DockerIpamData>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DockerIpamData {
    address_space: String,
    pool: String,
    gateway: String,
    aux_addresses: Option<BTreeMap<String, String>>,
}

pub(super) fn parse_create_network_options(
    ctx: &Context,
    request: &CreateNetworkRequest,
) -> Result<DockerNetworkOptions> {
    let options = request.options.clone().unwrap_or_default();
    let mut all = options::get_user_options(&options)?;
    builtin_driver_options::split_vlan_from_parent_option(ctx, &mut all)?;
    DockerNetworkOptions::parse(all, options::is_internal_network(&options))
}

/// `CreateNetwork`: checks the options, and creates the bridge and the tunnel.
pub(super) fn create(
    driver: &DockerDriver,
    ctx: &Context,
    request: &CreateNetworkRequest,
) -> Result<()> {
    let mut wanted = parse_create_network_options(ctx, request)?;
    let mut gateways = request
        .subnets()
        .filter(|subnet| subnet.is_from_netpipe_ipam());
    if gateways.any(|it| matches!(it.gateway_ip(), Ok(Some(ip)) if driver.pending.has_gateway(ip)))
    {
        let why = "Docker was creating a network with the option `tenant` at the same time";
        return Err(Error::conflict(why).with_hint("try again"));
    }
    let of_tunnel = || {
        Some(format!(
            "bridge:br{}",
            tunnel_kind_prefix_and_id(wanted.ends.as_ref()?).2
        ))
    };
    let of_network = || {
        Some(format!(
            "bridge:{}",
            bridge::name_for_network_id(&request.id)?
        ))
    };
    let link = wanted.link.clone().or_else(of_tunnel).or_else(of_network);
    let link = link.ok_or_else(|| Error::usage("the network has no id"))?;
    let args = AttachLinkArgs {
        link: link.parse()?,
        addresses: vec![AddressSpec::None],
        options: wanted.options.clone(),
    };
    let kind = link_arg_kind(&args.link);
    if let Some(kind @ (LinkKind::Phys | LinkKind::Veth | LinkKind::Ipoib)) = kind {
        let why = format!("a network of Docker's cannot be a link `{kind}:…`");
        return Err(Error::usage(why).with_hint("attach each container to it: netpipe attach"));
    }
    wanted.words.insert(0, link);
    let ends = wanted.ends.take();
    let tunnel = ends
        .map(|ends| build_tunnel_spec(ctx, ends, wanted.trunk.take(), &args))
        .transpose()?;
    let _lock = lock_networks_and_delete_unfinished(ctx)?;
    let network = request.build_record(driver, ctx, &args, wanted)?;
    let mode = args.options.mode.and_then(LinkMode::nic_mode);
    let mode = mode.or_else(|| NicSubinterfaceMode::default_for_link_kind(kind?));
    // Docker gives each container a MAC if netpipe gives the addresses.
    if let Some(mode) = mode.filter(|mode| mode.shares_parent_mac() && network.gives_addresses) {
        return Err(Error::usage(format!(
            "--ipam-driver netpipe needs a MAC for each container, which mode `{mode}` does not have"
        ))
        .with_hint("leave --ipam-driver out"));
    }
    // A served network was checked when it was added.
    if network.words.len() > 1
        || records::managed_network_named_by_link_arg(ctx, &args.link)?.is_none()
    {
        validate_by_dry_run_attach(ctx, &request.id, args.clone())?;
    }
    if let (LinkArg::Link(link), Some(LinkKind::Bridge | LinkKind::Ovs)) = (&args.link, kind) {
        for subnet in &network.subnets {
            pool::set_network_bridge(ctx, *subnet, &link.name, args.options.vlan)?;
        }
    }
    let made = record_and_create_host_links(ctx, network, &args, tunnel);
    // Docker forgets a network that it cannot create.
    if made.is_err()
        && let Err(error) = delete(ctx, &request.id)
    {
        ctx.warn(format!("cannot remove an incomplete network: {error}"));
    }
    made
}

fn link_arg_kind(link: &LinkArg) -> Option<LinkKind> {
    match link {
        LinkArg::Veth(_) => Some(LinkKind::Veth),
        LinkArg::Link(LinkSpec { kind, .. }) | LinkArg::Nic(kind, _) => *kind,
        LinkArg::Network(_) => None,
    }
}

/// The kind of a network's tunnel, the prefix of its name, and its number.
fn tunnel_kind_prefix_and_id(ends: &TunnelEncapOptions) -> (TunnelKind, &'static str, u32) {
    match ends.vni {
        Some(vni) => (TunnelKind::Vxlan, "vx", vni.0),
        None => (TunnelKind::Gretap, "gr", ends.key.map_or(0, |key| key.0)),
    }
}

/// The tunnel from the network's bridge to other hosts, in the network's VLAN.
fn build_tunnel_spec(
    ctx: &Context,
    ends: TunnelEncapOptions,
    trunk: Option<Trunk>,
    args: &AttachLinkArgs,
) -> Result<TunnelSpec> {
    let (kind, prefix, number) = tunnel_kind_prefix_and_id(&ends);
    let meant = network::resolve_attach_link_arg(ctx, args.link.clone())?;
    let spec = ends.into_spec(kind, format!("{prefix}{number}").parse()?);
    let mut spec = spec.with_network_vlan(args.options.vlan.or(meant.vlan), trunk)?;
    spec.bridge = Some(meant.link.name);
    // The tunnel stays in the default VLAN, for other networks that share it.
    if let Some(trunk) = &args.options.trunk {
        let all = trunk.tagged().ids().chain(trunk.native());
        spec.vlans.added.tagged = all.filter(|id| *id != VlanId::DEFAULT).collect();
    }
    tunnel::reject_tagged_only_trunk(ctx, &spec).map(|()| spec)
}

/// Plans a container's link, so that wrong options fail now and not at the first start.
fn validate_by_dry_run_attach(ctx: &Context, id: &str, args: AttachLinkArgs) -> Result<()> {
    let called = records::driver_call_for_unknown_container(id)?;
    let request = attach::build_request(ctx, called.target.clone(), args)?;
    attach::dry_run_attach(
        &ctx.for_origin(RequestOrigin::Driver(called)),
        &request,
        None,
    )
    .map(drop)
}

/// Makes the bridge and the tunnel. The record names them first, so that a crash leaves no orphan.
fn record_and_create_host_links(
    ctx: &Context,
    mut network: DockerNetworkRecord,
    args: &AttachLinkArgs,
    tunnel: Option<TunnelSpec>,
) -> Result<()> {
    let _lock = object_claims::lock_all_claims_on_host(ctx)?;
    if let LinkArg::Link(LinkSpec { kind, name }) = &args.link
        && *kind == Some(LinkKind::Bridge)
    {
        // Somebody else's bridge does not become the network's because a reboot has removed it.
        repair::recreate_if_missing(ctx, name)?;
        let is_missing = links::find(&mut ctx.open_host_netlink()?, name)?.is_none();
        network.bridge = is_missing.then(|| name.clone());
    }
    if let Some(TunnelSpec { name, .. }) = &tunnel {
        if tunnel::list_recorded_and_foreign(ctx)?
            .iter()
            .any(|other| other.name() == name.as_str())
        {
            network.joined_tunnel = Some(name.clone());
        } else {
            network.tunnel = Some(name.clone());
        }
    }

    records::write_network_record(ctx, &network)?;
    if let Some(name) = &network.bridge {
        bridge::create_if_missing(ctx, name, &args.options, &network.bridge_addresses)?;
    }
    if let Some(tunnel) = tunnel {
        netpipe_tenants::guarded_host_tunnel::add_with_container_drop_rules(ctx, &tunnel)?;
    }
    network.unfinished = false;
    records::write_network_record(ctx, &network)
}

impl DockerIpamData {
    /// None for that of `--ipam-driver null`, which has no addresses.
    pub fn pool_subnet(&self) -> Option<IpNetwork> {
        let pool = self.pool.parse::<IpNetwork>().ok();
        pool.filter(|pool| pool.prefix() > 0)
    }

    pub fn is_ipv6(&self) -> bool {
        self.pool.contains(':')
    }

    /// Whether it is from `--ipam-driver netpipe`.
    pub fn is_from_netpipe_ipam(&self) -> bool {
        self.address_space == "netpipe"
    }

    pub fn gateway_ip(&self) -> Result<Option<IpAddr>> {
        parse_ip(&self.gateway)
    }

    /// The addresses of `--aux-address`.
    pub fn parse_aux_addresses(&self) -> Result<Vec<IpAddr>> {
        let texts = self.aux_addresses.iter().flat_map(BTreeMap::values);
        texts
            .filter_map(|text| parse_ip(text).transpose())
            .collect()
    }

    fn gateway_with_prefix(&self) -> Result<Option<IpNetwork>> {
        let both = self.gateway_ip()?.zip(self.pool_subnet());
        Ok(both.and_then(|(ip, pool)| IpNetwork::new(ip, pool.prefix()).ok()))
    }
}

impl CreateNetworkRequest {
    pub fn has_tenant_option(&self) -> bool {
        let given = self.options.as_ref().map(options::get_user_options);
        given.is_some_and(|given| given.is_ok_and(|given| given.contains_key(TENANT_OPTION)))
    }

    pub fn subnets(&self) -> impl Iterator<Item = &DockerIpamData> {
        self.v4.iter().chain(&self.v6).flatten()
    }

    /// The record of a network for which nothing is created on the host.
    pub fn build_base_record(
        &self,
        ctx: &Context,
        wanted: DockerNetworkOptions,
    ) -> DockerNetworkRecord {
        DockerNetworkRecord {
            version: RECORD_VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            words: wanted.words,
            internal: wanted.internal,
            subnets: Vec::new(),
            gateways: Vec::new(),
            unsure: false,
            strict: true,
            gives_addresses: self.subnets().any(DockerIpamData::is_from_netpipe_ipam),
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

    fn build_record(
        &self,
        driver: &DockerDriver,
        ctx: &Context,
        args: &AttachLinkArgs,
        mut wanted: DockerNetworkOptions,
    ) -> Result<DockerNetworkRecord> {
        let all = || self.subnets();
        let given = all().filter_map(|subnet| subnet.gateway_with_prefix().transpose());
        let mut given: Vec<IpNetwork> = given.collect::<Result<_>>()?;
        let meant = network::resolve_attach_link_arg(ctx, args.link.clone())?;
        let gives_addresses = all().any(DockerIpamData::is_from_netpipe_ipam);
        let subnets: Vec<_> = all().filter_map(DockerIpamData::pool_subnet).collect();
        if let Some(name) = args.options.network.as_ref().or(meant.network.as_ref()) {
            builtin_driver_options::require_subnets_in_network(
                ctx,
                name,
                &subnets,
                "--ipam-driver netpipe ",
            )?;
        }
        if let Some((name, spec)) = records::managed_network_named_by_link_arg(ctx, &args.link)? {
            // Docker's own allocator makes gateways up.
            given.retain(|_| gives_addresses);
            reject_internal_or_gateway_mismatch(&name, &spec, &wanted, &given)?;
            wanted.internal = spec.internal;
        } else if wanted.on_host.is_none() {
            driver.spared.remove_from_gateway_list(&mut given);
        }
        let is_sure = gives_addresses || given.is_empty() || wanted.on_host.is_some();
        let mut gateways: Vec<_> = given.iter().map(|gateway| gateway.ip()).collect();
        if let (true, Some(name)) = (gateways.is_empty(), &meant.network) {
            gateways = ipam::get_network_spec_or_fail(ctx, name)?.gateways;
        }
        if wanted.on_link {
            gateways.clear();
        }
        // A bridge that is there keeps the addresses that it has.
        let is_new = links::find(&mut ctx.open_host_netlink()?, &meant.link.name)?.is_none();
        let on_host = wanted.on_host.filter(|_| is_new).unwrap_or_default();
        given.retain(|gateway| on_host[usize::from(gateway.is_ipv6())]);
        if let Some((subnet, link)) = builtin_driver_options::find_host_subnet_overlap(ctx, &given)?
        {
            let subnet = IpNetwork::new(subnet.network(), subnet.prefix()).unwrap_or(subnet);
            return Err(builtin_driver_options::subnet_used_by_host_link_error(
                subnet, &link,
            ));
        }
        Ok(DockerNetworkRecord {
            subnets,
            gateways,
            unsure: !(is_sure || wanted.on_link || wanted.internal),
            bridge_addresses: given,
            unfinished: true,
            ..self.build_base_record(ctx, wanted)
        })
    }
}

/// Refuses a new network of Docker's that contradicts the served one. `gateways` are the user's.
fn reject_internal_or_gateway_mismatch(
    name: &NetworkName,
    spec: &NetworkSpec,
    wanted: &DockerNetworkOptions,
    gateways: &[IpNetwork],
) -> Result<()> {
    if wanted.internal && spec.has_outbound_nat() {
        return Err(
            Error::usage(format!("network `{name}` has outbound access"))
                .with_hint("leave --internal out, or use a network that was added with it"),
        );
    }
    let mut gateways = gateways.iter().map(IpNetwork::ip);
    if let Some(other) = gateways.find(|ip| !spec.gateways.contains(ip)) {
        let why = format!("{other} is not the gateway of network `{name}`");
        return Err(Error::usage(why).with_hint("leave --gateway out"));
    }
    Ok(())
}

/// `DeleteNetwork`: removes the bridge and the tunnel unless they have other users, and then the
/// record. The caller holds the [`lock_networks_and_delete_unfinished()`].
pub fn delete(ctx: &Context, id: &str) -> Result<()> {
    let mut network = match records::load_network_record(ctx, id) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    network.unfinished = true;
    records::write_network_record(ctx, &network)?;

    for (object, is_creator) in object_claims::links_and_networks_of_docker_network(ctx, &network)?
    {
        match release_bridge_tunnel_or_network(ctx, &network, &object, is_creator) {
            // An object that someone else has replaced or attached to stays.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                ctx.warn(format!("cannot remove all of a Docker network: {error}"));
            }
            released => released?,
        }
    }

    if let Some((name, declaration)) = network
        .tenant_network_name()
        .zip(network.declaration.as_ref())
    {
        // Stopped containers have kept these addresses.
        address_owner::free_addresses_of_pools(ctx, &name, &declaration.tokens)?;
    }
    ctx.registry()?.delete_record(&network)?;
    if network.declaration.is_some() {
        docker_declared::remove_unused_networks(ctx)?;
    }
    Ok(())
}

fn release_bridge_tunnel_or_network(
    ctx: &Context,
    network: &DockerNetworkRecord,
    object: &NetworkBridgeOrTunnelName,
    is_creator: bool,
) -> Result<()> {
    let _lock = object_claims::lock_all_claims_on_host(ctx)?;
    let user = ObjectUser::Driver(network.id.clone());
    let is_last = || {
        Ok::<_, Error>(
            ObjectUsageReader::new(ctx)
                .read_usage(object)?
                .is_removed_when_released_by(&user, is_creator),
        )
    };

    let stays = match object {
        NetworkBridgeOrTunnelName::Bridge(name) if is_last()? => {
            let made = bridge_record::find(ctx, name)?.and_then(|record| record.made);
            match made.filter(|_| !is_creator) {
                Some(made) => !made.ovs && bridge::is_in_use(ctx, name, &made.addresses)?,
                None => bridge::is_in_use(ctx, name, &network.bridge_addresses)?,
            }
        }
        // `docker_declared::remove_unused_networks` removes a tenant's network, once stopped containers have left it
        // too.
        NetworkBridgeOrTunnelName::Network(name) if network.declaration.is_some() => {
            let record = ctx.registry()?.network_record(name)?;
            record.is_none_or(|record| record.sharing.topologies.is_empty())
        }
        _ => false,
    };
    if !stays {
        object_claims::release_and_delete_if_last_user(ctx, object, &user, is_creator)?;
    }
    Ok(())
}

/// Locks the creation and removal of networks. Any unfinished network is then left from a crash,
/// and is removed.
pub fn lock_networks_and_delete_unfinished(ctx: &Context) -> Result<FileLock> {
    let lock = lock::acquire_exclusive(&ctx.state_dir, "docker", "networks", &ctx.interrupt)?;
    let all = ctx.registry()?.docker_networks()?.into_iter();
    for network in all.filter(|network| network.unfinished) {
        if let Err(error) = delete(ctx, &network.id) {
            ctx.warn(format!("cannot remove an incomplete network: {error}"));
        }
    }
    Ok(lock)
}
