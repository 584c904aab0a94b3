//! The rules by which NAT's packets pass the policy of iptables' FORWARD.

use crate::change_plan::PlannedChange;
use crate::managed_network::nat::HostNatConfig;
use netpipe_base::Result;
use netpipe_plan::router::names;
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_sys::firewall::{self, AcceptRuleMatch, LinkAndSubnetMatch};

/// Adds those that are missing.
pub(crate) fn plan_missing_iptables_accept_rules(
    nat: &HostNatConfig,
) -> Result<Option<PlannedChange>> {
    let missing = firewall::missing_nat_subnet_accept_rules(&nat.flows_to_accept())?;
    let line = missing
        .first()
        .map(|it| format!("a firewall rule is missing: {it}"));
    Ok(line.map(|line| {
        PlannedChange::from_step(
            line,
            &HostOrRouterNetns::Host,
            RouterStep::AddRules(missing),
        )
    }))
}

/// The same, and deletes those that are not needed. Connections from before an upgrade still need the rules for
/// the link-local range.
pub(crate) fn plan_iptables_accept_rule_changes(nat: &HostNatConfig) -> Result<Vec<PlannedChange>> {
    let flows = nat.flows_to_accept();
    let mut changes = Vec::from_iter(plan_missing_iptables_accept_rules(nat)?);
    let is_needed = |flow: &LinkAndSubnetMatch| {
        flows.contains(flow)
            || nat.has_ipv4_tenant_uplinks() && flow.subnet == names::uplink_supernet(false)
    };
    let mut surplus = firewall::list_own_nat_subnet_accept_rules()?;
    surplus.retain(|rule| !matches!(&rule.subject, AcceptRuleMatch::Nat(flow) if is_needed(flow)));
    if let Some(first) = surplus.first() {
        let line = format!("no network needs a firewall rule: {first}");
        let step = RouterStep::DelRules(surplus);
        changes.push(PlannedChange::from_step(
            line,
            &HostOrRouterNetns::Host,
            step,
        ));
    }
    Ok(changes)
}
