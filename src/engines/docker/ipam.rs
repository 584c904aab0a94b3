//! The calls of Docker's driver for addresses (`--ipam-driver netpipe`).

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::addresses::{self as ipam, Asker, Pool};
use super::holder;
use super::options::{FOR_DHCP, no_dhcp};
use super::{again_later, gateway, on_records, on_store, read};
use crate::error::{Context as _, Error, Kind, Result};
use crate::ops::Context;
use crate::ops::context::Settings;
use crate::spec::{NetworkName, shown};

/// Docker's options of a request for an address.
const TYPE: &str = "RequestAddressType";
const GATEWAY: &str = "com.docker.network.gateway";
/// Only requests for containers have it; Docker sends it because of `RequiresMACAddress`.
const MAC: &str = "com.docker.network.endpoint.macaddress";
/// The name of the container, from Docker 29.
const NAME: &str = "com.docker.network.endpoint.name";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct NewPool {
    pool: String,
    sub_pool: String,
    v6: bool,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(Default)]
struct Wanted {
    #[serde(rename = "PoolID")]
    pool: String,
    address: String,
    options: Option<BTreeMap<String, String>>,
}

/// The id holds the whole pool, so that Docker stores it and netpipe need not.
impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = self
            .range
            .map_or_else(|| "-".into(), |range| range.to_string());
        write!(f, "{} {} {range} {}", self.network, self.subnet, self.token)
    }
}

impl FromStr for Pool {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let unknown = || Error::usage(format!("`{}` is no pool of netpipe's", shown(text)));
        let subnet = |text: &str| text.parse::<IpNetwork>().map_err(|_| unknown());
        let [network, own, range, token] = words[..] else {
            return Err(unknown());
        };
        Ok(Self {
            network: network.parse()?,
            subnet: subnet(own)?,
            range: (range != "-").then(|| subnet(range)).transpose()?,
            token: token.to_owned(),
        })
    }
}

/// Whether a retry is pending for addresses that could not be released.
static COLLECTS: AtomicBool = AtomicBool::new(false);

/// The answer to a call; none if the driver has no such method.
pub(super) fn answer(settings: &Settings, method: &str, request: Value) -> Result<Option<Value>> {
    Ok(Some(match method {
        "GetCapabilities" => json!({ "RequiresMACAddress": true, "RequiresRequestReplay": false }),
        "GetDefaultAddressSpaces" => {
            json!({ "LocalDefaultAddressSpace": "netpipe", "GlobalDefaultAddressSpace": "netpipe" })
        }
        "RequestPool" => on_store(settings, |ctx| request_pool(ctx, &read(request)?))
            .inspect_err(|_| gateway::forget())?,
        "ReleasePool" => {
            let wanted: Wanted = read(request)?;
            let pool: Pool = wanted.pool.parse()?;
            let release = move |ctx: &mut Context| ipam::release_pool(ctx, &pool);
            on_store(settings, &release).inspect_err(|error| {
                if error.kind() == Kind::Unreachable {
                    again_later(settings, release.clone());
                }
            })?;
            json!({})
        }
        "RequestAddress" => on_records(settings, |ctx| request_address(ctx, &read(request)?))?,
        "ReleaseAddress" => {
            let wanted: Wanted = read(request)?;
            let ip = ip(&wanted.address)?;
            let ip = ip.ok_or_else(|| Error::usage("no address is named"))?;
            let pool = wanted.pool.parse()?;
            let done = on_records(settings, |ctx| ipam::release_address(ctx, &pool, ip));
            // The retry compares all addresses with Docker's list, so one is enough.
            if done.is_err() && !COLLECTS.swap(true, Ordering::Relaxed) {
                again_later(settings, |ctx| {
                    COLLECTS.store(false, Ordering::Relaxed);
                    let done = holder::collect(ctx, &[], true).map(drop);
                    COLLECTS.fetch_or(done.is_err(), Ordering::Relaxed);
                    done
                });
            }
            done?;
            json!({})
        }
        _ => return Ok(None),
    }))
}

fn request_pool(ctx: &Context, wanted: &NewPool) -> Result<Value> {
    let subnet = |text: &str| match text {
        "" => Ok(None),
        _ => {
            let subnet = text.parse::<IpNetwork>();
            subnet
                .map(Some)
                .or_failed(|| format!("`{}` is no subnet", shown(text)))
        }
    };
    let options = wanted.options.iter().flatten();
    let mut named = None;
    for (key, value) in options {
        match key.as_str() {
            "network" => named = Some(value.parse::<NetworkName>()?),
            dhcp if dhcp.starts_with("dhcp") => return Err(no_dhcp(dhcp)),
            _ => {
                return Err(Error::usage(format!("there is no option `{}`", shown(key)))
                    .hint("the one that there is: --ipam-opt network=NAME"));
            }
        }
    }
    let (own, range) = (subnet(&wanted.pool)?, subnet(&wanted.sub_pool)?);
    if let Some(any) = own.filter(|own| own.ip().is_unspecified()) {
        // From Docker 29 on, this asks for any subnet of that size.
        let why = format!("netpipe does not choose a subnet for {any}");
        return Err(Error::usage(why).hint("name one, such as --subnet 10.0.0.0/24 or fd00::/64"));
    }
    if own.is_none() && !wanted.v6 {
        return Err(Error::usage("no subnet is given for IPv4")
            .hint("give --subnet 10.0.0.0/24")
            .hint(FOR_DHCP));
    }
    let pool = ipam::request_pool(ctx, named.as_ref(), own, range)?;
    Ok(json!({ "PoolID": pool.to_string(), "Pool": pool.subnet, "Data": {} }))
}

fn request_address(ctx: &Context, wanted: &Wanted) -> Result<Value> {
    let pool: Pool = wanted.pool.parse()?;
    let ip = ip(&wanted.address)?;
    let option = |name: &str| wanted.options.as_ref().and_then(|all| all.get(name));
    let is_gateway = option(TYPE).is_some_and(|kind| kind == GATEWAY);
    let address = match ip {
        None if is_gateway && let Some(spared) = gateway::spare(pool.subnet) => spared,
        _ if is_gateway => ipam::gateway(ctx, &pool, ip)?,
        Some(ip) if option(MAC).is_none() => ipam::auxiliary(ctx, &pool, ip)?,
        _ => {
            let name = option(NAME).map(String::as_str);
            let mac = option(MAC).and_then(|mac| mac.parse().ok());
            ipam::request_address(ctx, &pool, &Asker { ip, name, mac })?
        }
    };
    Ok(json!({ "Address": address, "Data": {} }))
}

/// An address, which Docker writes with its prefix length or without.
pub(super) fn ip(text: &str) -> Result<Option<IpAddr>> {
    match text.split('/').next() {
        None | Some("") => Ok(None),
        Some(ip) => crate::spec::ip(ip).map(Some),
    }
}
