//! The health checks that must run on the host that they examine, for `netpipe status` and similar
//! commands.
//!
//! If Docker is stopped, a dozen failed checks would bury the one cause. `run_all_checks` therefore
//! starts with the basics, and skips whatever they rule out. While the store is unreachable, many
//! checks can still use the local copy of the records.

use std::collections::BTreeMap;
use std::path::Path;

use super::{
    access_lists, agent, bridges, certificates, conntrack, containers, exits, firewall,
    host_kernel, network_managers, ports, services, setup, store, tunnels, uplinks,
};
use crate::finding::{Finding, FindingCode, FindingStatus};
use netpipe_base::{Result, command};
use netpipe_containers::{EngineClient, engine_status};
use netpipe_context::Context;
use netpipe_host::setup::{SetupPaths, systemd};
use netpipe_reconcile::{DriftRemedy, ObjectReconcileOutcome, ReconcileScope};
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_spec::Target;
use netpipe_sys::ovsdb;
use netpipe_sys::signal::Interrupt;

/// The symlink that exists if Docker's systemd unit is enabled.
const DOCKER_ENABLED_SYMLINK: &str = "/etc/systemd/system/multi-user.target.wants/docker.service";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HealthCheckScope {
    Full,
    /// Skips comparing this host's records with the kernel, because the caller has already done so.
    /// Also skips the checks of tunnels, exits, published ports, unknown clients in access lists,
    /// and the store's members.
    WithoutRecords,
    /// Probes the other hosts, but does not query their agents.
    OwnView,
}

type CheckFn = fn(&Context) -> Result<Vec<Finding>>;

/// What works on this host, and so decides which checks can run.
#[derive(Clone, Copy)]
struct Prerequisites {
    /// The records can be read, at least from the local copy.
    has_store: bool,
    /// The store itself responds.
    is_online: bool,
    /// The records can be read, and the caller wants them compared with the kernel.
    compares_records: bool,
    /// The records can be read, and the container engine responds.
    has_containers: bool,
}

/// Runs all checks of this host. `has_store` says whether the records can be read, at least from
/// the local copy. A check is skipped if `check_scope` excludes it, or if a prerequisite is
/// missing; the missing prerequisite has its own finding.
pub fn run_all_checks(
    ctx: &Context,
    paths: &SetupPaths,
    has_store: bool,
    check_scope: HealthCheckScope,
) -> Vec<Finding> {
    let is_online = has_store && !ctx.records.is_offline();

    let mut findings = store::check_state_dir_access_and_space(&ctx.state_dir);
    findings.extend(certificates::check_certificate_files_expiry(ctx));
    let EngineCheck { finding: engine_finding, reconcile_scope } = check_engine_responds(ctx);
    let engine_responds = engine_finding.status == FindingStatus::Ok;
    findings.push(engine_finding.with_shown_even_if_ok());
    findings.extend(setup::check_installed_hooks_and_units(ctx, paths, engine_responds));
    findings.extend(agent::check_agent_and_dns(ctx, paths, has_store));

    let prerequisites = Prerequisites {
        has_store,
        is_online,
        compares_records: has_store && check_scope != HealthCheckScope::WithoutRecords,
        has_containers: has_store && engine_responds,
    };

    // Check the containers before the records, because a crashed container explains its missing
    // link.
    if prerequisites.has_containers {
        let result = containers::find_crashed_or_unhealthy_containers(ctx);
        findings.extend(Finding::from_check_result("containers", result));
    }
    if prerequisites.compares_records {
        let result = check_records_against_kernel(ctx, reconcile_scope, &findings);
        findings.extend(Finding::from_check_result("records", result));
    }
    // If the store fails, each check reports that.
    let _snapshot = has_store.then(|| ctx.records.take_snapshot());
    run_feature_checks(ctx, prerequisites, &mut findings);

    // The remaining checks concern the host itself, and run even if other checks have failed.
    let firewall_result = firewall::find_blocked_traffic(ctx, has_store);
    findings.extend(Finding::from_check_result("firewall", firewall_result));
    findings.push(check_ovsdb_and_datapaths(ctx));
    findings.extend(host_kernel::check_rp_filter_and_forwarding());
    findings.extend(host_kernel::check_neighbour_tables());

    findings.into_iter().map(|finding| finding.with_default_host(&ctx.host)).collect()
}

