//! The CNI ADD command. It turns the configuration into the arguments of `netpipe attach`.
//!
//! netpipe is the gateway of a tenant's network, and of one with `ipMasq`, which it registers as a
//! managed network. On any other network, `isGateway` gives the gateway's address to the host.
//!
//! The link is created last, with its addresses, unless an IPAM plugin such as `dhcp` needs a link to
//! ask on. A failed ADD is rolled back, including the IPAM plugin's reservations.

use serde_json::{Value, json};

use super::call::{CniEnvParameters, CniError};
use super::config::CniConfig;
use super::delegate::IpamDelegate;
use super::network::{
    CniAddressPlan, CniNetworkOptions, args_without_addresses, ip_to_address_spec,
};
use super::reference_keys::HostGatewayOptions;
use super::result::CniResult;
use super::{labels, managed_network, routes};
use ipnetwork::IpNetwork;
use netpipe_attach::access::save_compose_identity;
use netpipe_attach::services::service_labels;
use netpipe_attach::{cni_ipmasq, engine_network, multihomed};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::neighbour_probe::is_host_in_vlan;
use netpipe_host::bridge::gateway;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::router::allocation;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AddressRange, AddressSpec, AttachLinkArgs, AttachRequest, LinkArg, LinkKind, NetworkName,
    NetworkSpec, PortVlanMode, ServiceExposureLabels, Target,
};
use netpipe_sys::link::Link;

pub fn connect_container(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<Value, CniError> {
    let mut operation = AddOperation {
        ctx,
        cni_env,
        config,
        network_options: CniNetworkOptions::from_config(cni_env, config)?,
        delegate: IpamDelegate::from_config(config),
        is_connected: false,
        has_called_ipam: false,
        is_managed: false,
    };
    operation.run().map_err(|error| operation.roll_back(error))
}

/// The state of one ADD command, including what a rollback must undo.
struct AddOperation<'a> {
    ctx: &'a Context,
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    network_options: CniNetworkOptions<'a>,
    /// The separate IPAM plugin that allocates the addresses, if the configuration names one.
    delegate: Option<IpamDelegate<'a>>,
    /// Whether this command has created the container's link.
    is_connected: bool,
    /// Whether the IPAM plugin was called, and so may have reserved an address.
    has_called_ipam: bool,
    /// Whether netpipe is the network's gateway.
    is_managed: bool,
}

struct Connection {
    record: AttachmentRecord,
    /// The gateways, routes and DNS settings that came with the addresses.
    ipam_result: CniResult,
}

struct Addressing {
    plan: CniAddressPlan,
    /// The container's links and routes, if they had to be read for the IPAM plugin.
    netns_state: Option<NetnsSnapshot>,
}

struct ResolvedNetwork {
    name: NetworkName,
    spec: NetworkSpec,
    /// A request with only the link and the addresses, without routes or ports.
    link_request: AttachRequest,
}

