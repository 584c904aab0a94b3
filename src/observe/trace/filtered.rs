//! Asks the host's firewall about the parts of a path that meet it.

use super::{Stop, Walk};
use crate::error::Result;
use crate::ops::firewall::Survey;
use crate::sys::firewall::{Cause, Flow, Obstacle, Service};

impl Walk<'_> {
    /// What stops the pings of a flow. The flow is kept for [`Walk::closed`].
    pub(super) fn filter(&mut self, flow: Flow) -> Result<Option<Stop>> {
        self.flow = Some(flow);
        self.stopped(Service::Ping)
    }

    /// What stops connections to a port, although pings pass.
    pub(super) fn closed(&self, port: u16) -> Result<Option<Stop>> {
        self.stopped(Service::Tcp(port))
    }

    fn stopped(&self, service: Service) -> Result<Option<Stop>> {
        let Some(flow) = self.flow.clone() else {
            return Ok(None);
        };
        let found = Survey::new(self.ctx)?.obstacles(&Flow { service, ..flow })?;
        Ok(self.stop_at(found))
    }

    pub(super) fn stop_at(&self, obstacles: Vec<Obstacle>) -> Option<Stop> {
        let first = obstacles.into_iter().next()?;
        Some(Stop {
            is_default: first.cause != Cause::Rule,
            ..Stop::new(&self.ctx.host, first.detail, first.fix).apart()
        })
    }
}
