//! The part of `netpipe trace` that asks whether a firewall would let the traced traffic pass.
//!
//! No packet is sent here: the rules of the host and of the destination container are evaluated
//! against a description of the flow.

use super::endpoint::EgressRoute;
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_sys::firewall::{
    DropCause, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol, SimulatedFlow,
};
use netpipe_sys::link::BridgeNfCallFlags;

impl PathWalker<'_> {
    /// Returns a blockage if a rule of the host's firewall blocks a flow's pings or their replies.
    /// Saves the flow for [`PathWalker::check_firewalls_for_port`].
    pub(super) fn find_host_firewall_ping_blockage(
        &mut self,
        flow: SimulatedFlow,
    ) -> Result<Option<Blockage>> {
        let service = FlowProtocol::Ping;
        let flow = SimulatedFlow { service, ..flow };
        let mut collector = FirewallBlockerCollector::new(self.ctx)?;
        let forward = collector.find_blocking_rules(&flow)?.into_iter().next();
        // Skip the reply of a bridged flow: the rule for a bridge allows both directions.
        let reply = if flow.is_bridged {
            None
        } else {
            collector.find_blocking_rules(&flow.reply_flow())?.into_iter().next()
        };
        self.flow = Some(flow);

        let blocker = match (forward, reply) {
            (Some(mut forward), Some(reply)) if forward.is_command && reply.is_command => {
                forward.fix = format!("{} && {}", strip_shell_comment(&forward.fix), reply.fix);
                Some(forward)
            }
            (forward, reply) => forward.or(reply),
        };
        Ok(blocker.map(|blocker| firewall_blocker_to_blockage(&self.ctx.host, blocker)))
    }

    /// Returns a blockage if a rule of the host's or the destination's firewall blocks TCP
    /// connections to `port`, although pings pass.
    pub(super) fn check_firewalls_for_port(
        &self,
        egress: Option<&EgressRoute>,
        port: u16,
    ) -> Result<Option<Blockage>> {
        let service = FlowProtocol::Tcp(port);
        let blockers = match self.flow.clone() {
            Some(flow) => FirewallBlockerCollector::new(self.ctx)?
                .find_blocking_rules(&SimulatedFlow { service, ..flow })?,
            None => Vec::new(),
        };

        Ok(blockers
            .into_iter()
            .next()
            .map(|blocker| firewall_blocker_to_blockage(&self.ctx.host, blocker))
            .or_else(|| self.check_destination_firewall(egress?, service)))
    }

    /// Returns a blockage if a rule in the destination's own firewall blocks the traffic. An
    /// unreadable firewall is assumed to block nothing.
    pub(super) fn check_destination_firewall(
        &self,
        egress: &EgressRoute,
        service: FlowProtocol,
    ) -> Option<Blockage> {
        let to = self.to.filter(|to| !to.is_host)?;
        let link = to.link_by_address(self.address)?;
        let source = egress.source?;
        let description = format!("traffic from {source}");
        let flow =
            SimulatedFlow::new_to_host(description, &link.name, source, self.address, service);

        let simulate =
            || FirewallSimulator::open()?.find_blockers(&flow, BridgeNfCallFlags::default());
        let blockers = to.netns.run_inside(simulate).ok()?.ok()?;
        let mut blocker = blockers.into_iter().next()?;

        // Keep only the first command of the fix: the later commands edit files of this host.
        let first_command = strip_shell_comment(&blocker.fix).split(" && ").next()?;
        blocker.fix = to.format_command_in_netns(first_command);
        Some(firewall_blocker_to_blockage(&to.name, blocker))
    }
}

fn strip_shell_comment(command: &str) -> &str {
    command.split_once(" # ").map_or(command, |(command, _)| command)
}

/// Converts a blocking rule in the namespace called `at` into the trace's result. If the firewall
/// denies by default, this explanation outranks one from a rule's drop counter.
pub(super) fn firewall_blocker_to_blockage(at: &str, blocker: FirewallBlockerAdvice) -> Blockage {
    Blockage {
        is_certain: matches!(blocker.cause, DropCause::Policy | DropCause::LastRule),
        ..Blockage::new(at, blocker.detail, blocker.fix).with_hint_marked_final()
    }
}
