//! Adds and deletes a container's routes outside the main table, and the rules that select those
//! tables.

use crate::Executor;
use crate::kernel_error::{ignore_not_found, map_already_exists_to_false, wrap_kernel_error};
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_plan::{NetnsSide, PolicyRoutingStep};
use netpipe_sys::netlink::KernelError;
use netpipe_sys::route::policy_routing::{self, NonMainTableRoute};

impl Executor<'_> {
    /// Runs one step, and returns whether it changed anything. A rule or route that already exists
    /// counts as no change, so a rollback leaves it alone.
    pub(super) fn apply_policy_routing_step(&mut self, step: &PolicyRoutingStep) -> Result<bool> {
        let outcome = match step {
            PolicyRoutingStep::AddRoute { dev, route } => {
                let added =
                    self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, link| {
                        let route = route_with_ifindex(route, link);
                        let result = policy_routing::add_non_main_table_route(netlink, &route);
                        map_already_exists_to_false(result)
                    });
                added?
            }
            PolicyRoutingStep::DelRoute { dev, route } => {
                let deleted =
                    self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, link| {
                        let route = route_with_ifindex(route, link);
                        policy_routing::delete_non_main_table_route(netlink, &route)
                    })?;
                // A missing link has no routes either.
                ignore_not_found(deleted)
            }
            PolicyRoutingStep::AddRule(rule) => {
                let netlink = self.netlink_for_side(NetnsSide::Target)?;
                policy_routing::add_source_rule_if_absent(netlink, *rule)
            }
            PolicyRoutingStep::DelRule(rule) => {
                let netlink = self.netlink_for_side(NetnsSide::Target)?;
                ignore_not_found(policy_routing::delete_source_rule(netlink, *rule))
            }
        };
        outcome.map_err(|error| policy_routing_step_error(step, error))
    }
}

fn route_with_ifindex(table_route: &NonMainTableRoute, link: u32) -> NonMainTableRoute {
    let mut table_route = table_route.clone();
    table_route.route.link = link;
    table_route
}

fn policy_routing_step_error(step: &PolicyRoutingStep, error: KernelError) -> Error {
    let errno = error.errno;
    let wrapped = wrap_kernel_error(
        format!("`{}` failed", step.to_shell_command(NsenterPrefix::NONE)),
        error,
    );
    match errno {
        libc::EOPNOTSUPP | libc::EAFNOSUPPORT => {
            wrapped.with_hint("use a kernel built with CONFIG_IP_MULTIPLE_TABLES")
        }
        libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL => {
            wrapped.with_hint("the gateway must be in a subnet of this link")
        }
        _ => wrapped,
    }
}
