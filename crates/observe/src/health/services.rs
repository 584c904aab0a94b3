//! The checks of `netpipe status` for load-balanced services, drained hosts, and discovery.
//!
//! Discovery is a read-only Docker API through which a client, such as a reverse proxy, lists the
//! containers of its networks. A container without a usable listing in its record is invisible to
//! it.

use super::containers::failed_health_check_hint;
use crate::finding::{Finding, FindingCode};
use crate::service::{AllServicesStatus, BackendView, ServiceView, no_healthy_backend_message};
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::BackendState;
use netpipe_spec::escape_and_truncate;

const MAX_UNLISTED_CONTAINERS: usize = 8;

const CHECK_NAME: &str = "services";
const START_CONTAINERS_HINT: &str = "start its containers, or remove the service: netpipe gc";

/// Checks the services' backends, and lists the drained hosts. Returns nothing if there are neither
/// services nor drains.
pub fn check_backends_and_drained_hosts(services: &AllServicesStatus) -> Vec<Finding> {
    let mut findings = Vec::from_iter(services.all.iter().flat_map(failed_backend_findings));
    if findings.is_empty() && !services.all.is_empty() {
        let detail = "every service has a healthy backend";
        findings.push(Finding::ok(CHECK_NAME, detail).with_shown_even_if_ok());
    }

    for host in &services.drained {
        let fix = format!(
            "when its maintenance is over: {}",
            command!("netpipe host drain").append_operand_with_options(host, &command!("--undo"))
        );
        let host = escape_and_truncate(host);
        let detail = format!("host `{host}` is drained: its backends get no new connections");
        findings.push(FindingCode::HostDrained.finding(host, detail).with_fix(fix));
    }
    findings
}

/// Finds this host's containers that discovery does not list, although they share a network with a
/// discovery client.
pub fn find_containers_not_in_discovery(ctx: &Context) -> Result<Vec<Finding>> {
    let mut clients = ctx.registry()?.list_discovery_attachments_of_all_hosts()?;
    clients.retain(|client| client.listing.as_ref().is_some_and(|listing| listing.uses_discovery));
    if clients.is_empty() {
        return Ok(Vec::new());
    }

    let check_record = |record: &AttachmentRecord| {
        if !clients.iter().any(|client| client.network == record.network) {
            return None;
        }

        let fix = match record.listing.as_ref().map(|listing| &listing.container) {
            Some(container) if container.is_too_large => {
                "keep its labels and exposed ports below 64 KiB"
            }
            Some(container) if !container.name.is_empty() => return None,
            _ => "start netpipe-agent.service, and for Podman also podman.socket",
        };
        let target = &record.owner.target;
        let detail = format!("discovery does not list `{target}`");
        Some(FindingCode::DiscoveryIncomplete.finding(target, detail).with_fix(fix))
    };

    let records = ctx.registry()?.attachments()?.records;
    Ok(records
        .iter()
        .filter(|record| record.is_engine_container_in_network())
        .filter_map(check_record)
        .take(MAX_UNLISTED_CONTAINERS)
        .collect())
}

/// Returns the fix for a failed backend, or `None` if the backend's state is not a failure.
fn fix_hint_for_failed_backend(service: &ServiceView, backend: &BackendView) -> Option<String> {
    let host = escape_and_truncate(&backend.host);
    let target = &backend.target;
    match backend.state {
        BackendState::Unhealthy => {
            Some(format!("on {host}, {}", failed_health_check_hint(backend.program, target)))
        }
        BackendState::Paused => {
            Some(format!("on {host}: {}", command!(backend.program, "unpause", target)))
        }
        BackendState::Unreachable => Some(service.format_service_show_command()),
        _ => None,
    }
}

/// Returns one finding for the service if it has no healthy backend, or else one finding for each
/// unhealthy, paused or unreachable backend. Stopped backends are skipped, because only a backend's
/// own host knows whether a user stopped it.
fn failed_backend_findings(service: &ServiceView) -> Vec<Finding> {
    let name = &service.name;
    let tenant = &service.tenant;
    let backends = &service.backends;
    let fix_for = |backend: &BackendView| fix_hint_for_failed_backend(service, backend);

    let to_finding = |backend: &BackendView| {
        let target = &backend.target;
        let state = backend.state.as_str();
        let detail = format!("backend `{target}` of service `{name}` is {state}");
        let code = FindingCode::ServiceIdle.pick_other_code_if(
            backend.state == BackendState::Unhealthy,
            FindingCode::ContainerUnhealthy,
        );
        let finding = code.finding(target, detail).with_check_name(CHECK_NAME);
        Some(finding.with_default_host(&backend.host).with_fix(fix_for(backend)?))
    };

    if service.healthy_backends().next().is_some() {
        return backends.iter().filter_map(to_finding).collect();
    }

    let is_drained = backends.iter().any(|backend| backend.state == BackendState::Drained);
    // The service is down if a backend has failed or is drained. If its containers are just stopped
    // or starting, it is merely idle, which is a warning.
    let (code, fix) = match backends.iter().find_map(fix_for) {
        Some(fix) => (FindingCode::ServiceDown, fix),
        None if is_drained => (FindingCode::ServiceDown, service.format_service_show_command()),
        None if backends.is_empty() => (FindingCode::ServiceIdle, START_CONTAINERS_HINT.into()),
        None => (FindingCode::ServiceIdle, service.format_service_show_command()),
    };
    let problem = no_healthy_backend_message(backends);
    let detail = format!("service `{name}` of tenant `{tenant}` has {problem}");
    vec![code.finding(format!("{name}.{tenant}"), detail).with_fix(fix)]
}
