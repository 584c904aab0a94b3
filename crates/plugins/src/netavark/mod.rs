//! netpipe as a plugin of netavark, Podman's network backend. Start at `dispatch_command`.
//!
//! The command is the first argument, and the request is JSON on standard input. No daemon is
//! needed. netavark calls the plugin separately for each of a container's networks, so `setup` has
//! to look at what the earlier networks have done.
//!
//! The `podman_network` is the network as Podman stores it, and the `netpipe_network` is the one
//! from which the addresses come. Containers should start even while the store is unreachable,
//! hence the access mode `RESTORE`.

mod create;
mod network;
mod ports;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::builtin_driver_options::{DriverOptionMap, take_text_option};
use crate::options::{push_valid_aliases, set_or_fail_if_present};
use crate::{PluginReply, bridge, format_error_line, option_spellings};
use netpipe_attach::access::{save_compose_identity, save_labels_unreadable_flag};
use netpipe_attach::change::resolv_conf::record_container_dns_servers;
use netpipe_attach::services::{health, service_labels};
use netpipe_attach::{attach, engine_host, engine_network, multihomed, publish};
use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_containers::Container;
use netpipe_containers::podman_database::find_container_if_podman_calls;
use netpipe_context::{
    Context, NetworkDriverCall, RequestOrigin, StoreAccessMode, WarningPrinter, links,
};
use netpipe_host::bridge::ovs_bridge;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkMembership, EngineNetworkName};
use netpipe_spec::labels::{guess_access_label_from_typo, requests_discovery_api_access};
use netpipe_spec::{
    AccessLists, AddressSpec, AttachLinkArgs, AttachLinkOptions, AttachRequest, ContainerLabels,
    DhcpHostname, IPV6_MIN_MTU, IfName, LinkKind, NetworkSpec, ServiceExposureLabels, Sysctl,
    Target, escape_and_truncate,
};
use netpipe_sys::boot::{self, BootPhase};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{sysctl, syslog};
use netpipe_tenants::driver_bridges::converge_driver_bridge_isolation;
use network::{DNS_SERVERS_KEY, NetavarkNetwork};
use ports::NetavarkPortMapping;

const MAX_REQUEST_BYTES: u64 = 4 << 20;

/// Returns whether the arguments are those of a netavark plugin call. No netpipe subcommand clashes
/// with them, because `netpipe setup` takes no path.
pub(super) fn is_netavark_invocation(args: &[OsString]) -> bool {
    let plugin_args: Option<Vec<_>> = args.iter().skip(1).map(|arg| arg.to_str()).collect();
    match plugin_args.as_deref() {
        Some(["create" | "info"]) => true,
        Some(["setup" | "teardown", netns]) => netns.starts_with('/'),
        _ => false,
    }
}

/// Runs the plugin command, and returns the JSON to print: its result, or an object with `error`.
pub(super) fn run_plugin(args: &[OsString], warn: WarningPrinter<'_>) -> PluginReply {
    let result = dispatch_command(args, warn);
    let is_error = result.is_err();
    let body = result.unwrap_or_else(|error| {
        let error = option_spellings::for_podman().respell_error(&error);
        Some(json!({ "error": format_error_line(&error) }))
    });
    let text = body.map(|body| body.to_string());
    PluginReply { text, is_error }
}

