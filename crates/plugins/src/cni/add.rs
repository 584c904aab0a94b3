//! The CNI ADD command. A failed ADD is rolled back, including addresses reserved by the IPAM
//! plugin.
//!
//! A managed network is a network whose gateway netpipe provides, for a tenant or with NAT.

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
    NetworkSpec, PortVlanMode, ServicesAndPorts,
};
use netpipe_sys::link::Link;
use netpipe_sys::lock::FileLock;

/// Handles ADD: connects the container and returns the CNI result, or rolls back on failure.
pub fn connect_container(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<Value, CniError> {
    let mut operation = AddOperation {
        ctx,
        cni_env,
        config,
        network: CniNetworkOptions::from_config(cni_env, config)?,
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
    network: CniNetworkOptions<'a>,
    /// The separate IPAM plugin that allocates the addresses, if the configuration names one.
    delegate: Option<IpamDelegate<'a>>,
    /// Whether this command has created the container's link.
    is_connected: bool,
    /// Whether the IPAM plugin was called, and so may have reserved an address.
    has_called_ipam: bool,
    /// Whether netpipe is the network's gateway.
    is_managed: bool,
}

impl AddOperation<'_> {
    /// Connects the container, and returns the CNI result.
    fn run(&mut self) -> Result<Value, CniError> {
        let ctx = self.ctx;
        let config = self.config;
        let prev_result = CniResult::parse_prev_result(config)?;
        for key in &self.network.keys.ineffective_keys {
            ctx.warn(format!(
                "`{key}` has no effect: it applies only to a bridge"
            ));
        }

        let (record, ipam_result) = self.connect()?;
        let bridge = match record.kind {
            LinkKind::Bridge => links::find(&mut ctx.open_host_netlink()?, &record.link)?,
            _ => None,
        };

        let mut result = CniResult::from_attachment(
            &record,
            &self.cni_env.netns,
            bridge.as_ref().and_then(|link| link.mac),
        );
        result.copy_gateways_from(&ipam_result);
        if !self.is_managed
            && let Some(gateway) = self.network.keys.gateway
        {
            self.configure_host_as_gateway(&record, bridge.as_ref(), &result, gateway)?;
        }

        // The chain is lazy: netpipe's nameserver is looked up only if no other source has DNS
        // settings.
        let agent_dns =
            std::iter::once_with(|| netpipe_dns::find_usable_netpipe_nameserver(ctx, &record))
                .flatten()
                .map(|server| json!({ "nameservers": [server] }));
        let dns_candidates = config
            .dns
            .clone()
            .into_iter()
            .chain(ipam_result.dns)
            .chain(agent_dns);
        let result = result.merged_with_prev_result(prev_result, dns_candidates);
        Ok(result.into_json(config.require_supported_version()?))
    }

    /// Attaches the container. Returns the attachment record, and the IPAM result with its
    /// gateways, routes and DNS settings.
    fn connect(&mut self) -> Result<(AttachmentRecord, CniResult), CniError> {
        let ctx = self.ctx;
        let config = self.config;
        let target = self.cni_env.container_target()?;
        let (labels, compose_identity) =
            labels::read_container_labels(self.cni_env, config, &|text| {
                ctx.warn_once(text.into());
            })?;
        let mut args = self.network.build_attach_args(ctx, labels.lists?)?;

        // Choose the addresses, through the IPAM plugin if there is one.
        let mut netns_state = None;
        let CniAddressPlan {
            mut ipam_result,
            pool,
        } = if self.delegate.is_some() {
            let snapshot = engine_network::read_container_netns_snapshot(ctx, &target)?;
            self.allocate_from_ipam_plugin(netns_state.insert(snapshot), &mut args)?
        } else {
            self.network.fill_address_args(ctx, &mut args)?
        };

        // Set up the network's NAT, and choose the ports to publish.
        let (network_name, network, nat_lock) =
            self.resolve_network_and_ensure_nat(&args, &mut ipam_result)?;
        self.is_managed = network.is_managed();
        let _ports_lock = managed_network::lock_and_fill_port_and_alias_options(
            ctx,
            self.cni_env,
            config,
            &network_name,
            &network,
            &mut args.options,
        )?;

        // On a managed network with `ipMasq`, add no implicit default route: the reference `bridge`
        // plugin also adds only the routes that the configuration names.
        let engine_sets_routes = self.is_managed
            && (self.network.keys.masquerades
                || cni_ipmasq::is_ipmasq_network(ctx, &network_name)?);
        // If the link was created before the IPAM call, `default-route` does not discover its
        // router. In that case, add default routes via the gateways of the IPAM result.
        let needs_router = self.is_connected && args.options.default_route;
        let gateway = self.network.keys.gateway;
        if needs_router || gateway.is_some_and(|gateway| gateway.is_default) {
            ipam_result.add_default_routes();
        }

        // If the container already has default routes, give the new default route a higher metric,
        // so that the existing routes stay preferred.
        let needs_netns_state = self.is_managed || !ipam_result.routes.is_empty();
        let netns_state = match netns_state {
            Some(netns_state) => netns_state,
            None if needs_netns_state => {
                engine_network::read_container_netns_snapshot(ctx, &target)?
            }
            None => NetnsSnapshot::default(),
        };
        let fallback_metric = multihomed::metric_after_default_routes(&netns_state);
        let lacks_default_route =
            network.has_outbound_nat() && !engine_sets_routes && !args.options.default_route;
        if lacks_default_route && fallback_metric.is_some() {
            args.options.metric = args.options.metric.or(fallback_metric);
            args.options.default_route = true;
        }

        // Build the request, and attach the container.
        let default_routes =
            routes::merge_ipam_routes_into_options(&ipam_result, &netns_state, &mut args.options)?;
        let mut request = self.network.build_attach_request(ctx, args)?;
        request.routes.extend(default_routes);
        request.engine_sets_routes = engine_sets_routes;
        if fallback_metric.is_some() {
            multihomed::add_reply_routes_to_request(&mut request, &network);
        }
        if let Some(pool) = pool {
            restrict_request_to_pool(&mut request, pool);
        }

        let mut record = service_labels::connect_or_retry_without_ports(
            ctx,
            &target,
            &labels.services_and_ports?,
            |services_and_ports| {
                self.attach_with_services(request.clone(), &network, services_and_ports)
            },
        )?;
        drop(nat_lock);
        save_compose_identity(ctx, &mut record, compose_identity);
        Ok((record, ipam_result))
    }

    /// Creates the container's link, or adds addresses and routes if it was already created. Also
    /// registers the services and ports in the container's labels.
    fn attach_with_services(
        &mut self,
        mut request: AttachRequest,
        network: &NetworkSpec,
        services_and_ports: &ServicesAndPorts,
    ) -> Result<AttachmentRecord> {
        let ctx = self.ctx;
        // Pass `true` to treat this network as the container's last, which gets the remaining
        // services and ports: CNI does not say whether more networks will follow.
        let other_links = service_labels::add_services_and_ports_to_request(
            ctx,
            services_and_ports,
            &mut request,
            network,
            true,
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

    /// Resolves the container's network, and sets up NAT if `ipMasq` is set and the container gets
    /// addresses. Also fills in the gateways of `ipam_result` if netpipe or the host is the
    /// gateway. The returned lock keeps the NAT network from being removed.
    fn resolve_network_and_ensure_nat(
        &self,
        args: &AttachLinkArgs,
        ipam_result: &mut CniResult,
    ) -> Result<(NetworkName, NetworkSpec, Option<FileLock>), CniError> {
        let ctx = self.ctx;
        let keys = &self.network.keys;
        let has_no_addresses = args
            .addresses
            .iter()
            .all(|address| *address == AddressSpec::None);
        if has_no_addresses && args.options.port_security {
            let message =
                "port security passes only known addresses, and this network assigns none";
            return Err(Error::usage(message)
                .with_hint("add `ipam`, or omit `macspoofchk`")
                .into());
        }

        // Lock before resolving the network, so that a concurrent DEL cannot unregister the
        // network.
        let masquerades = keys.masquerades && !has_no_addresses;
        let lock = if masquerades {
            Some(cni_ipmasq::lock_ipmasq_networks(ctx)?)
        } else {
            None
        };
        let (bare_request, name, mut network) = self.network.resolve_link_and_network(ctx, args)?;

        // Fill in the gateways. A managed network's own gateway overrides the IPAM result's.
        for ip in &mut ipam_result.ips {
            if network.is_managed() {
                ip.gateway = network.gateway_for(ip.address).or(ip.gateway);
            }
            let host_is_gateway = keys.gateway.is_some() || masquerades;
            if ip.gateway.is_none() && host_is_gateway {
                ip.gateway = Some(allocation::default_gateway_for_subnet(ip.address));
            }
        }

        // A tenant's network already has a router. Register any other network for NAT, and reload
        // it.
        if masquerades {
            managed_network::check_link_supports_nat(&bare_request, &network, false)?;
            if network.tenant.is_none() {
                managed_network::ensure_nat_network(
                    ctx,
                    keys,
                    &name,
                    &bare_request.link.name,
                    ipam_result,
                )?;
                (_, _, network) = self.network.resolve_link_and_network(ctx, args)?;
            }
        }

        Ok((name, network, lock))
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

        let masquerades = self.network.keys.masquerades;
        let (bare_request, _, network) = self.network.resolve_link_and_network(self.ctx, args)?;
        if masquerades {
            managed_network::check_link_supports_nat(&bare_request, &network, delegate.is_dhcp())?;
        }

        // Check for an existing interface before calling IPAM: the rollback's DEL would free that
        // interface's addresses.
        let target = self.cni_env.container_target()?;
        let ifname = self.cni_env.parse_ifname()?;
        if netns_state.link(&ifname).is_some() {
            return Err(Error::conflict(format!("`{target}` has `{ifname}` already")).into());
        }

        // Some IPAM plugins, such as `dhcp`, need the link to exist first. A managed network is the
        // exception: its links are created together with their addresses, and it has no DHCP server
        // to query.
        if delegate.needs_existing_link() && !masquerades && !network.is_managed() {
            let request = self
                .network
                .build_attach_request(self.ctx, args_without_addresses(args))?;
            engine_network::attach_for_plugin_call(self.ctx, &request)?;
            self.is_connected = true;
            // From now on, refer to the NIC by its resolved link: once it has moved into the
            // container, the host cannot find it by its MAC.
            if matches!(args.link, LinkArg::Nic(..)) {
                args.link = LinkArg::Link(request.link);
            }
        }

        self.has_called_ipam = true;
        let ipam_result = delegate.call_add()?;
        args.addresses = ipam_result
            .ips
            .iter()
            .map(|ip| ip_to_address_spec(ip.address))
            .collect::<Result<_>>()?;
        Ok(CniAddressPlan {
            ipam_result,
            pool: None,
        })
    }

    /// Makes the host the gateway of the container's addresses.
    fn configure_host_as_gateway(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
        result: &CniResult,
        gateway_options: HostGatewayOptions,
    ) -> Result<(), CniError> {
        let gateways = result.gateways();
        let is_leased = !record.leasing.requested_kinds.is_empty()
            || self.delegate.as_ref().is_some_and(IpamDelegate::is_dhcp);
        let untagged_vlan = match &record.vlan {
            Some(PortVlanMode::Trunk(trunk)) if let Some(id) = trunk.native() => {
                Some(PortVlanMode::Access(id))
            }
            vlan => vlan.clone(),
        };

        // Add the gateway addresses to the bridge and return, if netpipe can do that. Otherwise
        // pick the hint to show if the host turns out to lack those addresses.
        let unsupported_hint = match bridge {
            None => "netpipe gives the gateway's address to a Linux bridge only: omit the key",
            Some(_) if is_leased => "the DHCP server specifies another router: omit the key",
            Some(link) if !is_host_in_vlan(untagged_vlan.as_ref(), link) => {
                "give the host the gateway's address in the VLAN first: netpipe vlan add"
            }
            Some(_) => {
                let replaces_addresses = gateway_options.replaces_addresses;
                return gateway::configure_host_as_gateway(
                    self.ctx,
                    &record.link,
                    &gateways,
                    replaces_addresses,
                )
                .map_err(|error| explain_gateway_error(error, replaces_addresses));
            }
        };

        // netpipe cannot add the gateway addresses here, so the host must have them already.
        let host_addresses = links::list_addresses(&mut self.ctx.open_host_netlink()?)?;
        let host_has_gateways = gateways.iter().all(|ip| {
            host_addresses
                .iter()
                .any(|address| address.ip.ip() == ip.ip())
        });
        if !host_has_gateways {
            return Err(CniError::unsupported_field(
                "isGateway",
                true,
                unsupported_hint,
            ));
        }
        Ok(gateway::enable_forwarding_then(
            self.ctx,
            &gateways,
            || Ok(()),
        )?)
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
        if self.network.keys.masquerades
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

/// Limits automatic allocation to the ranges of `pool`, without its gateways and excluded
/// addresses.
fn restrict_request_to_pool(request: &mut AttachRequest, pool: NetworkSpec) {
    let gateways = pool.gateways.into_iter().map(AddressRange::from);
    request.exclude = pool.exclude;
    request.exclude.extend(gateways);
    request.ranges = pool.ranges;
}

/// Names `isGateway` in an error, and suggests `forceAddress` if that key could resolve a conflict.
fn explain_gateway_error(error: Error, replaces_addresses: bool) -> CniError {
    let error = error.with_prefix("`isGateway`");
    if error.kind() != ErrorKind::Conflict || replaces_addresses {
        return error.into();
    }
    let hint = "specify another `gateway`, or replace a bridge's own address with `forceAddress`";
    error.with_hint(hint).into()
}
