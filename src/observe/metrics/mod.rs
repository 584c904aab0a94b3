//! Metrics for Prometheus: netpipe's own, and those of cAdvisor for dashboards that are made for it.

mod cadvisor;
mod own;
mod text;

use std::sync::Arc;

use super::stats::Sampler;
use crate::error::Result;
use crate::ops::Context;
use crate::sys::procfile::Files;
use text::Text;

/// All metrics of this moment. What cannot be read is left out, with a warning. Who asks again and again
/// keeps the files open meanwhile.
pub fn write(ctx: &Context, files: &Arc<Files>, with_cadvisor: bool) -> Result<String> {
    let stats = Sampler::without_rates(ctx, files)?.take()?;
    let mut text = Text::default();
    own::write(ctx, &stats, &mut text);
    if with_cadvisor {
        cadvisor::write(&stats, files, &mut text)?;
    }
    Ok(text.finish())
}
