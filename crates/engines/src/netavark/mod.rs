//! netpipe as a plugin of Podman's netavark, called with the command as its first word and JSON on
//! standard input.

mod create;
mod network;
mod ports;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::builtin::{Map, take};
use crate::options::{add_aliases, set_once};
use crate::{Reply, bridge, one_line};
use netpipe_attach::access::{note_unknown_labels, set_compose_role};
use netpipe_attach::change::resolver::note_servers;
use netpipe_attach::services::{health, offer};
use netpipe_attach::{attach, engine_host, engine_network, multihomed, publish};
use netpipe_base::{Context as _, Error, Result, file};
use netpipe_containers::Container;
use netpipe_containers::podman_database::find_callers_container;
use netpipe_context::{Context, DriverCall, Origin, Purpose, Warn, links};
use netpipe_host::bridge::ovs_bridge;
use netpipe_registry::record::{AttachmentRecord, EngineNetwork, EngineNetworkName};
use netpipe_spec::labels::{asks_for_discovery, meant};
use netpipe_spec::{
    AddressSpec, Attachment, ContainerLabels, DhcpHostname, IfName, LEAST_MTU_OF_IPV6, LinkConfig,
    LinkKind, Lists, NetworkSpec, ServicesAndPorts, Sysctl, Target, shown,
};
use netpipe_sys::boot::{self, Phase};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{sysctl, syslog};
use network::{Network, SERVERS};
use ports::PortMapping;

/// The most bytes of a request.
const LONGEST: u64 = 4 << 20;

/// No subcommand clashes with these: `netpipe setup` takes no path.
pub(super) fn is_called(words: &[OsString]) -> bool {
    let words = words.iter().skip(1).map(|word| word.to_str());
    let words: Option<Vec<_>> = words.collect();
    match words.as_deref() {
        Some(["create" | "info"]) => true,
        Some(["setup" | "teardown", netns]) => netns.starts_with('/'),
        _ => false,
    }
}

pub(super) fn run(words: &[OsString], warn: Warn<'_>) -> Reply {
    let answer = answer(words, warn);
    let is_error = answer.is_err();
    let body = answer.unwrap_or_else(|error| Some(json!({ "error": one_line(&error) })));
    let text = body.map(|body| body.to_string());
    Reply { text, is_error }
}

fn answer(words: &[OsString], warn: Warn<'_>) -> Result<Option<Value>> {
    let words: Vec<_> = words
        .iter()
        .skip(1)
        .map(|word| word.to_str().unwrap_or_default())
        .collect();
    match words.as_slice() {
        ["info"] => Ok(Some(
            json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" }),
        )),
        ["create"] => create::run(read()?, warn).map(Some),
        ["setup", netns] => setup(read()?, netns, warn).map(Some),
        ["teardown", netns] => teardown(&read()?, netns, warn).map(|()| None),
        _ => Err(Error::usage("this is no call of netavark").hint("Podman calls this program")),
    }
}

fn read<T: DeserializeOwned>() -> Result<T> {
    let text = file::read_up_to(std::io::stdin(), LONGEST + 1)
        .or_failed(|| "cannot read the request".into())?;
    if text.len() as u64 > LONGEST {
        return Err(Error::usage("the request is longer than 4 MiB"));
    }
    serde_json::from_slice(&text).or_failed(|| "this is no request of netavark".into())
}

/// A call about one container.
#[derive(Debug, Deserialize)]
struct Request {
    container_id: String,
    container_name: String,
    network: Network,
    network_options: ForContainer,
    #[serde(default)]
    port_mappings: Option<Vec<PortMapping>>,
}

#[derive(Debug, Deserialize)]
struct ForContainer {
    interface_name: IfName,
    #[serde(default)]
    static_ips: Option<Vec<IpAddr>>,
    #[serde(default)]
    static_mac: Option<String>,
    #[serde(default)]
    aliases: Option<Vec<String>>,
    #[serde(default)]
    options: Option<Map>,
}

