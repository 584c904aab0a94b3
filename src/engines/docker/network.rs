//! The calls of Docker's driver for networks (`docker network create -d netpipe`).

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ipam::{ip, read};
use crate::agent::plugin::again_later;
use crate::cli::Global;
use crate::engines::options::{self, Options};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::attachment::attach;
use crate::ops::docker::{address_space, bridge, network as networks};
use crate::ops::ipam::{self, network};
use crate::registry::docker::DockerNetwork;
use crate::registry::record::{AttachmentRecord, VERSION};
use crate::spec::{IfName, LinkArg, RouteSpec};
use crate::sys::signal::Interrupt;

/// Docker's own options of a network.
const INTERNAL: &str = "com.docker.network.internal";
const GIVEN: &str = "com.docker.network.generic";
const MTU: &str = "com.docker.network.driver.mtu";
/// The ports to publish.
const PORTS: &str = "com.docker.network.portmap";

/// Options of `netpipe attach` that Docker has for each network or container itself.
const DOCKERS: [(&str, &str); 8] = [
    ("address", "docker run --ip"),
    ("default-route", "docker network create --gateway"),
    ("gateway", "docker network create --gateway"),
    ("host-ifname", ""),
    ("ifname", ""),
    ("mac", "docker run --mac-address"),
    ("metric", ""),
    ("subnet", "docker network create --subnet"),
];

