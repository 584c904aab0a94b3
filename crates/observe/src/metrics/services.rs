//! `netpipe_service_…`, and whether this host is drained.

use crate::service::{Service, Services, count_states};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::service::State;
use netpipe_store::prometheus::{Kind, Labels, Text};

/// Writes nothing on a host without services and without a drain. It asks no other host.
pub(super) fn write(ctx: &Context, text: &mut Text) -> Result<()> {
    let mut services = Services::read(ctx)?;
    let is_drained = services.drained.contains(&ctx.host);
    if services.all.is_empty() && !is_drained {
        return Ok(());
    }
    let help = "Whether this host is drained, so that its backends get no new connections.";
    text.gauge("netpipe_host_drained", help, u8::from(is_drained));
    let name = "netpipe_service_backends";
    let help = "Backends of a service on all hosts, by their state as this host sees it.";
    text.metric(Kind::Gauge, name, help);
    for service in &services.all {
        let mut counts = count_states(&service.backends);
        // An alert needs the zero.
        counts.entry(State::Healthy).or_default();
        for (state, count) in counts {
            text.sample(name, &labels(service).with("state", state.word()), count);
        }
    }
    services.count_own(ctx)?;
    let name = "netpipe_service_connections";
    let help = "Open inbound connections of a backend on this host.";
    text.metric(Kind::Gauge, name, help);
    for service in &services.all {
        for backend in &service.backends {
            if let Some(count) = backend.connections {
                let labels = labels(service).with("target", &backend.target);
                let labels = labels.with("ifname", backend.owner.ifname.as_str());
                text.sample(name, &labels, count);
            }
        }
    }
    Ok(())
}

fn labels(service: &Service) -> Labels {
    Labels::of(&[
        ("tenant", service.tenant.as_str()),
        ("service", service.name.as_str()),
    ])
}