impl ForContainer {
    fn apply(&self, options: &mut LinkConfig, labelled: Lists, warn: Warn<'_>) -> Result<()> {
        set_once("ifname", &mut options.ifname, self.interface_name.clone())?;
        if let Some(mac) = &self.static_mac {
            set_once("mac", &mut options.mac, mac.parse()?)?;
        }
        let mut rest = self.options.clone().unwrap_or_default();
        if let Some(name) = take(&mut rest, "host_interface_name") {
            set_once("host-ifname", &mut options.host_ifname, name.parse()?)?;
        }
        let lists = take_lists(&mut rest)?.or(labelled).or(options.lists());
        (options.inbound, options.outbound) = (lists.inbound, lists.outbound);
        // Podman's own drivers ignore them, so a container that has some must start.
        for key in rest.keys() {
            warn(&format!(
                "`{}` has no effect on a container's connection: netpipe's options are those of the \
                 network",
                shown(key)
            ));
        }
        Ok(())
    }
}

/// Takes the options `in` and `out`, which may also be written as the labels are.
fn take_lists(options: &mut Map) -> Result<Lists> {
    let mut labels = BTreeMap::new();
    for key in Vec::from_iter(options.keys().cloned()) {
        let label = format!("netpipe.{}", key.trim_start_matches("netpipe."));
        let Some(known) = meant(&label) else {
            continue;
        };
        if label != known {
            let error = Error::usage(format!("there is no option `{}`", shown(&key)));
            let known = known.trim_start_matches("netpipe.");
            return Err(error.hint(format!("did you mean `{known}`?")));
        }
        labels.insert(label, take(options, &key).unwrap_or_default());
    }
    ContainerLabels::parse(&labels).lists
}

impl Request {
    fn call(&self, netns: &str) -> Result<DriverCall> {
        Ok(DriverCall {
            target: self.container_name.parse()?,
            sandbox: Some(netns.parse::<Target>()?),
            network: EngineNetwork {
                local_address: None,
                name: EngineNetworkName::Podman(self.network.name.clone()),
                container: self.container_id.clone(),
                internal: self.network.internal,
            },
            binds_ports: true,
        })
    }
}

fn setup(mut request: Request, netns: &str, warn: Warn<'_>) -> Result<Value> {
    let call = request.call(netns)?;
    let target = call.target.clone();
    let host = request.network.options()?.host;
    let ctx = host.context(Purpose::RESTORE, Interrupt::install()?)?;
    let work = |ctx: &Context| {
        if request.network_options.static_ips.iter().flatten().count() > 0 {
            request.network.learn_subnets(ctx)?;
        }
        let network = &request.network;
        let found =
            find_callers_container(&request.container_id, &|text| ctx.warn_once(text.into()));
        let found = found.unwrap_or_else(|| Ok(Container::unreadable(&request.container_id)))?;
        let record = offer::connect_with_optional_ports(
            ctx,
            &target,
            &found.labels.parse().offer?,
            |offer| connect(ctx, &request, target.clone(), &found, offer, warn),
        );
        let mut record = record.inspect_err(|_| remove_bridge(ctx, network))?;
        set_compose_role(ctx, &mut record, found.compose_role());
        note_unknown_labels(ctx, &mut record, found.labels_unknown)?;
        if asks_for_discovery(&found.labels) {
            crate::asker::announce(ctx, &request.container_id, &record);
        }
        if found.check.is_some() && record.backend.is_some() && !health::is_followed(ctx, None) {
            // Podman shows a plugin's output only if it fails.
            let warning = health::unfollowed(&record.owner.target);
            syslog::warn(&warning);
            ctx.warn(warning);
        }
        let given = network.noted(SERVERS).filter(|all| !all.is_empty());
        let own = found.dns;
        // The agent learns a name's addresses only if it is the container's server.
        let (given, own) = match given {
            Some(given) if netpipe_dns::needs_netpipe_dns(ctx, &record) => {
                (None, if own.is_empty() { given } else { own })
            }
            given => (given, own),
        };
        if given.is_none() && !own.is_empty() {
            note_servers(ctx, &record, &own, None);
        }
        // Podman writes a container's own servers only if no network names any.
        let given = given.map(|given| if own.is_empty() { given } else { own });
        let agent = given
            .is_none()
            .then(|| netpipe_dns::server_for(ctx, &record));
        Ok(status(&record, given, agent.flatten()))
    };
    ctx.for_origin(Origin::Driver(call))
        .finish(warn, |ctx| ctx.patiently(work))
}