fn dispatch_command(args: &[OsString], warn: WarningPrinter<'_>) -> Result<Option<Value>> {
    let args: Vec<_> = args.iter().skip(1).map(|arg| arg.to_str().unwrap_or_default()).collect();
    match args.as_slice() {
        ["info"] => {
            Ok(Some(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" })))
        }
        ["create"] => {
            create::validate_and_complete_network(read_request_from_stdin()?, warn).map(Some)
        }
        ["setup", netns] => handle_setup(read_request_from_stdin()?, netns, warn).map(Some),
        ["teardown", netns] => {
            handle_teardown(&read_request_from_stdin()?, netns, warn).map(|()| None)
        }
        _ => Err(Error::usage("unknown netavark command")
            .with_hint("this program is for Podman to call")),
    }
}

fn read_request_from_stdin<T: DeserializeOwned>() -> Result<T> {
    let text = file::read_stream_truncated(std::io::stdin(), MAX_REQUEST_BYTES + 1)
        .or_fail_with(|| "cannot read the request".into())?;
    if text.len() as u64 > MAX_REQUEST_BYTES {
        return Err(Error::usage("the request is longer than 4 MiB"));
    }
    serde_json::from_slice(&text).or_fail_with(|| "invalid netavark request".into())
}

/// The request of netavark's `setup` or `teardown` for one container.
#[derive(Debug, Deserialize)]
struct ContainerRequest {
    container_id: String,
    container_name: String,
    network: NetavarkNetwork,
    network_options: PerContainerOptions,
    #[serde(default)]
    port_mappings: Option<Vec<NetavarkPortMapping>>,
}

/// The settings of one container in one network.
#[derive(Debug, Deserialize)]
struct PerContainerOptions {
    interface_name: IfName,
    /// The addresses that the user requested, or that Podman's IPAM allocated.
    #[serde(default)]
    static_ips: Option<Vec<IpAddr>>,
    #[serde(default)]
    static_mac: Option<String>,
    #[serde(default)]
    aliases: Option<Vec<String>>,
    /// The container's own options for this network, such as `host_interface_name`, `in` and `out`.
    #[serde(default)]
    options: Option<DriverOptionMap>,
}

impl PerContainerOptions {
    /// Adds the container's interface name, MAC, host interface name and access lists to the
    /// network's `options`.
    ///
    /// Access lists in the container's options take precedence over `label_lists`, and those over
    /// the network's lists.
    fn merge_into_link_config(
        &self,
        options: &mut AttachLinkOptions,
        label_lists: AccessLists,
        warn: WarningPrinter<'_>,
    ) -> Result<()> {
        set_or_fail_if_present("ifname", &mut options.ifname, self.interface_name.clone())?;
        if let Some(mac) = &self.static_mac {
            set_or_fail_if_present("mac", &mut options.mac, mac.parse()?)?;
        }

        let mut remaining_options = self.options.clone().unwrap_or_default();
        if let Some(name) = take_text_option(&mut remaining_options, "host_interface_name") {
            set_or_fail_if_present("host-ifname", &mut options.host_ifname, name.parse()?)?;
        }
        let lists = take_access_list_options(&mut remaining_options)?
            .with_defaults(label_lists)
            .with_defaults(options.access_lists());
        (options.inbound, options.outbound) = (lists.inbound, lists.outbound);

        // Only warn about other options: Podman's built-in drivers ignore them, so the container
        // must still start.
        for key in remaining_options.keys() {
            warn(&format!(
                "`{}` has no effect on a container's connection: netpipe's options apply to the \
                 network",
                escape_and_truncate(key)
            ));
        }
        Ok(())
    }
}

/// Removes and parses the options `in` and `out`, which may also be spelled `netpipe.in` and
/// `netpipe.out`. Fails on a key that looks like a misspelling of either.
fn take_access_list_options(options: &mut DriverOptionMap) -> Result<AccessLists> {
    // The options are parsed like the container labels `netpipe.in` and `netpipe.out`.
    let mut labels = BTreeMap::new();
    for key in Vec::from_iter(options.keys().cloned()) {
        // Other options are left in place. A near miss, such as a typo in `out`, is an error.
        let label = format!("netpipe.{}", key.trim_start_matches("netpipe."));
        let Some(known_label) = guess_access_label_from_typo(&label) else {
            continue;
        };
        if label != known_label {
            let error = Error::usage(format!("unknown option `{}`", escape_and_truncate(&key)));
            let suggestion = known_label.trim_start_matches("netpipe.");
            return Err(error.with_hint(format!("did you mean `{suggestion}`?")));
        }
        labels.insert(label, take_text_option(options, &key).unwrap_or_default());
    }
    ContainerLabels::parse(&labels).lists
}

impl ContainerRequest {
    fn to_driver_call(&self, netns: &str) -> Result<NetworkDriverCall> {
        Ok(NetworkDriverCall {
            target: self.container_name.parse()?,
            sandbox: Some(netns.parse::<Target>()?),
            network: EngineNetworkMembership {
                local_address: None,
                name: EngineNetworkName::Podman(self.network.name.clone()),
                container: self.container_id.clone(),
                internal: self.network.internal,
            },
            // Podman binds the published ports itself.
            binds_ports: true,
        })
    }
}

fn handle_setup(
    mut netavark_request: ContainerRequest,
    netns: &str,
    warn: WarningPrinter<'_>,
) -> Result<Value> {
    let driver_call = netavark_request.to_driver_call(netns)?;
    let target = driver_call.target.clone();
    let global_options = netavark_request.network.parse_options()?.host;
    let ctx =
        global_options.build_context(StoreAccessMode::RESTORE, Interrupt::install_handlers()?)?;

    let connect = |ctx: &Context| {
        // Podman passes a requested address without its prefix length, which has to come from the
        // network's subnets.
        if netavark_request.network_options.static_ips.as_ref().is_some_and(|ips| !ips.is_empty()) {
            netavark_request.network.fill_subnets_from_registry(ctx)?;
        }
        connect_and_apply_labels(ctx, &netavark_request, &target, warn)
    };
    let ctx = ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call));
    let outcome = ctx.retry_after_store_outage(connect);
    ctx.refresh_local_copy_and_print_warnings(warn, outcome)
}

