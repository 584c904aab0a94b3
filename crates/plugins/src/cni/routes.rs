//! Turns the routes that come with a container's addresses into those of its request.
//!
//! The reference plugins append each route behind those that the container has, so a further network
//! takes nothing from an earlier one. netpipe gets the same order with metrics.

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

/// The main table, and the usual scope of a route (linux/rtnetlink.h).
const RT_TABLE_MAIN: u32 = 254;
const RT_SCOPE_UNIVERSE: u32 = 0;

/// What no two routes can share: table, destination and metric.
type RouteKey = (Option<u32>, IpNetwork, u32);

fn route_to_table_dest_and_metric(spec: RouteSpec) -> RouteKey {
    (
        spec.table,
        spec.destination,
        route::Route::from(spec).metric,
    )
}

/// A route as netpipe has it. One without a next hop takes `near`, the gateway of its family.
fn cni_route_to_spec(route: &CniRoute, near: Option<IpAddr>) -> Result<RouteSpec, CniError> {
    let mut others = route.others.clone();
    let mut number = |key: &str| -> Result<Option<u32>> {
        let number = others
            .remove(key)
            .map(|value: Value| deserialize_json_value_of_key(key, value));
        Ok(number.transpose()?.filter(|number| *number != 0))
    };
    let via = match (number("scope")?.unwrap_or(RT_SCOPE_UNIVERSE), route.gw) {
        (RT_SCOPE_UNIVERSE | RT_SCOPE_LINK, Some(gw)) if gw.is_unspecified() => None,
        (RT_SCOPE_UNIVERSE, gw) => gw.or(near),
        (RT_SCOPE_LINK, None) => None,
        (scope, _) => {
            let hint = "a route has scope 0, or 253 if it has no `gw`";
            return Err(CniError::unsupported_field("scope", scope, hint));
        }
    };
    let parts = [
        ("via", via.map(|via| via.to_string())),
        ("metric", number("priority")?.map(|n| n.to_string())),
        (
            "table",
            number("table")?
                .filter(|n| *n != RT_TABLE_MAIN)
                .map(|n| n.to_string()),
        ),
        ("mtu", number("mtu")?.map(|n| n.to_string())),
        ("advmss", number("advmss")?.map(|n| n.to_string())),
    ];
    if let Some((key, value)) = others.iter().next() {
        let hint = "a route has dst, gw, priority, table, mtu, advmss and scope";
        return Err(CniError::unsupported_field(
            &escape_and_truncate(key),
            value,
            hint,
        ));
    }
    // The grammar has the checks, and a record must pass it when it is read.
    let parts = parts
        .into_iter()
        .filter_map(|(key, value)| Some(format!(",{key}={}", value?)));
    let to = format!("{}/{}", route.dst.network(), route.dst.prefix());
    let spec = format!("{to}{}", parts.collect::<String>()).parse();
    Ok(spec.map_err(|error: Error| error.with_prefix(&format!("the route to {to}")))?)
}

/// The places of the container's routes, and of those that the request and its addresses bring.
fn list_used_route_keys(
    given: &CniResult,
    netns_state: &NetnsSnapshot,
    options: &AttachLinkOptions,
) -> Vec<RouteKey> {
    let main = netns_state.routes.iter().map(|route| (None, route));
    let others = netns_state
        .policy
        .routes
        .iter()
        .map(|one| (Some(one.table), &one.route));
    let there = main
        .chain(others)
        .map(|(table, route)| (table, route.destination, route.metric));
    let subnets = given.ips.iter().filter_map(|ip| {
        let subnet = IpNetwork::new(ip.address.network(), ip.address.prefix()).ok()?;
        Some((None, subnet, 0))
    });
    let gateways = options.gateways.iter().map(|gateway| {
        let mut default = RouteSpec::new(netpipe_spec::default_route_prefix(*gateway), None);
        default.metric = options.metric;
        route_to_table_dest_and_metric(default)
    });
    let own = options
        .routes
        .iter()
        .copied()
        .map(route_to_table_dest_and_metric)
        .chain(gateways);
    there.chain(subnets).chain(own).collect()
}

/// Adds the given routes to the options. Returns the default routes that no option can express.
pub fn merge_ipam_routes_into_options(
    given: &CniResult,
    netns_state: &NetnsSnapshot,
    options: &mut AttachLinkOptions,
) -> Result<Vec<RouteSpec>, CniError> {
    let mut taken = list_used_route_keys(given, netns_state, options);
    let mut seen = Vec::new();
    let mut defaults = Vec::new();
    for route in &given.routes {
        let mut spec = cni_route_to_spec(route, given.gateway_for_family(route.dst.is_ipv4()))?;
        if seen.contains(&spec) {
            continue;
        }
        seen.push(spec);
        let (table, to, mut metric) = route_to_table_dest_and_metric(spec);
        let is_default = spec.is_default() && table.is_none();
        let rivals = taken
            .iter()
            .filter(|other| (other.0, other.1) == (table, to));
        let last = rivals.map(|other| other.2).max();
        // netpipe's own options say where the default route is to stand.
        let has_gateway = options
            .gateways
            .iter()
            .any(|ip| ip.is_ipv4() == to.is_ipv4());
        let is_placed = (options.default_route || options.metric.is_some()) && !has_gateway;
        if let Some(via) = spec.via
            && is_default
            && spec.has_no_extra_options()
            && (is_placed || last.is_none())
        {
            options.gateways.push(via);
            taken.push((table, to, options.metric.unwrap_or(metric)));
            continue;
        }
        if is_default && spec.metric.is_none() {
            metric = metric.max(last.unwrap_or(0));
        }
        while taken.contains(&(table, to, metric)) && metric < u32::MAX {
            metric += 1;
            spec.metric = Some(metric);
        }
        taken.push((table, to, metric));
        if is_default {
            defaults.push(spec)
        } else {
            options.routes.push(spec)
        }
    }
    Ok(defaults)
}

#[cfg(test)]
mod tests {
    use netpipe_lookup::NetnsSnapshot;
    use netpipe_spec::{AttachLinkOptions, RouteSpec};

    /// The container's routes, the given ones, and the gateways and routes that come of them.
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
            let [there, routes, wanted] = line.split(" | ").collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let there = there.split_whitespace();
            let inside = NetnsSnapshot {
                routes: there
                    .map(|text| text.parse::<RouteSpec>().unwrap().into())
                    .collect(),
                ..NetnsSnapshot::default()
            };
            let ips = r#"[{"address": "10.0.0.5/24", "gateway": "10.0.0.1"}]"#;
            let given = format!(r#"{{"ips": {ips}, "routes": [{routes}]}}"#);
            let mut options = AttachLinkOptions::default();
            let found = match super::merge_ipam_routes_into_options(
                &serde_json::from_str(&given).unwrap(),
                &inside,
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
                Err(refused) => refused.to_json(None)["msg"].as_str().unwrap().to_owned(),
            };
            assert_eq!(found, wanted, "{line}");
        }
    }
}
