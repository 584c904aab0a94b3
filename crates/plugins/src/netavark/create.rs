//! netavark's `create` command: validates a new network, and fills in the defaults that Podman's
//! built-in drivers would (containers/common, libnetwork/netavark/config.go). Podman stores the
//! returned network.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::network::{
    ASSUMED_GATEWAYS_KEY, BRIDGE_ADDRESSES_KEY, DNS_SERVERS_KEY, NetavarkNetwork, NetavarkSubnet,
    TranslatedOptions, USER_GATEWAYS_KEY,
};
use crate::bridge;
use crate::builtin_driver_options::{self, DriverOptionMap, first_usable_ip_of_subnet};
use crate::options::has_attach_point_option;
use netpipe_attach::engine_host;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{Context, StoreAccessMode, WarningPrinter, links};
use netpipe_spec::{
    AttachLinkArgs, IfName, LinkArg, NetworkName, escape_and_truncate, subnets_overlap,
};
use netpipe_sys::route::{self, Route};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::ipam::network as networks;

/// How a Podman network's link was chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkChoice {
    /// The user named the link with a netpipe-specific option.
    Named,
    /// The link leads to a LAN, like the parent of Podman's macvlan driver.
    Lan,
    /// The network gets its own bridge, as with Podman's bridge driver.
    OwnBridge,
}

/// Handles `create`, and returns the completed network for Podman to store.
pub(super) fn validate_and_complete_network(
    mut network: NetavarkNetwork,
    warn: WarningPrinter<'_>,
) -> Result<Value> {
    let host = network.parse_options()?.host;
    let ctx = host.build_context(StoreAccessMode::RESTORE, Interrupt::install_handlers()?)?;
    ctx.run_final_operation(warn, |ctx| validate_and_fill_defaults(ctx, &mut network))?;
    serde_json::to_value(&network).or_fail_with(|| "cannot write the network".into())
}

/// Chooses the network's link, IPAM driver, subnets and gateways, and stores netpipe's own data in
/// its `ipam_options`.
fn validate_and_fill_defaults(ctx: &Context, network: &mut NetavarkNetwork) -> Result<()> {
    check_ipam_driver(network)?;
    // Clear the host bits of each subnet.
    for entry in network.subnets.iter_mut().flatten() {
        let subnet = IpNetwork::new(entry.subnet.network(), entry.subnet.prefix());
        entry.subnet = subnet.unwrap_or(entry.subnet);
    }

    // Choose the link, and check the subnets against the netpipe network that the options name. The
    // error's hint needs no prefix before its `--subnet` arguments.
    let link_choice = fill_link_option(ctx, network)?;
    let (_, args) = network.build_attach_args(&[], &IfName::eth_numbered(0))?;
    let registered_network = match &args.link {
        LinkArg::Network(name) => Some(name),
        _ => args.options.network.as_ref(),
    };
    if let Some(name) = registered_network {
        builtin_driver_options::require_subnets_in_network(
            ctx,
            name,
            &subnets_of_network(network),
            "",
        )?;
    }

    let has_addresses = registered_network.is_some() || !args.options.subnets.is_empty();
    let driver = choose_ipam_driver(ctx, network, &args, link_choice, has_addresses)?;

    let mut ipam_options = BTreeMap::from([("driver".to_owned(), driver.to_owned())]);
    // Record which gateways the user specified, because Podman later invents a gateway for a subnet
    // without one.
    let user_gateways: Vec<_> = network
        .subnets()
        .filter_map(|entry| entry.gateway)
        .collect();
    ipam_options.insert(
        USER_GATEWAYS_KEY.into(),
        join_ips_with_spaces(&user_gateways),
    );
    if link_choice == LinkChoice::OwnBridge && driver == "netpipe" {
        fill_missing_subnets_at_random(ctx, network, has_addresses)?;
    }

    // Guess the missing gateways as Podman's built-in drivers do, unless a registered network or an
    // option supplies them.
    let has_gateways = registered_network.is_some()
        || args
            .options
            .gateways
            .iter()
            .any(|ip| !user_gateways.contains(ip));
    if link_choice != LinkChoice::Named && !has_gateways {
        ipam_options.insert(
            ASSUMED_GATEWAYS_KEY.into(),
            join_ips_with_spaces(&fill_missing_gateways(ctx, network)?),
        );
    }

    // On the network's own bridge, the host gets the gateway addresses.
    let gateways: Vec<_> = network
        .subnets()
        .filter_map(|entry| entry.gateway)
        .collect();
    if link_choice == LinkChoice::OwnBridge && args.options.vlan.is_none() && !gateways.is_empty() {
        ipam_options.insert(BRIDGE_ADDRESSES_KEY.into(), join_ips_with_spaces(&gateways));
    }
    // Move the DNS servers into `ipam_options`: Podman rejects them on a network that has its DNS
    // disabled.
    if let Some(servers) = network.network_dns_servers.take() {
        ipam_options.insert(DNS_SERVERS_KEY.into(), join_ips_with_spaces(&servers));
    }

    warn_of_missing_nat_dns_or_ipv6(ctx, network, link_choice);
    network.dns_enabled = false;
    network.ipam_options = Some(ipam_options);

    // Validate the completed network.
    network.build_attach_args(&[], &IfName::eth_numbered(0))?;
    Ok(())
}

