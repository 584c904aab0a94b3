//! The rules by which NAT's packets pass the policy of iptables' FORWARD.

use crate::change::Change;
use crate::served::nat::Nat;
use netpipe_base::Result;
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, Within};
use netpipe_sys::firewall::{self, NatFlow, Subject};

/// Adds those that are missing.
pub(crate) fn missing_rules(nat: &Nat) -> Result<Option<Change>> {
    let missing = firewall::missing_for_nat(&nat.flows())?;
    let line = missing
        .first()
        .map(|it| format!("a firewall rule is missing: {it}"));
    Ok(line.map(|line| Change::step(line, &Within::Host, RouterStep::AddRules(missing))))
}

/// The same, and deletes those that are not needed. Connections from before an upgrade still need the rules for
/// the link-local range.
pub(crate) fn rules(nat: &Nat) -> Result<Vec<Change>> {
    let (flows, mut changes) = (nat.flows(), Vec::from_iter(missing_rules(nat)?));
    let is_needed = |flow: &NatFlow| {
        flows.contains(flow) || nat.has_uplinks() && flow.subnet == names::uplinks(false)
    };
    let mut surplus = firewall::owned_for_nat()?;
    surplus.retain(|rule| !matches!(&rule.subject, Subject::Nat(flow) if is_needed(flow)));
    if let Some(first) = surplus.first() {
        let line = format!("no network needs a firewall rule: {first}");
        let step = RouterStep::DelRules(surplus);
        changes.push(Change::step(line, &Within::Host, step));
    }
    Ok(changes)
}
