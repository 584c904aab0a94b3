//! The health checks that must run on the host that they examine.

use std::collections::BTreeMap;
use std::path::Path;

use super::{
    access_lists, agent, bridges, certificates, conntrack, containers, exits, firewall,
    host_kernel, network_managers, ports, services, setup, store, tunnels, uplinks,
};
use crate::finding::{Finding, FindingCode, FindingStatus};
use netpipe_base::Result;
use netpipe_containers::{EngineClient, engine_status};
use netpipe_context::Context;
use netpipe_host::setup::{SetupPaths, systemd};
use netpipe_reconcile::{DriftRemedy, ReconcileScope};
use netpipe_spec::Target;
use netpipe_sys::ovsdb;
use netpipe_sys::signal::Interrupt;

/// The symlink that exists if Docker's systemd unit is enabled.
const DOCKER_ENABLED_SYMLINK: &str = "/etc/systemd/system/multi-user.target.wants/docker.service";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HealthCheckScope {
    Full,
    /// Skips comparing this host's records with the kernel, because the caller has already done so.
    WithoutRecords,
    /// Probes the other hosts, but does not query their agents.
    OwnView,
}

type CheckFn = fn(&Context) -> Result<Vec<Finding>>;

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
    let compares_records = has_store && check_scope != HealthCheckScope::WithoutRecords;

    // Check the prerequisites: the disk, the certificates, the engine, the setup and the agent.
    let mut findings = store::check_state_dir_access_and_space(&ctx.state_dir);
    findings.extend(certificates::check_file_expiry(ctx));
    let (engine_finding, reconcile_scope) = check_engine_responds(ctx);
    let engine_responds = engine_finding.status == FindingStatus::Ok;
    findings.push(engine_finding.always_shown());
    findings.extend(setup::check_installed_hooks_and_units(
        ctx,
        paths,
        engine_responds,
    ));
    findings.extend(agent::check_agent_and_dns(ctx, paths, has_store));

    // Check the containers before the records, because a crashed container explains its missing
    // link.
    let has_containers = engine_responds && has_store;
    if has_containers {
        findings.extend(Finding::from_check_result(
            "containers",
            containers::find_crashed_or_unhealthy_containers(ctx),
        ));
    }
    if compares_records {
        findings.extend(Finding::from_check_result(
            "records",
            check_records_against_kernel(ctx, reconcile_scope, &findings),
        ));
    }

    // Run the remaining checks whose prerequisites are met.
    let has_dns = findings
        .iter()
        .all(|finding| finding.code != Some(FindingCode::DnsDown));
    let checks: [(&str, bool, CheckFn); 13] = [
        // The check's name, whether it runs, and its function.
        (
            "bridges",
            true,
            bridges::check_vlan_snooping_and_fragment_loss,
        ),
        (
            "tunnels",
            compares_records,
            tunnels::find_tunnel_faults_and_unrecorded_vlans,
        ),
        ("exit", compares_records, exits::check_tenant_exits_usable),
        (
            "ports",
            compares_records,
            ports::check_port_conflicts_and_default_route,
        ),
        (
            "access lists",
            compares_records && is_online,
            access_lists::find_unknown_clients,
        ),
        (
            "access labels",
            has_containers,
            access_lists::find_ineffective_labels,
        ),
        (
            "access labels",
            has_store,
            access_lists::find_unread_podman_labels,
        ),
        (
            "containers",
            has_store,
            containers::find_disconnected_by_netpipe,
        ),
        (
            "denied traffic",
            is_online && has_dns,
            access_lists::find_recent_intra_tenant_denials,
        ),
        (
            "network manager",
            has_store,
            network_managers::check_for_interference,
        ),
        (
            "uplinks",
            has_store,
            uplinks::check_snat_range_route_conflicts,
        ),
        (
            "connections",
            has_store,
            conntrack::check_table_and_tenant_limits,
        ),
        (
            "discovery",
            is_online,
            services::find_containers_not_in_discovery,
        ),
    ];
    for (name, is_enabled, check) in checks {
        if is_enabled {
            findings.extend(Finding::from_check_result(name, check(ctx)));
        }
    }

    let firewall = firewall::find_blocked_traffic(ctx, has_store);
    findings.extend(Finding::from_check_result("firewall", firewall));
    findings.push(check_ovsdb_and_datapaths(ctx));
    findings.extend(host_kernel::check_rp_filter_and_forwarding());
    findings.extend(host_kernel::check_neighbour_tables());

    findings
        .into_iter()
        .map(|finding| finding.with_default_host(&ctx.host))
        .collect()
}