/// Returns the IPAM driver to store. A LAN without any other source of addresses uses DHCP.
/// `has_addresses` says whether the network has subnets or names a registered network.
fn choose_ipam_driver(
    ctx: &Context,
    network: &NetavarkNetwork,
    args: &AttachLinkArgs,
    link: LinkChoice,
    has_addresses: bool,
) -> Result<&'static str> {
    let may_need_dhcp = link == LinkChoice::Lan && !has_addresses;
    Ok(match network.ipam_driver() {
        Some("dhcp") => "dhcp",
        Some("none") => "none",
        None if may_need_dhcp && !link_has_registered_network(ctx, args)? => "dhcp",
        // Podman allocates no addresses for an IPAM driver that it does not know, which leaves that
        // to netpipe.
        _ => "netpipe",
    })
}

fn join_ips_with_spaces(ips: &[IpAddr]) -> String {
    let texts: Vec<_> = ips.iter().map(ToString::to_string).collect();
    texts.join(" ")
}

fn subnets_of_network(network: &NetavarkNetwork) -> Vec<IpNetwork> {
    network.subnets().map(|entry| entry.subnet).collect()
}

/// Fails on an unknown IPAM driver or IPAM option, and on `dhcp` or `none` together with a subnet.
fn check_ipam_driver(network: &NetavarkNetwork) -> Result<()> {
    let mut keys = network.ipam_options.iter().flat_map(BTreeMap::keys);
    if let Some(key) = keys.find(|key| !["driver", USER_GATEWAYS_KEY].contains(&key.as_str())) {
        let message = format!("unknown IPAM option `{}`", escape_and_truncate(key));
        return Err(Error::usage(message).with_hint("omit it"));
    }

    match network.ipam_driver() {
        Some(driver @ ("dhcp" | "none")) if network.subnets().next().is_some() => {
            let message = format!("--ipam-driver {driver} cannot be used with --subnet");
            Err(Error::usage(message).with_hint("use only one of them"))
        }
        None | Some("dhcp" | "host-local" | "netpipe" | "none") => Ok(()),
        Some(driver) => Err(Error::usage(format!(
            "unknown IPAM driver `{}`",
            escape_and_truncate(driver)
        ))
        .with_hint("netpipe supports dhcp, host-local and none")),
    }
}

/// Writes the chosen link into the network's options, so that every container's start uses the same
/// link.
fn fill_link_option(ctx: &Context, network: &mut NetavarkNetwork) -> Result<LinkChoice> {
    let translated = network.translated_options()?;
    let mut options = network.options.take().unwrap_or_default();

    let link = if has_attach_point_option(&translated.options) {
        if let Some(name) = &translated.interface
            && !translated
                .options
                .values()
                .any(|value| value == name.as_str())
        {
            ctx.warn(format!(
                "the interface name `{name}` is not used, because an option specifies the link"
            ));
        }
        builtin_driver_options::split_vlan_from_parent_option(ctx, &mut options)?;
        if translated.options.contains_key("parent") {
            LinkChoice::Lan
        } else {
            LinkChoice::Named
        }
    } else {
        fill_default_bridge_or_parent(ctx, network, &translated, &mut options)?
    };

    network.options = Some(options);
    Ok(link)
}

