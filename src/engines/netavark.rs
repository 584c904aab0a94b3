//! netpipe as a plugin of Podman's netavark, called with the command as its first word and JSON on
//! standard input.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read;
use std::net::IpAddr;
use std::process::ExitCode;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::options::{self, Options};
use crate::cli::finish;
use crate::cli::output::Output;
use crate::error::{Context as _, Error, Result};
use crate::ops::attachment::engine_network;
use crate::ops::context::engine_call::Called;
use crate::ops::dns;
use crate::registry::record::{AttachmentRecord, EngineNetwork};
use crate::spec::{IfName, Target};
use crate::sys::signal::Interrupt;

/// The most bytes of a request.
const LONGEST: u64 = 4 << 20;

/// None of these is a command for people: `netpipe setup` takes no path.
pub(super) fn is_called(words: &[OsString]) -> bool {
    let words = words.iter().skip(1).map(|word| word.to_str());
    let words: Option<Vec<_>> = words.collect();
    match words.as_deref() {
        Some(["create" | "info"]) => true,
        Some(["setup" | "teardown", netns]) => netns.starts_with('/'),
        _ => false,
    }
}

pub(super) fn run(words: &[OsString]) -> ExitCode {
    let out = Output::new(false);
    let (answer, code) = match answer(words, &out) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(answer)) => (answer, ExitCode::SUCCESS),
        Err(error) => {
            let hints = error.hints().iter().map(|hint| format!("; {hint}"));
            let text = format!("{error}{}", hints.collect::<String>());
            (json!({ "error": text }), ExitCode::FAILURE)
        }
    };
    out.raw(format!("{answer}\n").as_bytes());
    match out.finish() {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn answer(words: &[OsString], out: &Output) -> Result<Option<Value>> {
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
        ["setup", netns] => setup(&read()?, netns, out).map(Some),
        ["teardown", netns] => teardown(&read()?, netns, out).map(|()| None),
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

/// A container of a network.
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

/// Checks a new network, and has Podman leave addresses and names to netpipe.
fn create(mut network: Map<String, Value>) -> Result<Value> {
    let parsed: Network = serde_json::from_value(Value::Object(network.clone()))
        .or_failed(|| "this is no network of netavark".into())?;
    let words = parsed.words(&["auto".into()])?;
    options::parse(["none".to_owned()].into_iter().chain(words))?;
    // Podman adds a gateway to a subnet without one, whoever that may be.
    let given = parsed.subnets.iter().flatten();
    let given = given.filter_map(|one| Some(one.gateway?.to_string()));
    let given: Vec<String> = given.collect();
    network.insert("dns_enabled".into(), false.into());
    let options = json!({ "driver": "netpipe", "gateways": given.join(" ") });
    network.insert("ipam_options".into(), options);
    Ok(Value::Object(network))
}

impl Network {
    /// The link and these addresses as words for `netpipe attach`, with the network's options.
    fn words(&self, addresses: &[String]) -> Result<Vec<String>> {
        let options = Options::of(&self.options.clone().unwrap_or_default())?;
        let link = options.link.ok_or_else(|| {
            Error::usage("the network names no link")
                .hint("create it with `-o bridge=br0`, or with `network`, `parent` or `ovs`")
        })?;
        let subnets = self.subnets.iter().flatten();
        let auto = addresses.iter().any(|address| address == "auto");
        // Of several routers, the first one is the way out.
        let mut has_way = [self.internal; 2];
        let parts = subnets.flat_map(|one| {
            let is_used = auto || addresses.iter().any(|address| is_in(address, one.subnet));
            let is_way = |ip: &IpAddr| {
                let way = &mut has_way[usize::from(ip.is_ipv6())];
                is_used && self.is_given(*ip) && !std::mem::replace(way, true)
            };
            let gateway = one.gateway.filter(is_way);
            let gateway = gateway.map(|gateway| format!("--gateway={gateway}"));
            let subnet = auto.then(|| format!("--subnet={}", one.subnet));
            gateway.into_iter().chain(subnet)
        });
        let words = std::iter::once(link).chain(addresses.iter().cloned());
        Ok(words.chain(parts).chain(options.words).collect())
    }

    /// Whether somebody named a gateway when the network was created. Networks of earlier releases do
    /// not say.
    fn is_given(&self, gateway: IpAddr) -> bool {
        let given = self
            .ipam_options
            .as_ref()
            .and_then(|all| all.get("gateways"));
        let is_it = |text: &str| text.parse() == Ok(gateway);
        given.is_none_or(|given| given.split(' ').any(is_it))
    }

    fn in_subnet(&self, ip: IpAddr) -> Result<String> {
        let mut subnets = self.subnets.iter().flatten();
        match subnets.find(|one| one.subnet.contains(ip)) {
            Some(one) => Ok(format!("{ip}/{}", one.subnet.prefix())),
            None => Err(Error::usage(format!("{ip} is in no subnet of the network"))),
        }
    }
}

fn is_in(address: &str, subnet: IpNetwork) -> bool {
    let address = address.parse::<IpNetwork>();
    address.is_ok_and(|address| subnet.contains(address.ip()))
}

impl Request {
    fn called(&self, netns: &str) -> Result<Called> {
        Ok(Called {
            target: self.container_name.parse()?,
            sandbox: Some(netns.parse::<Target>()?),
            network: EngineNetwork {
                name: format!("Podman network {}", self.network.name),
                container: self.container_id.clone(),
            },
        })
    }
}

fn setup(request: &Request, netns: &str, out: &Output) -> Result<Value> {
    let (network, own) = (&request.network, &request.network_options);
    let asked = own.static_ips.iter().flatten();
    let mut addresses: Vec<_> = asked
        .map(|ip| network.in_subnet(*ip))
        .collect::<Result<_>>()?;
    if addresses.is_empty() {
        addresses.push("auto".into());
    }
    let called = request.called(netns)?;
    let mac = own.static_mac.iter().map(|mac| format!("--mac={mac}"));
    let words = std::iter::once(called.target.to_string()).chain(network.words(&addresses)?);
    let words = words
        .chain([format!("--ifname={}", own.interface_name)])
        .chain(mac);
    let (global, attach) = options::parse(words)?;
    let mut ctx = global.context(Interrupt::install()?)?;
    ctx.called = Some(called);
    let mut answer = Value::Null;
    finish(ctx, out, |ctx| {
        let request = attach.request(ctx)?;
        let record = engine_network::connect(ctx, &request)?.record;
        answer = status(&record, dns::server_for(ctx, &record));
        Ok(())
    })?;
    Ok(answer)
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

fn teardown(request: &Request, netns: &str, out: &Output) -> Result<()> {
    let called = request.called(netns)?;
    let words = request.network.words(&["none".into()])?;
    let (global, _) = options::parse([called.target.to_string()].into_iter().chain(words))?;
    let mut ctx = global.context(Interrupt::install()?)?;
    let target = called.target.clone();
    ctx.called = Some(called);
    finish(ctx, out, |ctx| {
        engine_network::disconnect(ctx, &target, &request.network_options.interface_name)
    })
}