fn connect(
    ctx: &Context,
    call: &Request,
    target: Target,
    container: &Container,
    offer: &ServicesAndPorts,
    warn: Warn<'_>,
) -> Result<AttachmentRecord> {
    let (network, own) = (&call.network, &call.network_options);
    let ips = own.static_ips.as_deref().unwrap_or_default();
    let (_, mut args) = network.args(ips, &own.interface_name)?;
    own.apply(&mut args.options, container.labels.parse().lists?, warn)?;
    if args.addresses.contains(&AddressSpec::Dhcp) && args.options.dhcp_hostname.is_none() {
        let hostname = container.hostname.as_deref();
        args.options.dhcp_hostname =
            hostname.and_then(|it| it.parse().ok().or_else(|| DhcpHostname::near(it)));
    }
    if let Some((name, addresses)) = network.own_bridge() {
        bridge::make(ctx, &name, &args.options, &addresses)?;
    }
    let mut request = attach::request(ctx, target, args)?;
    (request.ranges, request.exclude) = (network.ranges(), network.excluded());
    let (_, mut spec) = engine_host::network_of(ctx, &request)?;
    if !network.internal {
        follow_routers(ctx, &mut request, &own.interface_name)?;
    }
    let aliases = own.aliases.as_deref().unwrap_or_default();
    add_aliases(ctx, &mut request.aliases, aliases);
    if spec.gives_default_route() {
        request.own_routes = network.refuses_default_route()? && !spec.internal;
    }
    let ports = call.port_mappings.as_deref().unwrap_or_default();
    if spec.has_way_out() && !network.internal {
        lead_outside(ctx, call, &spec, &mut request)?;
    } else if !ports.is_empty() {
        // Not an error, for another network of the container may publish them.
        ctx.warn(format!(
            "network `{}` publishes no ports (-p), because it has no NAT",
            shown(&network.name)
        ));
    }
    spec.internal |= network.internal;
    let connected = || -> Result<usize> {
        let inside = engine_network::inside(ctx, &request.target)?;
        Ok(inside
            .links
            .iter()
            .filter(|it| it.up && it.name != "lo")
            .count())
    };
    let is_last = offer.is_empty() || connected()? + 1 >= container.networks as usize;
    let others = offer::add(ctx, offer, &mut request, &spec, is_last)?;
    let record = engine_network::connect(ctx, &request.validated()?)?.record;
    offer::retire(ctx, &record, &others);
    Ok(record)
}

/// As with netavark's macvlan and ipvlan, a container in a LAN takes routes from router advertisements, but no addresses.
fn follow_routers(ctx: &Context, request: &mut Attachment, ifname: &IfName) -> Result<()> {
    let parent = links::find(&mut ctx.host_netlink()?, &request.link.name)?;
    let is_on_nic = match request.link.kind {
        Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
        None => {
            parent.as_ref().is_some_and(|link| !link.is_bridge())
                && !ovs_bridge::has(ctx, &request.link.name)?
        }
    };
    let mtu = request.mtu.map(|it| it.0).or(parent.map(|link| link.mtu));
    let has_ipv6 = mtu.is_some_and(|mtu| mtu >= LEAST_MTU_OF_IPV6)
        && sysctl::get("net/ipv6/conf/default/accept_ra").is_some();
    let asks_itself = request
        .addresses
        .iter()
        .any(|it| matches!(it, AddressSpec::Slaac | AddressSpec::Dhcp6));
    let key = |name| format!("net/ipv6/conf/{ifname}/{name}");
    let is_set = |name| request.sysctls.iter().any(|it| it.key == key(name));
    if !is_on_nic || !has_ipv6 || asks_itself || is_set("accept_ra") {
        return Ok(());
    }

    if !is_set("autoconf") {
        request.sysctls.push(Sysctl::new(key("autoconf"), "0"));
    }
    request.sysctls.push(Sysctl::new(key("accept_ra"), "1"));
    Ok(())
}

