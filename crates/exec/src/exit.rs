//! Runs the steps of [`ExitRoutingStep`] on the host.

use crate::refusal::{ignore_already_exists, ignore_not_found, wrap_kernel_error};
use netpipe_base::Result;
use netpipe_plan::ExitRoutingStep;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{conntrack, exit_rule, policy};

pub(super) fn apply_exit_routing_step(
    netlink: &mut NetlinkSocket,
    step: &ExitRoutingStep,
) -> Result<bool> {
    let outcome = match step {
        ExitRoutingStep::AddRule(rule) => ignore_already_exists(exit_rule::add(netlink, *rule)),
        ExitRoutingStep::DelRule(rule) => ignore_not_found(exit_rule::delete(netlink, *rule)),
        ExitRoutingStep::AddRoute(route, _) => {
            ignore_already_exists(policy::add_route(netlink, route))
        }
        ExitRoutingStep::DelRoute(route) => ignore_not_found(policy::delete_route(netlink, route)),
        ExitRoutingStep::Forget(all) => {
            conntrack::delete_stale_outbound_flows(all).map(|count| count > 0)
        }
    };
    outcome.map_err(|error| {
        let lacks_tables = matches!(error.errno, libc::EOPNOTSUPP | libc::EAFNOSUPPORT);
        let failed = wrap_kernel_error(format!("`{}` failed", step.to_shell_command()), error);
        match lacks_tables {
            true => failed.with_hint(
                "use a kernel built with CONFIG_IP_MULTIPLE_TABLES and CONFIG_IPV6_MULTIPLE_TABLES",
            ),
            false => failed,
        }
    })
}
