//! Converts the routes of an IPAM result into routes of the container's attach request.
//!
//! The reference plugins append each route after the container's existing routes, so a later
//! network does not override an earlier network. netpipe achieves that order with metrics.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::call::CniError;
use super::config::deserialize_json_value_of_key;
use super::result::{CniResult, CniRoute, RT_SCOPE_LINK};
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_spec::{AttachLinkOptions, RouteSpec, escape_and_truncate};
use netpipe_sys::route;

/// The ID of the main routing table (linux/rtnetlink.h).
const RT_TABLE_MAIN: u32 = 254;
/// The default scope of a route (linux/rtnetlink.h).
const RT_SCOPE_UNIVERSE: u32 = 0;

/// The table, destination and metric of a route. Two routes with the same key would collide.
#[derive(Clone, Copy, PartialEq)]
struct RouteKey {
    /// `None` is the main table.
    table: Option<u32>,
    destination: IpNetwork,
    metric: u32,
}

impl RouteKey {
    fn from_spec(spec: RouteSpec) -> Self {
        Self {
            table: spec.table,
            destination: spec.destination,
            metric: route::Route::from(spec).metric,
        }
    }
}

/// Converts a CNI route to a `RouteSpec`. A route without `gw` goes via `family_gateway`, unless it
/// has link scope. A `gw` of `0.0.0.0` or `::` means no next hop. Fails on an unknown attribute.
fn cni_route_to_spec(
    route: &CniRoute,
    family_gateway: Option<IpAddr>,
) -> Result<RouteSpec, CniError> {
    let mut attributes = route.others.clone();
    // Takes a numeric attribute. Zero counts as unset.
    let mut take_number = |key: &str| -> Result<Option<u32>> {
        let number = attributes
            .remove(key)
            .map(|value: Value| deserialize_json_value_of_key(key, value));
        Ok(number.transpose()?.filter(|number| *number != 0))
    };

    let via = match (take_number("scope")?.unwrap_or(RT_SCOPE_UNIVERSE), route.gw) {
        (RT_SCOPE_UNIVERSE | RT_SCOPE_LINK, Some(gw)) if gw.is_unspecified() => None,
        (RT_SCOPE_UNIVERSE, gw) => gw.or(family_gateway),
        (RT_SCOPE_LINK, None) => None,
        (scope, _) => {
            let hint = "a route has scope 0, or 253 if it has no `gw`";
            return Err(CniError::unsupported_field("scope", scope, hint));
        }
    };

    let parts = [
        ("via", via.map(|via| via.to_string())),
        ("metric", take_number("priority")?.map(|n| n.to_string())),
        (
            "table",
            take_number("table")?
                .filter(|n| *n != RT_TABLE_MAIN)
                .map(|n| n.to_string()),
        ),
        ("mtu", take_number("mtu")?.map(|n| n.to_string())),
        ("advmss", take_number("advmss")?.map(|n| n.to_string())),
    ];

    if let Some((key, value)) = attributes.iter().next() {
        let hint = "a route has dst, gw, priority, table, mtu, advmss and scope";
        return Err(CniError::unsupported_field(
            &escape_and_truncate(key),
            value,
            hint,
        ));
    }

    // Build the `RouteSpec` by parsing its text form. The parser validates the route, and will do
    // so again when the stored record is read back.
    let parts = parts
        .into_iter()
        .filter_map(|(key, value)| Some(format!(",{key}={}", value?)));
    let destination = format!("{}/{}", route.dst.network(), route.dst.prefix());
    let spec = format!("{destination}{}", parts.collect::<String>()).parse();
    Ok(spec.map_err(|error: Error| error.with_prefix(&format!("the route to {destination}")))?)
}

/// Returns the keys of the container's existing routes, and of the routes that the request and its
/// addresses will add.
fn list_used_route_keys(
    ipam_result: &CniResult,
    netns_state: &NetnsSnapshot,
    options: &AttachLinkOptions,
) -> Vec<RouteKey> {
    let main_routes = netns_state.routes.iter().map(|route| (None, route));
    let policy_routes = netns_state
        .policy
        .routes
        .iter()
        .map(|entry| (Some(entry.table), &entry.route));
    let existing = main_routes
        .chain(policy_routes)
        .map(|(table, route)| RouteKey {
            table,
            destination: route.destination,
            metric: route.metric,
        });

    let subnets = ipam_result.ips.iter().filter_map(|ip| {
        let subnet = IpNetwork::new(ip.address.network(), ip.address.prefix()).ok()?;
        Some(RouteKey {
            table: None,
            destination: subnet,
            metric: 0,
        })
    });

    let gateways = options.gateways.iter().map(|gateway| {
        let mut default = RouteSpec::new(netpipe_spec::default_route_prefix(*gateway), None);
        default.metric = options.metric;
        RouteKey::from_spec(default)
    });
    let requested = options
        .routes
        .iter()
        .copied()
        .map(RouteKey::from_spec)
        .chain(gateways);
    existing.chain(subnets).chain(requested).collect()
}

/// Returns whether `default-route` or `metric` is set, and the address family of `destination` has
/// no `gateway` option yet.
fn options_set_default_priority(options: &AttachLinkOptions, destination: IpNetwork) -> bool {
    let has_gateway = options
        .gateways
        .iter()
        .any(|ip| ip.is_ipv4() == destination.is_ipv4());
    (options.default_route || options.metric.is_some()) && !has_gateway
}