/// Writes into `options` the link that Podman's built-in drivers would use. The other options
/// reveal which of those drivers was meant.
fn fill_default_bridge_or_parent(
    ctx: &Context,
    network: &NetavarkNetwork,
    translated: &TranslatedOptions,
    options: &mut DriverOptionMap,
) -> Result<LinkChoice> {
    let is_on_nic = builtin_driver_options::get_nic_mode(&translated.options).is_some()
        || network.ipam_driver() == Some("dhcp");
    let existing_link = match &translated.interface {
        Some(name) => links::find(&mut ctx.open_host_netlink()?, name)?,
        None => None,
    };
    let has_vlan = translated.options.contains_key("vlan");

    // Ignore an overlap if `vlan` is set: a VLAN on a bridge may reuse a subnet that the host has
    // elsewhere.
    let host_overlap =
        builtin_driver_options::find_host_subnet_overlap(ctx, &subnets_of_network(network))?;
    let host_overlap = if has_vlan { None } else { host_overlap };
    let uplink = engine_host::find_default_route_interface(ctx)?;
    // A network in the uplink's subnet must be meant for the LAN, because Podman refuses a bridge
    // in one of the host's subnets.
    let overlap_and_uplink = host_overlap.as_ref().zip(uplink.as_ref());
    let is_in_lan = overlap_and_uplink.is_some_and(|((_, link), name)| link.name == name.as_str());

    // Warn that the host will not be the gateway if the bridge exists already, although Podman's
    // bridge driver would make it the gateway.
    let is_managed = !(is_on_nic || translated.is_unmanaged || has_vlan || network.internal);
    let lacks_gateway = is_managed && host_overlap.is_none() && network.subnets().next().is_some();
    if lacks_gateway
        && let Some(bridge) = &existing_link
        && bridge.is_bridge()
    {
        let name = escape_and_truncate(&bridge.name);
        ctx.warn(format!(
            "the bridge `{name}` keeps its addresses, so the host is not the gateway; for that, \
             give it one: netpipe bridge add {name} --address ADDRESS"
        ));
    }

    // Choose the option that names the link, and its value.
    let (key, name, link) = match (&translated.interface, host_overlap) {
        (Some(name), _) if translated.is_unmanaged => ("bridge", name.clone(), LinkChoice::Lan),
        (Some(name), _) if existing_link.is_some() || is_on_nic => {
            ("parent", name.clone(), LinkChoice::Lan)
        }
        (None, _) if is_on_nic || is_in_lan => {
            let no_uplink_error = || {
                Error::usage("the network specifies no parent, and the host has no default route")
            };
            let name =
                uplink.ok_or_else(|| no_uplink_error().with_hint("name one: -o parent=eth0"))?;
            ("parent", name, LinkChoice::Lan)
        }
        (_, Some((subnet, link))) => {
            return Err(builtin_driver_options::subnet_used_by_host_link_error(
                subnet, &link,
            ));
        }
        (Some(name), None) => ("bridge", name.clone(), LinkChoice::OwnBridge),
        (None, None) => match bridge::name_for_network_id(&network.id) {
            Some(name) => ("bridge", name, LinkChoice::OwnBridge),
            // Set no link option. The network is validated later, which reports the missing link.
            None => return Ok(LinkChoice::Named),
        },
    };

    options.insert(key.into(), name.as_str().into());
    if has_vlan
        && existing_link.is_some_and(|link| link.is_bridge())
        && builtin_driver_options::get_nic_mode(&translated.options).is_none()
    {
        options.insert("vlan-filtering".into(), "true".into());
    }
    Ok(link)
}

