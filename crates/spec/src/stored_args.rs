//! Rewrites command words for a record, which another release of netpipe may parse again.
//!
//! Only the spellings of other tools change. Any other word stays as it was typed, so that a hook
//! still equals the record that an earlier release has made of it.

use std::fmt::Display;
use std::str::FromStr;

use crate::route::has_spaces;
use crate::{AddressRange, RouteSpec, Sysctl, TunnelKey};

/// `args` has options as `--KEY=VALUE`. A value that does not parse, such as a variable, stays.
pub fn to_stored_args(args: &[String]) -> Vec<String> {
    args.iter().map(|arg| respell_arg(arg).unwrap_or_else(|| arg.clone())).collect()
}

fn respell_arg(arg: &str) -> Option<String> {
    let (key, value) = arg.split_once('=')?;
    let own_spelling = match key {
        "--route" => return respell_route_arg(value),
        "--range" | "--exclude" if value.contains('/') => reprint::<AddressRange>(value),
        "--key" if value.contains(['.', 'x']) => reprint::<TunnelKey>(value),
        "--sysctl" if value.contains(" =") => reprint::<Sysctl>(value),
        _ => None,
    };
    Some(format!("{key}={}", own_spelling?))
}

fn reprint<T: FromStr + Display>(text: &str) -> Option<String> {
    Some(text.parse::<T>().ok()?.to_string())
}

/// A default route with a metric stays a route, because only the whole request shows whether that
/// metric may become `--metric`.
fn respell_route_arg(text: &str) -> Option<String> {
    let route: RouteSpec = text.parse().ok()?;
    match route.as_default_gateway() {
        Some(gateway) if route.metric.is_none() => Some(format!("--gateway={gateway}")),
        _ => has_spaces(text).then(|| format!("--route={route}")),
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
            ("--route=default via fd00::1 metric 5", "--route=::/0,via=fd00::1,metric=5"),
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
