//! Prometheus metrics: netpipe's own, and cAdvisor's for existing dashboards.

mod access;
mod address_pools;
mod cadvisor;
mod fabric;
mod findings;
mod native;
mod services;
mod tenants;

pub use findings::render_finding_metrics;

use std::sync::Arc;

use crate::stats::StatsSampler;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_store::prometheus::MetricsTextBuilder;
use netpipe_sys::procfile::OpenFileCache;

/// Renders the current metrics. If one of netpipe's own metric groups cannot be read, it is omitted
/// with a warning. `files` lets a long-running caller keep kernel files open between scrapes.
pub fn collect_as_prometheus_text(
    ctx: &Context,
    files: &Arc<OpenFileCache>,
    with_cadvisor: bool,
) -> Result<String> {
    let stats = StatsSampler::new_sampler_without_rates(ctx, files)?.sample()?;
    let mut text = MetricsTextBuilder::default();
    native::append_all_netpipe_metrics(ctx, &stats, &mut text);
    if with_cadvisor {
        cadvisor::append_metrics(&stats, files, &mut text)?;
    }
    Ok(text.into_string())
}
