//! The `netpipe metrics` command, and the agent's options for serving metrics.
//!
//! The HTTP server has no authentication, so an address other than loopback also requires
//! `--insecure`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;

use super::RunCommand;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_host::setup::SetupPaths;
use netpipe_observe::health::{HealthCheckScope, HealthReport};
use netpipe_observe::metrics;

/// Print metrics for Prometheus
///
/// The metrics cover attachments, the free addresses of each network, tenants, ports, leases,
/// tunnels, traffic, the agent and the store. A timer can write them to a file for node_exporter,
/// or `netpipe agent --metrics` can serve them over HTTP.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe metrics
  netpipe metrics --output /var/lib/prometheus/node-exporter/netpipe.prom")]
pub struct MetricsCommand {
    /// Write the metrics to this file, replacing it atomically
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Also export cAdvisor's metrics, under cAdvisor's metric names
    #[arg(long)]
    cadvisor: bool,
}

impl RunCommand for MetricsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Report;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let mut text = metrics::collect_as_prometheus_text(ctx, &Arc::default(), self.cadvisor)?;
        let health =
            HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::OwnView);
        text += &metrics::render_finding_metrics(&health.root_causes());

        let Some(path) = self.output else {
            out.write_raw(text.as_bytes());
            return Ok(());
        };
        file::write_atomically(&path, text.as_bytes(), FileMode::Public, Durability::Unsynced)
    }
}

/// Parses `ADDRESS:PORT`. A port without an address means 127.0.0.1.
fn parse_listen_address(text: &str) -> std::result::Result<SocketAddr, String> {
    let port = text.trim_prefix(':').parse::<u16>();
    let on_loopback = port.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let address = text.parse().or(on_loopback);
    address.map_err(|_| "specify an address and a port, such as 127.0.0.1:9273".into())
}

/// The options by which the agent serves metrics.
#[derive(Debug, Clone, Args)]
pub struct MetricsServerArgs {
    /// Serve Prometheus metrics on this address, such as 127.0.0.1:9273
    #[arg(long, value_name = "ADDRESS:PORT")]
    #[arg(value_parser = parse_listen_address)]
    metrics: Option<SocketAddr>,
    /// Also export cAdvisor's metrics, under cAdvisor's metric names
    #[arg(long, requires = "metrics")]
    cadvisor: bool,
    /// Allow serving metrics, without authentication, on an address that other hosts can reach
    #[arg(long, requires = "metrics")]
    insecure: bool,
}

impl MetricsServerArgs {
    pub fn start_server_if_requested(&self, settings: &ResolvedHostOptions) -> Result<()> {
        let Some(address) = self.metrics else {
            return Ok(());
        };
        if !address.ip().is_loopback() && !self.insecure {
            let message = format!("anyone who can reach {address} could read the metrics");
            return Err(Error::usage(message).with_hint(
                "listen on 127.0.0.1, or add --insecure if a firewall guards the port",
            ));
        }
        netpipe_agent::metrics::start_server(settings, address, self.cadvisor)
    }
}
