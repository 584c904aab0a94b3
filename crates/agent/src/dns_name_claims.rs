//! Claims the DNS names of Compose's containers that do not run.

use std::path::Path;

use netpipe_containers::EngineClient;
use netpipe_containers::events::EngineEvent;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_spec::labels::{COMPOSE_SERVICE_LABEL, compose_dns_alias, compose_project_and_service};
use netpipe_sys::signal::Interrupt;

/// Tells the DNS server the names of Compose's containers before they start. Compose creates all containers of a project
/// first, so an application that starts before its database does not find another project's.
pub fn claim_compose_names(state_dir: &Path, socket: &Path, event: &EngineEvent) {
    match event {
        EngineEvent::Created {
            compose: Some((project, service)),
            ..
        } => {
            agent::connect_and_write_dns_request(
                state_dir,
                &DnsControlRequest::Claim(project.clone(), service.clone()),
            );
        }
        EngineEvent::Connected => claim_stopped_compose_services(state_dir, socket),
        _ => {}
    }
}

/// Does the same for the stopped containers, whose names the server keeps only while they are claimed again.
pub fn claim_stopped_compose_services(state_dir: &Path, socket: &Path) {
    let state_dir = state_dir.to_owned();
    let engine = socket.display().to_string();
    std::thread::spawn(move || {
        let only = [("label", &[COMPOSE_SERVICE_LABEL][..])];
        let all = EngineClient::from_url(Some(&engine))
            .and_then(|mut it| it.list_containers(&only, &Interrupt::default()));
        let stopped = all
            .iter()
            .flatten()
            .filter(|it| it.state != "running" && compose_dns_alias(&it.labels).is_some());
        for (project, service) in stopped.filter_map(|it| compose_project_and_service(&it.labels)) {
            agent::call_dns_server_with_retries::<()>(
                &state_dir,
                &DnsControlRequest::Claim(project, service),
            );
        }
    });
}
