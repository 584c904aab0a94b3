//! Runs the steps of [`TenantExitRoutingStep`] on the host.

use crate::kernel_error::{ignore_not_found, map_already_exists_to_false, wrap_kernel_error};
use netpipe_base::Result;
use netpipe_plan::TenantExitRoutingStep;
use netpipe_sys::conntrack;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{policy_routing, tenant_exit_rule};

pub(super) fn apply_exit_routing_step(
    netlink: &mut NetlinkSocket,
    step: &TenantExitRoutingStep,
) -> Result<bool> {
    let outcome = match step {
        TenantExitRoutingStep::AddRule(rule) => {
            map_already_exists_to_false(tenant_exit_rule::add(netlink, *rule))
        }
        TenantExitRoutingStep::DelRule(rule) => {
            ignore_not_found(tenant_exit_rule::delete(netlink, *rule))
        }
        TenantExitRoutingStep::AddRoute(route, _) => {
            map_already_exists_to_false(policy_routing::add_non_main_table_route(netlink, route))
        }
        TenantExitRoutingStep::DelRoute(route) => {
            ignore_not_found(policy_routing::delete_non_main_table_route(netlink, route))
        }
        TenantExitRoutingStep::DeleteConnections(sources) => {
            conntrack::delete_flows_with_stale_snat(sources).map(|count| count > 0)
        }
    };

    outcome.map_err(|error| {
        let lacks_tables = matches!(error.errno, libc::EOPNOTSUPP | libc::EAFNOSUPPORT);
        let wrapped = wrap_kernel_error(format!("`{}` failed", step.to_shell_command()), error);
        if lacks_tables {
            wrapped.with_hint(
                "use a kernel built with CONFIG_IP_MULTIPLE_TABLES and CONFIG_IPV6_MULTIPLE_TABLES",
            )
        } else {
            wrapped
        }
    })
}
