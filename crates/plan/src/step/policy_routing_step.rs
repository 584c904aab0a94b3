//! Routes of other tables than the main one, for packets from an attachment's own addresses.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::{ip_family_flag, nsenter_prefix};
use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, escape_and_truncate};
use netpipe_sys::route::Route;
use netpipe_sys::route::policy_routing::{NonMainTableRoute, SourceRoutingRule};

/// One change inside the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyRoutingStep {
    AddRoute {
        dev: IfName,
        route: NonMainTableRoute,
    },
    DelRoute {
        dev: IfName,
        route: NonMainTableRoute,
    },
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

    /// The equal command. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        let enter = if enter.is_empty() {
            String::new()
        } else {
            nsenter_prefix(NetnsSide::Target, enter)
        };
        let (verb, dev, NonMainTableRoute { table, route }) = match self {
            Self::AddRoute { dev, route } => ("add", dev, route),
            Self::DelRoute { dev, route } => ("del", dev, route),
            Self::AddRule(rule) => return format!("{enter}{}", format_rule_command("add", *rule)),
            Self::DelRule(rule) => return format!("{enter}{}", format_rule_command("del", *rule)),
        };
        let family = ip_family_flag(route.destination);
        let sizes = route.format_mtu_and_advmss();
        format!(
            "{enter}ip {family}route {verb} {route} dev {dev} table {table} proto static{sizes}"
        )
    }
}

fn format_rule_command(
    verb: &str,
    SourceRoutingRule { source, table }: SourceRoutingRule,
) -> String {
    let family = ip_family_flag(source.into());
    format!("ip {family}rule {verb} from {source} table {table}")
}

/// The rules that the attachment needs for these of its addresses: one for each of its tables.
fn desired_source_ip_rules(
    record: &AttachmentRecord,
    sources: impl Iterator<Item = IpAddr>,
) -> Vec<SourceRoutingRule> {
    let mut all = Vec::new();
    for source in sources {
        let routes = record.routes.iter();
        let of_family = routes.filter(|to| to.destination.is_ipv4() == source.is_ipv4());
        for table in of_family.filter_map(|route| route.table) {
            let rule = SourceRoutingRule { source, table };
            if !all.contains(&rule) {
                all.push(rule);
            }
        }
    }
    all
}

/// The routes of other tables: those that were asked for, and before them the subnets of the own
/// addresses, or their neighbours would be sent to a gateway.
fn desired_non_main_table_routes(record: &AttachmentRecord) -> Vec<NonMainTableRoute> {
    let asked = record.routes.iter().filter_map(|spec| {
        let route = Route::from(*spec);
        let table = spec.table?;
        Some(NonMainTableRoute { table, route })
    });
    let asked: Vec<_> = asked.collect();
    let mut all: Vec<NonMainTableRoute> = Vec::new();
    for address in &record.addresses {
        let own = std::iter::once(address.ip());
        for SourceRoutingRule { table, .. } in desired_source_ip_rules(record, own) {
            let Ok(subnet) = IpNetwork::new(address.network(), address.prefix()) else {
                continue;
            };
            let same =
                |one: &NonMainTableRoute| one.table == table && one.route.destination == subnet;
            if !asked.iter().chain(&all).any(same) {
                let route = Route::new(subnet, None, 0, None);
                all.push(NonMainTableRoute { table, route });
            }
        }
    }
    all.extend(asked);
    all
}

/// Refuses a route whose place in its table another interface has: the kernel would keep that one,
/// and have the packets of this interface leave by the other.
pub fn reject_route_held_by_other_link(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<()> {
    let link = netns_state
        .link(&record.owner.ifname)
        .map(|link| link.index);
    for NonMainTableRoute { table, route } in desired_non_main_table_routes(record) {
        let is_in_place = |one: &&NonMainTableRoute| {
            let place = |route: &Route| (route.destination, route.metric);
            one.table == table && Some(one.route.link) != link && place(&one.route) == place(&route)
        };
        let Some(other) = netns_state.policy.routes.iter().find(is_in_place) else {
            continue;
        };
        let holder = netns_state.link_name(other.route.link);
        return Err(Error::conflict(format!(
            "table {table} has the route `{} dev {}` already",
            other.route,
            escape_and_truncate(holder.unwrap_or("?"))
        ))
        .with_hint("use another table for this interface: `--route DST,table=N`"));
    }
    Ok(())
}

/// The steps for what the attachment lacks of its routes in other tables.
pub fn plan_route_and_rule_additions(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<PolicyRoutingStep> {
    let dev = &record.owner.ifname;
    let link = netns_state.link(dev).map(|link| link.index);
    let there = |wanted: &NonMainTableRoute| {
        let key = |one: &NonMainTableRoute| (one.table, one.route.destination, one.route.gateway);
        let mut all = netns_state.policy.routes.iter();
        all.any(|one| Some(one.route.link) == link && key(one) == key(wanted))
    };
    let routes = desired_non_main_table_routes(record)
        .into_iter()
        .filter(|route| !there(route));
    let mut steps: Vec<_> = routes
        .map(|route| PolicyRoutingStep::AddRoute {
            dev: dev.clone(),
            route,
        })
        .collect();
    let own = record.addresses.iter().map(|address| address.ip());
    let mut rules = desired_source_ip_rules(record, own);
    rules.retain(|rule| !netns_state.policy.rules.contains(rule));
    steps.extend(rules.into_iter().map(PolicyRoutingStep::AddRule));
    steps
}

/// The steps that remove the rules for these addresses; the routes go with the link.
pub fn delete_rule_steps(record: &AttachmentRecord, addresses: &[IpNetwork]) -> Vec<Step> {
    let sources = addresses.iter().map(|address| address.ip());
    let gone = desired_source_ip_rules(record, sources).into_iter();
    gone.map(|rule| Step::Policy(PolicyRoutingStep::DelRule(rule)))
        .collect()
}

/// The steps that remove the routes and rules which only `before` has.
pub fn plan_route_and_rule_removals(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<PolicyRoutingStep> {
    let dev = &before.owner.ifname;
    let link = netns_state.link(dev).map(|link| link.index);
    let exists = |old: &NonMainTableRoute| {
        netns_state.policy.routes.iter().any(|it| {
            Some(it.route.link) == link && it.table == old.table && it.route.is_same_as(&old.route)
        })
    };
    let kept = desired_non_main_table_routes(after);
    let mut steps = Vec::new();
    for route in desired_non_main_table_routes(before).into_iter().rev() {
        if !kept.contains(&route) && exists(&route) {
            let dev = dev.clone();
            steps.push(PolicyRoutingStep::DelRoute { dev, route });
        }
    }

    let [old, new] = [before, after]
        .map(|it| desired_source_ip_rules(it, it.addresses.iter().map(IpNetwork::ip)));
    let surplus = old.into_iter().filter(|rule| !new.contains(rule));
    steps.splice(..0, surplus.map(PolicyRoutingStep::DelRule));
    steps
}
