//! Handles `docker network create -d netpipe`, including the network's bridge and tunnel.
//!
//! A Docker network is a stored `netpipe attach` command: its record has the link and the options
//! with which each container is attached. Other Docker networks and the files of `netpipe apply`
//! may use the same bridge or tunnel, so deleting the network removes only what has no other user.
//! The record is marked as unfinished during both creation and deletion, so that the remains of a
//! crash can be found.
//!
//! The module `tenant` creates a network with the option `tenant`; `delete` deletes both kinds.

mod delete;
pub(super) mod unmanaged_mirror;

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;

use super::options::{self, DockerNetworkOptions, DockerNetworkTenantSource};
use super::{DockerDriver, parse_ip, pool, records};
use crate::bridge;
use crate::builtin_driver_options::{self, DriverOptionMap};
use netpipe_attach::attach;
use netpipe_base::{Error, Result};
use netpipe_containers::networks::TENANT_OPTION;
use netpipe_context::{Context, RequestOrigin, links};
use netpipe_host::bridge::repair;
use netpipe_host::tunnel;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::RECORD_VERSION;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, IfName, LinkArg, LinkKind, LinkMode, LinkSpec, NetworkName,
    NetworkSpec, NicSubinterfaceMode, Trunk, TunnelEncapOptions, TunnelKind, TunnelSpec, VlanId,
};
use netpipe_tenants::driver_bridges;
use netpipe_tenants::ipam;
use netpipe_tenants::ipam::network::resolve_attach_link_arg;
use netpipe_tenants::object_claims;

use delete::delete_incomplete_network_or_warn;
pub use delete::{delete, lock_networks_and_delete_unfinished};

/// The body of `CreateNetwork`. Also used for the preceding `GwAllocCheck`, which has only the
/// options.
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

/// One subnet of a new network, as its IPAM driver allocated it.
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
    let mut user_options = options::get_user_options(&options)?;
    builtin_driver_options::split_vlan_from_parent_option(ctx, &mut user_options)?;
    DockerNetworkOptions::parse(user_options, options::is_internal_network(&options))
}

pub(super) fn create(
    driver: &DockerDriver,
    ctx: &Context,
    request: &CreateNetworkRequest,
) -> Result<()> {
    let mut network_options = parse_create_network_options(ctx, request)?;
    if network_options.is_unmanaged_mirror {
        return unmanaged_mirror::create(ctx, request, network_options);
    }
    reject_gateway_meant_for_tenant_network(driver, request)?;

    // A container's addresses come later, from Docker.
    let link_text = choose_link_arg(&network_options, &request.id)?;
    let attach_args = AttachLinkArgs {
        link: link_text.parse()?,
        addresses: vec![AddressSpec::None],
        options: network_options.options.clone(),
    };
    reject_phys_veth_or_ipoib_link(&attach_args.link)?;
    let tunnel = take_tunnel_spec(ctx, &mut network_options, &attach_args)?;

    let has_attach_options = !network_options.args.is_empty();
    network_options.args.insert(0, link_text);

    let _lock = lock_networks_and_delete_unfinished(ctx)?;
    let network = request.build_record(driver, ctx, &attach_args, network_options)?;
    ipam::shared_vlan::reject_docker_network_in_used_vlan(ctx, &network)?;
    if network.gives_addresses {
        reject_mode_sharing_parent_mac(&attach_args)?;
    }
    // Skip the dry run if the link is a network whose gateway netpipe provides and there are no
    // attach options: `netpipe network add` has already validated that network.
    if has_attach_options
        || records::managed_network_named_by_link_arg(ctx, &attach_args.link)?.is_none()
    {
        validate_by_dry_run_attach(ctx, &request.id, attach_args.clone())?;
    }
    record_bridge_of_pools(ctx, &network, &attach_args)?;

    let result = record_and_create_host_links(ctx, network, &attach_args, tunnel);
    // Clean up after a failure here, because Docker sends no `DeleteNetwork` for a network that it
    // could not create.
    if result.is_err() {
        delete_incomplete_network_or_warn(ctx, &request.id);
    }
    result
}

