//! Turns the configuration of a CNI network whose links netpipe creates into the attach request for
//! one container.
//!
//! Callers use `from_config`, `build_attach_args`, `fill_address_args` and `build_attach_request`
//! of `CniNetworkOptions`, in that order.
//!
//! `auto` allocates from a registered network, or from *inline* subnets, which the configuration
//! spells out itself. With the inline subnets `10.0.0.0/24` and `fd00::/64` and a requested
//! `10.0.0.5`, the arguments are `10.0.0.5/24` and `auto`, and the pool has only `fd00::/64`.
//!
//! The `ipam` section takes one of four forms:
//! - Its `type` names netpipe: netpipe reads the section and allocates.
//! - Its `type` names another plugin: that plugin allocates, and `fill_address_args` is not used.
//! - It has no `type`: it asks for no address.
//! - It is missing: the network's registered subnets are used, if there are any.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::call::{CniEnvParameters, CniError};
use super::config::{CniConfig, CniConfigMap, deserialize_json_value_of_key};
use super::host_local::HostLocalConfig;
use super::ipam::parse_requested_ips;
use super::reference_keys::{
    HostInterfaceSelector, ReferencePluginOptions, find_ifname_of_sysfs_device,
};
use super::result::{CniIpConfig, CniResult, CniRoute};
use crate::options::{PluginNetworkOptions, set_or_fail_if_present};
use netpipe_attach::{attach, engine_host};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_plan::router::allocation;
use netpipe_spec::{
    AccessLists, AddressSpec, AttachLinkArgs, AttachLinkOptions, AttachRequest, IPV6_MIN_MTU,
    LinkArg, NetworkName, NetworkSpec, StaticAddress, Sysctl, escape_and_truncate,
};
use netpipe_sys::sysctl;
use netpipe_tenants::ipam;

pub struct CniNetworkOptions<'a> {
    cni_env: &'a CniEnvParameters,
    config: &'a CniConfig,
    /// netpipe's own options, including those translated from the reference plugins' keys.
    netpipe_options: PluginNetworkOptions,
    /// The reference plugins' settings that have no netpipe option.
    pub keys: ReferencePluginOptions,
    /// The `host-local` keys of `ipam`. Empty unless netpipe is also the IPAM plugin.
    host_local: HostLocalConfig,
    addresses: Vec<String>,
}

/// A container's addressing before the attach: the addresses already known, and the pool from which
/// `auto` allocates.
#[derive(Default)]
pub struct CniAddressPlan {
    /// The known addresses and the pool's subnets, each with its gateway, plus the routes and the
    /// DNS settings.
    pub ipam_result: CniResult,
    /// The pool from which `auto` allocates, or `None` if no address is `auto` or netpipe has no
    /// subnet to allocate from.
    pub pool: Option<NetworkSpec>,
}

struct AddressSource {
    name: NetworkName,
    /// The network, restricted to `inline_pool` if that has subnets.
    network: NetworkSpec,
    /// The inline subnets with their ranges. Has no subnets if the configuration specifies none.
    inline_pool: NetworkSpec,
    /// Whether the attach request names a network.
    is_named: bool,
}

impl AddressSource {
    fn has_inline_subnets(&self) -> bool {
        !self.inline_pool.subnets.is_empty()
    }
}

/// Returns the keys that are meant for netpipe. If netpipe is also the IPAM plugin, the keys of
/// `ipam` are included.
pub(crate) fn top_level_and_ipam_options(config: &CniConfig) -> CniConfigMap {
    let mut options = config.top_level_options();
    if config.uses_same_plugin_for_ipam() {
        options.extend(config.ipam_options());
    }
    options
}

/// Returns a copy of `args` without addresses, and without the options that need addresses.
pub fn args_without_addresses(args: &AttachLinkArgs) -> AttachLinkArgs {
    AttachLinkArgs {
        link: args.link.clone(),
        addresses: vec![AddressSpec::None],
        options: AttachLinkOptions {
            reserved: false,
            dhcp_client_id: None,
            dhcp_hostname: None,
            dhcp_timeout: None,
            gateways: Vec::new(),
            default_route: false,
            metric: None,
            routes: Vec::new(),
            subnets: Vec::new(),
            publish: Vec::new(),
            ..args.options.clone()
        },
    }
}

