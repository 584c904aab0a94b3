//! Parses the `--route` option of `netpipe attach`, which adds a route inside the container.
//!
//! The ordinary default route has options of its own, `--gateway` and `--default-route`, so the
//! destination `default` is accepted only for a separate routing table.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{escape_and_truncate, invalid_value_error, parse_digits_only_number, serde_as_text};
use netpipe_base::{Error, Result};

/// The routing table IDs that the kernel reserves: unspecified, `default`, `main` and `local`
/// (linux/rtnetlink.h).
const RESERVED_ROUTE_TABLES: [u32; 4] = [0, 253, 254, 255];

/// A route in the target, written as
/// `DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]`. With `table=`, the route applies
/// only to packets from the link's own addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteSpec {
    /// The destination; a prefix length of 0 is a default route.
    pub destination: IpNetwork,
    /// The next hop. `None` if the destination is directly on the link.
    pub via: Option<IpAddr>,
    /// The route's metric. `None` uses the kernel's default.
    pub metric: Option<u32>,
    /// The routing table's ID. `None` means the main table.
    pub table: Option<u32>,
    /// The path MTU in bytes. `None` uses the link's MTU.
    pub mtu: Option<u16>,
    /// The maximum segment size (MSS) that TCP advertises to the destination, in bytes.
    pub advmss: Option<u16>,
}

impl RouteSpec {
    pub fn new(destination: IpNetwork, via: Option<IpAddr>) -> Self {
        Self { destination, via, metric: None, table: None, mtu: None, advmss: None }
    }

    pub fn has_no_extra_options(&self) -> bool {
        *self == Self::new(self.destination, self.via)
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix() == 0
    }

    fn parse_and_set_option(&mut self, option: &str) -> Result<()> {
        let invalid = |expected: &str| invalid_option_error(option, expected);
        let Some((key, value)) = option.split_once('=') else {
            return Err(invalid("a part"));
        };

        match key {
            "via" if self.via.is_none() => {
                self.via = Some(value.parse().map_err(|_| invalid("a gateway"))?);
            }
            "metric" if self.metric.is_none() => {
                self.metric = Some(value.parse().map_err(|_| invalid("a metric"))?);
            }
            "table" if self.table.is_none() => {
                self.table = Some(parse_table(value).ok_or_else(|| invalid_table_error(option))?);
            }
            "mtu" if self.mtu.is_none() => {
                self.mtu = Some(parse_size(value).ok_or_else(|| invalid("an MTU"))?);
            }
            "advmss" if self.advmss.is_none() => {
                self.advmss = Some(parse_size(value).ok_or_else(|| invalid("a segment size"))?);
            }
            // The key is unknown, or its field is already set.
            _ => return Err(invalid("a part")),
        }
        Ok(())
    }

    fn check_next_hop(&self, route_text: &str) -> Result<()> {
        let Some(via) = self.via else {
            return Ok(());
        };

        if via.is_ipv4() != self.destination.is_ipv4() {
            return Err(Error::usage(format!(
                "`{}` mixes address families",
                escape_and_truncate(route_text)
            ))
            .with_hint("specify a gateway of the destination's family"));
        }
        if via.is_unspecified() || via.is_multicast() {
            let text = escape_and_truncate(route_text);
            return Err(Error::usage(format!("the gateway of `{text}` is not a host")));
        }
        Ok(())
    }
}

impl FromStr for RouteSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.split(',');
        let destination_text = parts.next().unwrap_or_default();

        let destination = if destination_text == "default" {
            resolve_default_destination(text)?
        } else {
            parse_destination(destination_text)?
        };

        let mut route = Self::new(destination, None);
        for option in parts {
            route.parse_and_set_option(option)?;
        }
        route.check_next_hop(text)?;
        Ok(route)
    }
}

/// Turns the destination `default` into `0.0.0.0/0` or `::/0`.
///
/// The word does not say which address family is meant, so the next hop decides. Fails unless the
/// route has both `table=` and a valid `via=`.
fn resolve_default_destination(route_text: &str) -> Result<IpNetwork> {
    let invalid = |reason: &str| invalid_destination_error("default", reason);

    if !route_text.contains(",table=") {
        return Err(invalid("pass --gateway or --default-route for a default route"));
    }

    let via_text = route_text.split(',').find_map(|option| option.strip_prefix("via="));
    let Some(via) = via_text.and_then(|text| text.parse().ok()) else {
        return Err(invalid("a default route in a table of its own needs a next hop")
            .replace_hints("write default,via=GATEWAY,table=N"));
    };
    Ok(crate::default_route_prefix(via))
}

fn parse_destination(text: &str) -> Result<IpNetwork> {
    let invalid = |reason: &str| invalid_destination_error(text, reason);

    let network = match crate::parse_subnet_or_host_destination(text) {
        Ok(network) => network,
        // For a bare IP address, the parser's own error is more specific.
        Err(error) if text.parse::<IpAddr>().is_ok() => return Err(error),
        Err(_) => return Err(invalid("it is not an address with a prefix length")),
    };

    if network.ip() != network.network() {
        return Err(invalid(&format!(
            "host bits are set; did you mean {}/{}?",
            network.network(),
            network.prefix()
        )));
    }
    Ok(network)
}

fn parse_table(text: &str) -> Option<u32> {
    parse_digits_only_number(text).filter(|table| !RESERVED_ROUTE_TABLES.contains(table))
}

fn parse_size(text: &str) -> Option<u16> {
    parse_digits_only_number::<u16>(text).filter(|size| *size > 0)
}

fn invalid_destination_error(text: &str, reason: &str) -> Error {
    let hint = "write a subnet such as 10.1.0.0/16 or fd01::/48";
    invalid_value_error(text, format_args!("a route's destination: {reason}"), hint)
}

fn invalid_option_error(option: &str, expected: &str) -> Error {
    let hint = "write DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]";
    invalid_value_error(option, format_args!("{expected} of a route"), hint)
}

fn invalid_table_error(option: &str) -> Error {
    invalid_option_error(option, "the number of a table").replace_hints(
        "a table has a number from 1 to 252, or above 255: the kernel reserves the \
             others",
    )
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
