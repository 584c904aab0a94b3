//! A network whose links netpipe makes: from its configuration to the request for one container.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::call::{Call, Refused};
use super::config::{Config, Section, typed};
use super::ipam::wanted;
use super::keys::{Keys, Unnamed, interface_of};
use super::ranges::Ranges;
use super::result::{Answer, Ip, Route};
use crate::options::{NetworkOptions, set_once};
use netpipe_attach::{attach, engine_host};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_plan::router::choose;
use netpipe_spec::{
    AddressSpec, AttachArgs, Attachment, LEAST_MTU_OF_IPV6, LinkArg, LinkConfig, Lists,
    NetworkName, NetworkSpec, StaticAddress, Sysctl, shown,
};
use netpipe_sys::sysctl;
use netpipe_tenants::ipam;

pub struct Network<'a> {
    call: &'a Call,
    config: &'a Config,
    options: NetworkOptions,
    pub keys: Keys,
    ranges: Ranges,
    /// The value of `address`.
    addresses: Vec<String>,
}

/// A container's addresses before the attach: those that are known, and the pool from which `auto` chooses.
#[derive(Default)]
pub struct AddressPlan {
    /// The subnets with their gateways, the routes and the DNS settings.
    pub given: Answer,
    pub pool: Option<NetworkSpec>,
}

/// The keys for netpipe. Those of its own addresses may stand below `ipam`.
pub(crate) fn all_keys(config: &Config) -> Section {
    let mut all = config.keys();
    if config.is_own_ipam() {
        all.extend(config.ipam_keys());
    }
    all
}

