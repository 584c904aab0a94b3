//! The parts of a CNI configuration that need netpipe to be the containers' gateway: the key
//! `ipMasq`, and the capabilities `portMappings` and `aliases`.
//!
//! `ipMasq` registers the containers' subnets as a managed network. Ports are published only on a
//! network with NAT. Aliases are extra DNS names for the container.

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
    /// A plain list of aliases, as in CNI's conventions.
    All(Vec<String>),
    /// Aliases per network name, as Podman and nerdctl send them.
    ByNetwork(BTreeMap<String, Vec<String>>),
}

fn parse_port_mappings(config: &CniConfig) -> Result<Vec<PortMapping>> {
    let Some(mappings) = config.runtime_config.port_mappings.clone() else {
        return Ok(Vec::new());
    };

    let mut ports = Vec::new();
    let mappings = deserialize_json_value_of_key::<Vec<CniPortMapping>>("portMappings", mappings)?;
    for mapping in mappings {
        // Kubernetes also lists the container's unpublished ports, without a host port.
        if mapping.host_port == 0 {
            continue;
        }

        let protocol = mapping.protocol.as_deref().unwrap_or("tcp");
        ports.push(PortMapping {
            // Publish on this host only, not on every host of a multi-host fabric.
            fabric: false,
            address: mapping.address,
            host_port: mapping.host_port,
            container_port: mapping.container_port,
            count: 1,
            protocol: protocol.to_ascii_lowercase().parse()?,
        });
    }

    let ranges = PortMapping::merge_into_ranges(ports);
    // Podman passes `0.0.0.0` as no address, which would clash with the same port on `[::]`.
    Ok(PortMapping::make_ipv4_only_if_also_published_on_ipv6(ranges))
}

/// Adds the container's published ports and aliases from the runtime to `options`.
///
/// A runtime may connect a container's networks concurrently, and passes the same ports to each.
/// The returned lock keeps the other networks from publishing those ports too. It is `None` if the
/// runtime passes no ports, or the network has no NAT.
pub(super) fn lock_and_fill_port_and_alias_options(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    name: &NetworkName,
    network: &NetworkSpec,
    options: &mut AttachLinkOptions,
) -> Result<Option<FileLock>, CniError> {
    let lock = lock_and_add_port_mappings_to_options(ctx, cni_env, config, name, network, options)?;
    push_valid_aliases(ctx, &mut options.aliases, &parse_aliases(config)?);
    Ok(lock)
}

fn parse_aliases(config: &CniConfig) -> Result<Vec<String>> {
    let Some(aliases) = config.runtime_config.aliases.clone() else {
        return Ok(Vec::new());
    };
    Ok(match deserialize_json_value_of_key("aliases", aliases)? {
        CniAliases::All(names) => names,
        CniAliases::ByNetwork(mut by_network) => {
            by_network.remove(&config.name).unwrap_or_default()
        }
    })
}

fn lock_and_add_port_mappings_to_options(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    name: &NetworkName,
    network: &NetworkSpec,
    options: &mut AttachLinkOptions,
) -> Result<Option<FileLock>, CniError> {
    // Defer a parse error: invalid port mappings matter only on a network that publishes ports.
    let mappings = parse_port_mappings(config);
    if mappings.as_ref().is_ok_and(Vec::is_empty) {
        return Ok(None);
    }
    if !network.has_outbound_nat() {
        warn_ports_not_published(ctx, name, network);
        return Ok(None);
    }

    let lock =
        lock::acquire_exclusive(&ctx.state_dir, "ports", &cni_env.container, &ctx.interrupt)?;
    let target = cni_env.container_target()?;
    let ifname = cni_env.parse_ifname()?;
    let ports = publish::select_ports_for_network(ctx, &target, &ifname, network, mappings?)?;
    options.publish.extend(ports);
    Ok(Some(lock))
}