/// Compares the records with the kernel, as `netpipe check` does, and returns one finding for each
/// kind of object that differs. Unused objects, such as the links of stopped containers, get a
/// separate finding. Ignores objects that already have a problem in `earlier_findings`.
fn check_records_against_kernel(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    earlier_findings: &[Finding],
) -> Result<Vec<Finding>> {
    let mut drift_by_kind = BTreeMap::<_, Vec<_>>::new();
    // Only compare: `false` disables the repair, and the closure ignores the progress.
    for outcome in netpipe_reconcile::check_or_repair_scope(ctx, scope, false, |_, _| {})? {
        let is_transient = outcome.is_docker_starting_or_stopping();
        let label = outcome.object.label();
        let diff = outcome.diff;
        let target = outcome
            .object
            .attachment_record()
            .map(|record| &record.owner.target);
        // Treat the link of a stopped or missing container as merely unused. A crashed container
        // already has a finding in `earlier_findings`, so any other container was stopped or
        // removed by a user.
        let is_unused = match diff.remedy {
            Some(DriftRemedy::Start(_)) => true,
            Some(DriftRemedy::Prune) => matches!(target, Some(Target::Container(_))),
            _ => is_transient || diff.may_be_intentional,
        };

        let unused_target = match target {
            Some(target) if is_unused => Some(target.to_string()),
            _ => None,
        };
        let is_explained = earlier_findings.iter().any(|finding| {
            let has_same_subject =
                finding.subject == label || Some(&finding.subject) == unused_target.as_ref();
            finding.is_problem() && has_same_subject
        });
        if diff.lines.is_empty() || is_explained {
            continue;
        }

        // Suggest repairing only this target: a repair of the whole host would also undo the routes
        // of unrelated VPN containers.
        let fix = match (&diff.remedy, target) {
            (Some(DriftRemedy::Repair), Some(target)) => {
                Some(format!("`netpipe check {target} --repair` restores it"))
            }
            (remedy, _) => remedy.as_ref().and_then(DriftRemedy::hint),
        };
        let code = FindingCode::LinkDiffers.replaced_if(is_unused, FindingCode::LinkUnused);
        drift_by_kind
            .entry((outcome.kind, code))
            .or_default()
            .push((label, diff, fix));
    }

    // Describe the first object of each kind, and only count the others.
    let findings = drift_by_kind.into_iter().map(|((_, code), drifted)| {
        let (label, diff, fix) = &drifted[0];
        let others = drifted.len() - 1;
        let more_text = (others > 0).then(|| format!(" (and {others} more: see `netpipe check`)"));
        let detail = format!(
            "{label}: {}{}",
            diff.lines[0],
            more_text.unwrap_or_default()
        );
        let fix = fix.as_deref().unwrap_or("netpipe check");
        code.finding(label, detail).with_fix(fix)
    });
    Ok(findings.collect())
}

/// Checks that the container engine responds. Also returns which records can be compared with the
/// kernel without starting the engine or waiting for it.
fn check_engine_responds(ctx: &Context) -> (Finding, ReconcileScope<'static>) {
    // A missing engine socket counts as an outage only if Docker's systemd unit is enabled. Podman
    // needs no socket, and targets such as netns:NAME need no engine.
    let is_optional = !systemd::is_init_system() || !Path::new(DOCKER_ENABLED_SYMLINK).exists();
    let absent_code = FindingCode::EngineDown.replaced_if(is_optional, FindingCode::EngineAbsent);
    let engine = match ctx.connect_engine() {
        Ok(engine) => engine,
        Err(error) => {
            let finding = absent_code.finding_from_error("", &error);
            return (finding, ReconcileScope::All);
        }
    };
    if engine_status::is_only_systemd_listening(engine.canonical_socket_path().as_ref()) {
        let finding = absent_code
            .finding("", "Docker is stopped")
            .with_fix("systemctl start docker");
        return (finding, ReconcileScope::Host);
    }

    let fault = match query_engine_version(engine.canonical_socket_path()) {
        Some(Ok(version)) => return (Finding::ok("engine", version), ReconcileScope::All),
        Some(Err(error)) => FindingCode::EngineDown.finding_from_error("", &error),
        None => FindingCode::EngineDown
            .finding("", "the container engine hangs")
            .with_fix("restart it, as in: systemctl restart docker"),
    };
    (fault, ReconcileScope::Host)
}

/// Returns the engine's version, or `None` if the engine does not answer in time.
fn query_engine_version(socket: String) -> Option<Result<String>> {
    agent::run_in_thread_with_timeout(move || {
        EngineClient::from_url(Some(&socket))?.version(&Interrupt::default())
    })
}

const OVS_CHECK_NAME: &str = "Open vSwitch";

/// Checks that Open vSwitch's database answers, and lists its datapath types.
fn check_ovsdb_and_datapaths(ctx: &Context) -> Finding {
    if !ctx.has_ovs() {
        let detail = format!("none at `{}`", ctx.ovsdb_address());
        return Finding::info(OVS_CHECK_NAME, detail);
    }
    let facts = ctx
        .connect_ovsdb()
        .and_then(|mut db| ovsdb::query_bridge_and_datapaths(&mut db, ""));
    match facts.map(|facts| facts.datapath_types) {
        Ok(types) if types.is_empty() => {
            let detail = "its database answers, but ovs-vswitchd has never run with it";
            FindingCode::SwitchDown
                .finding("", detail)
                .with_fix("start ovs-vswitchd")
        }
        Ok(types) => Finding::ok(OVS_CHECK_NAME, format!("datapaths: {}", types.join(", "))),
        Err(error) => FindingCode::SwitchDown.finding_from_error("", &error),
    }
}
