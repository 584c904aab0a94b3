//! Finds the services that refuse connections, and the hosts that are drained.

use super::Check;
use crate::service::{Service, Services, lack};
use netpipe_context::Context;
use netpipe_spec::shown;

const NAME: &str = "services";

/// A store without services and drains gives no line.
pub fn examine(ctx: &Context, has_store: bool) -> Vec<Check> {
    let services = has_store.then(|| Services::read(ctx).ok()).flatten();
    let services = services.unwrap_or_default();
    let mut all = Vec::from_iter(services.all.iter().filter_map(refusing));
    if all.is_empty() && !services.all.is_empty() {
        let detail = "every service has a healthy backend";
        all.push(Check::ok(NAME, detail).essential());
    }
    for host in &services.drained {
        let host = shown(host);
        let detail = format!("host `{host}` is drained: its backends get no new connections");
        let fix = format!("when its maintenance is over: netpipe host drain {host} --undo");
        all.push(Check::warn(NAME, detail).fix(fix));
    }
    all
}

fn refusing(service: &Service) -> Option<Check> {
    if service.healthy().next().is_some() {
        return None;
    }
    let (name, tenant, lack) = (&service.name, &service.tenant, lack(&service.backends));
    let fix = match service.backends.is_empty() {
        true => "start its containers, or remove the service: netpipe gc".to_owned(),
        false => service.show_command(),
    };
    let detail = format!("service `{name}` of tenant `{tenant}` has {lack}");
    Some(Check::warn(NAME, detail).fix(fix))
}
