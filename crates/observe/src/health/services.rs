//! Finds the services that refuse connections, the hosts that are drained, and containers that discovery lacks.

use super::containers::failed_health_check_hint;
use crate::finding::{Finding, FindingCode};
use crate::service::{AllServicesStatus, BackendView, ServiceView, no_healthy_backend_message};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::BackendState;
use netpipe_spec::escape_and_truncate;

const CHECK_NAME: &str = "services";
const START_CONTAINERS_HINT: &str = "start its containers, or remove the service: netpipe gc";

/// A store without services and drains gives no line.
pub fn check_backends_and_drained_hosts(services: &AllServicesStatus) -> Vec<Finding> {
    let mut all = Vec::from_iter(services.all.iter().flat_map(failed_backend_findings));
    if all.is_empty() && !services.all.is_empty() {
        let detail = "every service has a healthy backend";
        all.push(Finding::ok(CHECK_NAME, detail).always_shown());
    }
    for host in &services.drained {
        let host = escape_and_truncate(host);
        let detail = format!("host `{host}` is drained: its backends get no new connections");
        let fix = format!("when its maintenance is over: netpipe host drain {host} --undo");
        all.push(FindingCode::HostDrained.finding(host, detail).with_fix(fix));
    }
    all
}

/// The containers of this host that the clients of discovery cannot see, although they share a network.
pub fn find_containers_not_in_discovery(ctx: &Context) -> Result<Vec<Finding>> {
    let mut askers = ctx.registry()?.attachments_with_listing()?;
    askers.retain(|it| it.listing.as_ref().is_some_and(|listing| listing.asks));
    if askers.is_empty() {
        return Ok(Vec::new());
    }
    let judge = |record: &AttachmentRecord| {
        askers.iter().find(|it| it.network == record.network)?;
        let fix = match record.listing.as_ref().map(|it| &it.container) {
            Some(it) if it.is_too_large => "keep its labels and exposed ports below 64 KiB",
            Some(it) if !it.name.is_empty() => return None,
            _ => "start netpipe-agent.service, and for Podman also podman.socket",
        };
        let target = &record.owner.target;
        let detail = format!("discovery does not list `{target}`");
        Some(
            FindingCode::DiscoveryIncomplete
                .finding(target, detail)
                .with_fix(fix),
        )
    };
    let own = ctx.registry()?.attachments()?.records;
    let own = own.iter().filter(|it| it.is_discovery_candidate());
    Ok(own.filter_map(judge).take(8).collect())
}

/// The service if it has no healthy backend, or else each backend that has failed. If a backend has stopped, only its own
/// host can tell whether a person has done that.
fn failed_backend_findings(service: &ServiceView) -> Vec<Finding> {
    let name = &service.name;
    let tenant = &service.tenant;
    let backends = &service.backends;
    let advise = |one: &BackendView| match (escape_and_truncate(&one.host), &one.target, one.state)
    {
        (host, it, BackendState::Unhealthy) => {
            Some(format!("on {host}, {}", failed_health_check_hint(it)))
        }
        (host, it, BackendState::Paused) => Some(format!("on {host}: docker unpause {it}")),
        (.., BackendState::Unreachable) => Some(service.show_command_hint()),
        _ => None,
    };
    let failed = |one: &BackendView| {
        let target = &one.target;
        let state = one.state.as_str();
        let detail = format!("backend `{target}` of service `{name}` is {state}");
        let code = FindingCode::ServiceIdle.replaced_if(
            one.state == BackendState::Unhealthy,
            FindingCode::ContainerUnhealthy,
        );
        let found = code.finding(target, detail).with_check_name(CHECK_NAME);
        Some(found.with_default_host(&one.host).with_fix(advise(one)?))
    };
    if service.healthy_backends().next().is_some() {
        return backends.iter().filter_map(failed).collect();
    }
    let is_drained = backends.iter().any(|it| it.state == BackendState::Drained);
    let (code, fix) = match backends.iter().find_map(advise) {
        Some(fix) => (FindingCode::ServiceDown, fix),
        None if is_drained => (FindingCode::ServiceDown, service.show_command_hint()),
        None if backends.is_empty() => (FindingCode::ServiceIdle, START_CONTAINERS_HINT.into()),
        None => (FindingCode::ServiceIdle, service.show_command_hint()),
    };
    let lack = no_healthy_backend_message(backends);
    let detail = format!("service `{name}` of tenant `{tenant}` has {lack}");
    vec![
        code.finding(format!("{name}.{tenant}"), detail)
            .with_fix(fix),
    ]
}
