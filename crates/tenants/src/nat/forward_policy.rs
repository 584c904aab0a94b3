//! Plans the accept rules that let NAT's packets through a drop policy in iptables' FORWARD chain.

use crate::change_plan::PlannedChange;
use crate::managed_network::nat::HostNatConfig;
use netpipe_base::Result;
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{self, AcceptRuleMatch, SubnetTrafficMatch};

pub(crate) fn plan_missing_iptables_accept_rules(
    nat: &HostNatConfig,
) -> Result<Option<PlannedChange>> {
    let missing =
        firewall::missing_nat_subnet_accept_rules(&nat.list_flows_iptables_must_accept())?;
    let Some(first) = missing.first() else {
        return Ok(None);
    };

    let description = format!("a firewall rule is missing: {first}");
    Ok(Some(PlannedChange::from_step(
        description,
        &RouterStepNetns::Host,
        RouterStep::AddRules(missing),
    )))
}

/// Plans to add the missing accept rules, and to delete those that are no longer needed. While
/// tenants have IPv4 uplinks, the rules for the uplinks' link-local range are kept, because
/// connections from before an upgrade still need them.
pub(crate) fn plan_iptables_accept_rule_changes(nat: &HostNatConfig) -> Result<Vec<PlannedChange>> {
    let flows = nat.list_flows_iptables_must_accept();
    let mut changes = Vec::from_iter(plan_missing_iptables_accept_rules(nat)?);

    let is_needed = |flow: &SubnetTrafficMatch| {
        flows.contains(flow)
            || nat.has_ipv4_tenant_uplinks() && flow.subnet == names::uplink_supernet(IpFamily::V4)
    };
    let mut surplus = firewall::list_own_nat_subnet_accept_rules()?;
    surplus.retain(|rule| !matches!(&rule.subject, AcceptRuleMatch::Nat(flow) if is_needed(flow)));
    if let Some(first) = surplus.first() {
        let description = format!("no network needs a firewall rule: {first}");
        let step = RouterStep::DelRules(surplus);
        changes.push(PlannedChange::from_step(description, &RouterStepNetns::Host, step));
    }
    Ok(changes)
}
