//! Parsing of the extra routes (`--route`) that netpipe adds inside a target.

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
    /// Creates a route in the main table, with the kernel's default metric, MTU and MSS.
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

    /// Returns whether the route specifies only a destination and, optionally, a next hop.
    pub fn has_no_extra_options(&self) -> bool {
        *self == Self::new(self.destination, self.via)
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix() == 0
    }

    /// Parses one `KEY=VALUE` option of the route and sets its field. Fails if the key is unknown
    /// or repeated.
    fn parse_and_set_option(&mut self, option: &str) -> Result<()> {
        let invalid = |expected: &str| {
            let hint = "write DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]";
            invalid_value_error(option, format_args!("{expected} of a route"), hint)
        };
        let parse_size =
            |number: &str| parse_digits_only_number::<u16>(number).filter(|size| *size > 0);

        match option.split_once('=') {
            Some(("via", ip)) if self.via.is_none() => {
                self.via = Some(ip.parse().map_err(|_| invalid("a gateway"))?);
            }
            Some(("metric", number)) if self.metric.is_none() => {
                self.metric = Some(number.parse().map_err(|_| invalid("a metric"))?);
            }
            Some(("table", number)) if self.table.is_none() => {
                let table = parse_digits_only_number(number)
                    .filter(|table| !RESERVED_ROUTE_TABLES.contains(table));
                self.table = Some(table.ok_or_else(|| {
                    invalid("the number of a table").replace_hints(
                        "a table has a number from 1 to 252, or above 255: the kernel reserves the \
                         others",
                    )
                })?);
            }
            Some(("mtu", number)) if self.mtu.is_none() => {
                self.mtu = Some(parse_size(number).ok_or_else(|| invalid("an MTU"))?);
            }
            Some(("advmss", number)) if self.advmss.is_none() => {
                self.advmss = Some(parse_size(number).ok_or_else(|| invalid("a segment size"))?);
            }
            _ => return Err(invalid("a part")),
        }
        Ok(())
    }
}

/// Resolves the destination `default` to `0.0.0.0/0` or `::/0`, by the family of `via=`. `text` is
/// the whole route. Returns `None` for other destinations, and if `table=` or a valid `via=` is
/// missing.
fn parse_default_destination_for_table(destination: &str, text: &str) -> Option<IpNetwork> {
    let option = |key: &str| text.split(',').find_map(|option| option.strip_prefix(key));
    if destination != "default" || option("table=").is_none() {
        return None;
    }

    option("via=")?
        .parse()
        .ok()
        .map(crate::default_route_prefix)
}

/// Parses a route's destination, which must have no host bits set. Always rejects `default`;
/// `has_table` only selects the error message.
fn parse_destination(text: &str, has_table: bool) -> Result<IpNetwork> {
    let invalid = |reason: &str| {
        let hint = "write a subnet such as 10.1.0.0/16 or fd01::/48";
        invalid_value_error(text, format_args!("a route's destination: {reason}"), hint)
    };

    if text == "default" && has_table {
        return Err(
            invalid("a default route in a table of its own needs a next hop")
                .replace_hints("write default,via=GATEWAY,table=N"),
        );
    }
    if text == "default" {
        return Err(invalid(
            "pass --gateway or --default-route for a default route",
        ));
    }

    let network = crate::parse_subnet_or_host_destination(text).map_err(|error| {
        match text.parse::<IpAddr>() {
            Ok(_) => error,
            Err(_) => invalid("it is not an address with a prefix length"),
        }
    })?;

    if network.ip() != network.network() {
        return Err(invalid(&format!(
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
        let destination = parts.next().unwrap_or_default();
        let destination = match parse_default_destination_for_table(destination, text) {
            Some(default) => default,
            None => parse_destination(destination, text.contains(",table="))?,
        };

        let mut route = Self::new(destination, None);
        for option in parts {
            route.parse_and_set_option(option)?;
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
