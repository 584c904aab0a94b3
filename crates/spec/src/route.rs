//! Routes the user asks for inside the target.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{escape_and_truncate, invalid_value_error, parse_digits_only_number, serde_as_text};
use netpipe_base::{Error, Result};

/// The tables that the kernel's own rules use: none, `default`, `main` and `local`
/// (linux/rtnetlink.h).
const RESERVED_ROUTE_TABLES: [u32; 4] = [0, 253, 254, 255];

/// `DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]`: one route in the target's main table, or in another
/// one for packets from the link's own addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteSpec {
    /// The destination; a prefix length of 0 is a default route.
    pub destination: IpNetwork,
    /// The next hop, or none for a destination on the link itself.
    pub via: Option<IpAddr>,
    /// The route's metric; none leaves the kernel's default.
    pub metric: Option<u32>,
    pub table: Option<u32>,
    /// The MTU of the path in bytes, if it is not the link's.
    pub mtu: Option<u16>,
    /// The largest segment that TCP asks the destination for, in bytes.
    pub advmss: Option<u16>,
}

impl RouteSpec {
    /// A route of the main table with the kernel's defaults.
    pub fn new(destination: IpNetwork, via: Option<IpAddr>) -> Self {
        Self {
            destination,
            via,
            metric: None,
            table: None,
            mtu: None,
            advmss: None,
        }
    }

    /// Whether it says no more than its destination and next hop.
    pub fn has_no_extra_options(&self) -> bool {
        *self == Self::new(self.destination, self.via)
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix() == 0
    }

    /// Sets what a part behind the destination says; none may be given twice.
    fn parse_and_set_option(&mut self, part: &str) -> Result<()> {
        let bad = |what: &str| {
            let hint = "write DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]";
            invalid_value_error(part, format_args!("{what} of a route"), hint)
        };
        let bytes =
            |number: &str| parse_digits_only_number::<u16>(number).filter(|bytes| *bytes > 0);
        match part.split_once('=') {
            Some(("via", ip)) if self.via.is_none() => {
                self.via = Some(ip.parse().map_err(|_| bad("a gateway"))?);
            }
            Some(("metric", number)) if self.metric.is_none() => {
                self.metric = Some(number.parse().map_err(|_| bad("a metric"))?);
            }
            Some(("table", number)) if self.table.is_none() => {
                let table = parse_digits_only_number(number)
                    .filter(|table| !RESERVED_ROUTE_TABLES.contains(table));
                self.table = Some(table.ok_or_else(|| {
                    bad("the number of a table").replace_hints(
                        "a table has a number from 1 to 252, or above 255: the kernel reserves the \
                         others",
                    )
                })?);
            }
            Some(("mtu", number)) if self.mtu.is_none() => {
                self.mtu = Some(bytes(number).ok_or_else(|| bad("an MTU"))?);
            }
            Some(("advmss", number)) if self.advmss.is_none() => {
                self.advmss = Some(bytes(number).ok_or_else(|| bad("a segment size"))?);
            }
            _ => return Err(bad("a part")),
        }
        Ok(())
    }
}

/// `default` as the destination in a table of its own, of the gateway's family.
fn parse_default_destination_for_table(to: &str, text: &str) -> Option<IpNetwork> {
    let part = |key: &str| text.split(',').find_map(|part| part.strip_prefix(key));
    if to != "default" || part("table=").is_none() {
        return None;
    }
    part("via=")?.parse().ok().map(crate::default_route_prefix)
}

fn parse_destination(text: &str, of_table: bool) -> Result<IpNetwork> {
    let refuse = |why: &str| {
        let hint = "write a subnet such as 10.1.0.0/16 or fd01::/48";
        invalid_value_error(text, format_args!("a route's destination: {why}"), hint)
    };
    if text == "default" && of_table {
        return Err(
            refuse("a default route in a table of its own needs a next hop")
                .replace_hints("write default,via=GATEWAY,table=N"),
        );
    }
    if text == "default" {
        return Err(refuse(
            "pass --gateway or --default-route for a default route",
        ));
    }
    let network = crate::parse_subnet_or_host_destination(text).map_err(|error| {
        match text.parse::<IpAddr>() {
            Ok(_) => error,
            Err(_) => refuse("it is not an address with a prefix length"),
        }
    })?;
    if network.ip() != network.network() {
        return Err(refuse(&format!(
            "host bits are set; did you mean {}/{}?",
            network.network(),
            network.prefix()
        )));
    }
    Ok(network)
}

impl FromStr for RouteSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.split(',');
        let to = parts.next().unwrap_or_default();
        let to = match parse_default_destination_for_table(to, text) {
            Some(default) => default,
            None => parse_destination(to, text.contains(",table="))?,
        };
        let mut route = Self::new(to, None);
        for part in parts {
            route.parse_and_set_option(part)?;
        }
        let Some(via) = route.via else {
            return Ok(route);
        };
        if via.is_ipv4() != route.destination.is_ipv4() {
            return Err(Error::usage(format!(
                "`{}` mixes address families",
                escape_and_truncate(text)
            ))
            .with_hint("specify a gateway of the destination's family"));
        }
        if via.is_unspecified() || via.is_multicast() {
            let text = escape_and_truncate(text);
            return Err(Error::usage(format!(
                "the gateway of `{text}` is not a host"
            )));
        }
        Ok(route)
    }
}

impl fmt::Display for RouteSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.destination)?;
        if let Some(via) = self.via {
            write!(f, ",via={via}")?;
        }
        let numbers = [
            ("metric", self.metric),
            ("table", self.table),
            ("mtu", self.mtu.map(u32::from)),
            ("advmss", self.advmss.map(u32::from)),
        ];
        for (key, number) in numbers {
            if let Some(number) = number {
                write!(f, ",{key}={number}")?;
            }
        }
        Ok(())
    }
}

serde_as_text!(RouteSpec);
