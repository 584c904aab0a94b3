//! The calls of Docker's driver for networks (`docker network create -d netpipe`).

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ipam::ip;
use super::options::ForEndpoint;
use super::{again_later, gateway, ifname, new_network, on_records, on_store, ports, read, served};
use super::{dns, links as networks, way_out};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::attachment::attach;
use crate::ops::context::Settings;
use crate::registry::record::AttachmentRecord;
use crate::spec::{AddressSpec, AttachArgs, RouteSpec};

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
    /// The file of the container's network namespace.
    #[serde(default)]
    sandbox_key: String,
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
pub(super) fn answer(settings: &Settings, method: &str, request: Value) -> Result<Option<Value>> {
    // These need no store.
    let told = match method {
        "GetCapabilities" => {
            json!({ "Scope": "local", "ConnectivityScope": "local", "GwAllocChecker": true })
        }
        "Leave" | "DiscoverNew" | "DiscoverDelete" => json!({}),
        _ => return work(settings, method, request),
    };
    Ok(Some(told))
}

fn work(settings: &Settings, method: &str, request: Value) -> Result<Option<Value>> {
    let work: fn(&mut Context, Value) -> Result<Value> = match method {
        "GwAllocCheck" => |ctx, request| {
            let wanted = new_network::wanted(ctx, &read(request)?)?;
            gateway::check(ctx, &wanted)
        },
        "CreateNetwork" => {
            |ctx, request| new_network::create(ctx, &read(request)?).map(|()| json!({}))
        }
        "DeleteNetwork" => |ctx, request| {
            let _lock = networks::lock(ctx)?;
            networks::delete(ctx, &read::<About>(request)?.network)?;
            Ok(json!({}))
        },
        "CreateEndpoint" => |ctx, request| connect(ctx, &read(request)?),
        "Join" => |ctx, request| {
            let about: About = read(request)?;
            dns::joins(&about.endpoint, &about.sandbox_key);
            join(ctx, &about)
        },
        "EndpointOperInfo" => |ctx, request| {
            // Docker would not show the error.
            if let Err(error) = moved(ctx, &read::<About>(request)?.endpoint) {
                ctx.warn(error.to_string());
            }
            // Ports here would not reach `docker port`: Docker takes only its own Go types for them
            // (`getEndpointPortMapInfo` in moby's daemon/network.go).
            Ok(json!({ "Value": {} }))
        },
        "ProgramExternalConnectivity" => |ctx, request| {
            let About {
                endpoint, options, ..
            } = read(request)?;
            ports::program(ctx, &endpoint, &options.unwrap_or_default()).map(|()| json!({}))
        },
        "RevokeExternalConnectivity" => |ctx, request| {
            let endpoint = read::<About>(request)?.endpoint;
            if networks::served(ctx, &endpoint)?.is_some() {
                way_out::close(ctx, &endpoint)?;
            }
            Ok(json!({}))
        },
        "DeleteEndpoint" => |ctx, request| {
            let endpoint = read::<About>(request)?.endpoint;
            ifname::forget(ctx, &endpoint);
            dns::forget(&endpoint);
            networks::disconnect(ctx, &endpoint)?;
            Ok(json!({}))
        },
        _ => return Ok(None),
    };
    let again = method.starts_with("Delete").then(|| request.clone());
    let answer = match method.ends_with("Network") {
        true => on_store(settings, |ctx| work(ctx, request)),
        false => on_records(settings, |ctx| work(ctx, request)),
    };
    if let (Some(request), Err(error)) = (again, &answer)
        && error.kind() != Kind::Usage
    {
        again_later(settings, move |ctx| work(ctx, request.clone()).map(drop));
    }
    answer.map(Some)
}

