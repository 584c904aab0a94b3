//! Converts the routes that a CNI IPAM plugin returns into routes of the container's attach
//! request.
//!
//! If two networks have a route to one destination, CNI's reference plugins append the second, so
//! the first network keeps the traffic. netpipe achieves that order by raising the second route's
//! metric.

use ipnetwork::IpNetwork;
use serde_json::{Map, Value};
use std::net::IpAddr;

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

/// Adds the routes of `ipam_result` to `options`, as gateways or as routes. `netns_state` has the
/// routes that the container has already.
///
/// Each route ends up in one of three places:
/// - `options.gateways`, if it is a plain default route that `fits_gateway_option`.
/// - The returned list, if it is any other default route of the main table, such as that of a
///   second network. The caller adds these to the request.
/// - `options.routes`, if it is anything else, such as a route to `10.9.0.0/16`.
pub fn merge_ipam_routes_into_options(
    ipam_result: &CniResult,
    netns_state: &NetnsSnapshot,
    options: &mut AttachLinkOptions,
) -> Result<Vec<RouteSpec>, CniError> {
    // The routes are compared in pairs. Some may be duplicates, so a request's own limit is lower.
    const MAX_ROUTES: usize = 1024;
    if ipam_result.routes.len() > MAX_ROUTES {
        return Err(Error::usage(format!("`ipam` has more than {MAX_ROUTES} routes")).into());
    }

    let mut used_keys = list_existing_route_keys(netns_state);
    used_keys.extend(list_upcoming_route_keys(ipam_result, options));
    let mut seen_specs = Vec::new();
    let mut default_routes = Vec::new();

    for route in &ipam_result.routes {
        let family_gateway = ipam_result.gateway_for_family(route.dst.is_ipv4());
        let mut spec = cni_route_to_spec(route, family_gateway)?;
        if seen_specs.contains(&spec) {
            continue;
        }
        seen_specs.push(spec);

        // A plain default route becomes a `gateway` option, and will get the metric of `options`,
        // if that has one.
        if let Some(via) = spec.via
            && fits_gateway_option(spec, &used_keys, options)
        {
            let route_key = RouteKey::from_spec(spec);
            let metric = options.metric.unwrap_or(route_key.metric);
            used_keys.push(RouteKey { metric, ..route_key });
            options.gateways.push(via);
            continue;
        }

        let route_key = raise_metric_past_collisions(&mut spec, &used_keys);
        used_keys.push(route_key);
        if is_main_default_route(spec) {
            default_routes.push(spec);
        } else {
            options.routes.push(spec);
        }
    }
    Ok(default_routes)
}

fn is_main_default_route(spec: RouteSpec) -> bool {
    spec.is_default() && spec.table.is_none()
}

/// Returns whether the route can be written as netpipe's `gateway` option.
///
/// The route must be a default route without extra attributes. It must also be the container's
/// first default route of its IP version. The exception is that the user has chosen its priority
/// with `default-route` or `metric`, and no other `gateway` of that version is set.
fn fits_gateway_option(
    spec: RouteSpec,
    used_keys: &[RouteKey],
    options: &AttachLinkOptions,
) -> bool {
    if !is_main_default_route(spec) || !spec.has_no_extra_options() {
        return false;
    }

    let is_first_default_route = highest_competing_metric(spec, used_keys).is_none();
    let options_set_priority = options.default_route || options.metric.is_some();
    let family_has_gateway =
        options.gateways.iter().any(|ip| ip.is_ipv4() == spec.destination.is_ipv4());
    is_first_default_route || (options_set_priority && !family_has_gateway)
}

fn highest_competing_metric(spec: RouteSpec, used_keys: &[RouteKey]) -> Option<u32> {
    used_keys
        .iter()
        .filter(|used| used.table == spec.table && used.destination == spec.destination)
        .map(|used| used.metric)
        .max()
}

/// Raises the route's metric until it collides with no other route, and returns its final key.
///
/// A route that does not collide stays as it is, even without an explicit metric.
fn raise_metric_past_collisions(spec: &mut RouteSpec, used_keys: &[RouteKey]) -> RouteKey {
    let mut key = RouteKey::from_spec(*spec);
    // A default route without a `priority` goes behind all existing default routes.
    if is_main_default_route(*spec)
        && spec.metric.is_none()
        && let Some(highest_metric) = highest_competing_metric(*spec, used_keys)
    {
        key.metric = key.metric.max(highest_metric);
    }

    // Count up to the first free metric. `spec` gets an explicit metric only if there was a
    // collision.
    while used_keys.contains(&key) && key.metric < u32::MAX {
        key.metric += 1;
        spec.metric = Some(key.metric);
    }
    key
}

fn list_existing_route_keys(netns_state: &NetnsSnapshot) -> Vec<RouteKey> {
    let mut keys = Vec::new();
    // `routes` is the main table, and `policy.routes` has the other tables.
    for route in &netns_state.routes {
        keys.push(RouteKey { table: None, destination: route.destination, metric: route.metric });
    }
    for entry in &netns_state.policy.routes {
        keys.push(RouteKey {
            table: Some(entry.table),
            destination: entry.route.destination,
            metric: entry.route.metric,
        });
    }
    keys
}