fn reject_phys_veth_or_ipoib_link(link: &LinkArg) -> Result<()> {
    if let Some(kind @ (LinkKind::Phys | LinkKind::Veth | LinkKind::Ipoib)) = link_arg_kind(link) {
        let message = format!("a Docker network cannot use a link `{kind}:…`");
        return Err(Error::usage(message).with_hint("attach each container to it: netpipe attach"));
    }
    Ok(())
}

fn take_tunnel_spec(
    ctx: &Context,
    network_options: &mut DockerNetworkOptions,
    args: &AttachLinkArgs,
) -> Result<Option<TunnelSpec>> {
    let Some(encap) = network_options.encap.take() else {
        return Ok(None);
    };
    build_tunnel_spec(ctx, encap, network_options.trunk.take(), args).map(Some)
}

/// If the link is a bridge, stores its name in the netpipe networks that were registered for the
/// Docker network's subnets and have no bridge yet.
fn record_bridge_of_pools(
    ctx: &Context,
    network: &DockerNetworkRecord,
    args: &AttachLinkArgs,
) -> Result<()> {
    if let LinkArg::Link(link) = &args.link
        && matches!(link.kind, Some(LinkKind::Bridge | LinkKind::Ovs))
    {
        for subnet in &network.subnets {
            pool::record_bridge_in_networks_of_subnet(ctx, *subnet, &link.name, args.options.vlan)?;
        }
    }
    Ok(())
}

/// Fails if netpipe's IPAM driver mistook this network for a tenant's, and gave it a gateway.
///
/// Docker's address requests do not say which network they are for, so that can happen when two
/// networks are created at once.
fn reject_gateway_meant_for_tenant_network(
    driver: &DockerDriver,
    request: &CreateNetworkRequest,
) -> Result<()> {
    for subnet in request.subnets() {
        if subnet.is_from_netpipe_ipam()
            && let Ok(Some(ip)) = subnet.gateway_ip()
            && driver.pending.has_gateway(ip)
        {
            let message = "Docker was creating a network with the option `tenant` at the same time";
            return Err(Error::conflict(message).with_hint("try again"));
        }
    }
    Ok(())
}

/// Returns the link that the network's containers are attached to, such as `bridge:br0`.
///
/// That is the link in the options, else a bridge named after the tunnel's VNI or GRE key, else a
/// bridge named after the network's ID.
fn choose_link_arg(network_options: &DockerNetworkOptions, id: &str) -> Result<String> {
    if let Some(link) = &network_options.link {
        return Ok(link.clone());
    }
    if let Some(encap) = &network_options.encap {
        let tunnel_id = TunnelIdentity::of(encap).id;
        return Ok(format!("bridge:br{tunnel_id}"));
    }
    let name = driver_bridges::bridge_name_for_network_id(id)
        .ok_or_else(|| Error::usage("the network has no id"))?;
    Ok(format!("bridge:{name}"))
}

/// Fails if the link's mode shares the parent's MAC. With netpipe's IPAM driver, Docker assigns
/// each container a MAC, which such a link cannot use.
fn reject_mode_sharing_parent_mac(args: &AttachLinkArgs) -> Result<()> {
    let mode = args
        .options
        .mode
        .and_then(LinkMode::nic_mode)
        .or_else(|| NicSubinterfaceMode::default_for_link_kind(link_arg_kind(&args.link)?));
    if let Some(mode) = mode
        && mode.shares_parent_mac()
    {
        let message = format!(
            "--ipam-driver netpipe needs a MAC for each container, which mode `{mode}` does not \
             have"
        );
        return Err(Error::usage(message).with_hint("leave --ipam-driver out"));
    }
    Ok(())
}

fn link_arg_kind(link: &LinkArg) -> Option<LinkKind> {
    match link {
        LinkArg::Veth(_) => Some(LinkKind::Veth),
        LinkArg::Link(LinkSpec { kind, .. }) | LinkArg::Nic(kind, _) => *kind,
        LinkArg::Network(_) => None,
    }
}

/// The kind of a network's tunnel, and the parts of its name.
struct TunnelIdentity {
    kind: TunnelKind,
    name_prefix: &'static str,
    /// The VNI or the GRE key.
    id: u32,
}

