//! netpipe as a plugin of Podman's netavark, called with the command as its first word and JSON on
//! standard input.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::options::{NetworkOptions, set_once};
use super::{Reply, one_line};
use crate::error::{Context as _, Error, Result};
use crate::ops::attachment::attach;
use crate::ops::attachment::engine_network;
use crate::ops::context::engine_call::Called;
use crate::ops::context::{HostOptions, Warn};
use crate::ops::dns;
use crate::registry::record::{AttachmentRecord, EngineNetwork, EngineNetworkName};
use crate::spec::{AddressSpec, AttachArgs, IfName, Target};
use crate::sys::boot::{self, Phase};
use crate::sys::signal::Interrupt;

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
        ["create"] => create(read()?).map(Some),
        ["setup", netns] => setup(&read()?, netns, warn).map(Some),
        ["teardown", netns] => teardown(&read()?, netns, warn).map(|()| None),
        _ => Err(Error::usage("this is no call of netavark").hint("Podman calls this program")),
    }
}

fn read<T: DeserializeOwned>() -> Result<T> {
    let mut text = Vec::new();
    let input = std::io::stdin().lock().take(LONGEST + 1);
    { input }
        .read_to_end(&mut text)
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
}

#[derive(Debug, Deserialize)]
struct Network {
    name: String,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    subnets: Option<Vec<Subnet>>,
    #[serde(default)]
    options: Option<BTreeMap<String, Value>>,
    #[serde(default)]
    ipam_options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    subnet: IpNetwork,
    #[serde(default)]
    gateway: Option<IpAddr>,
}

#[derive(Debug, Deserialize)]
struct ForContainer {
    interface_name: IfName,
    #[serde(default)]
    static_ips: Option<Vec<IpAddr>>,
    #[serde(default)]
    static_mac: Option<String>,
}

/// Checks a new network, and tells Podman to leave addresses and names to netpipe.
fn create(mut network: Map<String, Value>) -> Result<Value> {
    let parsed: Network = serde_json::from_value(Value::Object(network.clone()))
        .or_failed(|| "this is no network of netavark".into())?;
    parsed.args(&[])?;
    // Podman later makes up a gateway for a subnet without one: note which are real.
    let given = parsed.subnets.iter().flatten();
    let given = given.filter_map(|one| Some(one.gateway?.to_string()));
    let given: Vec<String> = given.collect();
    network.insert("dns_enabled".into(), false.into());
    let options = json!({ "driver": "netpipe", "gateways": given.join(" ") });
    network.insert("ipam_options".into(), options);
    Ok(Value::Object(network))
}

impl Network {
    /// The request for a container with these addresses, or with free ones if there are none.
    fn args(&self, ips: &[IpAddr]) -> Result<(HostOptions, AttachArgs)> {
        let network = NetworkOptions::of(self.options.clone().unwrap_or_default())?;
        let auto = ips.is_empty();
        let addresses = match auto {
            true => vec![AddressSpec::Auto],
            false => ips
                .iter()
                .map(|ip| self.in_subnet(*ip))
                .collect::<Result<_>>()?,
        };
        let hint = "create it with `-o bridge=br0`, or with `network`, `parent` or `ovs`";
        let mut args = network.args(addresses, hint)?;
        let (mut gateways, mut subnets) = (Vec::new(), Vec::new());
        // The first gateway of each family is the default route.
        let mut has_route = [self.internal; 2];
        for one in self.subnets.iter().flatten() {
            if auto {
                subnets.push(one.subnet);
            }
            if let Some(gateway) = one.gateway.filter(|ip| self.is_given(*ip))
                && (auto || ips.iter().any(|ip| one.subnet.contains(*ip)))
                && !std::mem::replace(&mut has_route[usize::from(gateway.is_ipv6())], true)
            {
                gateways.push(gateway);
            }
        }
        args.options.gateways.splice(..0, gateways);
        args.options.subnets.splice(..0, subnets);
        Ok((network.host, args))
    }

    /// Whether the user named a gateway at the network's creation. Networks of earlier releases do not
    /// record that.
    fn is_given(&self, gateway: IpAddr) -> bool {
        let given = self
            .ipam_options
            .as_ref()
            .and_then(|all| all.get("gateways"));
        let is_it = |text: &str| text.parse() == Ok(gateway);
        given.is_none_or(|given| given.split(' ').any(is_it))
    }

    fn in_subnet(&self, ip: IpAddr) -> Result<AddressSpec> {
        let mut subnets = self.subnets.iter().flatten();
        match subnets.find(|one| one.subnet.contains(ip)) {
            Some(one) => format!("{ip}/{}", one.subnet.prefix()).parse(),
            None => Err(Error::usage(format!("{ip} is in no subnet of the network"))),
        }
    }
}

impl Request {
    fn called(&self, netns: &str) -> Result<Called> {
        Ok(Called {
            target: self.container_name.parse()?,
            sandbox: Some(netns.parse::<Target>()?),
            network: EngineNetwork {
                name: EngineNetworkName::Podman(self.network.name.clone()),
                container: self.container_id.clone(),
            },
        })
    }
}

fn setup(request: &Request, netns: &str, warn: Warn<'_>) -> Result<Value> {
    let own = &request.network_options;
    let (host, mut args) = request
        .network
        .args(own.static_ips.as_deref().unwrap_or_default())?;
    set_once(
        "ifname",
        &mut args.options.ifname,
        own.interface_name.clone(),
    )?;
    if let Some(mac) = &own.static_mac {
        set_once("mac", &mut args.options.mac, mac.parse()?)?;
    }
    let called = request.called(netns)?;
    let target = called.target.clone();
    let mut ctx = host.context(Interrupt::install()?)?;
    (ctx.called, ctx.works_alone) = (Some(called), true);
    ctx.finish(warn, |ctx| {
        let record = engine_network::connect(ctx, &attach::request(ctx, target, args)?)?.record;
        Ok(status(&record, dns::server_for(ctx, &record)))
    })
}

/// The description of a connected container, as netavark has it.
fn status(record: &AttachmentRecord, server: Option<IpAddr>) -> Value {
    let subnets = record.own_addresses().into_iter().map(|ip| {
        let mut near = record
            .gateways
            .iter()
            .filter(|gateway| ip.contains(**gateway));
        json!({ "ipnet": ip, "gateway": near.next() })
    });
    let subnets: Vec<_> = subnets.collect();
    json!({
        "dns_search_domains": [],
        "dns_server_ips": Vec::from_iter(server),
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
    let called = request.called(netns)?;
    let network = NetworkOptions::of(request.network.options.clone().unwrap_or_default())?;
    let mut ctx = network.host.context(Interrupt::install()?)?;
    let target = called.target.clone();
    (ctx.called, ctx.works_alone) = (Some(called), true);
    ctx.finish(warn, |ctx| {
        engine_network::disconnect(ctx, &target, &request.network_options.interface_name)
    })
}
