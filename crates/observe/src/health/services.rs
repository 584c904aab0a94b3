//! Finds the services that refuse connections, the hosts that are drained, and containers that discovery lacks.

use super::containers::advise_on_health;
use crate::finding::{Code, Finding};
use crate::service::{Backend, Service, Services, lack};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::State;
use netpipe_spec::shown;

const NAME: &str = "services";
const START: &str = "start its containers, or remove the service: netpipe gc";

/// A store without services and drains gives no line.
pub fn examine(services: &Services) -> Vec<Finding> {
    let mut all = Vec::from_iter(services.all.iter().flat_map(refusing));
    if all.is_empty() && !services.all.is_empty() {
        let detail = "every service has a healthy backend";
        all.push(Finding::ok(NAME, detail).essential());
    }
    for host in &services.drained {
        let host = shown(host);
        let detail = format!("host `{host}` is drained: its backends get no new connections");
        let fix = format!("when its maintenance is over: netpipe host drain {host} --undo");
        all.push(Code::HostDrained.about(host, detail).fix(fix));
    }
    all
}

/// The containers of this host that the clients of discovery cannot see, although they share a network.
pub fn unlisted(ctx: &Context) -> Result<Vec<Finding>> {
    let mut askers = ctx.registry()?.listings()?;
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
        Some(Code::DiscoveryIncomplete.about(target, detail).fix(fix))
    };
    let own = ctx.registry()?.attachments()?.records;
    let own = own.iter().filter(|it| it.may_be_listed());
    Ok(own.filter_map(judge).take(8).collect())
}

/// The service if it has no healthy backend, or else each backend that has failed. If a backend has stopped, only its own
/// host can tell whether a person has done that.
fn refusing(service: &Service) -> Vec<Finding> {
    let (name, tenant, backends) = (&service.name, &service.tenant, &service.backends);
    let advise = |one: &Backend| match (shown(&one.host), &one.target, one.state) {
        (host, it, State::Unhealthy) => Some(format!("on {host}, {}", advise_on_health(it))),
        (host, it, State::Paused) => Some(format!("on {host}: docker unpause {it}")),
        (.., State::Unreachable) => Some(service.show_command()),
        _ => None,
    };
    let failed = |one: &Backend| {
        let (target, state) = (&one.target, one.state.word());
        let detail = format!("backend `{target}` of service `{name}` is {state}");
        let code = Code::ServiceIdle.or_if(one.state == State::Unhealthy, Code::ContainerUnhealthy);
        let found = code.about(target, detail).in_check(NAME);
        Some(found.of_host(&one.host).fix(advise(one)?))
    };
    if service.healthy().next().is_some() {
        return backends.iter().filter_map(failed).collect();
    }
    let is_drained = backends.iter().any(|it| it.state == State::Drained);
    let (code, fix) = match backends.iter().find_map(advise) {
        Some(fix) => (Code::ServiceDown, fix),
        None if is_drained => (Code::ServiceDown, service.show_command()),
        None if backends.is_empty() => (Code::ServiceIdle, START.into()),
        None => (Code::ServiceIdle, service.show_command()),
    };
    let lack = lack(backends);
    let detail = format!("service `{name}` of tenant `{tenant}` has {lack}");
    vec![code.about(format!("{name}.{tenant}"), detail).fix(fix)]
}
