//! Asks the firewalls of the host and of the destination about the parts of a path that meet them.

use super::endpoint::EgressRoute;
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_sys::firewall::{
    DropCause, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol, SimulatedFlow,
};
use netpipe_sys::link::BridgeNfCallFlags;

impl PathWalker<'_> {
    /// What stops the pings of a flow, or their answers. The flow is kept for [`PathWalker::check_firewalls_for_port`].
    pub(super) fn check_host_firewall(&mut self, flow: SimulatedFlow) -> Result<Option<Blockage>> {
        let service = FlowProtocol::Ping;
        let flow = SimulatedFlow { service, ..flow };
        let mut survey = FirewallBlockerCollector::new(self.ctx)?;
        let there = survey.find_blocking_rules(&flow)?.into_iter().next();
        // The rule for a bridge allows both directions.
        let back = if flow.is_bridged {
            None
        } else {
            survey
                .find_blocking_rules(&flow.reply_flow())?
                .into_iter()
                .next()
        };
        self.flow = Some(flow);
        let found = match (there, back) {
            (Some(mut there), Some(back)) if there.is_command && back.is_command => {
                there.fix = format!("{} && {}", strip_shell_comment(&there.fix), back.fix);
                Some(there)
            }
            (there, back) => there.or(back),
        };
        Ok(found.map(|found| firewall_blocker_to_blockage(&self.ctx.host, found)))
    }

    /// What stops connections to a port, although pings pass.
    pub(super) fn check_firewalls_for_port(
        &self,
        leaving: Option<&EgressRoute>,
        port: u16,
    ) -> Result<Option<Blockage>> {
        let service = FlowProtocol::Tcp(port);
        let found = match self.flow.clone() {
            Some(flow) => FirewallBlockerCollector::new(self.ctx)?
                .find_blocking_rules(&SimulatedFlow { service, ..flow })?,
            None => Vec::new(),
        };
        let here = found.into_iter().next();
        let here = here.map(|found| firewall_blocker_to_blockage(&self.ctx.host, found));
        Ok(here.or_else(|| self.check_destination_firewall(leaving?, service)))
    }

    /// What the destination's own firewall stops. One that cannot be read stops nothing.
    pub(super) fn check_destination_firewall(
        &self,
        egress: &EgressRoute,
        service: FlowProtocol,
    ) -> Option<Blockage> {
        let to = self.to.filter(|to| !to.is_host)?;
        let link = to.link_by_address(self.address)?;
        let source = egress.source?;
        let what = format!("traffic from {source}");
        let flow = SimulatedFlow::new_to_host(what, &link.name, source, self.address, service);
        let ask = || FirewallSimulator::open()?.find_blockers(&flow, BridgeNfCallFlags::default());
        let mut found = to.netns.run_inside(ask).ok()?.ok()?.into_iter().next()?;
        // What follows the first command is about this host's files.
        let first = strip_shell_comment(&found.fix).split(" && ").next()?;
        found.fix = to.format_command_in_netns(first);
        Some(firewall_blocker_to_blockage(&to.name, found))
    }
}

fn strip_shell_comment(command: &str) -> &str {
    command
        .split_once(" # ")
        .map_or(command, |(command, _)| command)
}

pub(super) fn firewall_blocker_to_blockage(at: &str, obstacle: FirewallBlockerAdvice) -> Blockage {
    Blockage {
        is_certain: matches!(obstacle.cause, DropCause::Policy | DropCause::LastRule),
        ..Blockage::new(at, obstacle.detail, obstacle.fix).without_drift_repair_hint()
    }
}
