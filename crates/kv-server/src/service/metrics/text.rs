//! Helpers for writing metrics in Prometheus's text format.

use netpipe_store::prometheus::{MetricLabels, MetricsTextBuilder};

use crate::stats::{HistogramSnapshot, LatencyHistogram};

/// Writes metrics that have one value each. Each entry is `Gauge NAME = VALUE, HELP;` or
/// `Counter NAME = VALUE, HELP;`.
macro_rules! write_scalar_metrics {
    ($text:ident: $($kind:ident $name:literal = $value:expr, $help:literal;)*) => {$(
        $text.write_header(netpipe_store::prometheus::MetricKind::$kind, $name, $help);
        $text.write_sample($name, &netpipe_store::prometheus::MetricLabels::default(), $value);
    )*};
}
pub(super) use write_scalar_metrics;

pub fn write_histogram(
    text: &mut MetricsTextBuilder,
    name: &str,
    labels: &MetricLabels,
    histogram: &LatencyHistogram,
) {
    let HistogramSnapshot { buckets, sum_seconds, total_count } = histogram.snapshot();
    let bucket_name = format!("{name}_bucket");
    for (bound, count) in buckets {
        text.write_sample(&bucket_name, &labels.with_label("le", &bound.to_string()), count);
    }
    text.write_sample(&bucket_name, &labels.with_label("le", "+Inf"), total_count);
    text.write_sample(&format!("{name}_sum"), labels, sum_seconds);
    text.write_sample(&format!("{name}_count"), labels, total_count);
}
