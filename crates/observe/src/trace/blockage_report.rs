//! Prepares a blockage for the report: improves its explanation and its hint, and drops the hops
//! that the packets do not reach.

use super::access_lists::AccessListsOnPath;
use super::endpoint::TraceEndpointNetns;
use super::{Blockage, PathWalker};
use netpipe_attach::check;
use netpipe_attach::inspect::drift::Drift;
use netpipe_base::command;
use netpipe_spec::Target;

impl PathWalker<'_> {
    pub(super) fn refine_blockage_hint_and_trim_hops(
        &mut self,
        blockage: Blockage,
        destination_name: &str,
        access_lists: &AccessListsOnPath<'_>,
    ) -> Blockage {
        let blockage = self.suggest_nat_if_it_helps(blockage);
        let blockage =
            self.note_if_other_tenant_owns_address(self.suggest_repair_if_drifted(blockage));
        let is_denied = access_lists.blockage_of_first_denying_list().is_some();
        self.truncate_hops_at_blockage(&blockage, destination_name, is_denied);
        blockage
    }

    /// Removes the hops that the packets do not reach: all hops behind an access list that denies
    /// the traffic (`is_denied`), and otherwise only the destination's hop.
    fn truncate_hops_at_blockage(
        &mut self,
        blockage: &Blockage,
        destination_name: &str,
        is_denied: bool,
    ) {
        let blocking_hop = self.hops.iter().rposition(|hop| hop.at == blockage.at);
        if is_denied && let Some(blocking_hop) = blocking_hop {
            self.hops.truncate(blocking_hop + 1);
            return;
        }

        // With fewer than two hops, there is only the source's, which stays.
        let [_, .., last] = &self.hops[..] else {
            return;
        };
        let ends_at_destination = last.at == destination_name
            || self.remote_attachment.is_some_and(|remote| last.at == remote.owner.host);
        // The destination's hop stays if the packets stop in the destination itself.
        if ends_at_destination && blockage.at != last.at {
            self.hops.pop();
        }
    }

    /// Adds to the blockage's explanation that another tenant uses the destination address, if no
    /// endpoint of the source's tenant has that address.
    fn note_if_other_tenant_owns_address(&self, mut blockage: Blockage) -> Blockage {
        if self.to.is_none() && self.remote_attachment.is_none() {
            let source_tenant = self.topology.tenant_on_route_to(self.from, self.address);
            blockage
                .why
                .extend(self.describe_address_owner(|tenant| Some(tenant) != source_tenant));
        }
        blockage
    }

    /// Replaces the hint with a repair command if an endpoint differs from its record in a way that
    /// may explain the blockage. A blockage with `keeps_own_hint` is returned unchanged.
    fn suggest_repair_if_drifted(&self, blockage: Blockage) -> Blockage {
        if blockage.keeps_own_hint {
            return blockage;
        }
        for endpoint in [Some(self.from), self.to].into_iter().flatten() {
            if self.may_config_drift_explain_blockage(endpoint, &blockage) {
                return Blockage {
                    hint: command!("netpipe check", endpoint.name, "--repair").to_string(),
                    ..blockage
                };
            }
        }
        blockage
    }

    /// Returns whether an interface of `endpoint` differs from its record in a way that could cause
    /// `blockage`. A failure to find out counts as no.
    fn may_config_drift_explain_blockage(
        &self,
        endpoint: &TraceEndpointNetns,
        blockage: &Blockage,
    ) -> bool {
        if endpoint.is_host {
            return false;
        }
        let Ok(target) = endpoint.name.parse::<Target>() else {
            return false;
        };
        let any_ifname = None;
        let Ok(attachments) = check::list_attachments_with_drift(self.ctx, &target, any_ifname)
        else {
            return false;
        };

        // A missing firewall accept rule for the bridge can explain only a drop by the firewall. A
        // drop by a default-deny firewall has `is_certain`. A drop by a rule with conditions does
        // not, and so is not blamed on the missing rule.
        let may_be_firewall_drop = blockage.is_certain;
        let mut drifts = attachments.iter().flat_map(|attachment| &attachment.drift);
        drifts.any(|drift| may_be_firewall_drop || !matches!(drift, Drift::NoRule(_)))
    }
}
