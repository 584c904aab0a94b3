//! Defines the JSON in which netpipe's records store kernel state, such as routes, addresses and
//! firewall rules.
//!
//! The stored format must not change, but the Rust types belong to `netpipe_sys`. So each has a
//! `Stored…` mirror here, for serde's `remote` attribute. A rename in `netpipe_sys` then breaks the
//! build in this file; keep the stored name with `#[serde(rename)]`. A record stores a list of such
//! values with `#[serde(with = "stored_format")]`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use netpipe_spec::{IfName, Mac, Sysctl};
use netpipe_sys::firewall::{self, BridgeAcceptRule, RouteAcceptRule, RuleSubnet};
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute, StaticNeighbour};
use netpipe_sys::route::{InterfaceRoute, Route};

/// Netlink attributes that netpipe passes through without interpreting them: each attribute's type,
/// and its value in hexadecimal.
type RawNetlinkAttributes = Vec<(u16, String)>;

#[derive(Serialize, Deserialize)]
#[serde(remote = "RawAddress")]
struct StoredAddress {
    ip: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    peer: Option<IpAddr>,
    scope: u8,
    flags: u32,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    label: Option<String>,
    /// The remaining preferred and valid lifetimes, in seconds.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    lifetime: Option<(u32, u32)>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    kept: RawNetlinkAttributes,
    #[serde(skip)]
    is_privacy_address: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RawRoute")]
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
    kept: RawNetlinkAttributes,
    #[serde(skip)]
    shared: bool,
    #[serde(skip)]
    next_hop_id: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "StaticNeighbour")]
struct StoredNeighbour {
    ip: IpAddr,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    mac: Option<Mac>,
}

/// The stored form of a route in a target's main table.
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
    kept: RawNetlinkAttributes,
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "InterfaceRoute")]
struct StoredDevRoute {
    dev: IfName,
    #[serde(flatten, with = "StoredMainRoute")]
    route: Route,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::IpFamily", rename_all = "lowercase")]
enum StoredFamily {
    V4,
    V6,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::FirewallBackend", rename_all = "lowercase")]
enum StoredBackend {
    Nft,
    Legacy,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::IptablesFilterTable", rename_all = "lowercase")]
enum StoredTable {
    Filter,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::IptablesChainName")]
enum StoredChain {
    #[serde(rename = "DOCKER-USER")]
    DockerUser,
    #[serde(rename = "FORWARD")]
    Forward,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "firewall::MatchDirection", rename_all = "lowercase")]
enum StoredDirection {
    From,
    To,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "BridgeAcceptRule")]
struct StoredBridgeRule {
    #[serde(with = "StoredFamily")]
    family: firewall::IpFamily,
    #[serde(with = "StoredBackend")]
    backend: firewall::FirewallBackend,
    #[serde(with = "StoredTable")]
    table: firewall::IptablesFilterTable,
    #[serde(with = "StoredChain")]
    chain: firewall::IptablesChainName,
    #[serde(
        serialize_with = "serialize_bridge_name",
        deserialize_with = "deserialize_bridge_name"
    )]
    bridge: firewall::IptablesSafeBridgeName,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RouteAcceptRule")]
struct StoredRouteRule {
    #[serde(with = "StoredFamily")]
    family: firewall::IpFamily,
    #[serde(with = "StoredBackend")]
    backend: firewall::FirewallBackend,
    #[serde(with = "StoredTable")]
    table: firewall::IptablesFilterTable,
    #[serde(with = "StoredChain")]
    chain: firewall::IptablesChainName,
    #[serde(serialize_with = "serialize_subnet", deserialize_with = "deserialize_subnet")]
    subnet: RuleSubnet,
    #[serde(with = "StoredDirection")]
    direction: firewall::MatchDirection,
}

fn serialize_bridge_name<S: Serializer>(
    bridge: &firewall::IptablesSafeBridgeName,
    out: S,
) -> Result<S::Ok, S::Error> {
    out.serialize_str(bridge.as_str())
}

fn deserialize_bridge_name<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<firewall::IptablesSafeBridgeName, D::Error> {
    firewall::IptablesSafeBridgeName::new(&String::deserialize(input)?).map_err(D::Error::custom)
}

fn serialize_subnet<S: Serializer>(subnet: &RuleSubnet, out: S) -> Result<S::Ok, S::Error> {
    subnet.get().serialize(out)
}

fn deserialize_subnet<'de, D: Deserializer<'de>>(input: D) -> Result<RuleSubnet, D::Error> {
    RuleSubnet::new(IpNetwork::deserialize(input)?).map_err(D::Error::custom)
}

/// A type that describes kernel state, and that records store in lists. It is serialised through a
/// matching type in this module, which defines the stored format.
pub trait StoredFormat: Sized {
    fn serialize_stored<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error>;
    fn deserialize_stored<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error>;
}

macro_rules! impl_stored_format {
    ($($adapter:ty as $format:ident),+ $(,)?) => {$(
        impl StoredFormat for $adapter {
            fn serialize_stored<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                $format::serialize(self, out)
            }

            fn deserialize_stored<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                $format::deserialize(input)
            }
        }
    )+};
}

impl_stored_format!(
    RawAddress as StoredAddress,
    RawRoute as StoredRoute,
    StaticNeighbour as StoredNeighbour,
    InterfaceRoute as StoredDevRoute,
    BridgeAcceptRule as StoredBridgeRule,
    RouteAcceptRule as StoredRouteRule,
);

/// Lets serde treat a `StoredFormat` value as an ordinary list element.
struct SerdeAdapter<T>(T);

impl<T: StoredFormat> Serialize for SerdeAdapter<&T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.0.serialize_stored(out)
    }
}

impl<'de, T: StoredFormat> Deserialize<'de> for SerdeAdapter<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        T::deserialize_stored(input).map(Self)
    }
}

pub fn serialize<T: StoredFormat, S: Serializer>(items: &[T], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(items.iter().map(SerdeAdapter))
}

pub fn deserialize<'de, T: StoredFormat, D: Deserializer<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    let items = Vec::<SerdeAdapter<T>>::deserialize(input)?;
    Ok(items.into_iter().map(|item| item.0).collect())
}

/// Deserialises sysctls whose values came from the kernel, including values that the parser for
/// user input would reject.
pub fn deserialize_raw_sysctls<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Vec<Sysctl>, D::Error> {
    let texts = Vec::<String>::deserialize(input)?;
    texts
        .iter()
        .map(|text| Sysctl::parse_saved_previous_sysctl(text))
        .collect::<Result<_, _>>()
        .map_err(D::Error::custom)
}
