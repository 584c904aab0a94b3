//! Finds the services that refuse connections, the hosts that are drained, and containers that discovery lacks.

use super::Check;
use crate::service::{Backend, Service, Services, lack};
use netpipe_context::Context;
use netpipe_registry::service::State;
use netpipe_spec::shown;

const NAME: &str = "services";

/// A store without services and drains gives no line.
pub fn examine(ctx: &Context) -> Vec<Check> {
    let services = Services::read(ctx).unwrap_or_default();
    let mut all = Vec::from_iter(services.all.iter().flat_map(refusing));
    if all.is_empty() && !services.all.is_empty() {
        let detail = "every service has a healthy backend";
        all.push(Check::ok(NAME, detail).essential());
    }
    for host in &services.drained {
        let host = shown(host);
        let detail = format!("host `{host}` is drained: its backends get no new connections");
        let fix = format!("when its maintenance is over: netpipe host drain {host} --undo");
        all.push(Check::warn(NAME, detail).fix(fix).risk());
    }
    all
}

/// A container of this host that askers cannot see, although it is in a network of theirs.
pub fn unlisted(ctx: &Context) -> Option<Check> {
    let mut askers = ctx.registry().ok()?.listings().ok()?;
    askers.retain(|it| it.listing.as_ref().is_some_and(|listing| listing.asks));
    let mut own = ctx.registry().ok()?.attachments().ok()?.records;
    own.retain(|it| it.may_be_listed() && askers.iter().any(|asker| asker.network == it.network));
    own.iter().find_map(|record| {
        let fix = match record.listing.as_ref().map(|it| &it.container) {
            Some(it) if it.is_too_large => "keep its labels and exposed ports below 64 KiB",
            Some(it) if !it.name.is_empty() => return None,
            _ => "start netpipe-agent.service, and for Podman also podman.socket",
        };
        let detail = format!("discovery does not list `{}`", record.owner.target);
        Some(Check::warn("discovery", detail).fix(fix))
    })
}

/// The service if it has no healthy backend, or else each backend that has failed.
fn refusing(service: &Service) -> Vec<Check> {
    let (name, tenant) = (&service.name, &service.tenant);
    let failed = |one: &Backend| {
        let (host, target, state) = (shown(&one.host), &one.target, one.state.word());
        let detail = format!("backend `{target}` of service `{name}` is {state}");
        let check = Check::warn(NAME, detail).of_host(&one.host);
        match one.state {
            State::Unhealthy => Some(check.fix(format!(
                "on {host}, see why its health check fails: docker logs {target}; \
                 docker inspect -f '{{{{json .State.Health}}}}' {target}"
            ))),
            State::Paused | State::Unreachable => Some(check.fix(service.show_command()).risk()),
            _ => None,
        }
    };
    if service.healthy().next().is_some() {
        return service.backends.iter().filter_map(failed).collect();
    }
    let lack = lack(&service.backends);
    let fix = match service.backends.is_empty() {
        true => "start its containers, or remove the service: netpipe gc".to_owned(),
        false => service.show_command(),
    };
    let detail = format!("service `{name}` of tenant `{tenant}` has {lack}");
    vec![Check::warn(NAME, detail).fix(fix)]
}