fn connect_and_apply_labels(
    ctx: &Context,
    netavark_request: &ContainerRequest,
    target: &Target,
    warn: WarningPrinter<'_>,
) -> Result<Value> {
    let podman_network = &netavark_request.network;
    let warn_once = |text: &str| {
        ctx.warn_once(text.into());
    };
    // Read the container's labels from Podman. If the caller is not Podman, continue with a
    // placeholder.
    let container = match find_container_if_podman_calls(&netavark_request.container_id, &warn_once)
    {
        Some(container) => container?,
        None => Container::placeholder_for_unreadable(&netavark_request.container_id),
    };

    let offer = &container.labels.parse().service_exposure?;
    let record = create_link(ctx, netavark_request, target.clone(), &container, offer, warn);
    // The bridge may have been created just now for this container, and must not stay behind if the
    // start fails.
    let mut record = record.inspect_err(|_| delete_bridge_if_unused(ctx, podman_network))?;
    save_compose_identity(ctx, &mut record, container.compose_identity());
    save_labels_unreadable_flag(ctx, &mut record, container.labels_unknown)?;

    if requests_discovery_api_access(&container.labels) {
        crate::discovery_client::enable_discovery_api_or_warn(
            ctx,
            &netavark_request.container_id,
            &record,
        );
    }
    // A service's backend with a health check depends on netpipe's daemon, which learns the check's
    // results from Podman.
    let needs_health_watch = container.health.is_some() && record.backend.is_some();
    let default_podman_socket = None;
    if needs_health_watch && !health::agent_watches_engine(ctx, default_podman_socket) {
        // Also log to syslog, because Podman shows a plugin's output only if it fails.
        let warning = health::unwatched_health_check_warning(&record.owner.target);
        syslog::send_warning(&warning);
        ctx.warn(warning);
    }

    let dns_servers = set_up_dns(ctx, podman_network, &record, container.dns);
    Ok(build_setup_response_json(&record, dns_servers))
}

/// The DNS servers that Podman writes to the container's resolv.conf.
enum DnsServers {
    /// The servers that the user chose for the container or the network.
    Configured(Vec<IpAddr>),
    Netpipe(IpAddr),
    /// The container's `--dns` servers, which Podman applies itself, so the response names none.
    LeftToPodman,
    /// The servers from the container's DHCP leases, if there are any.
    Leased,
}

