//! ADD: connects a container, or leaves nothing behind, at the plugin for addresses neither.

use serde_json::{Value, json};

use super::call::{Call, Refused};
use super::config::Config;
use super::delegate::Delegate;
use super::keys::Gateway;
use super::network::{AddressPlan, Network, bare, fixed};
use super::result::Answer;
use super::{labels, routes, served};
use netpipe_attach::access::set_compose_role;
use netpipe_attach::services::offer;
use netpipe_attach::{engine_nat, engine_network, multihomed};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::neighbours::is_host_there;
use netpipe_host::bridge::gateway;
use netpipe_plan::router::choose;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::{
    AddressRange, AddressSpec, AttachArgs, Attachment, LinkArg, LinkKind, NetworkName, NetworkSpec,
    PortVlan, ServicesAndPorts,
};
use netpipe_sys::link::Link;
use netpipe_sys::lock::Lock;

pub fn add(ctx: &Context, call: &Call, config: &Config) -> Result<Value, Refused> {
    let mut adding = Adding {
        ctx,
        call,
        config,
        network: Network::of(call, config)?,
        delegate: Delegate::of(config),
        is_connected: false,
        has_asked: false,
        is_served: false,
    };
    adding.run().map_err(|refused| adding.undo(refused))
}

struct Adding<'a> {
    ctx: &'a Context,
    call: &'a Call,
    config: &'a Config,
    network: Network<'a>,
    delegate: Option<Delegate<'a>>,
    is_connected: bool,
    /// Whether the plugin for addresses may have reserved one.
    has_asked: bool,
    /// Whether netpipe is the network's gateway.
    is_served: bool,
}