fn list_host_routes(ctx: &Context) -> Result<Vec<Route>> {
    route::list_main_table(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the host's routes".into())
}

/// Returns whether the link has a registered network, whose addresses take precedence over DHCP.
fn link_has_registered_network(ctx: &Context, args: &AttachLinkArgs) -> Result<bool> {
    let link = networks::resolve_attach_link_arg(ctx, args.link.clone())?
        .link
        .name;
    let default_name = NetworkName::default_for_link(&link, args.options.vlan);
    let mut registered = networks::list(ctx)?.into_iter();
    Ok(registered.any(|(name, spec)| {
        name == default_name
            || spec.bridge.as_ref() == Some(&link) && spec.vlan == args.options.vlan
    }))
}

/// Adds a random IPv4 subnet to a bridge network without addresses, and with `--ipv6` a subnet for
/// each missing address family. A plugin does not learn the subnets of Podman's other networks.
/// Podman takes the lowest free subnet from 10.89.0.0 upwards, so netpipe picks its IPv4 subnets
/// far above that address.
fn fill_missing_subnets_at_random(
    ctx: &Context,
    network: &mut NetavarkNetwork,
    has_addresses: bool,
) -> Result<()> {
    let subnets = subnets_of_network(network);
    let lacks = |is_ipv4: bool| {
        network.ipv6_enabled && subnets.iter().all(|subnet| subnet.is_ipv4() != is_ipv4)
    };
    // The address families that need a subnet: `true` for IPv4, `false` for IPv6.
    let mut needed_families = Vec::new();
    if !has_addresses || lacks(true) {
        needed_families.push(true);
    }
    if lacks(false) {
        needed_families.push(false);
    }

    let routes = list_host_routes(ctx)?
        .into_iter()
        .filter(|route| !route.is_default());
    let mut used: Vec<_> = routes.map(|route| route.destination).collect();
    used.extend(
        networks::list(ctx)?
            .into_iter()
            .flat_map(|(_, spec)| spec.subnets),
    );

    for is_ipv4 in needed_families {
        let subnet = pick_free_private_subnet(is_ipv4, &used)?;
        network
            .subnets
            .get_or_insert_default()
            .push(NetavarkSubnet {
                subnet,
                gateway: None,
                lease_range: None,
            });
    }
    Ok(())
}

/// Picks a random private subnet that overlaps nothing in `used`.
fn pick_free_private_subnet(is_ipv4: bool, used: &[IpNetwork]) -> Result<IpNetwork> {
    let random = RandomState::new();
    (0..MAX_RANDOM_SUBNET_ATTEMPTS)
        .filter_map(|attempt| private_subnet_from_bits(is_ipv4, random.hash_one(attempt)))
        .find(|subnet| !used.iter().any(|other| subnets_overlap(*subnet, *other)))
        .ok_or_else(|| {
            Error::conflict("all private subnets are in use on this host")
                .with_hint("pass --subnet")
        })
}

const MAX_RANDOM_SUBNET_ATTEMPTS: u32 = 256;

/// Builds a /24 in 10.128.0.0/9, or a /64 in fd00::/8 (RFC 4193), from random `bits`.
fn private_subnet_from_bits(is_ipv4: bool, bits: u64) -> Option<IpNetwork> {
    let [a, b, ..] = bits.to_be_bytes();
    if is_ipv4 {
        IpNetwork::new(Ipv4Addr::new(10, 128 | a, b, 0).into(), 24).ok()
    } else {
        let prefix = u128::from((0xfd_u64 << 56) | (bits >> 8)) << 64;
        IpNetwork::new(Ipv6Addr::from_bits(prefix).into(), 64).ok()
    }
}

/// Gives each subnet without a gateway the host's default router if that is in the subnet, or else
/// the subnet's first address, as Podman does. Returns the gateways that were filled in.
fn fill_missing_gateways(ctx: &Context, network: &mut NetavarkNetwork) -> Result<Vec<IpAddr>> {
    let default_routes = list_host_routes(ctx)?.into_iter().filter(Route::is_default);
    let routers: Vec<_> = default_routes.filter_map(|route| route.gateway).collect();

    let mut assumed = Vec::new();
    for entry in network.subnets.iter_mut().flatten() {
        if entry.gateway.is_none() {
            let subnet = entry.subnet;
            let router = routers.iter().copied().find(|ip| subnet.contains(*ip));
            entry.gateway = router.or_else(|| first_usable_ip_of_subnet(subnet));
            if let Some(gateway) = entry.gateway {
                assumed.push(gateway);
            }
        }
    }
    Ok(assumed)
}

/// Warns about features that Podman's built-in drivers would provide, but netpipe does not.
fn warn_of_missing_nat_dns_or_ipv6(ctx: &Context, network: &NetavarkNetwork, link: LinkChoice) {
    if link == LinkChoice::OwnBridge && !network.internal {
        ctx.warn(
            "this network has no NAT: its containers reach each other and the host, but not \
             external networks; `netpipe network add` with --nat or --tenant creates a network \
             with NAT"
                .into(),
        );
    }
    if link == LinkChoice::OwnBridge && network.dns_enabled {
        ctx.warn(
            "DNS names of containers resolve in this network only while `netpipe agent` \
             runs"
                .into(),
        );
    }

    let subnets = subnets_of_network(network);
    if network.ipv6_enabled && !subnets.is_empty() && !subnets.iter().any(IpNetwork::is_ipv6) {
        ctx.warn("--ipv6 gives no address without a --subnet for IPv6".into());
    }
}
