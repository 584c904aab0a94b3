//! Parses the `--route` option of `netpipe attach`, which adds a route inside the container.
//!
//! A default route in the main table is another spelling of `--gateway`: see
//! `AttachLinkOptions::move_default_routes_to_gateways`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{
    AddressSpec, AttachLinkOptions, escape_and_truncate, invalid_value_error,
    parse_digits_only_number, serde_as_text,
};
use netpipe_base::{Error, Result};

/// The routing table IDs that the kernel reserves: unspecified, `default`, `main` and `local`
/// (linux/rtnetlink.h).
const RESERVED_ROUTE_TABLES: [u32; 4] = [0, 253, 254, 255];

const SYNTAX_HINT: &str = "write 'DST [via GATEWAY] [metric N] [table N] [mtu N] [advmss N]', such \
    as '10.20.0.0/16 via 10.0.0.1' or 10.20.0.0/16,via=10.0.0.1";

/// A route in the target, written as `DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]`,
/// or with spaces as in ip-route(8). With a table, the route applies only to packets from the
/// link's own addresses.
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

    /// Returns the gateway of a route that `--gateway` and `--metric` can express.
    pub(super) fn as_default_gateway(&self) -> Option<IpAddr> {
        let is_plain = Self { metric: None, ..*self }.has_no_extra_options();
        self.via.filter(|_| self.is_default() && is_plain)
    }

    fn parse_and_set_option(&mut self, option: &RouteOption<'_>) -> Result<()> {
        let RouteOption { key, value, ref written } = *option;
        let invalid = |expected: &str| invalid_option_error(written, expected);

        match key {
            "via" if self.via.is_none() => {
                self.via = Some(value.parse().map_err(|_| invalid("a gateway"))?);
            }
            "metric" if self.metric.is_none() => {
                self.metric = Some(value.parse().map_err(|_| invalid("a metric"))?);
            }
            "table" if self.table.is_none() => {
                self.table = Some(
                    parse_unreserved_route_table_id(value)
                        .ok_or_else(|| invalid_table_error(written))?,
                );
            }
            "mtu" if self.mtu.is_none() => {
                self.mtu = Some(parse_route_mtu_or_advmss(value).ok_or_else(|| invalid("an MTU"))?);
            }
            "advmss" if self.advmss.is_none() => {
                self.advmss = Some(
                    parse_route_mtu_or_advmss(value).ok_or_else(|| invalid("a segment size"))?,
                );
            }
            "dev" => {
                let hint = "omit it: the route uses the new interface, which --ifname names";
                return Err(invalid("a part").replace_hints(hint));
            }
            "src" | "proto" | "scope" => {
                return Err(invalid("a part").replace_hints("omit it: it follows from the link"));
            }
            "onlink" => {
                let hint = "omit it, and first add a route to the gateway itself: GATEWAY/32";
                return Err(invalid("a part").replace_hints(hint));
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
            return Err(Error::usage(format!("the gateway of `{text}` is not a host"))
                .with_hint("for a destination on the link itself, omit the gateway"));
        }
        Ok(())
    }
}

impl FromStr for RouteSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (destination_text, options) =
            if has_spaces(text) { split_at_spaces(text) } else { split_at_commas(text) };

        let destination = if destination_text == "default" {
            resolve_default_destination(&options)?
        } else {
            parse_destination(destination_text)?
        };

        let mut route = Self::new(destination, None);
        for option in &options {
            route.parse_and_set_option(option)?;
        }
        route.check_next_hop(text)?;
        Ok(route)
    }
}

struct RouteOption<'t> {
    key: &'t str,
    value: &'t str,
    /// The option as the user wrote it, for errors.
    written: String,
}

pub(super) fn has_spaces(text: &str) -> bool {
    text.contains(char::is_whitespace)
}