impl TunnelIdentity {
    fn of(encap: &TunnelEncapOptions) -> Self {
        match encap.vni {
            Some(vni) => Self { kind: TunnelKind::Vxlan, name_prefix: "vx", id: vni.0 },
            None => Self {
                kind: TunnelKind::Gretap,
                name_prefix: "gr",
                id: encap.key.map_or(0, |key| key.0),
            },
        }
    }
}

fn build_tunnel_spec(
    ctx: &Context,
    encap: TunnelEncapOptions,
    trunk: Option<Trunk>,
    args: &AttachLinkArgs,
) -> Result<TunnelSpec> {
    let TunnelIdentity { kind, name_prefix, id: vni_or_key } = TunnelIdentity::of(&encap);
    let resolved_link = resolve_attach_link_arg(ctx, args.link.clone())?;
    let spec = encap.into_spec(kind, format!("{name_prefix}{vni_or_key}").parse()?);
    let mut spec = spec.with_network_vlan(args.options.vlan.or(resolved_link.vlan), trunk)?;
    spec.bridge = Some(resolved_link.link.name);

    // If the containers' ports are trunks, the tunnel must carry their VLANs too. The default VLAN
    // stays untagged on it, because other networks may share the tunnel.
    if let Some(trunk) = &args.options.trunk {
        let vlan_ids = trunk.tagged().ids().chain(trunk.native());
        spec.vlans.added.tagged = vlan_ids.filter(|vlan_id| *vlan_id != VlanId::DEFAULT).collect();
    }
    tunnel::reject_tagged_only_trunk(ctx, &spec)?;
    Ok(spec)
}

/// Dry-runs a container's attach, so that invalid options fail at network creation instead of at
/// the first container's start.
fn validate_by_dry_run_attach(ctx: &Context, id: &str, mut args: AttachLinkArgs) -> Result<()> {
    // A routed network has no links without an address.
    let network = records::managed_network_named_by_link_arg(ctx, &args.link)?;
    if network.is_some_and(|(_, spec)| spec.is_routed()) {
        args.addresses = vec![AddressSpec::Auto];
    }
    let driver_call = records::driver_call_for_unknown_container(id)?;
    let request = attach::build_request(ctx, driver_call.target.clone(), args)?;
    attach::dry_run_attach(
        &ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call)),
        &request,
        // `None` means that there is no container to wait for.
        None,
    )
    .map(drop)
}

/// Creates the network's bridge and tunnel, if it needs them and they are missing.
///
/// The record that names them is written first, so that a crash leaves no orphaned link.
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
        // If netpipe has a record of this bridge, recreate it first. Otherwise a bridge that is
        // missing only because of a reboot would count as created by this network, and be deleted
        // with it.
        repair::recreate_if_missing(ctx, name)?;
        netpipe_host::ownership::save_bridge_owner_or_reject_awaited(ctx, name)?;
        let is_missing = links::find(&mut ctx.open_host_netlink()?, name)?.is_none();
        // The record names the bridge only if this network is the one to create it.
        network.bridge = is_missing.then(|| name.clone());
    } else if let LinkArg::Link(link) = &args.link {
        netpipe_host::ownership::save_bridge_owner_if_it_exists(ctx, &link.name)?;
    }

    // The record distinguishes a tunnel that this network creates from one that existed before.
    if let Some(TunnelSpec { name, .. }) = &tunnel {
        if tunnel::list_recorded_and_foreign(ctx)?.iter().any(|other| other.name() == name.as_str())
        {
            network.joined_tunnel = Some(name.clone());
        } else {
            network.tunnel = Some(name.clone());
        }
    }

    records::write_network_record(ctx, &network)?;
    driver_bridges::converge_driver_bridge_isolation(ctx)?;
    if let Some(name) = &network.bridge {
        bridge::create_if_missing(ctx, name, &args.options, &network.bridge_addresses)?;
    }
    if let Some(tunnel) = tunnel {
        let tunnel = tunnel::hosts::update_request_to_current_host_ips(ctx, &tunnel)?;
        netpipe_tenants::guarded_host_tunnel::add_tunnel_with_container_drop_rules(ctx, &tunnel)?;
    }

    network.unfinished = false;
    records::write_network_record(ctx, &network)
}

