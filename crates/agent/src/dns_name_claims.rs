//! Reserves the DNS names of Compose containers that are not running.

use std::path::Path;

use netpipe_containers::EngineClient;
use netpipe_containers::events::EngineEvent;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_spec::labels::{COMPOSE_SERVICE_LABEL, compose_dns_alias, compose_project_and_service};
use netpipe_sys::signal::Interrupt;

/// Sends the DNS server the names of Compose containers before they start. Compose creates all of a
/// project's containers before starting any. With the names reserved, an application that starts
/// before its database cannot resolve another project's database by mistake.
pub fn reserve_dns_names_of_compose_container(
    state_dir: &Path,
    socket: &Path,
    event: &EngineEvent,
) {
    match event {
        EngineEvent::Created { compose: Some((project, service)), .. } => {
            agent::send_dns_control_request_no_wait(
                state_dir,
                &DnsControlRequest::Claim(project.clone(), service.clone()),
            );
        }
        EngineEvent::Connected => reserve_dns_names_of_stopped_services(state_dir, socket),
        _ => {}
    }
}

/// Reserves the service names of stopped Compose containers in the DNS server, from a background
/// thread. The DNS server keeps such a name only as long as the reservation is renewed.
pub fn reserve_dns_names_of_stopped_services(state_dir: &Path, socket: &Path) {
    let state_dir = state_dir.to_owned();
    let engine = socket.display().to_string();
    std::thread::spawn(move || {
        let filters = [("label", &[COMPOSE_SERVICE_LABEL][..])];
        let containers = EngineClient::from_url(Some(&engine))
            .and_then(|mut client| client.list_containers(&filters, &Interrupt::default()));
        for container in containers.unwrap_or_default() {
            let is_stopped_service =
                container.state != "running" && compose_dns_alias(&container.labels).is_some();
            if is_stopped_service
                && let Some((project, service)) = compose_project_and_service(&container.labels)
            {
                let request = DnsControlRequest::Claim(project, service);
                agent::call_dns_control_socket_with_retries::<()>(&state_dir, &request);
            }
        }
    });
}
