//! Runs the steps of [`PolicyStep`] in the target.

use crate::Executor;
use crate::refusal::{absent_is_done, added, refused};
use netpipe_base::{Error, Result};
use netpipe_plan::{PolicyStep, Side};
use netpipe_spec::IfName;
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::policy::{self, TableRoute};

impl Executor<'_> {
    /// An existing rule was not added by this step: undo leaves it.
    pub(super) fn policy(&mut self, step: &PolicyStep) -> Result<bool> {
        let outcome = match step {
            PolicyStep::AddRoute { dev, route } => {
                let route = self.on_link(dev, route)?;
                let netlink = self.netlink(Side::Target)?;
                route.and_then(|route| added(policy::add_route(netlink, &route)))
            }
            PolicyStep::DelRoute { dev, route } => {
                let route = self.on_link(dev, route)?;
                let netlink = self.netlink(Side::Target)?;
                absent_is_done(route.and_then(|route| policy::delete_route(netlink, &route)))
            }
            PolicyStep::AddRule(rule) => policy::add_rule(self.netlink(Side::Target)?, *rule),
            PolicyStep::DelRule(rule) => {
                absent_is_done(policy::delete_rule(self.netlink(Side::Target)?, *rule))
            }
        };
        outcome.map_err(|error| explain(step, error))
    }

    /// The route with the index that its interface has now.
    fn on_link(&mut self, dev: &IfName, route: &TableRoute) -> Result<KernelResult<TableRoute>> {
        let mut route = route.clone();
        Ok(self.index(Side::Target, dev)?.map(|link| {
            route.route.link = link;
            route
        }))
    }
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
