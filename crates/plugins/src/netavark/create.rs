//! Handles `podman network create -d netpipe`. Podman stores the network that the plugin returns,
//! and passes it back at each container's start, so every choice is made here, once.
//!
//! The defaults are those of Podman's built-in drivers (containers/common,
//! libnetwork/netavark/config.go), so that a user can switch by changing only `-d`. Which of those
//! drivers was meant has to be inferred from the other options.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::network::{
    ASSUMED_GATEWAYS_KEY, BRIDGE_ADDRESSES_KEY, DNS_SERVERS_KEY, NetavarkNetwork, NetavarkSubnet,
    TranslatedOptions, USER_GATEWAYS_KEY,
};
use crate::builtin_driver_options::{self, DriverOptionMap, first_usable_ip_of_subnet};
use crate::options::has_attach_point_option;
use netpipe_attach::engine_host;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::{Context, StoreAccessMode, WarningPrinter, links};
use netpipe_spec::{
    AttachLinkArgs, IfName, LinkArg, NetworkName, escape_and_truncate, subnets_overlap,
};
use netpipe_sys::link::Link;
use netpipe_sys::route::{self, Route};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::driver_bridges;
use netpipe_tenants::ipam::network as networks;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkChoice {
    /// netpipe infers no link: the user named it with a netpipe-specific option, or it is missing.
    Named,
    /// The link leads to a LAN, like the parent of Podman's macvlan driver.
    Lan,
    /// The network gets its own bridge, as with Podman's bridge driver.
    OwnBridge,
}

pub(super) fn validate_and_complete_network(
    mut network: NetavarkNetwork,
    warn: WarningPrinter<'_>,
) -> Result<Value> {
    let host = network.parse_options()?.host;
    let ctx = host.build_context(StoreAccessMode::RESTORE, Interrupt::install_handlers()?)?;
    let outcome = validate_and_fill_defaults(&ctx, &mut network);
    ctx.refresh_local_copy_and_print_warnings(warn, outcome)?;
    serde_json::to_value(&network).or_fail_with(|| "cannot write the network".into())
}

/// Chooses the network's link, IPAM driver, subnets and gateways, and stores netpipe's own data in
/// its `ipam_options`.
fn validate_and_fill_defaults(ctx: &Context, network: &mut NetavarkNetwork) -> Result<()> {
    check_ipam_driver(network)?;
    clear_host_bits_of_subnets(network);
    let link_choice = fill_link_option(ctx, network)?;

    let args = parse_as_attach_args(network)?;
    if let Some(name) = named_registered_network(&args) {
        let hint_prefix = "";
        builtin_driver_options::require_subnets_in_network(
            ctx,
            name,
            &subnets_of_network(network),
            hint_prefix,
        )?;
    }
    let mut ipam_options = fill_subnets_and_gateways(ctx, network, &args, link_choice)?;

    // Move the DNS servers into `ipam_options`: Podman rejects them on a network that has its DNS
    // disabled.
    if let Some(servers) = network.network_dns_servers.take() {
        ipam_options.insert(DNS_SERVERS_KEY.into(), join_ips_with_spaces(&servers));
    }
    warn_of_missing_nat_dns_or_ipv6(ctx, network, link_choice);
    network.dns_enabled = false;
    network.ipam_options = Some(ipam_options);

    // Validate the completed network. Its first container may start while a foreign bridge is away.
    if let LinkArg::Link(link) = parse_as_attach_args(network)?.link {
        netpipe_host::ownership::save_bridge_owner_if_it_exists(ctx, &link.name)?;
    }
    Ok(())
}

fn clear_host_bits_of_subnets(network: &mut NetavarkNetwork) {
    for entry in network.subnets.iter_mut().flatten() {
        let subnet = IpNetwork::new(entry.subnet.network(), entry.subnet.prefix());
        entry.subnet = subnet.unwrap_or(entry.subnet);
    }
}