pub fn ip_to_address_spec(ip: IpNetwork) -> Result<AddressSpec> {
    netpipe_spec::check_assignable_address(ip)?;
    Ok(AddressSpec::Static(StaticAddress { ip, gateway: None }))
}

/// Takes the `host-local` keys from `ipam`.
///
/// If `ipam` has a single `subnet` and no `routes`, its `gateway` key also adds a default route,
/// like netpipe's own `gateway` option.
fn take_host_local_config(ipam: &mut CniConfigMap, config: &CniConfig) -> Result<HostLocalConfig> {
    let has_routes = ipam.contains_key("routes");
    let gateway = ipam.get("gateway").and_then(|ip| ip.as_str()?.parse().ok());
    let mut host_local = HostLocalConfig::take_from_ipam_section(ipam, config)?;

    // `take_from_ipam_section` removes `gateway` only together with a single `subnet`.
    let gateway_belongs_to_subnet = !ipam.contains_key("gateway");
    if gateway_belongs_to_subnet
        && !has_routes
        && let Some(gateway) = gateway
    {
        host_local.routes.push(CniRoute::default_via(gateway));
    }
    Ok(host_local)
}

/// Parses the `ipam` section, unless it belongs to another plugin. The keys that `host-local` does
/// not have are netpipe options, and are added to `unparsed_keys`.
fn parse_ipam_section(
    config: &CniConfig,
    unparsed_keys: &mut CniConfigMap,
) -> Result<HostLocalConfig> {
    let mut ipam = config.ipam_options();
    if config.uses_same_plugin_for_ipam() {
        let host_local = take_host_local_config(&mut ipam, config)?;
        unparsed_keys.extend(ipam);
        return Ok(host_local);
    }

    // The user has written keys such as `subnet` into `ipam`, but no plugin that would read them.
    if config.ipam_type().is_none()
        && let Some(key) = ipam.keys().next()
    {
        let message = format!("`ipam` has `{}`, but no `type`", escape_and_truncate(key));
        return Err(Error::usage(message).with_hint("add `\"type\": \"netpipe\"`"));
    }
    Ok(HostLocalConfig::default())
}

fn take_address_key(unparsed_keys: &mut CniConfigMap, config: &CniConfig) -> Result<Vec<String>> {
    let values: Vec<String> = match unparsed_keys.remove("address") {
        Some(Value::String(address)) => vec![address],
        Some(list) => deserialize_json_value_of_key("address", list)?,
        None => Vec::new(),
    };

    let has_other_ipam_plugin = config.ipam_type().is_some() && !config.uses_same_plugin_for_ipam();
    if has_other_ipam_plugin && !values.is_empty() {
        let error = Error::usage("`address` cannot be used with another plugin in `ipam`");
        return Err(error.with_hint("use only one of them"));
    }
    Ok(values.iter().flat_map(|text| text.split(',')).map(str::to_owned).collect())
}

impl<'a> CniNetworkOptions<'a> {
    /// Parses and validates the whole configuration, except the section of another IPAM plugin.
    pub fn from_config(
        cni_env: &'a CniEnvParameters,
        config: &'a CniConfig,
    ) -> Result<Self, CniError> {
        // Each step removes the keys that it understands. The rest must be netpipe's own options.
        let mut unparsed_keys = config.top_level_options();
        let host_local = parse_ipam_section(config, &mut unparsed_keys)?;
        let addresses = take_address_key(&mut unparsed_keys, config)?;
        // `deviceID` is a device that the runtime has assigned to this container.
        let device = config.runtime_config.device.as_deref();
        let keys = ReferencePluginOptions::take_from_config(&mut unparsed_keys, device)?;
        let netpipe_options =
            PluginNetworkOptions::parse(unparsed_keys).map_err(CniError::invalid_config)?;

        Ok(Self { cni_env, config, netpipe_options, keys, host_local, addresses })
    }