impl DockerIpamData {
    /// Returns the pool's subnet, or `None` for the empty pool of `--ipam-driver null`.
    pub fn pool_subnet(&self) -> Option<IpNetwork> {
        self.pool.parse::<IpNetwork>().ok().filter(|pool| pool.prefix() > 0)
    }

    pub fn is_ipv6(&self) -> bool {
        self.pool.contains(':')
    }

    pub fn is_from_netpipe_ipam(&self) -> bool {
        self.address_space == "netpipe"
    }

    pub fn gateway_ip(&self) -> Result<Option<IpAddr>> {
        parse_ip(&self.gateway)
    }

    pub fn parse_aux_addresses(&self) -> Result<Vec<IpAddr>> {
        self.aux_addresses
            .iter()
            .flat_map(BTreeMap::values)
            .filter_map(|text| parse_ip(text).transpose())
            .collect()
    }

    fn gateway_with_prefix(&self) -> Result<Option<IpNetwork>> {
        let gateway_and_subnet = self.gateway_ip()?.zip(self.pool_subnet());
        Ok(gateway_and_subnet.and_then(|(ip, pool)| IpNetwork::new(ip, pool.prefix()).ok()))
    }
}

impl CreateNetworkRequest {
    /// Returns `None` if the options ask for something other than a tenant.
    pub fn tenant_choice(&self) -> Option<DockerNetworkTenantSource> {
        let all_options = self.options.clone().unwrap_or_default();
        let user_options = options::get_user_options(&all_options).ok()?;
        if user_options.contains_key(TENANT_OPTION) {
            return Some(DockerNetworkTenantSource::Named);
        }
        let internal = options::is_internal_network(&all_options);
        DockerNetworkOptions::parse(user_options, internal).ok()?.tenant_choice
    }

    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn subnets(&self) -> impl Iterator<Item = &DockerIpamData> {
        self.v4.iter().chain(&self.v6).flatten()
    }

