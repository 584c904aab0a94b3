//! Steps that change the host's policy routing for tenants with an exit: a fixed address or
//! interface for the tenant's outbound traffic.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::step::shell_command::ip_family_flag;
use netpipe_spec::join_with_commas;
use netpipe_sys::route::policy_routing::NonMainTableRoute;
use netpipe_sys::route::tenant_exit_rule::TenantExitRule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TenantExitRoutingStep {
    AddRule(TenantExitRule),
    DelRule(TenantExitRule),
    /// Adds a route. The string is the name of the route's link.
    AddRoute(NonMainTableRoute, String),
    DelRoute(NonMainTableRoute),
    /// Deletes the conntrack entries of outbound connections whose source NAT is outdated. The map
    /// leads from an original source address to the address that it should be translated to. With
    /// `None`, all outbound connections from that source are deleted.
    DeleteConnections(BTreeMap<IpAddr, Option<IpAddr>>),
}

impl TenantExitRoutingStep {
    pub fn to_shell_command(&self) -> String {
        match self {
            Self::AddRule(rule) => {
                format!("ip {}rule add {rule}", ip_family_flag(rule.address.into()))
            }
            Self::DelRule(rule) => {
                format!("ip {}rule del {rule}", ip_family_flag(rule.address.into()))
            }
            Self::AddRoute(NonMainTableRoute { table, route }, link) => {
                let family = ip_family_flag(route.destination);
                let onlink = if route.onlink { " onlink" } else { "" };
                format!(
                    "ip {family}route add {route} dev {link} table {table} proto static{onlink}"
                )
            }
            Self::DelRoute(NonMainTableRoute { table, route }) => {
                let family = ip_family_flag(route.destination);
                format!("ip {family}route del {route} table {table}")
            }
            Self::DeleteConnections(addresses) => {
                format!(
                    "# flush the earlier connections of {}",
                    join_with_commas(addresses.keys())
                )
            }
        }
    }
}