fn warn_ports_not_published(ctx: &Context, name: &NetworkName, network: &NetworkSpec) {
    if network.internal {
        // An internal network has no way to the outside. That is only worth a warning, because
        // another network of the container may publish the ports.
        ctx.warn(format!("`portMappings`: network `{name}` is internal, so it publishes no ports"));
    } else {
        // A network without NAT is only worth a warning, because CNI's `portmap` plugin may follow
        // in the chain and publish the ports.
        ctx.warn(format!(
            "`portMappings`: network `{name}` has no NAT, so netpipe publishes no ports: set \
         `ipMasq`, or let the plugin `portmap` follow"
        ));
    }
}

/// Builds the error "`ipMasq`: true is not supported". In `hint`, "it" is that key.
fn ip_masq_error(hint: &str) -> CniError {
    CniError::unsupported_field("ipMasq", true, hint)
}

/// Fails if `ipMasq` cannot work for the request, for example because the host cannot be the link's
/// gateway.
///
/// `delegates_dhcp` says whether the IPAM plugin is `dhcp`.
pub(super) fn check_link_supports_nat(
    request: &AttachRequest,
    network: &NetworkSpec,
    delegates_dhcp: bool,
) -> Result<(), CniError> {
    if delegates_dhcp || request.wants_lease() {
        return Err(ip_masq_error(
            "the network's DHCP server specifies the router: set it to false",
        ));
    }
    // The remaining checks concern setting up NAT, so skip them if the network has NAT already.
    if network.has_outbound_nat() {
        return Ok(());
    }

    if network.internal {
        return Err(ip_masq_error("the network is internal: set it to false"));
    }
    // The host can be the gateway on a bridge, but not on a link such as a macvlan. A kind of
    // `None` means that the user has given only the link's name.
    if !matches!(request.link.kind, None | Some(LinkKind::Bridge | LinkKind::Ovs)) {
        return Err(ip_masq_error("NAT requires a bridge: set it to false"));
    }
    if request.port_vlan().is_some() {
        return Err(ip_masq_error(
            "a VLAN has NAT as a tenant's network: register it with --tenant, and name it in `network`",
        ));
    }
    if request.no_register {
        return Err(ip_masq_error("NAT needs the addresses in the registry: omit `no-register`"));
    }
    Ok(())
}

pub(super) fn ensure_nat_network(
    ctx: &Context,
    plugin_options: &ReferencePluginOptions,
    name: &NetworkName,
    bridge: &IfName,
    ipam_result: &CniResult,
) -> Result<(), CniError> {
    let gateways = ipam_result.gateways();
    if gateways.is_empty() {
        let hint = "NAT needs a subnet, of which the host is the gateway: specify one in `ipam`";
        return Err(ip_masq_error(hint));
    }
    if plugin_options.gateway.is_none() && !may_host_take_gateway_ips(ctx, bridge, &gateways)? {
        let hint = "NAT needs the host as the gateway, and the bridge does not have that address: \
                    set `isGateway`";
        return Err(ip_masq_error(hint));
    }

    let result = cni_ipmasq::create_or_extend_network(ctx, name, bridge, &gateways);
    Ok(result.map_err(|error| error.with_prefix("`ipMasq`"))?)
}

/// Returns whether the host may act as the gateway on `bridge` although `isGateway` is not set.
///
/// It may if the bridge is missing or was created by netpipe. Any other bridge may lead to a LAN
/// whose router has the addresses in `gateways`, so the host must have these addresses already.
fn may_host_take_gateway_ips(
    ctx: &Context,
    bridge: &IfName,
    gateways: &[IpNetwork],
) -> Result<bool> {
    let mut host = ctx.open_host_netlink()?;
    if links::find(&mut host, bridge)?.is_none_or(|link| is_created_by_netpipe(&link)) {
        return Ok(true);
    }
    let host_addresses = links::list_addresses(&mut host)?;
    Ok(gateways
        .iter()
        .all(|gateway| host_addresses.iter().any(|address| address.ip.ip() == gateway.ip())))
}
