//! Plans routes in tables other than the main one, and the rules that select those tables by source
//! address.
//!
//! Without them, the replies of a container with two gateways would all follow one default route.
//! The routes vanish with the interface, but the rules have to be deleted explicitly.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::Step;
use crate::step::shell_command::{
    build_ip_command_prefix_for_family, format_command_in_target_netns,
};
use netpipe_base::{Error, NsenterPrefix, Result, ShellCommand, command, split_words};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, escape_and_truncate};
use netpipe_sys::route::Route;
use netpipe_sys::route::policy_routing::{NonMainTableRoute, SourceRoutingRule};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyRoutingStep {
    AddRoute { dev: IfName, route: NonMainTableRoute },
    DelRoute { dev: IfName, route: NonMainTableRoute },
    AddRule(SourceRoutingRule),
    DelRule(SourceRoutingRule),
}

impl PolicyRoutingStep {
    #[must_use]
    pub fn inverse(self) -> Self {
        match self {
            Self::AddRoute { dev, route } => Self::DelRoute { dev, route },
            Self::DelRoute { dev, route } => Self::AddRoute { dev, route },
            Self::AddRule(rule) => Self::DelRule(rule),
            Self::DelRule(rule) => Self::AddRule(rule),
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        let command = match self {
            Self::AddRoute { dev, route } => format_route_command("add", dev, route),
            Self::DelRoute { dev, route } => format_route_command("del", dev, route),
            Self::AddRule(rule) => format_rule_command("add", *rule),
            Self::DelRule(rule) => format_rule_command("del", *rule),
        };
        format_command_in_target_netns(enter, &command)
    }
}

fn format_route_command(
    verb: &str,
    dev: &IfName,
    NonMainTableRoute { table, route }: &NonMainTableRoute,
) -> ShellCommand {
    let ip = build_ip_command_prefix_for_family(route.destination);
    command!(..ip, "route", verb, ..split_words(route), "dev", dev)
        .words(command!("table", table, "proto static"))
        .words(split_words(&route.format_mtu_and_advmss()))
}

fn format_rule_command(
    verb: &str,
    SourceRoutingRule { source, table }: SourceRoutingRule,
) -> ShellCommand {
    let ip = build_ip_command_prefix_for_family(source.into());
    command!(..ip, "rule", verb, "from", source, "table", table)
}

pub fn plan_route_and_rule_additions(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<PolicyRoutingStep> {
    let dev = &record.owner.ifname;
    let link = netns_state.link(dev).map(|link| link.index);
    // A route counts as present at any metric.
    let exists = |desired: &NonMainTableRoute| {
        netns_state.policy.routes.iter().any(|current| {
            Some(current.route.link) == link
                && current.table == desired.table
                && current.route.destination == desired.route.destination
                && current.route.gateway == desired.route.gateway
        })
    };

    let routes = desired_non_main_table_routes(record).into_iter().filter(|route| !exists(route));
    let mut steps: Vec<_> =
        routes.map(|route| PolicyRoutingStep::AddRoute { dev: dev.clone(), route }).collect();

    let sources = record.addresses.iter().map(|address| address.ip());
    let mut rules = desired_source_ip_rules(record, sources);
    rules.retain(|rule| !netns_state.policy.rules.contains(rule));
    steps.extend(rules.into_iter().map(PolicyRoutingStep::AddRule));
    crate::iproute_edits::adjust_policy_routing_plan_for_edits(record, netns_state, &mut steps);
    steps
}

/// Plans deleting the routes and rules that only `before` has.
pub fn plan_route_and_rule_removals(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<PolicyRoutingStep> {
    let dev = &before.owner.ifname;
    let link = netns_state.link(dev).map(|link| link.index);
    let exists = |old: &NonMainTableRoute| {
        netns_state.policy.routes.iter().any(|current| {
            Some(current.route.link) == link
                && current.table == old.table
                && current.route.is_same_as(&old.route)
        })
    };

    let [old_rules, new_rules] = [before, after]
        .map(|record| desired_source_ip_rules(record, record.addresses.iter().map(IpNetwork::ip)));
    let removed_rules = old_rules.into_iter().filter(|rule| !new_rules.contains(rule));
    let mut steps: Vec<_> = removed_rules.map(PolicyRoutingStep::DelRule).collect();

    // Delete the routes in the reverse of the order in which they were added, so that the subnet
    // routes, which reach the gateways, go last.
    let kept = desired_non_main_table_routes(after);
    for route in desired_non_main_table_routes(before).into_iter().rev() {
        if !kept.contains(&route) && exists(&route) {
            let dev = dev.clone();
            steps.push(PolicyRoutingStep::DelRoute { dev, route });
        }
    }
    steps
}

/// Plans deleting the attachment's source rules for `addresses`. Plans nothing for the routes,
/// which the kernel deletes with the link.
pub fn plan_deleting_source_ip_rules(
    record: &AttachmentRecord,
    addresses: &[IpNetwork],
) -> Vec<Step> {
    let sources = addresses.iter().map(|address| address.ip());
    desired_source_ip_rules(record, sources)
        .into_iter()
        .map(|rule| Step::Policy(PolicyRoutingStep::DelRule(rule)))
        .collect()
}

/// Fails if another interface already has a route with the same table, destination and metric. The
/// kernel would keep that route, and send this interface's packets out of the other interface.
pub fn reject_route_held_by_other_link(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<()> {
    let link = netns_state.link(&record.owner.ifname).map(|link| link.index);

    for NonMainTableRoute { table, route } in desired_non_main_table_routes(record) {
        let conflicts = |existing: &&NonMainTableRoute| {
            let has_same_rank = existing.route.destination == route.destination
                && existing.route.metric == route.metric;
            existing.table == table && Some(existing.route.link) != link && has_same_rank
        };
        let Some(other) = netns_state.policy.routes.iter().find(conflicts) else {
            continue;
        };
        let other_link_name = netns_state.link_name(other.route.link);
        return Err(Error::conflict(format!(
            "table {table} already has the route `{} dev {}`",
            other.route,
            escape_and_truncate(other_link_name.unwrap_or("?"))
        ))
        .with_hint("use another table for this interface: `--route DST,table=N`"));
    }
    Ok(())
}

/// Returns the source rules for the given addresses of an attachment: one per address and table
/// that has routes of its family.
pub(crate) fn desired_source_ip_rules(
    record: &AttachmentRecord,
    sources: impl Iterator<Item = IpAddr>,
) -> Vec<SourceRoutingRule> {
    let mut rules = Vec::new();
    for source in sources {
        for table in tables_for_source(record, source) {
            let rule = SourceRoutingRule { source, table };
            if !rules.contains(&rule) {
                rules.push(rule);
            }
        }
    }
    rules
}

fn tables_for_source(record: &AttachmentRecord, source: IpAddr) -> impl Iterator<Item = u32> {
    record
        .routes
        .iter()
        .filter(move |route| route.destination.is_ipv4() == source.is_ipv4())
        .filter_map(|route| route.table)
}

/// Returns the routes for the non-main tables: first the subnets of the attachment's static
/// addresses, then the requested routes. Without the subnet routes, packets to neighbours would go
/// to a gateway.
pub(crate) fn desired_non_main_table_routes(record: &AttachmentRecord) -> Vec<NonMainTableRoute> {
    let requested: Vec<_> = record
        .routes
        .iter()
        .filter_map(|spec| {
            let route = Route::from(*spec);
            let table = spec.table?;
            Some(NonMainTableRoute { table, route })
        })
        .collect();

    let mut routes: Vec<NonMainTableRoute> = Vec::new();
    for address in &record.addresses {
        for table in tables_for_source(record, address.ip()) {
            let Ok(subnet) = IpNetwork::new(address.network(), address.prefix()) else {
                continue;
            };
            let is_subnet_route = |existing: &NonMainTableRoute| {
                existing.table == table && existing.route.destination == subnet
            };
            // The user may have requested the subnet's route explicitly, or an earlier address may
            // be in the same subnet.
            if !requested.iter().chain(&routes).any(is_subnet_route) {
                let gateway = None;
                let unknown_link_index = 0;
                let metric = None;
                let route = Route::new(subnet, gateway, unknown_link_index, metric);
                routes.push(NonMainTableRoute { table, route });
            }
        }
    }

    routes.extend(requested);
    routes
}
