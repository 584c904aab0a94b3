//! Rewrites command words for a record, which another release of netpipe may parse again.
//!
//! Only the spellings of other tools change. Any other word stays as it was typed, so that a hook
//! still equals the record that an earlier release has made of it.

use std::fmt::Display;
use std::str::FromStr;

use crate::route::has_spaces;
use crate::{AddressRange, AttachLinkOptions, RouteSpec, Sysctl, TunnelKey};

/// `args` has options as `--KEY=VALUE`. A value that does not parse, such as a variable, stays.
pub fn to_stored_args(args: &[String]) -> Vec<String> {
    let parse_all = |prefix| args.iter().filter_map(move |arg| arg.strip_prefix(prefix));
    let mut defaults = AttachLinkOptions {
        gateways: parse_all("--gateway=").filter_map(|text| text.parse().ok()).collect(),
        metric: parse_all("--metric=").find_map(|text| text.parse().ok()),
        ..AttachLinkOptions::default()
    };

    let mut stored = Vec::new();
    for arg in args {
        let (key, value) = arg.split_once('=').unwrap_or_default();
        let own_spelling = match key {
            "--route" if let Ok(route) = value.parse() => {
                stored.extend(to_stored_route_args(value, route, &mut defaults));
                continue;
            }
            "--range" | "--exclude" if value.contains('/') => reprint::<AddressRange>(value),
            "--key" if value.contains(['.', 'x']) => reprint::<TunnelKey>(value),
            "--sysctl" if value.contains(" =") => reprint::<Sysctl>(value),
            _ => None,
        };
        stored.push(own_spelling.map_or_else(|| arg.clone(), |value| format!("{key}={value}")));
    }
    stored
}

fn reprint<T: FromStr + Display>(text: &str) -> Option<String> {
    Some(text.parse::<T>().ok()?.to_string())
}

/// `defaults` has the gateways and the metric of the command so far.
fn to_stored_route_args(
    text: &str,
    route: RouteSpec,
    defaults: &mut AttachLinkOptions,
) -> Vec<String> {
    let had_metric = defaults.metric.is_some();
    defaults.routes = vec![route];
    defaults.move_default_routes_to_gateways();

    match route.as_default_gateway() {
        Some(gateway) if defaults.routes.is_empty() => {
            let metric = route.metric.filter(|_| !had_metric).map(|n| format!("--metric={n}"));
            [format!("--gateway={gateway}")].into_iter().chain(metric).collect()
        }
        _ if has_spaces(text) => vec![format!("--route={route}")],
        _ => vec![format!("--route={text}")],
    }
}

#[cfg(test)]
mod tests {
    use super::to_stored_args;

    fn rewrite(args: &str) -> String {
        to_stored_args(&Vec::from_iter(args.split('|').map(String::from))).join("|")
    }

    #[test]
    fn spellings_of_other_tools_are_stored_in_netpipes_own() {
        for (typed, stored) in [
            ("--route=10.2.0.0/16 via 10.0.0.1", "--route=10.2.0.0/16,via=10.0.0.1"),
            ("--route=default via 10.0.0.1|--|br0", "--gateway=10.0.0.1|--|br0"),
            ("--route=default,via=10.0.0.1,metric=5", "--gateway=10.0.0.1|--metric=5"),
            ("--metric=5|--route=default via fd00::1 metric 5", "--metric=5|--gateway=fd00::1"),
            ("--route=default via 10.0.0.1 table 7", "--route=0.0.0.0/0,via=10.0.0.1,table=7"),
            ("--range=10.0.0.128/25", "--range=10.0.0.128-10.0.0.255"),
            ("--key=0.0.1.0", "--key=256"),
            ("--sysctl=net.ipv4.ip_forward = 1", "--sysctl=net/ipv4/ip_forward=1"),
        ] {
            assert_eq!(rewrite(typed), stored);
        }
    }

    #[test]
    fn other_words_are_stored_as_typed() {
        let args = "--route=default,via=10.0.0.1,table=7|--route=0.0.0.0/0|--route=$NET via $GW|\
            --sysctl=net.ipv4.ip_forward=1|--key=007|--reserved|--|br0";
        assert_eq!(rewrite(args), args);
    }
}
