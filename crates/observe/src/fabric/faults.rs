//! Finds the faults of this host and of the store in a fabric, each with a suggested fix.

use super::outage::{OutageDiagnosis, diagnose_store_outage};
use super::{FabricHostRole, FabricHostStatus};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, command};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts::{self, HOST_REMOVED_MESSAGE, REJOIN_HINT};
use netpipe_context::{Context, agent, links};
use netpipe_registry::fabric::{self, FabricHosts};
use netpipe_registry::trust::{CaRecord, RemovedHosts};
use netpipe_tenants::ConvergeComponentId;

pub const NO_AGENT_MESSAGE: &str = "no agent is running here, so changes are not applied";
pub const ENCRYPT_HINT: &str =
    "to encrypt it, run this on a manager: netpipe fabric init --transport wireguard";
pub const CHOOSE_TRANSPORT_HINT: &str = "on a manager, encrypt it with `netpipe fabric init \
    --transport wireguard`, or keep it so with `netpipe fabric init --transport vxlan`";
pub(super) const SEE_AGENT_LOG_HINT: &str =
    "see why there: `journalctl -u netpipe-agent`, or the agent's output";
pub(super) const START_AGENT_HINT: &str =
    "start it: `systemctl start netpipe-agent`, or `netpipe agent`";

pub(super) fn find_own_host_and_store_faults(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    findings.extend(find_lost_own_underlay_ip_fault(ctx, membership)?);
    findings.extend(find_store_faults(ctx, membership, hosts)?);
    findings.extend(find_missing_agent_faults(ctx, &membership.name)?);
    Ok(findings)
}

fn find_lost_own_underlay_ip_fault(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<Option<Finding>> {
    let host_addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
    if host_addresses.iter().any(|address| address.ip.ip() == membership.local) {
        return Ok(None);
    }

    let detail = format!("this host waits for its address {}", membership.local);
    let fix = "restore that address, or specify another: netpipe fabric init --advertise ADDRESS";
    Ok(Some(new_finding_for_host(FindingCode::AddressMissing, &membership.name, &detail, fix)))
}

/// Returns the findings for at most one problem with the store: the first that applies.
fn find_store_faults(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> Result<Vec<Finding>> {
    let single_finding = |code, detail: &str, fix: &str| {
        Ok(vec![new_finding_for_host(code, &membership.name, detail, fix)])
    };

    if ctx.records.is_full() {
        return single_finding(
            FindingCode::StoreDown,
            "the store is full",
            netpipe_store::STORE_FULL_HINT,
        );
    }
    // A host that was removed from the fabric cannot reach the store either, and the next check
    // reports that more precisely.
    if ctx.records.is_offline() && !ctx.records.is_host_removed() {
        return Ok(outage_findings(ctx, membership, hosts));
    }
    // A removed host has either been told so, or finds itself missing from the list of hosts.
    if ctx.records.is_host_removed() || !hosts.iter().any(|host| host.this_host) {
        return single_finding(FindingCode::HostRemoved, HOST_REMOVED_MESSAGE, REJOIN_HINT);
    }
    if hosts.iter().all(|host| host.role == FabricHostRole::Host) {
        let fix = "start the agents of its last managers";
        return single_finding(FindingCode::ManagersFail, "the fabric has no manager", fix);
    }
    if CaRecord::read(ctx.records.kv()?, &membership.fabric)?.due {
        let detail = "the fabric's CA is due to be replaced, but is still in use";
        let fix = "start the managers' agents, or remove the managers that are lost";
        return single_finding(FindingCode::ManagersFail, detail, fix);
    }
    let stored = fabric::read_fabric_record(ctx.records.kv()?)?;
    if stored.is_some_and(|stored| stored.predates_switch_to_wireguard(&membership.fabric)) {
        let detail = "this host uses WireGuard, but the store is from before that change";
        let fix = "on a manager: netpipe fabric init --transport wireguard";
        return single_finding(FindingCode::TransportUnconfirmed, detail, fix);
    }
    Ok(Vec::new())
}

fn outage_findings(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> Vec<Finding> {
    let OutageDiagnosis { code, detail, fix } = diagnose_store_outage(ctx, membership, hosts);
    let cause = new_finding_for_host(code, &membership.name, &detail, &fix);

    // The second finding's code is always `StoreDown`. The diagnosed code can change between health
    // checks, and the outage must still be recognised as one persistent problem.
    let effect = new_finding_for_host(
        FindingCode::StoreDown,
        &membership.name,
        "without the store, traffic continues, but no new addresses can be assigned",
        "remove the cause of the outage",
    );
    vec![cause, effect]
}

/// Returns a finding if no agent runs on this host, whose name is `host`. Without an agent, nothing
/// repairs the hub, so its drift is a second finding.
fn find_missing_agent_faults(ctx: &Context, host: &str) -> Result<Vec<Finding>> {
    if agent::running_pid(&ctx.state_dir).is_some() {
        return Ok(Vec::new());
    }

    let mut findings = vec![new_finding_for_host(
        FindingCode::AgentDown,
        host,
        NO_AGENT_MESSAGE,
        START_AGENT_HINT,
    )];
    // Only the first of the changes that would make the hub match the records is reported.
    let hub_plan = netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Hub)?;
    if let Some(first_change) = hub_plan.into_descriptions().first() {
        let detail = format!("the hub differs from the records: {first_change}");
        findings.push(new_finding_for_host(
            FindingCode::LinkDiffers,
            host,
            &detail,
            "netpipe check --repair",
        ));
    }
    Ok(findings)
}

/// Returns a finding for each host that is still in the store although this host's file of removed
/// hosts lists it. This happens after a restore or an interrupted removal.
pub(super) fn find_removed_hosts_still_recorded(ctx: &Context) -> Result<Vec<Finding>> {
    let RemovedHosts(removals_by_key) =
        removed_hosts::read_removed_hosts_file(&ctx.state_dir).unwrap_or_default();
    if removals_by_key.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }

    let FabricHosts(mut hosts) = FabricHosts::read(ctx.records.kv()?)?;
    // The file lists removed hosts by the digest of their public key, not by name.
    hosts.retain(|name, (host_record, _)| {
        *name != ctx.host && removals_by_key.contains_key(&host_record.key)
    });
    let to_finding = |host: String| {
        let detail = "it was removed, but the store still has it";
        let hint = format!(
            "on a manager: {}",
            command!("netpipe host del").append_operand_with_options(&host, &command!("--force"))
        );
        new_finding_for_host(FindingCode::HostRemoved, &host, detail, &hint)
    };
    Ok(hosts.into_keys().map(to_finding).collect())
}

pub(super) fn new_finding_for_host(
    code: FindingCode,
    host: &str,
    detail: &str,
    hint: &str,
) -> Finding {
    // The subject is empty, because the finding is about the host as a whole.
    let finding = code.finding("", detail).with_check_name("fabric");
    finding.with_default_host(host).with_fix(hint)
}