    /// Returns the link to attach to: the named link, a device's interface, or a macvlan or ipvlan
    /// on the interface of the host's default route.
    ///
    /// The last two are written as on the command line and then parsed, which validates the
    /// interface's name.
    fn resolve_link(&self, ctx: &Context) -> Result<LinkArg> {
        match &self.keys.link_selector {
            None => self.require_named_link(),
            Some(HostInterfaceSelector::SysfsDevice(key, path)) => {
                format!("phys:{}", find_ifname_of_sysfs_device(key, path)?).parse()
            }
            Some(HostInterfaceSelector::OnUplink(kind)) => {
                let Some(name) = engine_host::find_default_route_interface(ctx)? else {
                    let error =
                        Error::not_found("there is no `master`, and the host has no default route");
                    let hint = "specify the network interface: `\"master\": \"eth0\"`";
                    return Err(error.with_hint(hint));
                };
                format!("{kind}:{name}").parse()
            }
        }
    }

    /// Returns the link or network that the configuration names, and fails if it names none.
    fn require_named_link(&self) -> Result<LinkArg> {
        // `build_attach_args` fails with `hint` if no link is named. Of its result, only the link
        // is used.
        let hint = "add `\"bridge\": \"cni0\"`, or `master` for a network interface, or `network`";
        let addresses = Vec::new();
        Ok(self.netpipe_options.build_attach_args(addresses, hint)?.link)
    }

    fn has_empty_ipam(&self) -> bool {
        self.config.ipam.is_some() && self.config.ipam_type().is_none()
    }

    pub fn build_attach_args(
        &self,
        ctx: &Context,
        label_lists: AccessLists,
    ) -> Result<AttachLinkArgs> {
        let mut options = self.netpipe_options.attach.clone();
        // For each direction, an access list in the container's labels overrides that of the
        // network.
        let lists = label_lists.with_defaults(options.access_lists());
        (options.inbound, options.outbound) = (lists.inbound, lists.outbound);
        // Allow several interfaces of a container in one subnet, as the reference plugins do.
        options.same_subnet = true;
        if let Some(mac) = self.config.requested_mac(self.cni_env) {
            options.mac = Some(mac.parse()?);
        }

        // `CNI_IFNAME` is empty for STATUS, which is not about any one container.
        if !self.cni_env.ifname.is_empty() {
            set_or_fail_if_present("ifname", &mut options.ifname, self.cni_env.ifname.parse()?)?;
            self.add_accept_ra_option_if_on_lan(&mut options);
        }

        let link = self.resolve_link(ctx)?;
        let addresses = Vec::new();
        Ok(AttachLinkArgs { link, addresses, options })
    }

    /// Lets the kernel accept IPv6 router advertisements, as CNI's reference plugins do, if the
    /// container is on a physical LAN or `ipam` is empty.
    ///
    /// Does nothing if the user has already configured that, with the address `slaac` or with a
    /// sysctl.
    fn add_accept_ra_option_if_on_lan(&self, options: &mut AttachLinkOptions) {
        let accept_ra_key = format!("net/ipv6/conf/{}/accept_ra", self.cni_env.ifname);
        let is_on_lan = self.keys.is_on_lan || self.has_empty_ipam();
        let is_configured = self.addresses.iter().any(|text| text == "slaac")
            || options.sysctls.iter().any(|setting| setting.key == accept_ra_key);
        if !is_on_lan || is_configured {
            return;
        }

        // The sysctl does not exist on a link whose MTU is too small for IPv6, or on a kernel
        // without IPv6.
        let supports_ipv6 = options.mtu.is_none_or(|mtu| mtu.0 >= IPV6_MIN_MTU)
            && sysctl::get("net/ipv6/conf/default/accept_ra").is_some();
        if supports_ipv6 {
            options.sysctls.push(Sysctl::new(accept_ra_key, "1"));
        }
    }

