//! Prometheus metrics: netpipe's own, and cAdvisor's for existing dashboards.

mod access;
mod cadvisor;
mod fabric;
mod findings;
mod own;
mod services;
mod tenants;

pub use findings::write_findings;

use std::sync::Arc;

use crate::stats::Sampler;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_store::prometheus::Text;
use netpipe_sys::procfile::Files;

/// Renders the current metrics. An unreadable part is left out with a warning. `files` lets a
/// repeated caller keep the kernel's files open between scrapes.
pub fn write(ctx: &Context, files: &Arc<Files>, with_cadvisor: bool) -> Result<String> {
    let stats = Sampler::without_rates(ctx, files)?.take()?;
    let mut text = Text::default();
    own::write(ctx, &stats, &mut text);
    if with_cadvisor {
        cadvisor::write(&stats, files, &mut text)?;
    }
    Ok(text.finish())
}