impl AddOperation<'_> {
    fn run(&mut self) -> Result<Value, CniError> {
        let ctx = self.ctx;
        let config = self.config;
        let prev_result = CniResult::parse_prev_result(config)?;
        for key in &self.network_options.keys.ineffective_keys {
            ctx.warn(format!("`{key}` has no effect: it applies only to a bridge"));
        }

        let Connection { record, ipam_result } = self.connect()?;
        let bridge = match record.kind {
            LinkKind::Bridge => links::find(&mut ctx.open_host_netlink()?, &record.link)?,
            _ => None,
        };

        let bridge_mac = bridge.as_ref().and_then(|link| link.mac);
        let mut result = CniResult::from_attachment(&record, &self.cni_env.netns, bridge_mac);
        result.copy_gateways_from(&ipam_result);
        // netpipe already provides a managed network's gateway.
        if !self.is_managed
            && let Some(gateway_options) = self.network_options.keys.gateway
        {
            let was_forwarding_off =
                self.configure_host_as_gateway(&record, bridge.as_ref(), &result, gateway_options)?;
            // NAT drops what the host would route for others, as long as it alone needs forwarding.
            if was_forwarding_off {
                netpipe_tenants::sync_nat_with_host_routing(ctx);
            }
        }

        // The iterator is lazy, so netpipe's server is looked up only if no earlier source has DNS
        // settings.
        let netpipe_dns_settings =
            std::iter::once_with(|| netpipe_dns::find_usable_netpipe_nameserver(ctx, &record))
                .flatten()
                .map(|server| json!({ "nameservers": [server] }));
        let network_servers = Some(record.network_dns_servers()).filter(|list| !list.is_empty());
        let dns_candidates = config
            .dns
            .clone()
            .into_iter()
            .chain(ipam_result.dns)
            .chain(netpipe_dns_settings)
            .chain(network_servers.map(|servers| json!({ "nameservers": servers })));
        let result = result.merged_with_prev_result(prev_result, dns_candidates);
        Ok(result.into_json(config.require_supported_version()?))
    }

    fn connect(&mut self) -> Result<Connection, CniError> {
        let ctx = self.ctx;
        let target = self.cni_env.container_target()?;
        let warn = |text: &str| {
            ctx.warn_once(text.into());
        };
        // A container's labels can set access lists, services and ports. Each group of labels has
        // its own parse result, so a mistake fails only at the step that uses the group.
        let (labels, identity) = labels::read_container_labels(self.cni_env, self.config, &warn)?;
        let mut attach_args = self.network_options.build_attach_args(ctx, labels.lists?)?;

        let Addressing { plan: address_plan, netns_state } =
            self.choose_addresses(&target, &mut attach_args)?;
        let mut ipam_result = address_plan.ipam_result;
        reject_port_security_without_addresses(&attach_args)?;

        // Lock before resolving the network, so that a concurrent DEL cannot unregister it.
        let nat_lock = if self.needs_nat(&attach_args) {
            Some(cni_ipmasq::lock_ipmasq_networks(ctx)?)
        } else {
            None
        };
        let network = self.resolve_network_and_set_up_nat(&attach_args, &mut ipam_result)?;
        self.is_managed = network.spec.is_managed();
        // `_ports_lock` is held until the end of the function.
        let _ports_lock = managed_network::lock_and_fill_port_and_alias_options(
            ctx,
            self.cni_env,
            self.config,
            &network.name,
            &network.spec,
            &mut attach_args.options,
        )?;

        let mut request = self.build_request_with_routes(
            &target,
            &network,
            attach_args,
            &mut ipam_result,
            netns_state,
        )?;
        request.stateful = identity.stateful;
        if let Some(pool) = address_plan.pool {
            restrict_request_to_pool(&mut request, pool);
        }

        let service_exposure = &labels.service_exposure?;
        let mut record = self.attach_with_services(request, &network.spec, service_exposure)?;
        drop(nat_lock);
        save_compose_identity(ctx, &mut record, identity.compose);
        Ok(Connection { record, ipam_result })
    }

    fn choose_addresses(
        &mut self,
        target: &Target,
        args: &mut AttachLinkArgs,
    ) -> Result<Addressing, CniError> {
        if self.delegate.is_none() {
            let plan = self.network_options.fill_address_args(self.ctx, args)?;
            return Ok(Addressing { plan, netns_state: None });
        }

        let netns_state = engine_network::read_container_netns_snapshot(self.ctx, target)?;
        let plan = self.allocate_from_ipam_plugin(&netns_state, args)?;
        Ok(Addressing { plan, netns_state: Some(netns_state) })
    }

    /// Builds the attach request, with the routes of `ipam_result` and the default routes.
    /// `known_netns_state` saves reading the container's routes a second time.
    fn build_request_with_routes(
        &self,
        target: &Target,
        network: &ResolvedNetwork,
        mut args: AttachLinkArgs,
        ipam_result: &mut CniResult,
        known_netns_state: Option<NetnsSnapshot>,
    ) -> Result<AttachRequest, CniError> {
        // `engine_sets_routes` means that netpipe adds no default route of its own accord.
        let engine_sets_routes = self.adds_only_configured_routes(&network.name)?;
        if self.wants_default_routes_via_ipam_gateways(&args) {
            ipam_result.add_default_routes();
        }

        // Reading the container's routes is skipped if this network adds no route that could
        // compete with them.
        let may_add_routes = self.is_managed || !ipam_result.routes.is_empty();
        let netns_state = match known_netns_state {
            Some(netns_state) => netns_state,
            None if may_add_routes => {
                engine_network::read_container_netns_snapshot(self.ctx, target)?
            }
            None => NetnsSnapshot::default(),
        };

        // The container may already have a default route from a network that it joined earlier. A
        // network with NAT would normally add its own, so the new route gets a higher metric, and
        // the existing routes stay preferred.
        let fallback_metric = multihomed::metric_after_default_routes(&netns_state);
        let has_other_default_route = fallback_metric.is_some();
        let gets_implicit_default_route =
            network.spec.has_outbound_nat() && !engine_sets_routes && !args.options.default_route;
        if gets_implicit_default_route && has_other_default_route {
            args.options.metric = args.options.metric.or(fallback_metric);
            args.options.default_route = true;
        }

        let default_routes =
            routes::merge_ipam_routes_into_options(ipam_result, &netns_state, &mut args.options)?;
        let mut request = self.network_options.build_attach_request(self.ctx, args)?;
        request.routes.extend(default_routes);
        request.engine_sets_routes = engine_sets_routes;
        // The container's default route may lead through another interface. Replies from the ports
        // that this network publishes must still leave through the new interface.
        if has_other_default_route {
            multihomed::add_reply_routes_to_request(&mut request, &network.spec);
        }
        Ok(request)
    }

    /// Returns whether the container gets no implicit default route. That is so on a managed
    /// network with `ipMasq`: the reference `bridge` plugin also adds only the configured routes.
    fn adds_only_configured_routes(&self, network: &NetworkName) -> Result<bool, CniError> {
        if !self.is_managed {
            return Ok(false);
        }
        Ok(self.network_options.keys.masquerades
            || cni_ipmasq::is_ipmasq_network(self.ctx, network)?)
    }

    fn wants_default_routes_via_ipam_gateways(&self, args: &AttachLinkArgs) -> bool {
        // If the link had to be created before the IPAM plugin was called, the option
        // `default-route` does not discover the link's router. The IPAM plugin's gateway is used
        // instead.
        let wants_default_but_link_came_first = self.is_connected && args.options.default_route;
        let host_gateway = self.network_options.keys.gateway;
        wants_default_but_link_came_first || host_gateway.is_some_and(|options| options.is_default)
    }

    /// Creates the container's link, or adds addresses and routes if it was already created. Also
    /// registers the services and ports in the container's labels.
    fn attach_with_services(
        &mut self,
        mut request: AttachRequest,
        network: &NetworkSpec,
        service_exposure: &ServiceExposureLabels,
    ) -> Result<AttachmentRecord> {
        let ctx = self.ctx;
        // CNI does not say whether more networks will follow. So treat this network as the
        // container's last, which gets the remaining services and ports.
        let is_last_network = true;
        let other_links = service_labels::add_services_and_ports_to_request(
            ctx,
            service_exposure,
            &mut request,
            network,
            is_last_network,
        )?;

        let record = if self.is_connected {
            engine_network::add_addresses_and_routes(ctx, &request)?
        } else {
            engine_network::attach_for_plugin_call(ctx, &request)?.record
        };
        self.is_connected = true;

        service_labels::deregister_other_links_as_backends(ctx, &record, &other_links);
        Ok(record)
    }

    fn needs_nat(&self, args: &AttachLinkArgs) -> bool {
        self.network_options.keys.masquerades && !has_no_addresses(args)
    }

    /// Resolves the container's network, fills in the gateways of `ipam_result`, and sets up NAT if
    /// needed. For NAT, the caller must hold the lock of the `ipMasq` networks.
    fn resolve_network_and_set_up_nat(
        &self,
        args: &AttachLinkArgs,
        ipam_result: &mut CniResult,
    ) -> Result<ResolvedNetwork, CniError> {
        let keys = &self.network_options.keys;
        let needs_nat = self.needs_nat(args);
        let mut network = self.resolve_network(args)?;

        let host_is_gateway = keys.gateway.is_some() || needs_nat;
        fill_in_gateways(ipam_result, &network.spec, host_is_gateway);
        if !needs_nat {
            return Ok(network);
        }

        let delegates_dhcp = false;
        managed_network::check_link_supports_nat(
            &network.link_request,
            &network.spec,
            delegates_dhcp,
        )?;
        // A tenant's network already has a router. Register any other network for NAT, and reload it.
        if network.spec.tenant.is_none() {
            managed_network::ensure_nat_network(
                self.ctx,
                keys,
                &network.name,
                &network.link_request.link.name,
                ipam_result,
            )?;
            network.spec = self.resolve_network(args)?.spec;
        }
        Ok(network)
    }

    fn resolve_network(&self, args: &AttachLinkArgs) -> Result<ResolvedNetwork, CniError> {
        let (link_request, name, spec) =
            self.network_options.resolve_link_and_network(self.ctx, args)?;
        Ok(ResolvedNetwork { name, spec, link_request })
    }

    /// Calls ADD on the IPAM plugin, and stores the allocated addresses in `args`. May first create
    /// the container's link, if the plugin needs it.
    fn allocate_from_ipam_plugin(
        &mut self,
        netns_state: &NetnsSnapshot,
        args: &mut AttachLinkArgs,
    ) -> Result<CniAddressPlan, CniError> {
        let Some(delegate) = &self.delegate else {
            return Ok(CniAddressPlan::default());
        };

        let masquerades = self.network_options.keys.masquerades;
        let network = self.resolve_network(args)?;
        // Reject a link that cannot have NAT before the plugin reserves anything.
        if masquerades {
            managed_network::check_link_supports_nat(
                &network.link_request,
                &network.spec,
                delegate.is_dhcp(),
            )?;
        }

        // The runtime may repeat an ADD for an interface that exists. That has to fail before the
        // IPAM plugin is called, because the rollback's DEL would free the existing interface's
        // addresses.
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;
        if netns_state.link(&ifname).is_some() {
            return Err(Error::conflict(format!("`{target}` has `{ifname}` already")).into());
        }

        // Some IPAM plugins, such as `dhcp`, need the link to exist first. A managed network is the
        // exception: its links are created together with their addresses, and it has no DHCP server
        // to query.
        if delegate.needs_existing_link() && !masquerades && !network.spec.is_managed() {
            let request_without_addresses = self
                .network_options
                .build_attach_request(self.ctx, args_without_addresses(args))?;
            engine_network::attach_for_plugin_call(self.ctx, &request_without_addresses)?;
            self.is_connected = true;
            // From now on, refer to the NIC by its resolved link: once it has moved into the
            // container, the host cannot find it by its MAC.
            if matches!(args.link, LinkArg::Nic(..)) {
                args.link = LinkArg::Link(request_without_addresses.link);
            }
        }

        // Set the flag before the call, so that the rollback sends DEL even if the call fails
        // halfway.
        self.has_called_ipam = true;
        let ipam_result = delegate.call_ipam_plugin_add()?;
        args.addresses = ipam_result
            .ips
            .iter()
            .map(|ip| ip_to_address_spec(ip.address))
            .collect::<Result<_>>()?;
        Ok(CniAddressPlan { ipam_result, pool: None })
    }

    /// Makes the host the gateway of the container's addresses. Returns whether forwarding was off.
    fn configure_host_as_gateway(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
        result: &CniResult,
        gateway_options: HostGatewayOptions,
    ) -> Result<bool, CniError> {
        let gateways = result.gateways();
        // Where netpipe cannot add the gateway's address, ADD still succeeds if the host has it
        // already.
        if let Some(hint) = self.explain_why_gateway_cannot_be_added(record, bridge) {
            self.require_host_gateways(&gateways, hint)?;
            return Ok(gateway::enable_forwarding(self.ctx, &gateways)?);
        }

        let replaces_addresses = gateway_options.replaces_addresses;
        gateway::configure_host_as_gateway(self.ctx, &record.link, &gateways, replaces_addresses)
            .map_err(|error| add_is_gateway_context_to_error(error, replaces_addresses))
    }

    /// Returns a hint for the user if netpipe cannot give the gateway's address to the bridge, or
    /// `None` if it can.
    ///
    /// `bridge` is `None` if the container is attached to something other than a Linux bridge.
    fn explain_why_gateway_cannot_be_added(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
    ) -> Option<&'static str> {
        let Some(bridge) = bridge else {
            return Some(
                "netpipe gives the gateway's address to a Linux bridge only: omit the key",
            );
        };

        let is_leased = !record.leasing.requested_kinds.is_empty()
            || self.delegate.as_ref().is_some_and(IpamDelegate::is_dhcp);
        if is_leased {
            return Some("the DHCP server specifies another router: omit the key");
        }

        // On a trunk port, the container's untagged packets belong to the native VLAN, so the host
        // has to be in that VLAN to be their gateway.
        let untagged_vlan = match &record.vlan {
            Some(PortVlanMode::Trunk(trunk)) if let Some(id) = trunk.native() => {
                Some(PortVlanMode::Access(id))
            }
            vlan => vlan.clone(),
        };
        if !is_host_in_vlan(untagged_vlan.as_ref(), bridge) {
            return Some("give the host the gateway's address in the VLAN first: netpipe vlan add");
        }
        None
    }

    fn require_host_gateways(&self, gateways: &[IpNetwork], hint: &str) -> Result<(), CniError> {
        let host_addresses = links::list_addresses(&mut self.ctx.open_host_netlink()?)?;
        for wanted in gateways {
            if !host_addresses.iter().any(|address| address.ip.ip() == wanted.ip()) {
                let configured_value = true;
                return Err(CniError::unsupported_field("isGateway", configured_value, hint));
            }
        }
        Ok(())
    }

    /// Undoes a failed ADD. Returns `error` with a hint for each step that could not be undone.
    fn roll_back(&self, mut error: CniError) -> CniError {
        // Call the IPAM plugin before detaching, because a DHCP lease is released over the link.
        if self.has_called_ipam
            && let Some(delegate) = &self.delegate
            && let Err(undo_error) = delegate.call("DEL")
        {
            error = error.with_failed_undo_hint(
                "the IPAM plugin may not have released its address",
                &undo_error,
            );
        }

        if self.is_connected
            && let Err(undo_error) = self.disconnect()
        {
            error = error.with_failed_undo_hint("the interface was not removed", &undo_error);
        }
        // An `ipMasq` network that this ADD registered may be left without containers.
        if self.network_options.keys.masquerades
            && let Err(undo_error) =
                cni_ipmasq::unregister_unused_networks(&self.ctx.to_uninterruptible())
        {
            error = error.with_failed_undo_hint("the network was not removed", &undo_error.into());
        }
        error
    }

    /// Deletes the container's link, even if the process was interrupted.
    fn disconnect(&self) -> Result<(), CniError> {
        Ok(engine_network::detach_for_plugin_call(
            &self.ctx.to_uninterruptible(),
            &self.cni_env.container_target()?,
            &self.cni_env.parse_ifname()?,
        )?)
    }
}

