//! The `netpipe_service_…` metrics, and whether this host is drained for maintenance.
//!
//! The states of all backends are known from the records, so each host reports them for all
//! hosts. Open connections are counted only for this host's own backends.

use crate::service::{AllServicesStatus, ServiceView, count_backends_by_state};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::service::BackendState;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};

/// Appends the service metrics, without querying other hosts. Appends nothing if there are no
/// services and this host is not drained.
pub(super) fn append_backend_and_drain_metrics(
    ctx: &Context,
    text: &mut MetricsTextBuilder,
) -> Result<()> {
    let mut services = AllServicesStatus::read(ctx)?;
    let is_drained = services.drained.contains(&ctx.host);
    if services.all.is_empty() && !is_drained {
        return Ok(());
    }

    let help = "Whether this host is drained, so that its backends get no new connections.";
    text.write_gauge("netpipe_host_drained", help, u8::from(is_drained));

    let name = "netpipe_service_backends";
    let help = "Backends of a service on all hosts, by their state as this host sees it.";
    text.write_header(MetricKind::Gauge, name, help);
    for service in &services.all {
        let mut counts = count_backends_by_state(&service.backends);
        // Always report the healthy count, because an alert must be able to match zero.
        counts.entry(BackendState::Healthy).or_default();
        for (state, count) in counts {
            text.write_sample(
                name,
                &service_labels(service).with_label("state", state.as_str()),
                count,
            );
        }
    }

    services.load_local_connection_counts(ctx)?;
    let name = "netpipe_service_connections";
    let help = "Open inbound connections of a backend on this host.";
    text.write_header(MetricKind::Gauge, name, help);
    for service in &services.all {
        for backend in &service.backends {
            if let Some(count) = backend.connections {
                let labels = service_labels(service).with_label("target", &backend.target);
                let labels = labels.with_label("ifname", backend.owner.ifname.as_str());
                text.write_sample(name, &labels, count);
            }
        }
    }
    Ok(())
}

fn service_labels(service: &ServiceView) -> MetricLabels {
    MetricLabels::from_pairs(&[
        ("tenant", service.tenant.as_str()),
        ("service", service.name.as_str()),
    ])
}
