//! How records hold what the kernel's adapters tell. These types are the format on disk, which
//! stays; serde copies between them and the adapters' types, whose fields may get other names:
//! then `rename` keeps the old one here.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::{self, BridgeRule, RouteRule, Subnet};
use netpipe_sys::route::{DevRoute, Route};
use netpipe_sys::verbatim::{VerbatimAddress, VerbatimRoute};

/// Netlink attributes that are only handed on: kind, and value in hexadecimal.
type Kept = Vec<(u16, String)>;

#[derive(Serialize, Deserialize)]
#[serde(remote = "VerbatimAddress")]
struct StoredAddress {
    ip: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    peer: Option<IpAddr>,
    scope: u8,
    flags: u32,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    label: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    lifetime: Option<(u32, u32)>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    kept: Kept,
    #[serde(skip)]
    passing: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "VerbatimRoute")]
struct StoredRoute {
    destination: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    source: Option<IpAddr>,
    metric: u32,
    table: u32,
    protocol: u8,
    scope: u8,
    kind: u8,
    #[serde(default)]
    tos: u8,
    #[serde(default)]
    source_prefix: u8,
    #[serde(default)]
    onlink: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    expires: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    kept: Kept,
    #[serde(skip)]
    shared: bool,
    #[serde(skip)]
    next_hop_id: Option<u32>,
}

/// A route of a target's main table.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Route")]
struct StoredMainRoute {
    destination: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    gateway: Option<IpAddr>,
    link: u32,
    metric: u32,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    source: Option<IpAddr>,
    protocol: u8,
    scope: u8,
    #[serde(default)]
    onlink: bool,
    #[serde(default)]
    multipath: bool,
    #[serde(skip_serializing_if = "is_zero", default)]
    tos: u8,
    #[serde(skip_serializing_if = "is_zero", default)]
    source_prefix: u8,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    kept: Kept,
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "DevRoute")]
struct StoredDevRoute {
    dev: IfName,
    #[serde(flatten, with = "StoredMainRoute")]
    route: Route,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::Family", rename_all = "lowercase")]
enum StoredFamily {
    V4,
    V6,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::Backend", rename_all = "lowercase")]
enum StoredBackend {
    Nft,
    Legacy,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::Table", rename_all = "lowercase")]
enum StoredTable {
    Filter,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::Chain")]
enum StoredChain {
    #[serde(rename = "DOCKER-USER")]
    DockerUser,
    #[serde(rename = "FORWARD")]
    Forward,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::Direction", rename_all = "lowercase")]
enum StoredDirection {
    From,
    To,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "BridgeRule")]
struct StoredBridgeRule {
    #[serde(with = "StoredFamily")]
    family: firewall::Family,
    #[serde(with = "StoredBackend")]
    backend: firewall::Backend,
    #[serde(with = "StoredTable")]
    table: firewall::Table,
    #[serde(with = "StoredChain")]
    chain: firewall::Chain,
    #[serde(serialize_with = "bridge_name", deserialize_with = "bridge")]
    bridge: firewall::Bridge,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RouteRule")]
struct StoredRouteRule {
    #[serde(with = "StoredFamily")]
    family: firewall::Family,
    #[serde(with = "StoredBackend")]
    backend: firewall::Backend,
    #[serde(with = "StoredTable")]
    table: firewall::Table,
    #[serde(with = "StoredChain")]
    chain: firewall::Chain,
    #[serde(serialize_with = "subnet_text", deserialize_with = "subnet")]
    subnet: Subnet,
    #[serde(with = "StoredDirection")]
    direction: firewall::Direction,
}

fn bridge_name<S: Serializer>(bridge: &firewall::Bridge, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(bridge.as_str())
}

fn bridge<'de, D: Deserializer<'de>>(input: D) -> Result<firewall::Bridge, D::Error> {
    firewall::Bridge::new(&String::deserialize(input)?).map_err(D::Error::custom)
}

fn subnet_text<S: Serializer>(subnet: &Subnet, out: S) -> Result<S::Ok, S::Error> {
    subnet.get().serialize(out)
}

fn subnet<'de, D: Deserializer<'de>>(input: D) -> Result<Subnet, D::Error> {
    Subnet::new(IpNetwork::deserialize(input)?).map_err(D::Error::custom)
}

/// An adapter's type that records hold lists of.
pub trait Stored: Sized {
    fn write<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error>;
    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error>;
}

macro_rules! stored {
    ($($adapter:ty as $format:ident),+ $(,)?) => {$(
        impl Stored for $adapter {
            fn write<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                $format::serialize(self, out)
            }

            fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                $format::deserialize(input)
            }
        }
    )+};
}

stored!(
    VerbatimAddress as StoredAddress,
    VerbatimRoute as StoredRoute,
    DevRoute as StoredDevRoute,
    BridgeRule as StoredBridgeRule,
    RouteRule as StoredRouteRule,
);

struct Item<T>(T);

impl<T: Stored> Serialize for Item<&T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.0.write(out)
    }
}

impl<'de, T: Stored> Deserialize<'de> for Item<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        T::read(input).map(Self)
    }
}

/// For `#[serde(with)]` on a list.
pub fn serialize<T: Stored, S: Serializer>(all: &[T], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(all.iter().map(Item))
}

pub fn deserialize<'de, T: Stored, D: Deserializer<'de>>(input: D) -> Result<Vec<T>, D::Error> {
    let all = Vec::<Item<T>>::deserialize(input)?;
    Ok(all.into_iter().map(|item| item.0).collect())
}

/// Settings as the kernel has them, some of which a user's grammar would refuse.
pub fn found<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Sysctl>, D::Error> {
    let texts = Vec::<String>::deserialize(input)?;
    let all = texts.iter().map(|text| Sysctl::found(text));
    all.collect::<Result<_, _>>().map_err(D::Error::custom)
}
