//! Asks the firewalls of the host and of the destination about the parts of a path that meet them.

use super::end::Leaving;
use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_host::firewall::Survey;
use netpipe_sys::firewall::{Cause, Flow, Obstacle, Probe, Service};
use netpipe_sys::link::NfCall;

impl Walk<'_> {
    /// What stops the pings of a flow, or their answers. The flow is kept for [`Walk::closed`].
    pub(super) fn filter(&mut self, flow: Flow) -> Result<Option<Stop>> {
        let service = Service::Ping;
        let flow = Flow { service, ..flow };
        let mut survey = Survey::new(self.ctx)?;
        let there = survey.obstacles(&flow)?.into_iter().next();
        // The rule for a bridge allows both directions.
        let back = match flow.is_bridged {
            true => None,
            false => survey.obstacles(&flow.answers())?.into_iter().next(),
        };
        self.flow = Some(flow);
        let found = match (there, back) {
            (Some(mut there), Some(back)) if there.is_command && back.is_command => {
                there.fix = format!("{} && {}", without_comment(&there.fix), back.fix);
                Some(there)
            }
            (there, back) => there.or(back),
        };
        Ok(found.map(|found| stop_at(&self.ctx.host, found)))
    }

    /// What stops connections to a port, although pings pass.
    pub(super) fn closed(&self, leaving: Option<&Leaving>, port: u16) -> Result<Option<Stop>> {
        let service = Service::Tcp(port);
        let found = match self.flow.clone() {
            Some(flow) => Survey::new(self.ctx)?.obstacles(&Flow { service, ..flow })?,
            None => Vec::new(),
        };
        let here = found.into_iter().next();
        let here = here.map(|found| stop_at(&self.ctx.host, found));
        Ok(here.or_else(|| self.filter_inside(leaving?, service)))
    }

    /// What the destination's own firewall stops. One that cannot be read stops nothing.
    pub(super) fn filter_inside(&self, leaving: &Leaving, service: Service) -> Option<Stop> {
        let to = self.to.filter(|to| !to.is_host)?;
        let (link, source) = (to.link_with(self.address)?, leaving.source?);
        let what = format!("traffic from {source}");
        let flow = Flow::to_host(what, &link.name, source, self.address, service);
        let ask = || Probe::open()?.obstacles(&flow, NfCall::default());
        let mut found = to.netns.run(ask).ok()?.ok()?.into_iter().next()?;
        // What follows the first command is about this host's files.
        let first = without_comment(&found.fix).split(" && ").next()?;
        found.fix = to.within(first);
        Some(stop_at(&to.name, found))
    }
}

fn without_comment(command: &str) -> &str {
    command
        .split_once(" # ")
        .map_or(command, |(command, _)| command)
}

pub(super) fn stop_at(at: &str, obstacle: Obstacle) -> Stop {
    Stop {
        is_certain: matches!(obstacle.cause, Cause::Policy | Cause::LastRule),
        ..Stop::new(at, obstacle.detail, obstacle.fix).apart()
    }
}