fn split_at_commas(text: &str) -> (&str, Vec<RouteOption<'_>>) {
    let mut parts = text.split(',');
    let destination = parts.next().unwrap_or_default();
    let options = parts.map(|part| {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        RouteOption { key, value, written: part.to_owned() }
    });
    (destination, options.collect())
}

/// Splits the arguments of `ip route add`, with the synonyms of ip-route(8).
fn split_at_spaces(text: &str) -> (&str, Vec<RouteOption<'_>>) {
    let mut words = text.split_whitespace().peekable();
    words.next_if_eq(&"to");
    let destination = words.next().unwrap_or_default();

    let mut options = Vec::new();
    while let Some(word) = words.next() {
        let key = match word {
            "gw" => "via",
            "priority" | "preference" => "metric",
            _ => word,
        };
        words.next_if(|family| key == "via" && matches!(*family, "inet" | "inet6"));
        let value = words.next_if(|_| key != "onlink").unwrap_or_default();
        if (key, value) != ("table", "main") {
            let written = format!("{word} {value}").trim_end().to_owned();
            options.push(RouteOption { key, value, written });
        }
    }
    (destination, options)
}

/// Turns the destination `default` into `0.0.0.0/0` or `::/0`. The word does not say which address
/// family is meant, so the next hop decides.
fn resolve_default_destination(options: &[RouteOption<'_>]) -> Result<IpNetwork> {
    let Some(option) = options.iter().find(|option| option.key == "via") else {
        return Err(Error::usage("the route `default` needs a gateway")
            .with_hint("write 'default via 10.0.0.1'; without a gateway, pass --default-route"));
    };
    let via = option.value.parse().map_err(|_| invalid_option_error(&option.written, "a gateway"));
    via.map(crate::default_route_prefix)
}

impl AttachLinkOptions {
    /// Turns `--route 'default via IP [metric N]'` into `--gateway` and `--metric`. All default
    /// routes share one metric, so a route whose metric would change another's stays, and
    /// validation refuses it.
    pub fn move_default_routes_to_gateways(&mut self, addresses: &[AddressSpec]) {
        let has_other_gateway =
            !self.gateways.is_empty() || addresses.iter().any(may_bring_gateway);
        let defaults = self.routes.iter().filter(|route| route.as_default_gateway().is_some());
        let metrics = BTreeSet::from_iter(defaults.map(|route| route.metric));
        if self.metric.is_none() && !has_other_gateway && metrics.len() == 1 {
            self.metric = metrics.first().copied().flatten();
        }

        for route in std::mem::take(&mut self.routes) {
            let fits_metric = route.metric.is_none() || route.metric == self.metric;
            match route.as_default_gateway() {
                Some(gateway) if fits_metric => self.gateways.push(gateway),
                _ => self.routes.push(route),
            }
        }
    }
}

fn may_bring_gateway(address: &AddressSpec) -> bool {
    match address {
        AddressSpec::Static(address) => address.gateway.is_some(),
        AddressSpec::Dhcp | AddressSpec::Dhcp6 | AddressSpec::Slaac => true,
        AddressSpec::Auto | AddressSpec::None => false,
    }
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

fn parse_unreserved_route_table_id(text: &str) -> Option<u32> {
    parse_digits_only_number(text).filter(|table| !RESERVED_ROUTE_TABLES.contains(table))
}

fn parse_route_mtu_or_advmss(text: &str) -> Option<u16> {
    parse_digits_only_number::<u16>(text).filter(|size| *size > 0)
}

fn invalid_destination_error(text: &str, reason: &str) -> Error {
    let hint = "write a subnet such as 10.1.0.0/16 or fd01::/48, and any gateway after it: \
        '10.1.0.0/16 via 10.0.0.1'";
    invalid_value_error(text, format_args!("a route's destination: {reason}"), hint)
}

fn invalid_option_error(option: &str, expected: &str) -> Error {
    invalid_value_error(option, format_args!("{expected} of a route"), SYNTAX_HINT)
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