/// Makes the link of a container.
fn connect(ctx: &mut Context, about: &About) -> Result<Value> {
    let network = networks::find(ctx, &about.network)?;
    let none = Interface::default();
    let own = about.interface.as_ref().unwrap_or(&none);
    let all = about.options.clone().unwrap_or_default();
    match ForEndpoint::refuse_unknown(&all) {
        Err(error) if !network.strict => ctx.warn(error.to_string()),
        known => known?,
    }
    let asked = ForEndpoint::of(&all)?;
    let mut texts = vec![own.address.as_str()];
    texts.extend((!asked.lacks_ipv6).then_some(own.address_v6.as_str()));
    texts.retain(|text| !text.is_empty());
    let mut addresses: Vec<_> = texts
        .iter()
        .map(|text| text.parse())
        .collect::<Result<_>>()?;
    if addresses.is_empty() {
        addresses.push(AddressSpec::None);
    }
    let (link, mut options) = (network.link()?, network.options()?);
    options.ifname = Some(networks::link_of(&about.endpoint)?);
    if !own.mac_address.is_empty() {
        options.mac = Some(own.mac_address.parse()?);
    }
    if network.gives_addresses {
        // The IPAM driver has reserved and probed them.
        (options.reserved, options.no_probe) = (true, true);
        if let Some(first) = ip(texts.first().unwrap_or(&""))? {
            match served::of(ctx, &link)? {
                Some((name, _)) => networks::refuse_other_space(ctx, &name, first)?,
                None if options.network.is_some() => {}
                None => {
                    let mac = own.mac_address.parse().ok();
                    options.network = networks::address_space_of(ctx, first, mac)?;
                }
            }
        }
    }
    let mut called = networks::called(&about.endpoint)?;
    called.network.internal = network.internal;
    let args = AttachArgs {
        link,
        addresses,
        options,
    };
    let request = attach::request(ctx, called.target.clone(), args)?;
    ctx.called = Some(called);
    if let Some(name) = &asked.ifname {
        ifname::keep(ctx, &about.endpoint, "", name)?;
    }
    let attached = attach::attach(ctx, &request, None);
    let forget = |_: &Error| ifname::forget(ctx, &about.endpoint);
    let advise = |error: Error| match error.kind() {
        // Docker's own allocator offers the same address again and again.
        Kind::Conflict if !network.gives_addresses => {
            error.hint("with `--ipam-driver netpipe`, Docker gets only addresses that are free")
        }
        _ => error,
    };
    let record = attached.inspect_err(forget).map_err(advise)?.record;
    // Docker refuses an answer with a field that it has set itself.
    Ok(match own.mac_address.is_empty() && !record.shares_mac() {
        true => json!({ "Interface": { "MacAddress": record.mac } }),
        false => json!({}),
    })
}

/// Tells Docker which link to move into the container, and the routes there.
fn join(ctx: &mut Context, about: &About) -> Result<Value> {
    let mut network = networks::find(ctx, &about.network)?;
    let record = networks::attachment(ctx, &about.endpoint)?
        .ok_or_else(|| Error::not_found("netpipe has made no link for this container"))?;
    let routers = match networks::served_by(ctx, &record)? {
        Some(spec) if spec.internal => {
            // Docker would prefer a gateway of both families to a way out of one: see `moved`.
            network.internal = true;
            Vec::new()
        }
        Some(spec) if !network.internal => way_out::gateways(&spec, &record),
        _ => {
            gateway::settle(ctx, &mut network, record.uplink())?;
            networks::routers(ctx, &network, &record)?
        }
    };
    let prefix = ifname::prefix(ctx, &about.endpoint, &about.sandbox_key)?;
    let prefix = prefix.as_deref().or(network.prefix.as_deref());
    let prefix = prefix.unwrap_or("eth");
    let mut routes = routes(&record);
    if network.on_link && !network.internal {
        routes.extend(record.addresses.iter().map(|own| {
            let everywhere = if own.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
            json!({ "Destination": everywhere, "RouteType": 1 })
        }));
    }
    let mut answer = json!({
        "InterfaceName": { "SrcName": networks::link_of(&about.endpoint)?, "DstPrefix": prefix },
        "StaticRoutes": routes,
        "DisableGatewayService": network.internal || network.on_link,
    });
    for router in routers {
        let key = if router.is_ipv4() {
            "Gateway"
        } else {
            "GatewayIPv6"
        };
        answer[key] = json!(router);
    }
    Ok(answer)
}

/// Does what Docker cannot, after it has moved a link and before the container's first instruction.
fn moved(ctx: &Context, endpoint: &str) -> Result<()> {
    let renamed = ifname::rename(ctx, endpoint);
    // Without it, as before Docker 28, the repair after the start does the rest.
    let Some(sandbox) = dns::newly_joined(endpoint) else {
        return renamed;
    };
    let Some((record, spec)) = networks::served(ctx, endpoint)? else {
        return renamed;
    };
    if spec.internal {
        way_out::route_inside(ctx, &record, &ifname::place(&sandbox.to_string_lossy())?)?;
    }
    renamed.and(dns::has_joined(ctx, &record, &sandbox))
}

/// The routes that Docker can add before the container's first instruction.
fn routes(record: &AttachmentRecord) -> Vec<Value> {
    let is_plain = |route: &&RouteSpec| route.is_plain();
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