/// Adds the routes of `ipam_result` to `options`, except the main table's default routes that
/// cannot be expressed as a `gateway` option. Returns those default routes, for the caller to add
/// to the request.
pub fn merge_ipam_routes_into_options(
    ipam_result: &CniResult,
    netns_state: &NetnsSnapshot,
    options: &mut AttachLinkOptions,
) -> Result<Vec<RouteSpec>, CniError> {
    let mut used_keys = list_used_route_keys(ipam_result, netns_state, options);
    let mut seen_specs = Vec::new();
    let mut default_routes = Vec::new();

    for route in &ipam_result.routes {
        let mut spec =
            cni_route_to_spec(route, ipam_result.gateway_for_family(route.dst.is_ipv4()))?;
        if seen_specs.contains(&spec) {
            continue;
        }
        seen_specs.push(spec);

        let mut key = RouteKey::from_spec(spec);
        let is_default = spec.is_default() && key.table.is_none();
        let highest_metric = used_keys
            .iter()
            .filter(|used| used.table == key.table && used.destination == key.destination)
            .map(|used| used.metric)
            .max();

        // Turn a default route without extra attributes into the `gateway` option. Do so only if it
        // is the container's first default route in its address family, or if `default-route` or
        // `metric` sets its priority.
        let fits_gateway_option = is_default
            && spec.has_no_extra_options()
            && (highest_metric.is_none() || options_set_default_priority(options, key.destination));
        if fits_gateway_option && let Some(via) = spec.via {
            options.gateways.push(via);
            key.metric = options.metric.unwrap_or(key.metric);
            used_keys.push(key);
            continue;
        }

        // Raise the metric until the route collides with no other. A default route without a
        // `priority` goes behind all existing default routes.
        if is_default && spec.metric.is_none() {
            key.metric = key.metric.max(highest_metric.unwrap_or(0));
        }
        while used_keys.contains(&key) && key.metric < u32::MAX {
            key.metric += 1;
            spec.metric = Some(key.metric);
        }

        used_keys.push(key);
        if is_default {
            default_routes.push(spec);
        } else {
            options.routes.push(spec);
        }
    }
    Ok(default_routes)
}

#[cfg(test)]
mod tests {
    use netpipe_lookup::NetnsSnapshot;
    use netpipe_spec::{AttachLinkOptions, RouteSpec};

    /// Test cases, in three columns: the container's existing routes, the IPAM routes, and the
    /// expected gateways and routes or error.
    const ROUTE_CASES: &str = r#"
 | {"dst": "0.0.0.0/0"}, {"dst": "0.0.0.0/0", "gw": "10.0.0.1"} | 10.0.0.1
0.0.0.0/0 | {"dst": "0.0.0.0/0"} | 0.0.0.0/0,via=10.0.0.1,metric=1
0.0.0.0/0,metric=100 | {"dst": "0.0.0.0/0"} | 0.0.0.0/0,via=10.0.0.1,metric=101
0.0.0.0/0,metric=100 | {"dst": "0.0.0.0/0", "priority": 7} | 0.0.0.0/0,via=10.0.0.1,metric=7
::/0 | {"dst": "::/0", "gw": "fe80::1"} | ::/0,via=fe80::1,metric=1025
 | {"dst": "0.0.0.0/0"}, {"dst": "0.0.0.0/0", "gw": "10.0.0.2"} | 10.0.0.1 0.0.0.0/0,via=10.0.0.2,metric=1
10.9.0.0/16 | {"dst": "10.9.0.1/16", "table": 254} | 10.9.0.0/16,via=10.0.0.1,metric=1
 | {"dst": "10.0.0.0/24"} | 10.0.0.0/24,via=10.0.0.1,metric=1
 | {"dst": "224.0.0.0/4", "gw": "0.0.0.0"}, {"dst": "10.9.0.0/16", "scope": 253} | 224.0.0.0/4 10.9.0.0/16
0.0.0.0/0 | {"dst": "0.0.0.0/0", "table": 9, "mtu": 1300, "advmss": 0} | 0.0.0.0/0,via=10.0.0.1,table=9,mtu=1300
 | {"dst": "10.9.0.0/16", "scope": 200} | `scope`: 200 is not supported
 | {"dst": "10.9.0.0/16", "metric": 5} | `metric`: 5 is not supported"#;

    #[test]
    fn a_route_stands_behind_those_of_its_destination() {
        for line in ROUTE_CASES.lines().skip(1) {
            let [existing, routes, expected] = line.split(" | ").collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let existing = existing.split_whitespace();
            let netns_state = NetnsSnapshot {
                routes: existing
                    .map(|text| text.parse::<RouteSpec>().unwrap().into())
                    .collect(),
                ..NetnsSnapshot::default()
            };
            let ips = r#"[{"address": "10.0.0.5/24", "gateway": "10.0.0.1"}]"#;
            let ipam_result = format!(r#"{{"ips": {ips}, "routes": [{routes}]}}"#);
            let mut options = AttachLinkOptions::default();

            let actual = match super::merge_ipam_routes_into_options(
                &serde_json::from_str(&ipam_result).unwrap(),
                &netns_state,
                &mut options,
            ) {
                Ok(defaults) => {
                    let gateways = options.gateways.iter().map(ToString::to_string);
                    let routes = options
                        .routes
                        .iter()
                        .chain(&defaults)
                        .map(ToString::to_string);
                    gateways.chain(routes).collect::<Vec<_>>().join(" ")
                }
                Err(error) => error.to_json(None)["msg"].as_str().unwrap().to_owned(),
            };

            assert_eq!(actual, expected, "{line}");
        }
    }
}