/// Returns the attach arguments that a container without any settings of its own would get.
fn parse_as_attach_args(network: &NetavarkNetwork) -> Result<AttachLinkArgs> {
    let static_ips = [];
    let (_global_options, args) =
        network.build_attach_args(&static_ips, &IfName::eth_numbered(0))?;
    Ok(args)
}

fn named_registered_network(args: &AttachLinkArgs) -> Option<&NetworkName> {
    match &args.link {
        LinkArg::Network(name) => Some(name),
        _ => args.options.network.as_ref(),
    }
}

/// Chooses the IPAM driver, and adds missing subnets and gateways to `network`. Returns the IPAM
/// options that record these choices.
fn fill_subnets_and_gateways(
    ctx: &Context,
    network: &mut NetavarkNetwork,
    args: &AttachLinkArgs,
    link_choice: LinkChoice,
) -> Result<BTreeMap<String, String>> {
    let is_registered = named_registered_network(args).is_some();
    let has_own_bridge = link_choice == LinkChoice::OwnBridge;
    let has_addresses = is_registered || !args.options.subnets.is_empty();
    let ipam_driver = choose_ipam_driver(ctx, network, args, link_choice, has_addresses)?;
    let mut ipam_options = BTreeMap::from([("driver".to_owned(), ipam_driver.to_owned())]);
    if has_own_bridge && ipam_driver == "netpipe" {
        fill_missing_subnets_at_random(ctx, network, has_addresses)?;
    }

    // Record which gateways the user specified, because Podman later invents a gateway for a subnet
    // without one.
    let user_gateways = gateways_of_network(network);
    ipam_options.insert(USER_GATEWAYS_KEY.into(), join_ips_with_spaces(&user_gateways));

    // Guess the missing gateways as Podman's built-in drivers do, unless a registered network or
    // netpipe's `gateway` option supplies them. A gateway in `args` that no subnet lists must come
    // from that option.
    let has_gateway_option = args.options.gateways.iter().any(|ip| !user_gateways.contains(ip));
    if link_choice != LinkChoice::Named && !is_registered && !has_gateway_option {
        let assumed_gateways = fill_missing_gateways(ctx, network)?;
        ipam_options.insert(ASSUMED_GATEWAYS_KEY.into(), join_ips_with_spaces(&assumed_gateways));
    }

    // On the network's own bridge, the host gets the gateway addresses.
    let all_gateways = gateways_of_network(network);
    if has_own_bridge && args.options.vlan.is_none() && !all_gateways.is_empty() {
        ipam_options.insert(BRIDGE_ADDRESSES_KEY.into(), join_ips_with_spaces(&all_gateways));
    }
    Ok(ipam_options)
}

/// Returns the IPAM driver to store. A LAN without any other source of addresses uses DHCP.
/// `has_addresses` says whether the network has subnets or names a registered network.
fn choose_ipam_driver(
    ctx: &Context,
    network: &NetavarkNetwork,
    args: &AttachLinkArgs,
    link_choice: LinkChoice,
    has_addresses: bool,
) -> Result<&'static str> {
    let may_need_dhcp = link_choice == LinkChoice::Lan && !has_addresses;
    Ok(match network.ipam_driver() {
        Some("dhcp") => "dhcp",
        Some("none") => "none",
        // DHCP is the default on a LAN, unless netpipe has a network registered for that link.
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

fn gateways_of_network(network: &NetavarkNetwork) -> Vec<IpAddr> {
    network.subnets().filter_map(|entry| entry.gateway).collect()
}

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
        Some(driver) => {
            Err(Error::usage(format!("unknown IPAM driver `{}`", escape_and_truncate(driver)))
                .with_hint("netpipe supports dhcp, host-local and none"))
        }
    }
}

