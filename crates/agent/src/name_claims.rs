//! Claims the DNS names of Compose's containers that do not run.

use std::path::Path;

use netpipe_containers::Engine;
use netpipe_containers::events::Event as EngineEvent;
use netpipe_context::agent::{self, DnsRequest};
use netpipe_spec::labels::{COMPOSE_SERVICE, compose_alias, compose_names};
use netpipe_sys::signal::Interrupt;

/// Tells the DNS server the names of Compose's containers before they start. Compose creates all containers of a project
/// first, so an application that starts before its database does not find another project's.
pub fn claim_compose_names(state_dir: &Path, socket: &Path, event: &EngineEvent) {
    match event {
        EngineEvent::Created {
            compose: Some((project, service)),
            ..
        } => {
            agent::tell_dns(
                state_dir,
                &DnsRequest::Claim(project.clone(), service.clone()),
            );
        }
        EngineEvent::Connected => claim_stopped_services(state_dir, socket),
        _ => {}
    }
}

/// Does the same for the stopped containers, whose names the server keeps only while they are claimed again.
pub fn claim_stopped_services(state_dir: &Path, socket: &Path) {
    let (state_dir, engine) = (state_dir.to_owned(), socket.display().to_string());
    std::thread::spawn(move || {
        let only = [("label", &[COMPOSE_SERVICE][..])];
        let all =
            Engine::connect(Some(&engine)).and_then(|mut it| it.list(&only, &Interrupt::default()));
        let stopped = all
            .iter()
            .flatten()
            .filter(|it| it.state != "running" && compose_alias(&it.labels).is_some());
        for (project, service) in stopped.filter_map(|it| compose_names(&it.labels)) {
            agent::insist_on_dns::<()>(&state_dir, &DnsRequest::Claim(project, service));
        }
    });
}