impl Adding<'_> {
    fn run(&mut self) -> Result<Value, Refused> {
        let (ctx, config) = (self.ctx, self.config);
        let before = Answer::before(config)?;
        for key in &self.network.keys.idle {
            ctx.warn(format!("`{key}` has no effect: it is for a bridge"));
        }
        let (record, given) = self.connect()?;
        let bridge = match record.kind {
            LinkKind::Bridge => links::find(&mut ctx.host_netlink()?, &record.link)?,
            _ => None,
        };
        let mut answer = Answer::of(
            &record,
            &self.call.netns,
            bridge.as_ref().and_then(|link| link.mac),
        );
        answer.add_gateways(&given);
        if let Some(gateway) = self.network.keys.gateway.filter(|_| !self.is_served) {
            self.serve(&record, bridge.as_ref(), &answer, gateway)?;
        }
        let agent = std::iter::once_with(|| netpipe_dns::server_for(ctx, &record)).flatten();
        let agent = agent.map(|server| json!({ "nameservers": [server] }));
        let dns = config.dns.clone().into_iter().chain(given.dns).chain(agent);
        Ok(answer.after(before, dns).into_json(config.version()?))
    }

    /// Returns the record, and what came with its addresses.
    fn connect(&mut self) -> Result<(AttachmentRecord, Answer), Refused> {
        let (ctx, config, target) = (self.ctx, self.config, self.call.target()?);
        let (labels, role) = labels::read(self.call, config, &|text| ctx.warn_once(text.into()))?;
        let mut args = self.network.args(ctx, labels.lists?)?;
        let mut inside = None;
        let AddressPlan { mut given, pool } = match self.delegate {
            Some(_) => self.ask(
                inside.insert(engine_network::inside(ctx, &target)?),
                &mut args,
            )?,
            None => self.network.offer(ctx, &mut args)?,
        };
        let gateway = self.network.keys.gateway;
        let (name, network, lock) = self.network_for(&args, &mut given)?;
        self.is_served = network.is_served();
        let _ports =
            served::add_wishes(ctx, self.call, config, &name, &network, &mut args.options)?;
        // The reference plugin gives no route that its configuration does not name.
        let has_own_routes = self.is_served
            && (self.network.keys.masquerades || engine_nat::is_for_cni(ctx, &name)?);
        // A link that is there already does not look for a router by itself.
        let needs_router = self.is_connected && args.options.default_route;
        if needs_router || gateway.is_some_and(|gateway| gateway.is_default) {
            given.add_defaults();
        }
        let inside = match inside {
            None if self.is_served || !given.routes.is_empty() => {
                engine_network::inside(ctx, &target)?
            }
            inside => inside.unwrap_or_default(),
        };
        let behind = multihomed::behind(&inside);
        if network.has_way_out()
            && !has_own_routes
            && !args.options.default_route
            && behind.is_some()
        {
            args.options.metric = args.options.metric.or(behind);
            args.options.default_route = true;
        }
        let defaults = routes::add(&given, &inside, &mut args.options)?;
        let mut request = self.network.request(ctx, args)?;
        request.routes.extend(defaults);
        request.own_routes = has_own_routes;
        if behind.is_some() {
            multihomed::answer_by_own_link(&mut request, &network);
        }
        if let Some(pool) = pool {
            let gateways = pool.gateways.into_iter();
            request.exclude = pool.exclude;
            request.exclude.extend(gateways.map(AddressRange::from));
            request.ranges = pool.ranges;
        }
        let mut record =
            offer::connect_with_optional_ports(ctx, &target, &labels.offer?, |offer| {
                self.attach(request.clone(), &network, offer)
            })?;
        drop(lock);
        set_compose_role(ctx, &mut record, role);
        Ok((record, given))
    }

    /// Creates the link, or completes the one that is there, with the services and ports of the container's labels.
    fn attach(
        &mut self,
        mut request: Attachment,
        network: &NetworkSpec,
        labelled: &ServicesAndPorts,
    ) -> Result<AttachmentRecord> {
        let ctx = self.ctx;
        // No call tells whether the container gets further networks.
        let others = offer::add(ctx, labelled, &mut request, network, true)?;
        let record = match self.is_connected {
            true => engine_network::complete(ctx, &request)?,
            false => engine_network::connect(ctx, &request)?.record,
        };
        self.is_connected = true;
        offer::retire(ctx, &record, &others);
        Ok(record)
    }

    /// The network of the container's addresses, with the NAT that `ipMasq` asks for and the lock that
    /// keeps it. Gives the addresses their gateways where netpipe or the host is that.
    fn network_for(
        &self,
        args: &AttachArgs,
        given: &mut Answer,
    ) -> Result<(NetworkName, NetworkSpec, Option<Lock>), Refused> {
        let (ctx, keys) = (self.ctx, &self.network.keys);
        let is_bare = args.addresses.iter().all(|it| *it == AddressSpec::None);
        if is_bare && args.options.port_security {
            let why = "port security passes only known addresses, and this network assigns none";
            return Err(Error::usage(why)
                .hint("add `ipam`, or leave `macspoofchk` out")
                .into());
        }
        let masquerades = keys.masquerades && !is_bare;
        let lock = masquerades.then(|| engine_nat::lock(ctx)).transpose()?;
        let (link, name, mut network) = self.network.registered(ctx, args)?;
        for ip in &mut given.ips {
            let served = network
                .gateway_for(ip.address)
                .filter(|_| network.is_served());
            let first =
                (keys.gateway.is_some() || masquerades).then(|| choose::gateway(ip.address));
            ip.gateway = served.or(ip.gateway).or(first);
        }
        if masquerades {
            served::check_link(&link, &network, false)?;
            if network.tenant.is_none() {
                served::masquerade(ctx, keys, &name, &link.link.name, given)?;
                network = self.network.registered(ctx, args)?.2;
            }
        }
        Ok((name, network, lock))
    }

    /// Gets the addresses from another plugin.
    fn ask(&mut self, inside: &Inside, args: &mut AttachArgs) -> Result<AddressPlan, Refused> {
        let Some(delegate) = &self.delegate else {
            return Ok(AddressPlan::default());
        };
        let masquerades = self.network.keys.masquerades;
        let (link, _, network) = self.network.registered(self.ctx, args)?;
        if masquerades {
            served::check_link(&link, &network, delegate.is_dhcp())?;
        }
        // After a refusal, DEL would free the addresses of the interface that is there.
        let (target, ifname) = (self.call.target()?, self.call.interface()?);
        if inside.link(&ifname).is_some() {
            return Err(Error::conflict(format!("`{target}` has `{ifname}` already")).into());
        }
        // A link in a served network is made with its addresses, and has no server to ask for them.
        if delegate.needs_link() && !masquerades && !network.is_served() {
            let request = self.network.request(self.ctx, bare(args))?;
            engine_network::connect(self.ctx, &request)?;
            self.is_connected = true;
            // A network interface that has moved is no longer found by its MAC.
            if matches!(args.link, LinkArg::Nic(..)) {
                args.link = LinkArg::Link(request.link);
            }
        }
        self.has_asked = true;
        let given = delegate.add()?;
        let addresses = given.ips.iter().map(|ip| fixed(ip.address));
        args.addresses = addresses.collect::<Result<_>>()?;
        Ok(AddressPlan { given, pool: None })
    }

    /// Makes the host the gateway of the container's addresses.
    fn serve(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
        answer: &Answer,
        asked: Gateway,
    ) -> Result<(), Refused> {
        let gateways = answer.gateways();
        let is_leased = !record.leasing.asks.is_empty()
            || self.delegate.as_ref().is_some_and(Delegate::is_dhcp);
        let untagged = match &record.vlan {
            Some(PortVlan::Trunk(trunk)) if let Some(id) = trunk.native() => {
                Some(PortVlan::Access(id))
            }
            vlan => vlan.clone(),
        };
        let obstacle = match bridge {
            Some(_) if is_leased => "the DHCP server names another router: leave the key out",
            Some(link) if !is_host_there(untagged.as_ref(), link) => {
                "give the host the gateway's address in the VLAN first: netpipe vlan add"
            }
            Some(_) => {
                let served = gateway::serve(self.ctx, &record.link, &gateways, asked.replaces);
                return Ok(served.map_err(|error| {
                    let error = error.while_doing("`isGateway`");
                    match error.kind() == Kind::Conflict && !asked.replaces {
                        true => error.hint(
                            "name another `gateway`, or replace a bridge's own address with `forceAddress`",
                        ),
                        false => error,
                    }
                })?);
            }
            None => "netpipe gives the gateway's address to a Linux bridge only: leave the key out",
        };
        let held = links::addresses(&mut self.ctx.host_netlink()?)?;
        match gateways
            .iter()
            .all(|ip| held.iter().any(|held| held.ip.ip() == ip.ip()))
        {
            true => Ok(gateway::forwarding_with(self.ctx, &gateways, || Ok(()))?),
            false => Err(Refused::unsupported("isGateway", true, obstacle)),
        }
    }

    fn undo(&self, mut refused: Refused) -> Refused {
        // This comes first, because a lease is returned over the link.
        if let Some(delegate) = self.delegate.as_ref().filter(|_| self.has_asked)
            && let Err(why) = delegate.call("DEL")
        {
            refused = refused.left("the plugin for addresses may keep one", &why);
        }
        let disconnect = || -> Result<(), Refused> {
            Ok(engine_network::disconnect(
                &self.ctx.uninterruptible(),
                &self.call.target()?,
                &self.call.interface()?,
            )?)
        };
        if let Some(Err(why)) = self.is_connected.then(disconnect) {
            refused = refused.left("the interface stays", &why);
        }
        let sweep = || engine_nat::sweep(&self.ctx.uninterruptible());
        match self.network.keys.masquerades.then(sweep) {
            Some(Err(why)) => refused.left("the network stays", &why.into()),
            _ => refused,
        }
    }
}