/// The same link without addresses, and without the options that need them.
pub fn bare(args: &AttachArgs) -> AttachArgs {
    AttachArgs {
        link: args.link.clone(),
        addresses: vec![AddressSpec::None],
        options: LinkConfig {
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

pub fn fixed(ip: IpNetwork) -> Result<AddressSpec> {
    netpipe_spec::check_host_address(ip)?;
    Ok(AddressSpec::Static(StaticAddress { ip, gateway: None }))
}

impl<'a> Network<'a> {
    pub fn of(call: &'a Call, config: &'a Config) -> Result<Self, Refused> {
        let (mut all, mut ipam) = (config.keys(), config.ipam_keys());
        let mut ranges = Ranges::default();
        if config.is_own_ipam() {
            // Without `routes`, this is netpipe's option too, which makes the default route.
            let gateway = ipam.get("gateway").filter(|_| !ipam.contains_key("routes"));
            let gateway = gateway.and_then(|ip| ip.as_str()?.parse().ok());
            ranges = Ranges::take(&mut ipam, config)?;
            let is_taken = !ipam.contains_key("gateway");
            ranges
                .routes
                .extend(gateway.filter(|_| is_taken).map(Route::default_via));
            all.extend(ipam);
        } else if let (None, Some(key)) = (config.ipam_kind(), ipam.keys().next()) {
            let why = format!("`ipam` has `{}`, but no `type`", shown(key));
            return Err(Error::usage(why).hint("add `\"type\": \"netpipe\"`").into());
        }
        let addresses: Vec<String> = match all.remove("address") {
            Some(Value::String(one)) => vec![one],
            other => other.map_or(Ok(Vec::new()), |list| typed("address", list))?,
        };
        if !addresses.is_empty() && config.ipam_kind().is_some() && !config.is_own_ipam() {
            let error = Error::usage("`address` cannot be used with another plugin in `ipam`");
            return Err(error.hint("leave one of the two out").into());
        }
        let keys = Keys::take(&mut all, config.runtime_config.device.as_deref())?;
        let options = NetworkOptions::of(all).map_err(Refused::config)?;
        let addresses = addresses.iter().flat_map(|text| text.split(','));
        Ok(Self {
            call,
            config,
            options,
            keys,
            ranges,
            addresses: addresses.map(str::to_owned).collect(),
        })
    }

    fn link(&self, ctx: &Context) -> Result<LinkArg> {
        let hint = "add `\"bridge\": \"cni0\"`, or `master` for a network interface, or `network`";
        match &self.keys.unnamed {
            None => Ok(self.options.args(Vec::new(), hint)?.link),
            Some(Unnamed::OfDevice(key, path)) => {
                format!("phys:{}", interface_of(key, path)?).parse()
            }
            Some(Unnamed::OnUplink(kind)) => match engine_host::uplink(ctx)? {
                Some(name) => format!("{kind}:{name}").parse(),
                None => Err(Error::not_found(
                    "there is no `master`, and the host has no default route",
                )
                .hint("name the network interface: `\"master\": \"eth0\"`")),
            },
        }
    }

    /// Whether `ipam` is there and names no plugin.
    fn has_empty_ipam(&self) -> bool {
        self.config.ipam.is_some() && self.config.ipam_kind().is_none()
    }

    /// The arguments for the container, with the access lists of its labels and without addresses.
    pub fn args(&self, ctx: &Context, labelled: Lists) -> Result<AttachArgs> {
        let mut options = self.options.attach.clone();
        let lists = labelled.or(options.lists());
        (options.inbound, options.outbound) = (lists.inbound, lists.outbound);
        // A container may be in one subnet twice, as with the reference plugins.
        options.same_subnet = true;
        if let Some(mac) = self.config.mac(self.call) {
            options.mac = Some(mac.parse()?);
        }
        if !self.call.ifname.is_empty() {
            set_once("ifname", &mut options.ifname, self.call.ifname.parse()?)?;
            // The reference plugins leave it to the kernel to follow a LAN's routers.
            let key = format!("net/ipv6/conf/{}/accept_ra", self.call.ifname);
            if (self.keys.is_on_lan || self.has_empty_ipam())
                && !self.addresses.iter().any(|text| text == "slaac")
                && options.sysctls.iter().all(|setting| setting.key != key)
                && options.mtu.is_none_or(|mtu| mtu.0 >= LEAST_MTU_OF_IPV6)
                && sysctl::get("net/ipv6/conf/default/accept_ra").is_some()
            {
                options.sysctls.push(Sysctl::new(key, "1"));
            }
        }
        let (link, addresses) = (self.link(ctx)?, Vec::new());
        Ok(AttachArgs {
            link,
            addresses,
            options,
        })
    }

    pub fn request(&self, ctx: &Context, args: AttachArgs) -> Result<Attachment, Refused> {
        let mut request = attach::request(ctx, self.call.target()?, args)?;
        request.bridge_flags.clone_from(&self.keys.flags);
        Ok(request)
    }

    /// The request for the link alone, and the network that these addresses are in.
    pub fn registered(
        &self,
        ctx: &Context,
        args: &AttachArgs,
    ) -> Result<(Attachment, NetworkName, NetworkSpec), Refused> {
        let mut request = self.request(ctx, bare(args))?;
        request.addresses.clone_from(&args.addresses);
        let (name, spec) = engine_host::network_of(ctx, &request)?;
        Ok((request, name, spec))
    }

    /// Puts netpipe's own addresses into the arguments: the container's, those of `address`, or `auto`.
    pub fn offer(&self, ctx: &Context, args: &mut AttachArgs) -> Result<AddressPlan, Refused> {
        let asked = self.config.ips(self.call);
        let texts = if asked.is_empty() {
            &self.addresses
        } else {
            &asked
        };
        let mut request = self.request(ctx, bare(args))?;
        // Among several networks on a bridge, an address selects its own.
        let ips = texts
            .iter()
            .filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
        request.addresses = ips.filter_map(|ip| fixed(ip.into()).ok()).collect();
        request
            .addresses
            .extend(texts.is_empty().then_some(AddressSpec::Auto));
        let (name, mut network) = engine_host::network_of(ctx, &request)?;
        let mut pool = NetworkSpec {
            subnets: std::mem::take(&mut args.options.subnets),
            ..NetworkSpec::default()
        };
        if !self.ranges.is_empty() {
            let wanted = wanted(self.call, self.config)?;
            let more = pool.subnets;
            pool = self.ranges.pool(ctx, &name, &network, &wanted)?;
            pool.subnets.extend(more);
        }
        let is_inline = !pool.subnets.is_empty();
        if is_inline {
            network = network.with_pool(&pool);
        }
        for text in texts {
            let known = |ip| ipam::in_subnet(&self.with_own_subnets(&network), &name, ip);
            args.addresses.push(match text.parse::<IpAddr>() {
                Ok(ip) => fixed(known(ip)?)?,
                Err(_) => text.parse().map_err(|error: Error| {
                    error.while_doing(&format!("address `{}`", shown(text)))
                })?,
            });
        }
        let own: Vec<_> = args.addresses.iter().filter_map(static_ip).collect();
        // Each of the configuration's subnets gives an address, also if another has the wanted one.
        if !asked.is_empty() {
            pool.subnets
                .retain(|subnet| own.iter().all(|ip| !subnet.contains(ip.ip())));
            args.addresses
                .extend((!pool.subnets.is_empty()).then_some(AddressSpec::Auto));
        }
        if args.addresses.is_empty() {
            let has_source = is_inline || request.network.is_some() || self.config.is_own_ipam();
            let is_bare = !has_source && (self.has_empty_ipam() || network.subnets.is_empty());
            if is_bare && self.config.ipam.is_none() {
                ctx.warn(format!("there is no `ipam`, and network `{name}` has no subnet: the interface gets no address"));
            }
            args.addresses.push(if is_bare {
                AddressSpec::None
            } else {
                AddressSpec::Auto
            });
        }
        if !is_inline {
            pool.subnets.clone_from(&network.subnets);
        }
        if !args.addresses.contains(&AddressSpec::Auto) {
            pool.subnets.clear();
        }
        let mut given = self.ranges.answer()?;
        for ip in own.iter().chain(&pool.subnets) {
            let gateway = self
                .ranges
                .gateway_for(ip.ip())
                .or(network.gateway_for(*ip));
            let gateway = gateway.or(self.keys.gateway.map(|_| choose::gateway(*ip)));
            pool.gateways.extend(gateway);
            given.ips.push(Ip::new(*ip, gateway));
        }
        if is_inline {
            args.options.subnets.clone_from(&pool.subnets);
        }
        let pool = Some(pool).filter(|pool| !pool.subnets.is_empty());
        Ok(AddressPlan { given, pool })
    }

    /// The network with the subnets of `address`, which tell the length of a wanted address too.
    fn with_own_subnets(&self, network: &NetworkSpec) -> NetworkSpec {
        let own = self
            .addresses
            .iter()
            .filter_map(|text| static_ip(&text.parse().ok()?));
        NetworkSpec {
            subnets: network.subnets.iter().copied().chain(own).collect(),
            ..NetworkSpec::default()
        }
    }
}

fn static_ip(address: &AddressSpec) -> Option<IpNetwork> {
    match address {
        AddressSpec::Static(address) => Some(address.ip),
        _ => None,
    }
}