fn set_up_dns(
    ctx: &Context,
    podman_network: &NetavarkNetwork,
    record: &AttachmentRecord,
    container_servers: Vec<IpAddr>,
) -> DnsServers {
    // The container's own servers take precedence over the network's. Podman itself writes the
    // container's servers to resolv.conf only if no network returns any.
    let network_servers = podman_network.ips_in_ipam_option(DNS_SERVERS_KEY).unwrap_or_default();
    let has_network_servers = !network_servers.is_empty();
    let has_container_servers = !container_servers.is_empty();
    let servers = if has_container_servers { container_servers } else { network_servers };
    if has_network_servers && !netpipe_dns::needs_netpipe_dns(ctx, record) {
        return DnsServers::Configured(servers);
    }

    // Record the chosen servers as the upstream servers of netpipe's DNS. netpipe can enforce an
    // access list with domain names only if it resolves those names for the container.
    if !servers.is_empty() {
        let docker_process = None;
        record_container_dns_servers(ctx, record, &servers, docker_process);
    }
    match netpipe_dns::find_usable_netpipe_nameserver(ctx, record) {
        Some(server) => DnsServers::Netpipe(server),
        None if has_container_servers => DnsServers::LeftToPodman,
        None if record.network_dns_servers().is_empty() => DnsServers::Leased,
        None => DnsServers::Configured(record.network_dns_servers().to_vec()),
    }
}

/// Creates the container's link. `offer` holds all services and ports in the container's labels;
/// the link gets those that belong on this network.
fn create_link(
    ctx: &Context,
    netavark_request: &ContainerRequest,
    target: Target,
    container: &Container,
    offer: &ServiceExposureLabels,
    warn: WarningPrinter<'_>,
) -> Result<AttachmentRecord> {
    let args = build_container_attach_args(netavark_request, container, warn)?;
    let podman_network = &netavark_request.network;
    if let Some((name, addresses)) = podman_network.own_bridge_and_addresses() {
        bridge::create_if_missing(ctx, &name, &args.options, &addresses)?;
        converge_driver_bridge_isolation(ctx)?;
    }

    let mut attach_request = attach::build_request(ctx, target, args)?;
    attach_request.stateful = container.describe_container_if_stateful();
    // Limit netpipe's allocation to the Podman network's ranges, without its gateways.
    attach_request.ranges = podman_network.lease_ranges();
    attach_request.exclude = podman_network.gateway_exclusions();
    let (_name, mut netpipe_network) =
        engine_host::load_ipam_network_for_request(ctx, &attach_request)?;
    add_aliases_routes_and_ports(ctx, netavark_request, &netpipe_network, &mut attach_request)?;

    // For the labelled services and ports, the network is internal if either definition says so.
    netpipe_network.internal |= podman_network.internal;
    // The container's last network takes all the services and ports that no earlier network has
    // taken.
    let is_last_network = offer.is_empty()
        || count_connected_links(ctx, &attach_request.target)? + 1 >= container.networks as usize;
    let other_links = service_labels::add_services_and_ports_to_request(
        ctx,
        offer,
        &mut attach_request,
        &netpipe_network,
        is_last_network,
    )?;

    let record = engine_network::attach_for_plugin_call(ctx, &attach_request.validated()?)?.record;
    service_labels::deregister_other_links_as_backends(ctx, &record, &other_links);
    Ok(record)
}

fn build_container_attach_args(
    netavark_request: &ContainerRequest,
    container: &Container,
    warn: WarningPrinter<'_>,
) -> Result<AttachLinkArgs> {
    let container_options = &netavark_request.network_options;
    let ips = container_options.static_ips.as_deref().unwrap_or_default();
    let (_global_options, mut args) =
        netavark_request.network.build_attach_args(ips, &container_options.interface_name)?;
    let label_lists = container.labels.parse().lists?;
    container_options.merge_into_link_config(&mut args.options, label_lists, warn)?;

    // Unless the user has chosen a name, a DHCP server is told the container's host name.
    let needs_dhcp_hostname =
        args.addresses.contains(&AddressSpec::Dhcp) && args.options.dhcp_hostname.is_none();
    if needs_dhcp_hostname && let Some(hostname) = container.hostname.as_deref() {
        args.options.dhcp_hostname =
            hostname.parse().ok().or_else(|| DhcpHostname::from_text_lossy(hostname));
    }
    Ok(args)
}