    pub fn build_attach_request(
        &self,
        ctx: &Context,
        args: AttachLinkArgs,
    ) -> Result<AttachRequest, CniError> {
        let mut request = attach::build_request(ctx, self.cni_env.container_target()?, args)?;
        request.bridge_flags.clone_from(&self.keys.flags);
        Ok(request)
    }

    /// Builds an attach request with the link and addresses of `args`, but no routes or ports.
    /// Returns the request, and the name and spec of the network that contains the addresses.
    pub fn resolve_link_and_network(
        &self,
        ctx: &Context,
        args: &AttachLinkArgs,
    ) -> Result<(AttachRequest, NetworkName, NetworkSpec), CniError> {
        let mut request = self.build_attach_request(ctx, args_without_addresses(args))?;
        request.addresses.clone_from(&args.addresses);
        let (name, spec) = engine_host::load_ipam_network_for_request(ctx, &request)?;
        Ok((request, name, spec))
    }

    /// Fills `args.addresses` if no other IPAM plugin is involved.
    ///
    /// The addresses that the runtime requests for the container replace those of the `address`
    /// key. Without either, `choose_auto_or_no_address` decides.
    pub fn fill_address_args(
        &self,
        ctx: &Context,
        args: &mut AttachLinkArgs,
    ) -> Result<CniAddressPlan, CniError> {
        let runtime_requested_texts = self.config.requested_ips(self.cni_env);
        let has_requested_ips = !runtime_requested_texts.is_empty();
        let address_texts =
            if has_requested_ips { &runtime_requested_texts } else { &self.addresses };

        let source = self.load_network_and_inline_subnets(ctx, args, address_texts)?;
        // Parse the given addresses. The network supplies the prefix length of one that has none.
        for text in address_texts {
            args.addresses.push(self.parse_address(text, &source.name, &source.network)?);
        }
        let static_ips: Vec<_> = args.addresses.iter().filter_map(ip_if_static_address).collect();

        // If the runtime requests addresses, add `auto` to allocate in the inline subnets that
        // contain none of them. No `auto` is added to the entries of the `address` key.
        let mut subnets_lacking_address = source.inline_pool.subnets.clone();
        if has_requested_ips {
            subnets_lacking_address
                .retain(|subnet| static_ips.iter().all(|ip| !subnet.contains(ip.ip())));
            if !subnets_lacking_address.is_empty() {
                args.addresses.push(AddressSpec::Auto);
            }
        }
        if args.addresses.is_empty() {
            args.addresses.push(self.choose_auto_or_no_address(ctx, &source));
        }

        // Work out the subnets in which `auto` allocates. Inline subnets take the place of the
        // registered network's subnets.
        let auto_subnets = if !args.addresses.contains(&AddressSpec::Auto) {
            Vec::new()
        } else if source.has_inline_subnets() {
            subnets_lacking_address
        } else {
            source.network.subnets.clone()
        };
        if source.has_inline_subnets() {
            args.options.subnets.clone_from(&auto_subnets);
        }
        self.build_address_plan(source, &static_ips, auto_subnets)
    }

    /// Looks up the container's network, and combines it with the inline subnets. Takes the
    /// subnets out of `args.options`.
    fn load_network_and_inline_subnets(
        &self,
        ctx: &Context,
        args: &mut AttachLinkArgs,
        address_texts: &[String],
    ) -> Result<AddressSource, CniError> {
        let request = self.build_network_lookup_request(ctx, args, address_texts)?;
        let (name, mut network) = engine_host::load_ipam_network_for_request(ctx, &request)?;

        let mut inline_pool = if self.host_local.has_no_ranges() {
            NetworkSpec::default()
        } else {
            let requested_ips = parse_requested_ips(self.cni_env, self.config)?;
            self.host_local.build_address_pool(ctx, &name, &network, &requested_ips)?
        };
        // Inline subnets come from the `host-local` keys, and from netpipe's own `subnet` option.
        inline_pool.subnets.append(&mut args.options.subnets);
        if !inline_pool.subnets.is_empty() {
            network = network.with_pool(&inline_pool);
        }

        Ok(AddressSource { name, network, inline_pool, is_named: request.network.is_some() })
    }

