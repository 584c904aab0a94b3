//! ADD: connects a container, or leaves nothing behind, at the plugin for addresses neither.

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

pub fn connect_container(
    ctx: &Context,
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<Value, CniError> {
    let mut adding = AddOperation {
        ctx,
        call: cni_env,
        config,
        network: CniNetworkOptions::from_config(cni_env, config)?,
        delegate: IpamDelegate::from_config(config),
        is_connected: false,
        has_asked: false,
        is_served: false,
    };
    adding.run().map_err(|refused| adding.roll_back(refused))
}

struct AddOperation<'a> {
    ctx: &'a Context,
    call: &'a CniEnvParameters,
    config: &'a CniConfig,
    network: CniNetworkOptions<'a>,
    delegate: Option<IpamDelegate<'a>>,
    is_connected: bool,
    /// Whether the plugin for addresses may have reserved one.
    has_asked: bool,
    /// Whether netpipe is the network's gateway.
    is_served: bool,
}

impl AddOperation<'_> {
    fn run(&mut self) -> Result<Value, CniError> {
        let ctx = self.ctx;
        let config = self.config;
        let before = CniResult::parse_prev_result(config)?;
        for key in &self.network.keys.idle {
            ctx.warn(format!("`{key}` has no effect: it is for a bridge"));
        }
        let (record, given) = self.connect()?;
        let bridge = match record.kind {
            LinkKind::Bridge => links::find(&mut ctx.open_host_netlink()?, &record.link)?,
            _ => None,
        };
        let mut answer = CniResult::from_attachment(
            &record,
            &self.call.netns,
            bridge.as_ref().and_then(|link| link.mac),
        );
        answer.copy_gateways_from(&given);
        if let Some(gateway) = self.network.keys.gateway.filter(|_| !self.is_served) {
            self.configure_host_as_gateway(&record, bridge.as_ref(), &answer, gateway)?;
        }
        let agent =
            std::iter::once_with(|| netpipe_dns::find_usable_netpipe_nameserver(ctx, &record))
                .flatten();
        let agent = agent.map(|server| json!({ "nameservers": [server] }));
        let dns = config.dns.clone().into_iter().chain(given.dns).chain(agent);
        Ok(answer
            .merged_with_prev_result(before, dns)
            .into_json(config.require_supported_version()?))
    }

    /// Returns the record, and what came with its addresses.
    fn connect(&mut self) -> Result<(AttachmentRecord, CniResult), CniError> {
        let ctx = self.ctx;
        let config = self.config;
        let target = self.call.container_target()?;
        let (labels, role) =
            labels::read_container_labels(self.call, config, &|text| ctx.warn_once(text.into()))?;
        let mut args = self.network.build_attach_args(ctx, labels.lists?)?;
        let mut inside = None;
        let CniAddressPlan { mut given, pool } = match self.delegate {
            Some(_) => self.allocate_from_ipam_plugin(
                inside.insert(engine_network::read_container_netns_snapshot(ctx, &target)?),
                &mut args,
            )?,
            None => self.network.fill_address_args(ctx, &mut args)?,
        };
        let gateway = self.network.keys.gateway;
        let (name, network, lock) = self.resolve_network_and_ensure_nat(&args, &mut given)?;
        self.is_served = network.is_managed();
        let _ports = managed_network::lock_and_fill_port_and_alias_options(
            ctx,
            self.call,
            config,
            &name,
            &network,
            &mut args.options,
        )?;
        // The reference plugin gives no route that its configuration does not name.
        let has_own_routes = self.is_served
            && (self.network.keys.masquerades || cni_ipmasq::is_ipmasq_network(ctx, &name)?);
        // A link that is there already does not look for a router by itself.
        let needs_router = self.is_connected && args.options.default_route;
        if needs_router || gateway.is_some_and(|gateway| gateway.is_default) {
            given.add_default_routes();
        }
        let inside = match inside {
            None if self.is_served || !given.routes.is_empty() => {
                engine_network::read_container_netns_snapshot(ctx, &target)?
            }
            inside => inside.unwrap_or_default(),
        };
        let behind = multihomed::metric_after_default_routes(&inside);
        if network.has_outbound_nat()
            && !has_own_routes
            && !args.options.default_route
            && behind.is_some()
        {
            args.options.metric = args.options.metric.or(behind);
            args.options.default_route = true;
        }
        let defaults = routes::merge_ipam_routes_into_options(&given, &inside, &mut args.options)?;
        let mut request = self.network.build_attach_request(ctx, args)?;
        request.routes.extend(defaults);
        request.own_routes = has_own_routes;
        if behind.is_some() {
            multihomed::add_reply_routes_to_request(&mut request, &network);
        }
        if let Some(pool) = pool {
            let gateways = pool.gateways.into_iter();
            request.exclude = pool.exclude;
            request.exclude.extend(gateways.map(AddressRange::from));
            request.ranges = pool.ranges;
        }
        let mut record = service_labels::connect_or_retry_without_ports(
            ctx,
            &target,
            &labels.offer?,
            |offer| self.attach_with_services(request.clone(), &network, offer),
        )?;
        drop(lock);
        save_compose_identity(ctx, &mut record, role);
        Ok((record, given))
    }

    /// Creates the link, or completes the one that is there, with the services and ports of the container's labels.
    fn attach_with_services(
        &mut self,
        mut request: AttachRequest,
        network: &NetworkSpec,
        labelled: &ServicesAndPorts,
    ) -> Result<AttachmentRecord> {
        let ctx = self.ctx;
        // No call tells whether the container gets further networks.
        let others = service_labels::add_services_and_ports_to_request(
            ctx,
            labelled,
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
        service_labels::deregister_other_links_as_backends(ctx, &record, &others);
        Ok(record)
    }

    /// The network of the container's addresses, with the NAT that `ipMasq` asks for and the lock that
    /// keeps it. Gives the addresses their gateways where netpipe or the host is that.
    fn resolve_network_and_ensure_nat(
        &self,
        args: &AttachLinkArgs,
        given: &mut CniResult,
    ) -> Result<(NetworkName, NetworkSpec, Option<FileLock>), CniError> {
        let ctx = self.ctx;
        let keys = &self.network.keys;
        let is_bare = args.addresses.iter().all(|it| *it == AddressSpec::None);
        if is_bare && args.options.port_security {
            let why = "port security passes only known addresses, and this network assigns none";
            return Err(Error::usage(why)
                .with_hint("add `ipam`, or leave `macspoofchk` out")
                .into());
        }
        let masquerades = keys.masquerades && !is_bare;
        let lock = masquerades
            .then(|| cni_ipmasq::lock_ipmasq_networks(ctx))
            .transpose()?;
        let (link, name, mut network) = self.network.resolve_link_and_network(ctx, args)?;
        for ip in &mut given.ips {
            let served = network
                .gateway_for(ip.address)
                .filter(|_| network.is_managed());
            let first = (keys.gateway.is_some() || masquerades)
                .then(|| allocation::default_gateway_for_subnet(ip.address));
            ip.gateway = served.or(ip.gateway).or(first);
        }
        if masquerades {
            managed_network::check_link_supports_nat(&link, &network, false)?;
            if network.tenant.is_none() {
                managed_network::ensure_nat_network(ctx, keys, &name, &link.link.name, given)?;
                network = self.network.resolve_link_and_network(ctx, args)?.2;
            }
        }
        Ok((name, network, lock))
    }

    /// Gets the addresses from another plugin.
    fn allocate_from_ipam_plugin(
        &mut self,
        netns_state: &NetnsSnapshot,
        args: &mut AttachLinkArgs,
    ) -> Result<CniAddressPlan, CniError> {
        let Some(delegate) = &self.delegate else {
            return Ok(CniAddressPlan::default());
        };
        let masquerades = self.network.keys.masquerades;
        let (link, _, network) = self.network.resolve_link_and_network(self.ctx, args)?;
        if masquerades {
            managed_network::check_link_supports_nat(&link, &network, delegate.is_dhcp())?;
        }
        // After a refusal, DEL would free the addresses of the interface that is there.
        let target = self.call.container_target()?;
        let ifname = self.call.parse_ifname()?;
        if netns_state.link(&ifname).is_some() {
            return Err(Error::conflict(format!("`{target}` has `{ifname}` already")).into());
        }
        // A link in a served network is made with its addresses, and has no server to ask for them.
        if delegate.needs_existing_link() && !masquerades && !network.is_managed() {
            let request = self
                .network
                .build_attach_request(self.ctx, args_without_addresses(args))?;
            engine_network::attach_for_plugin_call(self.ctx, &request)?;
            self.is_connected = true;
            // A network interface that has moved is no longer found by its MAC.
            if matches!(args.link, LinkArg::Nic(..)) {
                args.link = LinkArg::Link(request.link);
            }
        }
        self.has_asked = true;
        let given = delegate.call_add()?;
        let addresses = given.ips.iter().map(|ip| ip_to_address_spec(ip.address));
        args.addresses = addresses.collect::<Result<_>>()?;
        Ok(CniAddressPlan { given, pool: None })
    }

    /// Makes the host the gateway of the container's addresses.
    fn configure_host_as_gateway(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
        answer: &CniResult,
        asked: HostGatewayOptions,
    ) -> Result<(), CniError> {
        let gateways = answer.gateways();
        let is_leased = !record.leasing.asks.is_empty()
            || self.delegate.as_ref().is_some_and(IpamDelegate::is_dhcp);
        let untagged = match &record.vlan {
            Some(PortVlanMode::Trunk(trunk)) if let Some(id) = trunk.native() => {
                Some(PortVlanMode::Access(id))
            }
            vlan => vlan.clone(),
        };
        let obstacle = match bridge {
            Some(_) if is_leased => "the DHCP server names another router: leave the key out",
            Some(link) if !is_host_in_vlan(untagged.as_ref(), link) => {
                "give the host the gateway's address in the VLAN first: netpipe vlan add"
            }
            Some(_) => {
                let served = gateway::configure_host_as_gateway(
                    self.ctx,
                    &record.link,
                    &gateways,
                    asked.replaces,
                );
                return Ok(served.map_err(|error| {
                    let error = error.with_prefix("`isGateway`");
                    if error.kind() == ErrorKind::Conflict && !asked.replaces {
error.with_hint(
                            "name another `gateway`, or replace a bridge's own address with `forceAddress`",
                        )
} else {
error
}
                })?);
            }
            None => "netpipe gives the gateway's address to a Linux bridge only: leave the key out",
        };
        let held = links::list_addresses(&mut self.ctx.open_host_netlink()?)?;
        if gateways
            .iter()
            .all(|ip| held.iter().any(|held| held.ip.ip() == ip.ip()))
        {
            Ok(gateway::enable_forwarding_then(
                self.ctx,
                &gateways,
                || Ok(()),
            )?)
        } else {
            Err(CniError::unsupported_field("isGateway", true, obstacle))
        }
    }

    fn roll_back(&self, mut refused: CniError) -> CniError {
        // This comes first, because a lease is returned over the link.
        if let Some(delegate) = self.delegate.as_ref().filter(|_| self.has_asked)
            && let Err(why) = delegate.call("DEL")
        {
            refused = refused.with_failed_undo_hint("the plugin for addresses may keep one", &why);
        }
        let disconnect = || -> Result<(), CniError> {
            Ok(engine_network::detach_for_plugin_call(
                &self.ctx.to_uninterruptible(),
                &self.call.container_target()?,
                &self.call.parse_ifname()?,
            )?)
        };
        if let Some(Err(why)) = self.is_connected.then(disconnect) {
            refused = refused.with_failed_undo_hint("the interface stays", &why);
        }
        let sweep = || cni_ipmasq::unregister_unused_networks(&self.ctx.to_uninterruptible());
        match self.network.keys.masquerades.then(sweep) {
            Some(Err(why)) => refused.with_failed_undo_hint("the network stays", &why.into()),
            _ => refused,
        }
    }
}
