//! Runs the two phases of a trace for one route: follows the configured path, and then tests it
//! with the probes that its access lists permit.

use std::net::IpAddr;

use super::access_lists::AccessListsOnPath;
use super::endpoint::EgressRoute;
use super::{Blockage, PathWalker, probing};
use netpipe_base::Result;
use netpipe_sys::firewall::FlowProtocol;

enum ProbePlan {
    /// The path is known to be blocked, so only confirm that nothing passes.
    ConfirmIntended(Blockage),
    /// The access lists allow no pings, so probe only this TCP port.
    TcpOnly(u16),
    /// Send all probes, and explain any loss. Holds the blockage that the walk has predicted.
    Full(Option<Blockage>),
}

impl PathWalker<'_> {
    /// Traces along the source's `route` to the destination. Returns the packets' source address, if
    /// they are sent at all, and the blockage.
    pub(super) fn trace_route(
        &mut self,
        route: std::result::Result<EgressRoute, Blockage>,
        access_lists: &AccessListsOnPath<'_>,
        port: Option<u16>,
    ) -> Result<(Option<IpAddr>, Option<Blockage>)> {
        let from = self.from;
        if let Some(link) = from.link_by_address(self.address) {
            return Ok((Some(self.address), self.trace_to_own_address(link, port)?));
        }
        match route {
            Ok(egress) => Ok((egress.source, self.walk_and_probe(&egress, access_lists, port)?)),
            Err(no_route) => Ok((None, Some(self.replace_blockage_if_router_missing(no_route)))),
        }
    }

    /// Chooses the probes from the blockage that the walk has predicted, and from the `denial` of
    /// an access list.
    ///
    /// If both exist, the denial is the one to report, unless the predicted blockage is by design
    /// or is in the source itself.
    fn choose_probes(
        &self,
        predicted: Option<Blockage>,
        denial: Option<Blockage>,
        port: Option<u16>,
    ) -> ProbePlan {
        let Some(blockage) = predicted else {
            if let Some(denial) = denial {
                return ProbePlan::ConfirmIntended(denial);
            }
            return match port {
                Some(port) if !self.may_ping => ProbePlan::TcpOnly(port),
                _ => ProbePlan::Full(None),
            };
        };

        if self.is_blocked_by_design {
            return ProbePlan::ConfirmIntended(blockage);
        }
        // An access list matters only if the packets get out of the source.
        let leaves_source = blockage.at != self.from.name;
        if leaves_source && let Some(denial) = denial {
            return ProbePlan::ConfirmIntended(denial);
        }
        // Explaining a loss takes pings. If an access list forbids them, the predicted blockage is
        // only confirmed.
        if self.may_ping {
            ProbePlan::Full(Some(blockage))
        } else {
            ProbePlan::ConfirmIntended(blockage)
        }
    }

    fn walk_and_probe(
        &mut self,
        egress: &EgressRoute,
        access_lists: &AccessListsOnPath<'_>,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        let predicted_blockage = self.walk_configured_path(egress)?;
        // A loop in the bridge outweighs whatever the walk has predicted.
        if let Some(blockage) = self.probe_for_bridge_loop(egress) {
            return Ok(Some(blockage));
        }

        self.may_ping = access_lists.do_all_lists_allow_pings();
        let blockage = match self.choose_probes(
            predicted_blockage,
            access_lists.blockage_of_first_denying_list(),
            port,
        ) {
            ProbePlan::ConfirmIntended(blockage) => {
                self.confirm_intended_blockage_by_probe(blockage, port)?
            }
            ProbePlan::TcpOnly(port) => {
                probing::probe_tcp_port_for_blockage(self, Some(egress), port)?
            }
            ProbePlan::Full(predicted) => {
                probing::probe_path_and_explain_loss(self, egress, predicted, port)?
            }
        };

        // A walk may stop short of the destination, as at another machine's gateway. The probes
        // have arrived, so the displayed path is completed.
        if blockage.is_none() && !self.has_destination_hop() {
            self.add_destination_hop();
        }
        Ok(blockage)
    }

    /// Replaces a "no route" blockage with the missing tenant router, if that is the cause:
    /// deleting a router also deletes the source's link.
    pub(super) fn replace_blockage_if_router_missing(&self, blockage: Blockage) -> Blockage {
        let tenant = self.topology.tenant_on_route_to(self.from, self.address);
        let missing = tenant.and_then(|tenant| self.topology.check_router_exists(tenant));
        missing.unwrap_or(blockage)
    }

    /// Follows the configured path without sending packets, and returns the first blockage that
    /// would stop every packet.
    fn walk_configured_path(&mut self, egress: &EgressRoute) -> Result<Option<Blockage>> {
        let from = self.from;
        self.append_source_hop_to_trace(egress);
        if let Some(blockage) =
            from.check_link_usable(&egress.link).or_else(|| self.check_source_port_security(egress))
        {
            return Ok(Some(blockage));
        }

        if let Some(attachment) = self.source_attachment_via_router(egress) {
            return self.walk_through_router(egress, attachment);
        }

        let blockage = if from.is_host {
            self.trace_path_from_host(egress)?
        } else if let Some(gateway) = egress.gateway {
            self.walk_via_gateway(egress, gateway)?
        } else {
            self.walk_across_bridge(egress, self.address)?
        };
        if blockage.is_none() {
            self.add_destination_hop();
        }

        Ok(blockage
            .or_else(|| self.check_return_route(egress))
            .or_else(|| self.check_reply_port_security(egress))
            .or_else(|| self.check_destination_firewall(egress, FlowProtocol::Ping)))
    }

    /// Returns whether the last hop, after the source's, is the destination. The destination's hop
    /// is the one whose detail is the destination address.
    fn has_destination_hop(&self) -> bool {
        match &self.hops[..] {
            [_, .., last] => last.detail == self.address.to_string(),
            _ => false,
        }
    }

    pub(super) fn add_destination_hop(&mut self) {
        if let Some(to) = self.to {
            let link = to.link_by_address(self.address).map(|link| link.name.clone());
            self.add_hop(&to.name, &link.unwrap_or_default(), self.address.to_string());
        } else if let Some(remote) = self.remote_attachment {
            self.add_hop(&remote.owner.host, "", self.address.to_string());
        }
    }

    pub(super) fn check_return_route(&self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to?;
        let source = egress.source?;
        let blockage = to.look_up_route(source, Some(self.from), self.topology).err()?;
        let reason = format!("replies do not come back: {}", blockage.why);
        Some(Blockage { why: reason, ..blockage })
    }
}