/// Writes the chosen link into the network's options, so that every container's start uses the same
/// link.
fn fill_link_option(ctx: &Context, network: &mut NetavarkNetwork) -> Result<LinkChoice> {
    // `translated` has Podman's options under netpipe's names. The choice is written into the
    // original `options`.
    let translated = network.translated_options()?;
    let mut options = network.options.take().unwrap_or_default();

    let link_choice = if has_attach_point_option(&translated.options) {
        if let Some(name) = &translated.interface
            && !translated.options.values().any(|value| value == name.as_str())
        {
            ctx.warn(format!(
                "the interface name `{name}` is not used, because an option specifies the link"
            ));
        }
        builtin_driver_options::split_vlan_from_parent_option(ctx, &mut options)?;
        if translated.options.contains_key("parent") { LinkChoice::Lan } else { LinkChoice::Named }
    } else {
        fill_default_bridge_or_parent(ctx, network, &translated, &mut options)?
    };

    network.options = Some(options);
    Ok(link_choice)
}

/// Writes into `options` the link that Podman's built-in drivers would use. The other options
/// reveal which of those drivers was meant.
fn fill_default_bridge_or_parent(
    ctx: &Context,
    network: &NetavarkNetwork,
    translated: &TranslatedOptions,
    options: &mut DriverOptionMap,
) -> Result<LinkChoice> {
    let has_nic_mode =
        builtin_driver_options::get_macvlan_or_ipvlan_mode(&translated.options).is_some();
    let wants_nic = has_nic_mode || network.ipam_driver() == Some("dhcp");
    let has_vlan = translated.options.contains_key("vlan");
    let host_links = HostLinks::read(ctx, network, translated)?;

    // Podman's bridge driver would make the host the gateway of such a network.
    let expects_host_as_gateway =
        !wants_nic && !translated.is_unmanaged && !has_vlan && !network.internal;
    if expects_host_as_gateway {
        warn_if_existing_bridge_gets_no_gateway(ctx, network, &host_links);
    }

    let (key, name, link_choice) =
        match choose_default_link(network, translated, &host_links, wants_nic)? {
            DefaultLink::UnmanagedBridge(name) => ("bridge", name, LinkChoice::Lan),
            DefaultLink::Parent(name) => ("parent", name, LinkChoice::Lan),
            DefaultLink::OwnBridge(name) => ("bridge", name, LinkChoice::OwnBridge),
            // Set no link option. The network is validated later, which reports the missing link.
            DefaultLink::Unknown => return Ok(LinkChoice::Named),
        };
    options.insert(key.into(), name.as_str().into());
    // A VLAN on an existing bridge needs that bridge to filter by VLAN.
    if has_vlan && !has_nic_mode && host_links.existing_bridge().is_some() {
        options.insert("vlan-filtering".into(), "true".into());
    }
    Ok(link_choice)
}

struct HostLinks {
    /// The link with the network's interface name, if it exists.
    named_link: Option<Link>,
    /// A subnet of the network that the host uses already, and the link that has it.
    overlap: Option<(IpNetwork, Link)>,
    /// The interface of the host's default route.
    uplink: Option<IfName>,
}

impl HostLinks {
    fn read(
        ctx: &Context,
        network: &NetavarkNetwork,
        translated: &TranslatedOptions,
    ) -> Result<Self> {
        let named_link = match &translated.interface {
            Some(name) => links::find(&mut ctx.open_host_netlink()?, name)?,
            None => None,
        };
        let overlap =
            builtin_driver_options::find_host_subnet_overlap(ctx, &subnets_of_network(network))?;
        // A VLAN on a bridge may reuse a subnet that the host has elsewhere.
        let has_vlan = translated.options.contains_key("vlan");

        Ok(Self {
            named_link,
            overlap: if has_vlan { None } else { overlap },
            uplink: engine_host::find_default_route_interface(ctx)?,
        })
    }

    fn existing_bridge(&self) -> Option<&Link> {
        self.named_link.as_ref().filter(|link| link.is_bridge())
    }