fn has_no_addresses(args: &AttachLinkArgs) -> bool {
    args.addresses.iter().all(|address| *address == AddressSpec::None)
}

fn reject_port_security_without_addresses(args: &AttachLinkArgs) -> Result<()> {
    if has_no_addresses(args) && args.options.port_security {
        let message = "port security passes only known addresses, and this network assigns none";
        return Err(Error::usage(message).with_hint("add `ipam`, or omit `macspoofchk`"));
    }
    Ok(())
}

/// Sets the gateway of each address. A managed network's own gateway overrides the IPAM result's.
/// With `host_is_gateway`, an address that still has none gets its subnet's default gateway.
fn fill_in_gateways(ipam_result: &mut CniResult, network: &NetworkSpec, host_is_gateway: bool) {
    for ip in &mut ipam_result.ips {
        if network.is_managed() {
            ip.gateway = network.default_gateway_for(ip.address).or(ip.gateway);
        }
        if ip.gateway.is_none() && host_is_gateway {
            ip.gateway = Some(allocation::default_gateway_for_subnet(ip.address));
        }
    }
}

/// Limits automatic allocation to the ranges of `pool`, without its gateways and excluded
/// addresses.
fn restrict_request_to_pool(request: &mut AttachRequest, pool: NetworkSpec) {
    let gateways = pool.gateways.into_iter().map(AddressRange::from);
    request.exclude = pool.exclude;
    request.exclude.extend(gateways);
    request.ranges = pool.ranges;
}

/// Names `isGateway` in an error, and suggests `forceAddress` if that key could resolve a conflict.
fn add_is_gateway_context_to_error(error: Error, replaces_addresses: bool) -> CniError {
    let error = error.with_prefix("`isGateway`");
    if error.kind() != ErrorKind::Conflict || !error.hints().is_empty() || replaces_addresses {
        return error.into();
    }
    let hint = "specify another `gateway`, or replace a bridge's own address with `forceAddress`";
    error.with_hint(hint).into()
}