fn add_aliases_routes_and_ports(
    ctx: &Context,
    netavark_request: &ContainerRequest,
    netpipe_network: &NetworkSpec,
    request: &mut AttachRequest,
) -> Result<()> {
    let podman_network = &netavark_request.network;
    let container_options = &netavark_request.network_options;
    if !podman_network.internal {
        add_accept_ra_to_request(ctx, request, &container_options.interface_name)?;
    }
    let aliases = container_options.aliases.as_deref().unwrap_or_default();
    push_valid_aliases(ctx, &mut request.aliases, aliases);
    if netpipe_network.gives_default_route() {
        // `engine_sets_routes` keeps netpipe from adding its usual default route.
        request.engine_sets_routes =
            podman_network.is_default_route_disabled()? && !netpipe_network.internal;
    }

    // Ports can be published only on a network with NAT to the outside.
    if netpipe_network.has_outbound_nat() && !podman_network.internal {
        return add_ports_and_route_to_request(ctx, netavark_request, netpipe_network, request);
    }
    let ports = netavark_request.port_mappings.as_deref().unwrap_or_default();
    if !ports.is_empty() {
        // Only warn: another network of the container may publish the ports.
        ctx.warn(format!(
            "network `{}` publishes no ports (-p), because it has no NAT",
            escape_and_truncate(&podman_network.name)
        ));
    }
    Ok(())
}

/// Returns how many links of the container are up, not counting the loopback.
fn count_connected_links(ctx: &Context, target: &Target) -> Result<usize> {
    let netns_state = engine_network::read_container_netns_snapshot(ctx, target)?;
    let connected = netns_state.links.iter().filter(|link| link.up && link.name != "lo");
    Ok(connected.count())
}

/// Makes a container on a LAN accept routes, but not addresses, from router advertisements, as
/// netavark's macvlan and ipvlan drivers do.
fn add_accept_ra_to_request(
    ctx: &Context,
    request: &mut AttachRequest,
    ifname: &IfName,
) -> Result<()> {
    let parent = links::find(&mut ctx.open_host_netlink()?, &request.link.name)?;
    // Without an explicit kind, an existing link that is no Linux or Open vSwitch bridge counts as
    // a NIC.
    let is_on_nic = match request.link.kind {
        Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
        None => {
            parent.as_ref().is_some_and(|link| !link.is_bridge())
                && !ovs_bridge::exists(ctx, &request.link.name)?
        }
    };

    // The sysctls exist only if the kernel has IPv6, and the link's MTU is large enough for it.
    let network = match &request.network {
        Some(name) => ctx.registry()?.network(name)?,
        None => None,
    };
    let mtu = request.mtu.or(network.and_then(|network| network.mtu));
    let mtu = mtu.map(|mtu| mtu.0).or(parent.map(|link| link.mtu));
    let has_ipv6 = mtu.is_some_and(|mtu| mtu >= IPV6_MIN_MTU)
        && sysctl::get("net/ipv6/conf/default/accept_ra").is_some();
    let uses_ra_addressing = request
        .addresses
        .iter()
        .any(|address| matches!(address, AddressSpec::Slaac | AddressSpec::Dhcp6));

    let sysctl_key = |name| format!("net/ipv6/conf/{ifname}/{name}");
    let is_set = |name| request.sysctls.iter().any(|sysctl| sysctl.key == sysctl_key(name));
    let is_configured_by_user = uses_ra_addressing || is_set("accept_ra");
    let can_receive_ra = is_on_nic && has_ipv6;
    if !can_receive_ra || is_configured_by_user {
        return Ok(());
    }

    if !is_set("autoconf") {
        request.sysctls.push(Sysctl::new(sysctl_key("autoconf"), "0"));
    }
    request.sysctls.push(Sysctl::new(sysctl_key("accept_ra"), "1"));
    Ok(())
}