    /// Returns whether the network overlaps a subnet on the interface of the host's default route.
    /// It must then be meant for the LAN, because Podman refuses a bridge in one of the host's
    /// subnets.
    fn overlaps_default_route_link_subnet(&self) -> bool {
        let Some((_, link)) = &self.overlap else {
            return false;
        };
        self.uplink.as_ref().is_some_and(|uplink| link.name == uplink.as_str())
    }
}

/// Warns that the host will not be the gateway on a bridge that exists already, although Podman's
/// bridge driver would make it the gateway.
fn warn_if_existing_bridge_gets_no_gateway(
    ctx: &Context,
    network: &NetavarkNetwork,
    host_links: &HostLinks,
) {
    let has_subnet_new_to_host = network.subnets().next().is_some() && host_links.overlap.is_none();
    if has_subnet_new_to_host && let Some(bridge) = host_links.existing_bridge() {
        let name = escape_and_truncate(&bridge.name);
        ctx.warn(format!(
            "the bridge `{name}` keeps its addresses, so the host is not the gateway; for that, \
             give it one, and repeat those that it has: {}",
            command!("netpipe bridge add", bridge.name, "--address ADDRESS")
        ));
    }
}

/// The link that a network gets if its options name none.
enum DefaultLink {
    /// An existing bridge that the network uses as it is.
    UnmanagedBridge(IfName),
    /// A NIC, or any existing link.
    Parent(IfName),
    /// A bridge that netpipe creates for the network.
    OwnBridge(IfName),
    /// No bridge name can be derived from the network's ID.
    Unknown,
}

/// Chooses the link. `wants_nic` says that the options are those of a macvlan or ipvlan.
fn choose_default_link(
    network: &NetavarkNetwork,
    translated: &TranslatedOptions,
    host_links: &HostLinks,
    wants_nic: bool,
) -> Result<DefaultLink> {
    if let Some(name) = &translated.interface {
        if translated.is_unmanaged {
            return Ok(DefaultLink::UnmanagedBridge(name.clone()));
        }
        if wants_nic || host_links.named_link.is_some() {
            return Ok(DefaultLink::Parent(name.clone()));
        }
    } else if wants_nic || host_links.overlaps_default_route_link_subnet() {
        let Some(uplink) = &host_links.uplink else {
            let error =
                Error::usage("the network specifies no parent, and the host has no default route");
            return Err(error.with_hint("name one: -o parent=eth0"));
        };
        return Ok(DefaultLink::Parent(uplink.clone()));
    }

    // The network needs a new bridge, which cannot have a subnet that the host uses already.
    if let Some((subnet, link)) = &host_links.overlap {
        return Err(builtin_driver_options::subnet_used_by_host_link_error(*subnet, link));
    }
    let name = translated
        .interface
        .clone()
        .or_else(|| driver_bridges::bridge_name_for_network_id(&network.id));
    Ok(name.map_or(DefaultLink::Unknown, DefaultLink::OwnBridge))
}

