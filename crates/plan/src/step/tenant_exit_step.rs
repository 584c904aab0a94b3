//! Steps that change the host's policy routing for tenants with an exit: a fixed address or
//! interface for the tenant's outbound traffic.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::step::shell_command::build_ip_command_prefix_for_family;
use netpipe_base::{command, split_words};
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
                let ip = build_ip_command_prefix_for_family(rule.address.into());
                command!(..ip, "rule add", ..split_words(rule)).into()
            }
            Self::DelRule(rule) => {
                let ip = build_ip_command_prefix_for_family(rule.address.into());
                command!(..ip, "rule del", ..split_words(rule)).into()
            }
            Self::AddRoute(NonMainTableRoute { table, route }, link) => {
                let ip = build_ip_command_prefix_for_family(route.destination);
                command!(..ip, "route add", ..split_words(route), "dev", link)
                    .words(command!("table", table, "proto static"))
                    .append_literal_if(route.onlink, "onlink")
                    .into()
            }
            Self::DelRoute(NonMainTableRoute { table, route }) => {
                let ip = build_ip_command_prefix_for_family(route.destination);
                command!(..ip, "route del", ..split_words(route), "table", table).into()
            }
            Self::DeleteConnections(addresses) => {
                format!("# flush the earlier connections of {}", join_with_commas(addresses.keys()))
            }
        }
    }
}