/// The first of a container's networks with a way out gets its default route and its ports.
fn lead_outside(
    ctx: &Context,
    call: &Request,
    network: &NetworkSpec,
    request: &mut Attachment,
) -> Result<()> {
    let ports = ports::published(call.port_mappings.as_deref().unwrap_or_default());
    let ports = ports.map_err(|error| error.while_doing("-p"))?;
    let ifname = &call.network_options.interface_name;
    let ports = publish::left_for(ctx, &request.target, ifname, network, ports)?;
    request.publish.extend(ports);
    let behind = multihomed::behind(&engine_network::inside(ctx, &request.target)?);
    if let Some(metric) = behind.filter(|_| !request.own_routes) {
        request.metric.get_or_insert(metric);
        request.default_route = true;
    }
    // A later network of Podman's own takes the default route of IPv6: its metric is 100.
    if behind.is_some() || network.subnets.iter().any(|subnet| subnet.is_ipv6()) {
        multihomed::answer_by_own_link(request, network);
    }
    Ok(())
}

/// Removes a network's own bridge after its last container: no call tells of the network's end.
fn remove_bridge(ctx: &Context, network: &Network) {
    if let Some((name, addresses)) = network.own_bridge()
        && let Err(error) = bridge::remove(ctx, &name, &addresses)
    {
        ctx.warn(error.to_string());
    }
}

/// The description of a connected container, as netavark has it. Without `given` DNS servers or the
/// `agent`, it has those of its leases.
fn status(record: &AttachmentRecord, given: Option<Vec<IpAddr>>, agent: Option<IpAddr>) -> Value {
    let servers = given.or(agent.map(|agent| vec![agent]));
    let leases = || record.leasing.leases.iter();
    let leased = || leases().flat_map(|lease| lease.dns.clone()).collect();
    let domains = leases().flat_map(|lease| lease.domain.iter().chain(&lease.search));
    let mut domains: Vec<_> = domains.map(ToString::to_string).collect();
    domains.dedup();
    if agent.is_some() {
        domains = crate::hook::dns::search_list(&domains);
    }
    let subnets = record.own_addresses().into_iter().map(|ip| {
        let mut near = record
            .gateways
            .iter()
            .filter(|gateway| ip.contains(**gateway));
        json!({ "ipnet": ip, "gateway": near.next() })
    });
    let subnets: Vec<_> = subnets.collect();
    json!({
        "dns_search_domains": domains,
        "dns_server_ips": servers.unwrap_or_else(leased),
        "interfaces": {
            record.owner.ifname.as_str(): { "mac_address": record.mac, "subnets": subnets },
        },
    })
}

fn teardown(request: &Request, netns: &str, warn: Warn<'_>) -> Result<()> {
    // The link ends with the machine, and the record keeps the addresses for the next boot.
    if boot::phase() == Some(Phase::Stopping) {
        return Ok(());
    }
    let call = request.call(netns)?;
    let network = request.network.options()?;
    let ctx = network
        .host
        .context(Purpose::RESTORE, Interrupt::install()?)?;
    let target = call.target.clone();
    ctx.for_origin(Origin::Driver(call)).finish(warn, |ctx| {
        let ifname = &request.network_options.interface_name;
        ctx.patiently(|ctx| engine_network::disconnect(ctx, &target, ifname))?;
        remove_bridge(ctx, &request.network);
        Ok(())
    })
}

#[cfg(test)]
mod properties;