fn list_host_routes(ctx: &Context) -> Result<Vec<Route>> {
    route::list_main_table(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the host's routes".into())
}

/// Returns whether the link has a registered network, whose addresses take precedence over DHCP.
fn link_has_registered_network(ctx: &Context, args: &AttachLinkArgs) -> Result<bool> {
    let link = networks::resolve_attach_link_arg(ctx, args.link.clone())?.link.name;
    let default_name = NetworkName::default_network_name_for_link(&link, args.options.vlan);
    let mut registered = networks::list(ctx)?.into_iter();
    Ok(registered.any(|(name, spec)| {
        let is_on_link = spec.host_link() == Some(&link) && spec.vlan == args.options.vlan;
        name == default_name || is_on_link
    }))
}

/// Adds a random IPv4 subnet to a bridge network without addresses, and with `--ipv6` a subnet for
/// each missing address family.
///
/// A plugin does not learn the subnets of Podman's other networks. Podman takes the lowest free
/// subnet from `10.89.0.0` upwards, so netpipe picks its IPv4 subnets far above that address.
fn fill_missing_subnets_at_random(
    ctx: &Context,
    network: &mut NetavarkNetwork,
    has_addresses: bool,
) -> Result<()> {
    let subnets = subnets_of_network(network);
    let has_ipv4 = subnets.iter().any(IpNetwork::is_ipv4);
    let has_ipv6 = subnets.iter().any(IpNetwork::is_ipv6);
    let mut subnet_builders: Vec<SubnetBuilder> = Vec::new();
    if !has_addresses || (network.ipv6_enabled && !has_ipv4) {
        subnet_builders.push(private_ipv4_subnet);
    }
    if network.ipv6_enabled && !has_ipv6 {
        subnet_builders.push(private_ipv6_subnet);
    }

    // Avoid the host's routes, and the subnets of netpipe's registered networks.
    let routes = list_host_routes(ctx)?.into_iter().filter(|route| !route.is_default());
    let mut used: Vec<_> = routes.map(|route| route.destination).collect();
    used.extend(networks::list(ctx)?.into_iter().flat_map(|(_, spec)| spec.subnets));

    for build_subnet in subnet_builders {
        let subnet = pick_free_private_subnet(build_subnet, &used)?;
        network.subnets.get_or_insert_default().push(NetavarkSubnet {
            subnet,
            gateway: None,
            lease_range: None,
        });
    }
    Ok(())
}

type SubnetBuilder = fn(u64) -> Option<IpNetwork>;

fn pick_free_private_subnet(build_subnet: SubnetBuilder, used: &[IpNetwork]) -> Result<IpNetwork> {
    // Hashing the attempt's number with random keys gives new random bits each time.
    let random = RandomState::new();
    (0..MAX_RANDOM_SUBNET_ATTEMPTS)
        .filter_map(|attempt| build_subnet(random.hash_one(attempt)))
        .find(|subnet| !used.iter().any(|other| subnets_overlap(*subnet, *other)))
        .ok_or_else(|| {
            Error::conflict("all private subnets are in use on this host")
                .with_hint("pass --subnet")
        })
}

const MAX_RANDOM_SUBNET_ATTEMPTS: u32 = 256;

/// Builds a /24 in 10.128.0.0/9.
fn private_ipv4_subnet(random_bits: u64) -> Option<IpNetwork> {
    let [second_octet, third_octet, ..] = random_bits.to_be_bytes();
    IpNetwork::new(Ipv4Addr::new(10, 128 | second_octet, third_octet, 0).into(), 24).ok()
}

/// Builds a /64 in fd00::/8 (RFC 4193): the byte `fd`, followed by seven random bytes.
fn private_ipv6_subnet(random_bits: u64) -> Option<IpNetwork> {
    let mut octets = [0_u8; 16];
    octets[0] = 0xfd;
    octets[1..8].copy_from_slice(&random_bits.to_be_bytes()[..7]);
    IpNetwork::new(Ipv6Addr::from(octets).into(), 64).ok()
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
fn warn_of_missing_nat_dns_or_ipv6(
    ctx: &Context,
    network: &NetavarkNetwork,
    link_choice: LinkChoice,
) {
    if link_choice == LinkChoice::OwnBridge && !network.internal {
        ctx.warn(
            "this network has no NAT: its containers reach each other and the host, but not \
             external networks; `netpipe network add` with --nat or --tenant creates a network \
             with NAT"
                .into(),
        );
    }
    if link_choice == LinkChoice::OwnBridge && network.dns_enabled {
        ctx.warn(
            "DNS names of containers resolve in this network only while netpipe's agent runs, \
             which `netpipe setup` starts"
                .into(),
        );
    }

    let subnets = subnets_of_network(network);
    if network.ipv6_enabled && !subnets.is_empty() && !subnets.iter().any(IpNetwork::is_ipv6) {
        ctx.warn("--ipv6 gives no address without a --subnet for IPv6".into());
    }
}
