//! What a configuration has to do with served networks: `ipMasq`, and the capabilities `portMappings`
//! and `aliases`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;

use super::call::{CniEnvParameters, CniError};
use super::config::{CniConfig, deserialize_json_value_of_key};
use super::reference_keys::ReferencePluginOptions;
use super::result::CniResult;
use crate::options::push_valid_aliases;
use netpipe_attach::{cni_ipmasq, publish};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_spec::{
    AttachLinkOptions, AttachRequest, IfName, LinkKind, NetworkName, NetworkSpec, PortMapping,
};
use netpipe_sys::lock::{self, FileLock};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CniPortMapping {
    #[serde(default)]
    host_port: u16,
    container_port: u16,
    protocol: Option<String>,
    #[serde(rename = "hostIP")]
    address: Option<IpAddr>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum CniAliases {
    /// As CNI's conventions have them.
    All(Vec<String>),
    /// As Podman and nerdctl have them.
    ByNetwork(BTreeMap<String, Vec<String>>),
}

/// The ports that the runtime wants published for the container.
fn parse_port_mappings(config: &CniConfig) -> Result<Vec<PortMapping>> {
    let Some(all) = config.runtime_config.port_mappings.clone() else {
        return Ok(Vec::new());
    };
    let mut ports = Vec::new();
    // Kubernetes lists the container's other ports too, without one of the host.
    let all = deserialize_json_value_of_key::<Vec<CniPortMapping>>("portMappings", all)?;
    for one in all.into_iter().filter(|one| one.host_port != 0) {
        let protocol = one.protocol.as_deref().unwrap_or("tcp");
        ports.push(PortMapping {
            fabric: false,
            address: one.address,
            host: one.host_port,
            port: one.container_port,
            count: 1,
            protocol: protocol.to_ascii_lowercase().parse()?,
        });
    }
    Ok(PortMapping::restrict_overlaps_to_ipv4(
        PortMapping::merge_into_ranges(ports),
    ))
}

/// Adds the runtime's ports and names for the container to the options. The lock keeps its other networks,
/// which a runtime may connect at the same time, from taking the same ports.
pub(super) fn lock_and_fill_port_and_alias_options(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    name: &NetworkName,
    network: &NetworkSpec,
    options: &mut AttachLinkOptions,
) -> Result<Option<FileLock>, CniError> {
    let mut lock = None;
    if parse_port_mappings(config).is_ok_and(|all| all.is_empty()) {
        // There is nothing to publish.
    } else if network.has_outbound_nat() {
        lock = Some(lock::acquire_exclusive(
            &ctx.state_dir,
            "ports",
            &cni_env.container,
            &ctx.interrupt,
        )?);
        let target = cni_env.container_target()?;
        let ifname = cni_env.parse_ifname()?;
        let ports = publish::select_ports_for_network(
            ctx,
            &target,
            &ifname,
            network,
            parse_port_mappings(config)?,
        )?;
        options.publish.extend(ports);
    } else if network.internal {
        // Not an error, for another network of the container may publish them.
        ctx.warn(format!(
            "`portMappings`: network `{name}` is internal, so it publishes no ports"
        ));
    } else {
        // Not an error, for `portmap` may follow.
        ctx.warn(format!(
            "`portMappings`: network `{name}` has no NAT, so netpipe publishes no ports: set \
             `ipMasq`, or let the plugin `portmap` follow"
        ));
    }
    if let Some(aliases) = config.runtime_config.aliases.clone() {
        let names = match deserialize_json_value_of_key("aliases", aliases)? {
            CniAliases::All(names) => names,
            CniAliases::ByNetwork(mut all) => all.remove(&config.name).unwrap_or_default(),
        };
        push_valid_aliases(ctx, &mut options.aliases, &names);
    }
    Ok(lock)
}

fn ip_masq_unsupported_error_with_hint(hint: &str) -> CniError {
    CniError::unsupported_field("ipMasq", true, hint)
}

/// Refuses `ipMasq` on a link where the host cannot be the gateway.
pub(super) fn check_link_supports_nat(
    request: &AttachRequest,
    network: &NetworkSpec,
    delegates_dhcp: bool,
) -> Result<(), CniError> {
    let kind = request.link.kind;
    let hint = if delegates_dhcp || request.wants_lease() {
        "the network's own server names the router: write false"
    } else if network.has_outbound_nat() {
        return Ok(());
    } else if network.internal {
        "the network is internal: write false"
    } else if !matches!(kind, None | Some(LinkKind::Bridge | LinkKind::Ovs)) {
        "NAT needs a bridge: write false"
    } else if request.port_vlan().is_some() {
        "a VLAN has NAT as a tenant's network: register it with --tenant, and name it in `network`"
    } else if request.no_register {
        "NAT needs the addresses in the registry: leave `no-register` out"
    } else {
        return Ok(());
    };
    Err(ip_masq_unsupported_error_with_hint(hint))
}

/// Makes the request's network one with NAT for the given addresses.
pub(super) fn ensure_nat_network(
    ctx: &Context,
    keys: &ReferencePluginOptions,
    name: &NetworkName,
    bridge: &IfName,
    given: &CniResult,
) -> Result<(), CniError> {
    let gateways = given.gateways();
    if gateways.is_empty() {
        let hint = "NAT needs a subnet, of which the host is the gateway: specify one in `ipam`";
        return Err(ip_masq_unsupported_error_with_hint(hint));
    }
    if keys.gateway.is_none() && !may_host_take_gateway_ips(ctx, bridge, &gateways)? {
        let hint = "NAT needs the host as the gateway, and the bridge does not have that address: \
                    set `isGateway`";
        return Err(ip_masq_unsupported_error_with_hint(hint));
    }
    let done = cni_ipmasq::create_or_extend_network(ctx, name, bridge, &gateways);
    Ok(done.map_err(|error| error.with_prefix("`ipMasq`"))?)
}

/// Whether the host may have the gateways' addresses unasked. On someone else's bridge they may be
/// those of a router.
fn may_host_take_gateway_ips(
    ctx: &Context,
    bridge: &IfName,
    gateways: &[IpNetwork],
) -> Result<bool> {
    let mut host = ctx.open_host_netlink()?;
    if links::find(&mut host, bridge)?.is_none_or(|link| is_created_by_netpipe(&link)) {
        return Ok(true);
    }
    let held = links::list_addresses(&mut host)?;
    let is_held = |ip: &IpNetwork| held.iter().any(|held| held.ip.ip() == ip.ip());
    Ok(gateways.iter().all(is_held))
}
