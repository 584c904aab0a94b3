//! Changes to the host's routing for tenants with an exit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::command::family;
use netpipe_spec::listed;
use netpipe_sys::exit_rule::ExitRule;
use netpipe_sys::policy::TableRoute;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExitStep {
    AddRule(ExitRule),
    DelRule(ExitRule),
    /// With the name of the route's link.
    AddRoute(TableRoute, String),
    DelRoute(TableRoute),
    /// Deletes the tracked outbound connections from each of these addresses, except those that are translated to the
    /// second one.
    Forget(BTreeMap<IpAddr, Option<IpAddr>>),
}

impl ExitStep {
    pub fn command(&self) -> String {
        match self {
            Self::AddRule(rule) => format!("ip {}rule add {rule}", family(rule.address.into())),
            Self::DelRule(rule) => format!("ip {}rule del {rule}", family(rule.address.into())),
            Self::AddRoute(TableRoute { table, route }, link) => {
                let family = family(route.destination);
                let onlink = if route.onlink { " onlink" } else { "" };
                format!(
                    "ip {family}route add {route} dev {link} table {table} proto static{onlink}"
                )
            }
            Self::DelRoute(TableRoute { table, route }) => {
                let family = family(route.destination);
                format!("ip {family}route del {route} table {table}")
            }
            Self::Forget(all) => {
                format!("# flush the earlier connections of {}", listed(all.keys()))
            }
        }
    }
}