fn run_feature_checks(ctx: &Context, prerequisites: Prerequisites, findings: &mut Vec<Finding>) {
    let Prerequisites { has_store, is_online, compares_records, has_containers } = prerequisites;
    // The check for denied traffic asks netpipe's DNS server too, so it is skipped if that server
    // is known to be down.
    let has_dns = findings.iter().all(|finding| finding.code != Some(FindingCode::DnsDown));
    let mut run = |name: &str, check: CheckFn| {
        findings.extend(Finding::from_check_result(name, check(ctx)));
    };

    run("bridges", bridges::check_vlan_snooping_and_fragment_loss);
    if compares_records {
        run("tunnels", tunnels::find_tunnel_faults_and_unrecorded_vlans);
        run("bridges", super::blocked_vlans::find_blocked_vlans);
        run("bridges", super::vlan_trunks::find_vlans_without_trunk);
        run("uplinks", super::lost_uplinks::find_lost_uplinks);
        run("exit", exits::check_tenant_exits_usable);
        run("ports", ports::check_published_ports);
    }
    if compares_records && is_online {
        run("access lists", access_lists::find_unknown_clients);
    }
    if has_containers {
        run("access labels", access_lists::find_ineffective_labels);
    }
    if has_store {
        run("access labels", access_lists::find_podman_with_unreadable_labels);
        run("containers", containers::find_disconnected_by_netpipe);
    }
    if is_online && has_dns {
        run("denied traffic", access_lists::find_recent_intra_tenant_denials);
    }
    if has_store {
        run("network manager", network_managers::find_network_manager_conflicts);
        run("uplinks", uplinks::check_snat_range_route_conflicts);
        run("connections", conntrack::check_table_and_tenant_limits);
    }
    if is_online {
        run("discovery", services::find_containers_not_in_discovery);
        run("backup", crate::fabric::find_daily_backup_failure);
    }
}

/// Compares the records with the kernel, as `netpipe check` does, and returns one finding for each
/// kind of object that differs. Unused objects, such as the links of stopped containers, get a
/// separate finding. Ignores objects that already have a problem in `earlier_findings`.
fn check_records_against_kernel(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    earlier_findings: &[Finding],
) -> Result<Vec<Finding>> {
    let repair = false;
    let ignore_progress = |_, _| {};
    let mut outcomes = Vec::new();
    netpipe_reconcile::check_or_repair_scope(ctx, scope, repair, ignore_progress, &mut outcomes)?;

    let mut drift_by_kind = BTreeMap::<_, Vec<_>>::new();
    for outcome in &outcomes {
        if outcome.diff.lines.is_empty() || is_drift_already_in_findings(earlier_findings, outcome)
        {
            continue;
        }
        let code = if is_harmless_drift(outcome) {
            FindingCode::LinkUnused
        } else {
            FindingCode::LinkDiffers
        };
        drift_by_kind.entry((outcome.kind, code)).or_default().push(outcome);
    }

    let mut findings = Vec::new();
    for ((_, code), drifted) in drift_by_kind {
        findings.push(build_drift_summary_finding(code, &drifted));
    }
    Ok(findings)
}

fn attachment_target_of_outcome(outcome: &ObjectReconcileOutcome) -> Option<&Target> {
    Some(&outcome.object.attachment_record()?.owner.target)
}

/// Returns whether an object's drift is harmless, as that of a stopped or missing container is.
/// Such a container is taken to have been stopped or removed by a user. A crashed one gets a
/// finding from the container check, but only if the engine responds.
fn is_harmless_drift(outcome: &ObjectReconcileOutcome) -> bool {
    match outcome.diff.remedy {
        Some(DriftRemedy::Start(..)) => true,
        // The fix would be to delete the record, because its target is gone. That is normal for a
        // container, but not for other targets.
        Some(DriftRemedy::Prune) => {
            matches!(attachment_target_of_outcome(outcome), Some(Target::Container(_)))
        }
        _ => outcome.is_docker_starting_or_stopping() || outcome.diff.may_be_intentional,
    }
}

/// Returns whether `findings` has a problem about the object or, for an unused link, about its
/// container.
fn is_drift_already_in_findings(findings: &[Finding], outcome: &ObjectReconcileOutcome) -> bool {
    let mut subjects = vec![outcome.object.label()];
    if is_harmless_drift(outcome)
        && let Some(target) = attachment_target_of_outcome(outcome)
    {
        subjects.push(target.to_string());
    }
    findings.iter().any(|finding| finding.is_problem() && subjects.contains(&finding.subject))
}

