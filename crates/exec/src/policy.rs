//! Runs the steps of [`PolicyStep`] in the target.

use crate::Executor;
use crate::refusal::{absent_is_done, added, refused};
use netpipe_base::{Error, Result};
use netpipe_plan::{PolicyStep, Side};
use netpipe_sys::netlink::KernelError;
use netpipe_sys::policy::{self, TableRoute};

impl Executor<'_> {
    /// An existing rule was not added by this step: undo leaves it.
    pub(super) fn policy(&mut self, step: &PolicyStep) -> Result<bool> {
        let outcome = match step {
            PolicyStep::AddRoute { dev, route } => {
                self.with_link(Side::Target, dev, |netlink, link| {
                    added(policy::add_route(netlink, &on_link(route, link)))
                })?
            }
            PolicyStep::DelRoute { dev, route } => {
                absent_is_done(self.with_link(Side::Target, dev, |netlink, link| {
                    policy::delete_route(netlink, &on_link(route, link))
                })?)
            }
            PolicyStep::AddRule(rule) => policy::add_rule(self.netlink(Side::Target)?, *rule),
            PolicyStep::DelRule(rule) => {
                absent_is_done(policy::delete_rule(self.netlink(Side::Target)?, *rule))
            }
        };
        outcome.map_err(|error| explain(step, error))
    }
}

fn on_link(route: &TableRoute, link: u32) -> TableRoute {
    let mut route = route.clone();
    route.route.link = link;
    route
}

fn explain(step: &PolicyStep, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = refused(format!("`{}` failed", step.command("")), error);
    match errno {
        libc::EOPNOTSUPP | libc::EAFNOSUPPORT => {
            failed.hint("use a kernel built with CONFIG_IP_MULTIPLE_TABLES")
        }
        libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL => {
            failed.hint("the gateway must be in a subnet of this link")
        }
        _ => failed,
    }
}
