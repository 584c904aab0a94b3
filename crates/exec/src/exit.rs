//! Runs the steps of [`ExitStep`] on the host.

use crate::refusal::{absent_is_done, added, refused};
use netpipe_base::Result;
use netpipe_plan::ExitStep;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{conntrack, exit_rule, policy};

pub(super) fn run(netlink: &mut NetlinkSocket, step: &ExitStep) -> Result<bool> {
    let outcome = match step {
        ExitStep::AddRule(rule) => added(exit_rule::add(netlink, *rule)),
        ExitStep::DelRule(rule) => absent_is_done(exit_rule::delete(netlink, *rule)),
        ExitStep::AddRoute(route, _) => added(policy::add_route(netlink, route)),
        ExitStep::DelRoute(route) => absent_is_done(policy::delete_route(netlink, route)),
        ExitStep::Forget(all) => conntrack::forget_outbound(all).map(|count| count > 0),
    };
    outcome.map_err(|error| {
        let lacks_tables = matches!(error.errno, libc::EOPNOTSUPP | libc::EAFNOSUPPORT);
        let failed = refused(format!("`{}` failed", step.command()), error);
        match lacks_tables {
            true => failed.hint(
                "use a kernel built with CONFIG_IP_MULTIPLE_TABLES and CONFIG_IPV6_MULTIPLE_TABLES",
            ),
            false => failed,
        }
    })
}