/// Options that say how netpipe works on this host, and not what a network is.
const AGENTS: [&str; 6] = [
    "engine",
    "host-name",
    "json",
    "ovs-db",
    "state-dir",
    "verbose",
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewNetwork {
    #[serde(rename = "NetworkID")]
    id: String,
    #[serde(default)]
    options: Option<BTreeMap<String, Value>>,
    #[serde(rename = "IPv4Data", default)]
    v4: Option<Vec<Subnet>>,
    #[serde(rename = "IPv6Data", default)]
    v6: Option<Vec<Subnet>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct Subnet {
    address_space: String,
    pool: String,
    gateway: String,
}

/// A call about a network or one of its endpoints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct About {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "EndpointID", default)]
    endpoint: String,
    #[serde(default)]
    interface: Option<Interface>,
    #[serde(default)]
    options: Option<BTreeMap<String, Value>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct Interface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_v6: String,
    mac_address: String,
}

/// The answer to a call; none if the driver has no such method.
pub(crate) fn answer(global: &Global, method: &str, request: Value) -> Result<Option<Value>> {
    // What needs nothing of the store.
    let told = match method {
        "GetCapabilities" => {
            json!({ "Scope": "local", "ConnectivityScope": "local", "GwAllocChecker": true })
        }
        "ProgramExternalConnectivity" => publish(&read(request)?)?,
        // Docker before version 28 makes up a gateway where none is given, whoever that may be.
        "GwAllocCheck" => json!({ "SkipIPv4": true, "SkipIPv6": true }),
        "EndpointOperInfo" => json!({ "Value": {} }),
        "Leave" | "RevokeExternalConnectivity" | "DiscoverNew" | "DiscoverDelete" => json!({}),
        _ => return work(global, method, request),
    };
    Ok(Some(told))
}

fn work(global: &Global, method: &str, request: Value) -> Result<Option<Value>> {
    let work: fn(&mut Context, Value) -> Result<Value> = match method {
        "CreateNetwork" => |ctx, request| create(ctx, &read(request)?),
        "DeleteNetwork" => |ctx, request| {
            let _lock = networks::lock(ctx)?;
            networks::delete(ctx, &read::<About>(request)?.network)?;
            Ok(json!({}))
        },
        "CreateEndpoint" => |ctx, request| connect(ctx, &read(request)?),
        "Join" => |ctx, request| join(ctx, &read(request)?),
        "DeleteEndpoint" => |ctx, request| {
            networks::disconnect(ctx, &read::<About>(request)?.endpoint)?;
            Ok(json!({}))
        },
        _ => return Ok(None),
    };
    let mut ctx = global.context(Interrupt::default())?;
    let again = method.starts_with("Delete").then(|| request.clone());
    let answer = work(&mut ctx, request);
    if let (Some(request), Err(error)) = (again, &answer)
        && error.kind() != Kind::Usage
    {
        again_later(global, move |ctx| work(ctx, request.clone()).map(drop));
    }
    ctx.keep_copy(&answer);
    for warning in ctx.warnings() {
        tracing::warn!(%warning, method, "for Docker");
    }
    answer.map(Some)
}

/// The options that somebody gave a network, with Docker's own one for the MTU by netpipe's name.
fn given(request: &NewNetwork) -> Result<BTreeMap<String, Value>> {
    let options = request.options.as_ref().and_then(|all| all.get(GIVEN));
    let mut given: BTreeMap<String, Value> = match options {
        None | Some(Value::Null) => BTreeMap::new(),
        Some(options) => read(options.clone())?,
    };
    if let Some(mtu) = given.remove(MTU) {
        given.entry("mtu".into()).or_insert(mtu);
    }
    let agents = |key: &&String| key.starts_with("kv") || AGENTS.contains(&key.as_str());
    if let Some(key) = given.keys().find(agents) {
        let error = Error::usage(format!("`{key}` is no option of a network of Docker's"));
        return Err(error.hint("it is one of the agent, which serves all networks"));
    }
    for (key, instead) in DOCKERS {
        if given.contains_key(key) {
            let error = Error::usage(format!("`{key}` is no option of a network of Docker's"));
            return Err(match instead {
                "" => error.hint("leave it out: it is for one container"),
                _ => error.hint(format!("Docker has its own: {instead}")),
            });
        }
    }
    Ok(given)
}

fn create(ctx: &mut Context, request: &NewNetwork) -> Result<Value> {
    let options = Options::with_tunnel(&given(request)?)?;
    let (link, words) = (options.link, options.words);
    let tunnel = match link.as_deref().and_then(|link| link.strip_prefix("net:")) {
        // The tunnel is on the bridge of that network, and in its VLAN.
        Some(name) if !options.tunnel.is_empty() => {
            let meant = network::link(ctx, LinkArg::Network(name.parse()?))?;
            let vlan = meant.vlan.map(|vlan| format!("--vlan={vlan}"));
            let words: Vec<String> = words.iter().cloned().chain(vlan).collect();
            Tunnel::of(options.tunnel, Some(meant.link.name.as_str()), &words)?
        }
        _ => Tunnel::of(options.tunnel, link.as_deref(), &words)?,
    };
    let link = link.or_else(|| tunnel.as_ref().map(|tunnel| tunnel.link.clone()));
    let link = link.ok_or_else(|| {
        Error::usage("the network names no link")
            .hint("create it with `-o bridge=br0`, or with `parent`, `ovs`, `network` or `vni`")
    })?;
    let mut alone = ["phys:", "veth:", "ipoib:"].iter();
    if let Some(kind) = alone.find(|kind| link.starts_with(**kind)) {
        return Err(
            Error::usage(format!("a network of Docker's cannot be a link `{kind}…`"))
                .hint("attach each container to it: netpipe attach"),
        );
    }
    let words: Vec<String> = [link].into_iter().chain(words).collect();
    let _lock = networks::lock(ctx)?;
    check(ctx, &request.id, &words)?;
    let network = request.network(ctx, words)?;
    tie(ctx, &network.words, &network.subnets)?;
    let made = furnish(ctx, network, tunnel);
    // Docker forgets a network that it cannot create.
    if made.is_err()
        && let Err(error) = networks::delete(ctx, &request.id)
    {
        ctx.warn(error.to_string());
    }
    made.map(|()| json!({}))
}

/// Makes the bridge and the tunnel of a network. The record names them before they are there.
fn furnish(ctx: &Context, mut network: DockerNetwork, tunnel: Option<Tunnel>) -> Result<()> {
    network.bridge = bridge::claimed(ctx, &network.words[0])?;
    if let Some(Tunnel { name, .. }) = &tunnel {
        network.tunnel = networks::claims_tunnel(ctx, name)?.then(|| name.clone());
    }
    networks::write(ctx, &network)?;
    if let Some(name) = &network.bridge {
        bridge::make(ctx, name, &network.words)?;
    }
    if let Some(tunnel) = tunnel {
        options::parse_tunnel(tunnel.words)?.make(ctx)?;
    }
    network.unfinished = false;
    networks::write(ctx, &network)
}

impl NewNetwork {
    /// The network as it is recorded, with its LINK and options for `netpipe attach`.
    fn network(&self, ctx: &Context, words: Vec<String>) -> Result<DockerNetwork> {
        let subnets = || self.v4.iter().chain(&self.v6).flatten();
        let gateways = subnets().map(|one| ip(&one.gateway));
        let gateways: Vec<Option<IpAddr>> = gateways.collect::<Result<_>>()?;
        let mut gateways: Vec<IpAddr> = gateways.into_iter().flatten().collect();
        if let (true, Some(name)) = (gateways.is_empty(), words[0].strip_prefix("net:")) {
            gateways = ipam::network(ctx, &name.parse()?)?.gateways;
        }
        let internal = self.options.as_ref().and_then(|all| all.get(INTERNAL));
        Ok(DockerNetwork {
            version: VERSION,
            host: ctx.host.clone(),
            id: self.id.clone(),
            words,
            internal: internal == Some(&Value::Bool(true)),
            subnets: subnets().filter_map(|one| one.pool.parse().ok()).collect(),
            gateways,
            gives_addresses: subnets().any(|one| one.address_space == "netpipe"),
            bridge: None,
            tunnel: None,
            unfinished: true,
        })
    }
}

/// Notes the bridge of a network where netpipe has its addresses.
fn tie(ctx: &Context, words: &[String], pools: &[IpNetwork]) -> Result<()> {
    let value = |start: &str| words.iter().find_map(|word| word.strip_prefix(start));
    let bridge = value("bridge:").or(value("ovs:"));
    let Some(bridge) = bridge.map(str::parse).transpose()? else {
        return Ok(());
    };
    let vlan = value("--vlan=").map(str::parse).transpose()?;
    for pool in pools {
        address_space::tie(ctx, *pool, &bridge, vlan)?;
    }
    Ok(())
}

/// Plans the link of a container: what is wrong with the options is told when they are given.
fn check(ctx: &mut Context, id: &str, words: &[String]) -> Result<()> {
    let called = networks::called(id)?;
    let (link, options) = words.split_at(1);
    let line = [called.target.to_string()].into_iter();
    let line = line.chain(link.to_vec()).chain(["none".into()]);
    let (_, attach) = options::parse(line.chain(options.to_vec()))?;
    let request = attach.request(ctx)?;
    ctx.called = Some(called);
    let planned = attach::dry_run(ctx, &request, None).map(drop);
    ctx.called = None;
    planned
}

/// The tunnel by which a network's bridge reaches other hosts.
struct Tunnel {
    name: IfName,
    /// The bridge, by the word for it as a LINK.
    link: String,
    words: Vec<String>,
}

impl Tunnel {
    fn of(options: Vec<String>, link: Option<&str>, words: &[String]) -> Result<Option<Self>> {
        if options.is_empty() {
            return Ok(None);
        }
        let value = |key: &str| {
            let mut all = options.iter().chain(words);
            let found = all.find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
            found.map(ToOwned::to_owned)
        };
        let (kind, id) = match value("--vni") {
            Some(vni) => ("vxlan", vni),
            None => ("gretap", value("--key").unwrap_or_else(|| "0".into())),
        };
        let link = link.map_or_else(|| format!("bridge:br{id}"), ToOwned::to_owned);
        let bridge = link.split_once(':').map_or(link.as_str(), |(_, name)| name);
        let name: IfName = format!("{}{id}", &kind[..2]).parse()?;
        let vlan = value("--vlan").map(|vlan| format!("--vlan={vlan}"));
        let line = [
            kind.to_owned(),
            name.to_string(),
            format!("--bridge={bridge}"),
        ];
        Ok(Some(Self {
            words: line.into_iter().chain(vlan).chain(options).collect(),
            name,
            link,
        }))
    }
}

/// Makes the link of a container.
fn connect(ctx: &mut Context, about: &About) -> Result<Value> {
    let network = networks::find(ctx, &about.network)?;
    let none = Interface::default();
    let own = about.interface.as_ref().unwrap_or(&none);
    let addresses: Vec<&str> = [own.address.as_str(), &own.address_v6]
        .into_iter()
        .filter(|address| !address.is_empty())
        .collect();
    let called = networks::called(&about.endpoint)?;
    let mut words = vec![called.target.to_string()];
    words.extend(network.words.first().cloned());
    words.extend(addresses.iter().map(ToString::to_string));
    if addresses.is_empty() {
        words.push("none".into());
    }
    words.extend(network.words.iter().skip(1).cloned());
    words.push(format!("--ifname={}", networks::link_of(&about.endpoint)?));
    if !own.mac_address.is_empty() {
        words.push(format!("--mac={}", own.mac_address));
    }
    if network.gives_addresses {
        let mut own = reserved_options(ctx, &addresses, &own.mac_address)?;
        let key = |word: &str| word.split('=').next().unwrap_or_default().to_owned();
        own.retain(|word| !words.iter().any(|given| key(given) == key(word)));
        words.extend(own);
    }
    let (_, attach) = options::parse(words)?;
    let request = attach.request(ctx)?;
    ctx.called = Some(called);
    let record = attach::attach(ctx, &request, None)?.record;
    // Docker takes only what it has not given.
    Ok(match own.mac_address.is_empty() && !record.shares_mac() {
        true => json!({ "Interface": { "MacAddress": record.mac } }),
        false => json!({}),
    })
}

/// The words for addresses that Docker has from netpipe, which has asked about them.
fn reserved_options(ctx: &Context, addresses: &[&str], mac: &str) -> Result<Vec<String>> {
    let first = addresses.first().map(|address| ip(address)).transpose()?;
    let space = match first.flatten() {
        Some(ip) => networks::address_space_of(ctx, ip, mac.parse().ok())?,
        None => None,
    };
    let space = space.map(|name| format!("--network={name}"));
    let words = ["--reserved", "--no-probe"].map(str::to_owned);
    Ok(words.into_iter().chain(space).collect())
}

/// Tells Docker which link to move into the container, and the routes there.
fn join(ctx: &mut Context, about: &About) -> Result<Value> {
    let network = networks::find(ctx, &about.network)?;
    let record = networks::attachment(ctx, &about.endpoint)?
        .ok_or_else(|| Error::not_found("netpipe has made no link for this container"))?;
    let mut answer = json!({
        "InterfaceName": { "SrcName": networks::link_of(&about.endpoint)?, "DstPrefix": "eth" },
        "StaticRoutes": routes(&record),
    });
    for router in networks::routers(ctx, &network, &record)? {
        let key = if router.is_ipv4() {
            "Gateway"
        } else {
            "GatewayIPv6"
        };
        answer[key] = json!(router);
    }
    Ok(answer)
}

/// The routes that Docker can add before the container's first instruction.
fn routes(record: &AttachmentRecord) -> Vec<Value> {
    let is_plain = |route: &&RouteSpec| route.metric.is_none() && route.table.is_none();
    let plain = record.routes.iter().filter(is_plain);
    let told = plain.map(
        |RouteSpec {
             destination, via, ..
         }| {
            let destination: &IpNetwork = destination;
            match via {
                Some(via) => json!({ "Destination": destination, "RouteType": 0, "NextHop": via }),
                None => json!({ "Destination": destination, "RouteType": 1 }),
            }
        },
    );
    told.collect()
}

/// Refuses to publish ports on a network by which containers reach a router themselves.
fn publish(about: &About) -> Result<Value> {
    let ports = about.options.as_ref().and_then(|all| all.get(PORTS));
    match ports.and_then(Value::as_array).map(Vec::len) {
        None | Some(0) => Ok(json!({})),
        Some(_) => Err(Error::usage(
            "ports cannot be published: the gateway of this network is not this host",
        )
        .hint("leave them out: the container has an address of its own in the network")),
    }
}
