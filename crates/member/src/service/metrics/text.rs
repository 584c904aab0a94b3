//! Shorthands for a member's metrics.

use netpipe_store::prometheus::{Labels, Text};

use crate::figures::Times;

/// Writes metrics of one value each: `Gauge NAME = VALUE, HELP;`, or `Counter`.
macro_rules! metrics {
    ($text:ident: $($kind:ident $name:literal = $value:expr, $help:literal;)*) => {$(
        $text.metric(netpipe_store::prometheus::Kind::$kind, $name, $help);
        $text.sample($name, &netpipe_store::prometheus::Labels::default(), $value);
    )*};
}
pub(super) use metrics;

/// Writes the samples of a histogram.
pub fn histogram(text: &mut Text, name: &str, labels: &Labels, times: &Times) {
    let (bounds, sum, all) = times.read();
    let bucket = format!("{name}_bucket");
    for (bound, count) in bounds {
        text.sample(&bucket, &labels.with("le", &bound.to_string()), count);
    }
    text.sample(&bucket, &labels.with("le", "+Inf"), all);
    text.sample(&format!("{name}_sum"), labels, sum);
    text.sample(&format!("{name}_count"), labels, all);
}