    fn choose_auto_or_no_address(&self, ctx: &Context, source: &AddressSource) -> AddressSpec {
        let asks_for_allocation = source.has_inline_subnets()
            || source.is_named
            || self.config.uses_same_plugin_for_ipam();
        if asks_for_allocation {
            return AddressSpec::Auto;
        }
        if self.has_empty_ipam() {
            return AddressSpec::None;
        }
        // The configuration says nothing about addresses, but a network with subnets is registered
        // for the link.
        if !source.network.subnets.is_empty() {
            return AddressSpec::Auto;
        }

        // There is nothing to allocate from. Warn, in case the user has forgotten `ipam`.
        if self.config.ipam.is_none() {
            let name = &source.name;
            ctx.warn(format!(
                "there is no `ipam`, and network `{name}` has no subnet: the interface gets \
                         no address"
            ));
        }
        AddressSpec::None
    }

    fn build_address_plan(
        &self,
        source: AddressSource,
        static_ips: &[IpNetwork],
        auto_subnets: Vec<IpNetwork>,
    ) -> Result<CniAddressPlan, CniError> {
        let mut pool = source.inline_pool;
        pool.subnets = auto_subnets;

        let mut ipam_result = self.host_local.build_routes_and_dns_result()?;
        for ip in static_ips.iter().chain(&pool.subnets) {
            let gateway = self.choose_gateway(*ip, &source.network);
            // Listing the gateway in the pool keeps its address from being allocated.
            pool.gateways.extend(gateway);
            ipam_result.ips.push(CniIpConfig::new(*ip, gateway));
        }

        let has_subnets = !pool.subnets.is_empty();
        Ok(CniAddressPlan { ipam_result, pool: has_subnets.then_some(pool) })
    }

    /// Builds a request that serves only to look up the network. If a bridge carries several
    /// networks, a given address selects the network that contains it.
    fn build_network_lookup_request(
        &self,
        ctx: &Context,
        args: &AttachLinkArgs,
        address_texts: &[String],
    ) -> Result<AttachRequest, CniError> {
        let mut request = self.build_attach_request(ctx, args_without_addresses(args))?;
        request.addresses = address_texts
            .iter()
            .filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok())
            .filter_map(|ip| ip_to_address_spec(ip.into()).ok())
            .collect();
        if address_texts.is_empty() {
            request.addresses.push(AddressSpec::Auto);
        }
        Ok(request)
    }

    /// Parses an address argument. A bare IP address gets the prefix length of its subnet.
    fn parse_address(
        &self,
        text: &str,
        network_name: &NetworkName,
        network: &NetworkSpec,
    ) -> Result<AddressSpec> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            let subnets = self.with_static_address_subnets(network);
            return ip_to_address_spec(ipam::ip_with_prefix_len_of_its_subnet(
                &subnets,
                network_name,
                ip,
            )?);
        }
        text.parse().map_err(|error: Error| {
            error.with_prefix(&format!("address `{}`", escape_and_truncate(text)))
        })
    }

    fn choose_gateway(&self, ip: IpNetwork, network: &NetworkSpec) -> Option<IpAddr> {
        let configured = self.host_local.gateway_for(ip.ip()).or(network.default_gateway_for(ip));
        if configured.is_none() && self.keys.gateway.is_some() {
            return Some(allocation::default_gateway_for_subnet(ip));
        }
        configured
    }

    /// Returns the subnets of `network` plus those of the `address` key, which also supply the
    /// prefix length for a requested address.
    fn with_static_address_subnets(&self, network: &NetworkSpec) -> NetworkSpec {
        let static_subnets =
            self.addresses.iter().filter_map(|text| ip_if_static_address(&text.parse().ok()?));
        NetworkSpec {
            subnets: network.subnets.iter().copied().chain(static_subnets).collect(),
            ..NetworkSpec::default()
        }
    }
}

fn ip_if_static_address(address: &AddressSpec) -> Option<IpNetwork> {
    match address {
        AddressSpec::Static(address) => Some(address.ip),
        _ => None,
    }
}