    /// Builds a network record without subnets, gateways or host links.
    pub fn build_base_record(
        &self,
        ctx: &Context,
        network_options: DockerNetworkOptions,
    ) -> DockerNetworkRecord {
        DockerNetworkRecord {
            version: RECORD_VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            attach_args: network_options.args,
            internal: network_options.internal,
            subnets: Vec::new(),
            gateways: Vec::new(),
            gateways_unconfirmed: false,
            strict: true,
            gives_addresses: self.subnets().any(DockerIpamData::is_from_netpipe_ipam),
            bridge: None,
            bridge_addresses: Vec::new(),
            prefix: network_options.ifname_prefix,
            on_link: network_options.on_link,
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
        mut network_options: DockerNetworkOptions,
    ) -> Result<DockerNetworkRecord> {
        let mut docker_gateways = self.parse_gateways()?;
        let resolved_link = resolve_attach_link_arg(ctx, args.link.clone())?;
        let uses_netpipe_ipam = self.subnets().any(DockerIpamData::is_from_netpipe_ipam);
        let subnets: Vec<_> = self.subnets().filter_map(DockerIpamData::pool_subnet).collect();

        let named_network = args.options.network.as_ref().or(resolved_link.network.as_ref());
        if let Some(name) = named_network {
            let hint_prefix = "--ipam-driver netpipe ";
            builtin_driver_options::require_subnets_in_network(ctx, name, &subnets, hint_prefix)?;
        }

        // Docker reports a gateway even if nobody has chosen one, so drop the gateways that are not
        // real.
        if let Some((name, spec)) = records::managed_network_named_by_link_arg(ctx, &args.link)? {
            // Docker's default IPAM driver invents its gateways.
            if !uses_netpipe_ipam {
                docker_gateways.clear();
            }
            reject_internal_or_gateway_mismatch(&name, &spec, &network_options, &docker_gateways)?;
            network_options.internal = spec.internal;
        } else if network_options.host_is_gateway.is_none() {
            // Drop the gateways that netpipe's IPAM driver handed out merely to keep a subnet's
            // first address free.
            driver.placeholder_gateways.remove_from_gateway_list(&mut docker_gateways);
        }

        let gateways = choose_container_gateways(
            ctx,
            &docker_gateways,
            resolved_link.network.as_ref(),
            &network_options,
        )?;
        let bridge_addresses = choose_bridge_addresses(
            ctx,
            &resolved_link.link.name,
            &docker_gateways,
            &network_options,
        )?;
        reject_host_subnet_overlap(ctx, &bridge_addresses)?;

        // Docker's default IPAM driver reports a gateway even if the user gave none, so the gateway
        // is probed when a container starts.
        let may_be_invented = !uses_netpipe_ipam
            && !docker_gateways.is_empty()
            && network_options.host_is_gateway.is_none();
        let containers_use_gateway = !network_options.on_link && !network_options.internal;
        Ok(DockerNetworkRecord {
            subnets,
            gateways,
            gateways_unconfirmed: may_be_invented && containers_use_gateway,
            bridge_addresses,
            unfinished: true,
            ..self.build_base_record(ctx, network_options)
        })
    }

    fn parse_gateways(&self) -> Result<Vec<IpNetwork>> {
        let mut gateways = Vec::new();
        for subnet in self.subnets() {
            gateways.extend(subnet.gateway_with_prefix()?);
        }
        Ok(gateways)
    }
}

/// Returns the containers' gateways: Docker's, or else those of the netpipe network that the link
/// names. With `on_link`, default routes have no gateway, so there are none.
fn choose_container_gateways(
    ctx: &Context,
    docker_gateways: &[IpNetwork],
    link_network: Option<&NetworkName>,
    network_options: &DockerNetworkOptions,
) -> Result<Vec<IpAddr>> {
    let mut gateways: Vec<_> = docker_gateways.iter().map(IpNetwork::ip).collect();
    if gateways.is_empty()
        && let Some(name) = link_network
    {
        gateways = ipam::get_network_spec_or_fail(ctx, name)?.gateways;
    }
    if network_options.on_link {
        gateways.clear();
    }
    Ok(gateways)
}

/// Returns the gateway addresses that the host gets on `link`.
///
/// The host gets any only on a new bridge of a network that imitates Docker's bridge driver. An
/// existing bridge keeps its own addresses.
fn choose_bridge_addresses(
    ctx: &Context,
    link: &IfName,
    docker_gateways: &[IpNetwork],
    network_options: &DockerNetworkOptions,
) -> Result<Vec<IpNetwork>> {
    if links::find(&mut ctx.open_host_netlink()?, link)?.is_some() {
        return Ok(Vec::new());
    }
    let Some([is_ipv4_gateway, is_ipv6_gateway]) = network_options.host_is_gateway else {
        return Ok(Vec::new());
    };

    let mut addresses = docker_gateways.to_vec();
    addresses.retain(|address| match address {
        IpNetwork::V4(_) => is_ipv4_gateway,
        IpNetwork::V6(_) => is_ipv6_gateway,
    });
    Ok(addresses)
}

fn reject_host_subnet_overlap(ctx: &Context, bridge_addresses: &[IpNetwork]) -> Result<()> {
    let Some((address, link)) =
        builtin_driver_options::find_host_subnet_overlap(ctx, bridge_addresses)?
    else {
        return Ok(());
    };
    let subnet = IpNetwork::new(address.network(), address.prefix()).unwrap_or(address);
    Err(builtin_driver_options::subnet_used_by_host_link_error(subnet, &link))
}

/// Fails if a new Docker network's `--internal` or gateways contradict the netpipe network `name`
/// that it uses. `gateways` are the gateways that Docker got from netpipe's IPAM driver, which
/// include any `--gateway` values.
fn reject_internal_or_gateway_mismatch(
    name: &NetworkName,
    spec: &NetworkSpec,
    network_options: &DockerNetworkOptions,
    gateways: &[IpNetwork],
) -> Result<()> {
    if network_options.internal && spec.has_outbound_nat() {
        return Err(Error::usage(format!("network `{name}` has outbound access"))
            .with_hint("omit --internal, or use a network that was added with it"));
    }

    let mut gateways = gateways.iter().map(IpNetwork::ip);
    if let Some(foreign_gateway) = gateways.find(|ip| !spec.gateways.contains(ip)) {
        let message = format!("{foreign_gateway} is not the gateway of network `{name}`");
        return Err(Error::usage(message).with_hint("leave --gateway out"));
    }
    Ok(())
}