/// Adds the published ports and the default route to the request.
///
/// Normally the container's first network with outbound access gets both. A later network's default
/// route gets a higher metric.
fn add_ports_and_route_to_request(
    ctx: &Context,
    netavark_request: &ContainerRequest,
    netpipe_network: &NetworkSpec,
    request: &mut AttachRequest,
) -> Result<()> {
    let ports =
        ports::parse_port_mappings(netavark_request.port_mappings.as_deref().unwrap_or_default());
    let ports = ports.map_err(|error| error.with_prefix("-p"))?;
    let ifname = &netavark_request.network_options.interface_name;
    let ports =
        publish::select_ports_for_network(ctx, &request.target, ifname, netpipe_network, ports)?;
    request.publish.extend(ports);

    // The metric is `None` if the container has no default route yet.
    let fallback_metric = multihomed::metric_after_default_routes(
        &engine_network::read_container_netns_snapshot(ctx, &request.target)?,
    );
    if !request.engine_sets_routes
        && let Some(metric) = fallback_metric
    {
        request.metric.get_or_insert(metric);
        request.default_route = true;
    }

    // Replies from published ports must leave through this link, even if the default route leads
    // elsewhere. With IPv6, add the reply routes even to the first network: a built-in Podman
    // network that is connected later would take over the IPv6 default route with its metric of
    // 100.
    if fallback_metric.is_some() || netpipe_network.subnets.iter().any(|subnet| subnet.is_ipv6()) {
        multihomed::add_reply_routes_to_request(request, netpipe_network);
    }
    Ok(())
}

/// Deletes the bridge that netpipe created for a network, once its last container has left. This
/// cannot wait for the network's removal, because netavark makes no call then.
fn delete_bridge_if_unused(ctx: &Context, network: &NetavarkNetwork) {
    if let Some((name, addresses)) = network.own_bridge_and_addresses()
        && let Err(error) = bridge::delete_if_unused(ctx, &name, &addresses)
            .and_then(|()| converge_driver_bridge_isolation(ctx))
    {
        ctx.warn(error.to_string());
    }
}

fn build_setup_response_json(record: &AttachmentRecord, dns_servers: DnsServers) -> Value {
    let leases = || record.leasing.leases.iter();
    let leased_domains = leases().flat_map(|lease| lease.domain.iter().chain(&lease.search));
    let mut domains: Vec<_> = leased_domains.map(ToString::to_string).collect();
    domains.dedup();
    if matches!(dns_servers, DnsServers::Netpipe(_)) {
        domains = crate::oci_hook::dns::choose_search_domains(&domains);
    }

    let servers = match dns_servers {
        DnsServers::Configured(servers) => servers,
        DnsServers::Netpipe(server) => vec![server],
        DnsServers::LeftToPodman => Vec::new(),
        DnsServers::Leased => leases().flat_map(|lease| lease.dns.clone()).collect(),
    };

    let subnets = record.static_and_leased_addresses().into_iter().map(|ip| {
        let mut subnet_gateways = record.gateways.iter().filter(|gateway| ip.contains(**gateway));
        json!({ "ipnet": ip, "gateway": subnet_gateways.next() })
    });
    let subnets: Vec<_> = subnets.collect();

    json!({
        "dns_search_domains": domains,
        "dns_server_ips": servers,
        "interfaces": {
            record.owner.ifname.as_str(): { "mac_address": record.mac, "subnets": subnets },
        },
    })
}

fn handle_teardown(
    netavark_request: &ContainerRequest,
    netns: &str,
    warn: WarningPrinter<'_>,
) -> Result<()> {
    // During a shutdown, keep the record, so that the container gets its addresses back after the
    // boot. The link disappears anyway.
    if boot::query_systemd_phase() == Some(BootPhase::Stopping) {
        return Ok(());
    }

    let driver_call = netavark_request.to_driver_call(netns)?;
    let network_options = netavark_request.network.parse_options()?;
    let ctx = network_options
        .host
        .build_context(StoreAccessMode::RESTORE, Interrupt::install_handlers()?)?;
    let target = driver_call.target.clone();

    let ctx = ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call));
    let ifname = &netavark_request.network_options.interface_name;
    let outcome = ctx.retry_after_store_outage(|ctx| {
        engine_network::detach_for_plugin_call(ctx, &target, ifname)
    });
    if outcome.is_ok() {
        delete_bridge_if_unused(&ctx, &netavark_request.network);
    }
    ctx.refresh_local_copy_and_print_warnings(warn, outcome.map(drop))
}

#[cfg(test)]
mod properties;