/// Returns the keys of the routes that the new addresses and `options` will add.
fn list_upcoming_route_keys(ipam_result: &CniResult, options: &AttachLinkOptions) -> Vec<RouteKey> {
    let mut keys = Vec::new();
    // The kernel adds a route to the subnet of each address.
    for ip in &ipam_result.ips {
        if let Ok(subnet) = IpNetwork::new(ip.address.network(), ip.address.prefix()) {
            keys.push(RouteKey { table: None, destination: subnet, metric: 0 });
        }
    }

    keys.extend(options.routes.iter().copied().map(RouteKey::from_spec));
    // Each `gateway` option will add a default route.
    for gateway in &options.gateways {
        let mut default_route = RouteSpec::new(netpipe_spec::default_route_prefix(*gateway), None);
        default_route.metric = options.metric;
        keys.push(RouteKey::from_spec(default_route));
    }
    keys
}

fn cni_route_to_spec(
    route: &CniRoute,
    family_gateway: Option<IpAddr>,
) -> Result<RouteSpec, CniError> {
    let mut attributes = route.others.clone();
    let scope =
        take_nonzero_route_attribute(&mut attributes, "scope")?.unwrap_or(RT_SCOPE_UNIVERSE);
    let via = choose_next_hop(route, scope, family_gateway)?;
    let metric = take_nonzero_route_attribute(&mut attributes, "priority")?;
    // The main table is written as no table.
    let table = take_nonzero_route_attribute(&mut attributes, "table")?
        .filter(|table| *table != RT_TABLE_MAIN);
    let mtu = take_nonzero_route_attribute(&mut attributes, "mtu")?;
    let advmss = take_nonzero_route_attribute(&mut attributes, "advmss")?;
    if let Some((key, value)) = attributes.iter().next() {
        let hint = "a route has dst, gw, priority, table, mtu, advmss and scope";
        return Err(CniError::unsupported_field(&escape_and_truncate(key), value, hint));
    }

    // Build the `RouteSpec` by parsing its text form. The parser validates the route, and will do
    // so again when the stored record is read back.
    let destination = format!("{}/{}", route.dst.network(), route.dst.prefix());
    let parts = [
        format_route_option("via", via),
        format_route_option("metric", metric),
        format_route_option("table", table),
        format_route_option("mtu", mtu),
        format_route_option("advmss", advmss),
    ];
    let spec = format!("{destination}{}", parts.concat()).parse();
    Ok(spec.map_err(|error: Error| error.with_prefix(&format!("the route to {destination}")))?)
}

/// Removes a numeric attribute. Zero counts as unset.
fn take_nonzero_route_attribute(
    attributes: &mut Map<String, Value>,
    key: &str,
) -> Result<Option<u32>> {
    let Some(value) = attributes.remove(key) else {
        return Ok(None);
    };
    let number: u32 = deserialize_json_value_of_key(key, value)?;
    Ok((number != 0).then_some(number))
}

/// Returns the route's next hop. A route without `gw` goes via `family_gateway`, unless it has link
/// scope. A `gw` of `0.0.0.0` or `::` means no next hop.
fn choose_next_hop(
    route: &CniRoute,
    scope: u32,
    family_gateway: Option<IpAddr>,
) -> Result<Option<IpAddr>, CniError> {
    let has_unspecified_gw = route.gw.is_some_and(|gw| gw.is_unspecified());
    match scope {
        RT_SCOPE_UNIVERSE if has_unspecified_gw => Ok(None),
        RT_SCOPE_UNIVERSE => Ok(route.gw.or(family_gateway)),
        RT_SCOPE_LINK if has_unspecified_gw || route.gw.is_none() => Ok(None),
        _ => {
            let hint = "a route has scope 0, or 253 if it has no `gw`";
            Err(CniError::unsupported_field("scope", scope, hint))
        }
    }
}

fn format_route_option(key: &str, value: Option<impl std::fmt::Display>) -> String {
    match value {
        Some(value) => format!(",{key}={value}"),
        None => String::new(),
    }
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
    fn ipam_routes_rank_after_existing_routes_to_the_same_destination() {
        for line in ROUTE_CASES.lines().skip(1) {
            let [existing, routes, expected] = line.split(" | ").collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let existing = existing.split_whitespace();
            let netns_state = NetnsSnapshot {
                routes: existing.map(|text| text.parse::<RouteSpec>().unwrap().into()).collect(),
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
                    let routes = options.routes.iter().chain(&defaults).map(ToString::to_string);
                    gateways.chain(routes).collect::<Vec<_>>().join(" ")
                }
                Err(error) => error.to_json(None)["msg"].as_str().unwrap().to_owned(),
            };

            assert_eq!(actual, expected, "{line}");
        }
    }
}