fn build_drift_summary_finding(code: FindingCode, drifted: &[&ObjectReconcileOutcome]) -> Finding {
    let first_drift = drifted[0];
    let label = first_drift.object.label();
    let other_count = drifted.len() - 1;
    let more_text =
        (other_count > 0).then(|| format!(" (and {other_count} more: see `netpipe check`)"));
    let detail = format!("{label}: {}{}", first_drift.diff.lines[0], more_text.unwrap_or_default());

    let fix = suggest_drift_fix(first_drift).unwrap_or_else(|| "netpipe check".to_owned());
    code.finding(label, detail).with_fix(fix)
}

fn suggest_drift_fix(outcome: &ObjectReconcileOutcome) -> Option<String> {
    let remedy = outcome.diff.remedy.as_ref()?;
    // A repair does not finish an interrupted attach: it rolls it back, and fails.
    if *remedy == DriftRemedy::Repair
        && let Some(record) = outcome.object.attachment_record()
        && record.phase() == LifecyclePhase::Pending
    {
        let fix = "its attach did not finish: run `netpipe gc`, and attach it again";
        return Some(fix.to_owned());
    }
    // Suggest repairing only this target: a repair of the whole host would also undo the routes of
    // unrelated VPN containers.
    if *remedy == DriftRemedy::Repair
        && let Some(target) = attachment_target_of_outcome(outcome)
    {
        return Some(format!("`{}` restores it", command!("netpipe check", target, "--repair")));
    }
    remedy.hint()
}

struct EngineCheck {
    finding: Finding,
    /// Which records can be compared with the kernel without starting the engine or waiting for it.
    reconcile_scope: ReconcileScope<'static>,
}

/// Checks whether the container engine responds, and decides from that how much of the records can
/// be compared.
fn check_engine_responds(ctx: &Context) -> EngineCheck {
    let with_all_records = |finding| EngineCheck { finding, reconcile_scope: ReconcileScope::All };
    let with_host_records_only =
        |finding| EngineCheck { finding, reconcile_scope: ReconcileScope::Host };

    // A missing engine socket counts as an outage only if Docker's systemd unit is enabled. Podman
    // needs no socket, and targets such as netns:NAME need no engine.
    let is_docker_expected =
        systemd::is_init_system() && Path::new(DOCKER_ENABLED_SYMLINK).exists();
    let absent_code =
        if is_docker_expected { FindingCode::EngineDown } else { FindingCode::EngineAbsent };
    let engine = match ctx.connect_engine() {
        Ok(engine) => engine,
        // Without a socket, a request to the engine fails at once, so comparing all records cannot
        // hang.
        Err(error) => return with_all_records(absent_code.finding_from_error("", &error)),
    };

    // If systemd holds the socket of a stopped Docker, any request would start Docker.
    if engine_status::is_only_systemd_listening(engine.canonical_socket_path().as_ref()) {
        let finding = absent_code.finding("", "Docker is stopped");
        return with_host_records_only(finding.with_fix("systemctl start docker"));
    }

    match query_engine_version(engine.canonical_socket_path()) {
        Some(Ok(version)) => with_all_records(Finding::ok("engine", version)),
        Some(Err(error)) => {
            with_host_records_only(FindingCode::EngineDown.finding_from_error("", &error))
        }
        None => {
            let finding = FindingCode::EngineDown.finding("", "the container engine hangs");
            with_host_records_only(finding.with_fix("restart it, as in: systemctl restart docker"))
        }
    }
}

/// Returns the engine's version, or `None` if the engine does not answer in time.
fn query_engine_version(socket: String) -> Option<Result<String>> {
    agent::run_in_thread_with_timeout(move || {
        EngineClient::from_url(Some(&socket))?.version(&Interrupt::default())
    })
}

const OVS_CHECK_NAME: &str = "Open vSwitch";

fn check_ovsdb_and_datapaths(ctx: &Context) -> Finding {
    if !ctx.has_ovs() {
        let detail = format!("none at `{}`", ctx.ovsdb_address());
        return Finding::info(OVS_CHECK_NAME, detail);
    }
    let no_bridge = "";
    let facts = ctx
        .connect_ovsdb()
        .and_then(|mut db| ovsdb::query_bridge_and_datapaths(&mut db, no_bridge));
    match facts.map(|facts| facts.datapath_types) {
        Ok(types) if types.is_empty() => {
            let detail = "its database answers, but ovs-vswitchd has never run with it";
            FindingCode::SwitchDown.finding("", detail).with_fix("start ovs-vswitchd")
        }
        Ok(types) => Finding::ok(OVS_CHECK_NAME, format!("datapaths: {}", types.join(", "))),
        Err(error) => FindingCode::SwitchDown.finding_from_error("", &error),
    }
}
