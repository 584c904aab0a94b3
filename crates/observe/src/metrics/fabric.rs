//! The `netpipe_fabric_…` metrics, which correspond to `netpipe fabric status`.
//!
//! Collecting them probes the tunnel to every other host, with a small ping, a full-size ping and a
//! TCP segment. The label `peer` names the host that a sample is about.

use crate::fabric::{self, FabricHostStatus};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};

/// Probes the fabric's hosts and appends their metrics. Appends nothing if this host is in no
/// fabric.
pub(super) fn probe_hosts_and_append_metrics(
    ctx: &Context,
    text: &mut MetricsTextBuilder,
) -> Result<()> {
    let hosts = fabric::list_and_probe_hosts(ctx, false, |_| true)?;
    if hosts.is_empty() {
        return Ok(());
    }

    let peer_labels = |host: &FabricHostStatus| MetricLabels::from_pairs(&[("peer", &host.name)]);
    let name = "netpipe_fabric_host_info";
    let help = "A host that is a member of the fabric.";
    text.write_header(MetricKind::Gauge, name, help);
    for host in &hosts {
        let labels = peer_labels(host).with_label("address", &host.address.to_string());
        text.write_sample(name, &labels.with_label("role", host.role.as_str()), 1);
    }

    let name = "netpipe_fabric_path_up";
    let help = "Whether a probe through the tunnel to a host gets a reply.";
    text.write_header(MetricKind::Gauge, name, help);
    for (host, result) in hosts.iter().filter_map(|host| Some((host, host.probe?))) {
        for (probe, passes) in [("small", result.small), ("full", result.full), ("tcp", result.tcp)]
        {
            text.write_sample(
                name,
                &peer_labels(host).with_label("probe", probe),
                u8::from(passes),
            );
        }
    }

    let labelled_hosts: Vec<_> = hosts.iter().map(|host| (peer_labels(host), host)).collect();
    let mut gauge = |name: &str, help: &str, value: fn(&FabricHostStatus) -> Option<f64>| {
        text.write_metric_family(MetricKind::Gauge, name, help, &labelled_hosts, |host| {
            value(host)
        });
    };
    let help = "Whether a host's agent is running.";
    gauge("netpipe_fabric_agent_up", help, |host| host.agent.map(f64::from));
    let help = "Round-trip time through the tunnel to a host.";
    gauge("netpipe_fabric_round_trip_seconds", help, |host| Some(host.probe?.round_trip_ms? / 1e3));
    let help = "The MTU of containers' packets to a host.";
    gauge("netpipe_fabric_mtu_bytes", help, |host| Some(host.mtu.into()));
    Ok(())
}
