//! Writes metrics in the text format of Prometheus
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! A label's value can be a name that somebody else has chosen, so it is escaped, and cannot end
//! its line and forge another sample.

use std::fmt::{Display, Write as _};

#[derive(Debug, Clone, Copy)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// A sample's labels, formatted as they appear between the braces.
#[derive(Debug, Clone, Default)]
pub struct MetricLabels(String);

impl MetricLabels {
    pub fn from_pairs(labels: &[(&str, &str)]) -> Self {
        let mut formatted = Self::default();
        for (name, value) in labels {
            formatted.add(name, value);
        }
        formatted
    }

    /// Adds a label. An empty value is left out: Prometheus treats it as absent.
    pub fn add(&mut self, name: &str, value: &str) {
        if value.is_empty() {
            return;
        }

        if !self.0.is_empty() {
            self.0.push(',');
        }
        self.0.push_str(name);
        self.0.push_str("=\"");
        for c in value.chars() {
            match c {
                '\\' => self.0.push_str("\\\\"),
                '"' => self.0.push_str("\\\""),
                '\n' => self.0.push_str("\\n"),
                c => self.0.push(c),
            }
        }
        self.0.push('"');
    }

    pub fn with_label(&self, name: &str, value: &str) -> Self {
        let mut labels = self.clone();
        labels.add(name, value);
        labels
    }
}

#[derive(Default)]
pub struct MetricsTextBuilder(String);

impl MetricsTextBuilder {
    /// Writes a metric's header. All its samples must follow directly.
    pub fn write_header(&mut self, kind: MetricKind, name: &str, help: &str) {
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        // Writing to a string cannot fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    pub fn write_sample(&mut self, name: &str, labels: &MetricLabels, value: impl Display) {
        self.0.push_str(name);
        if !labels.0.is_empty() {
            self.0.push('{');
            self.0.push_str(&labels.0);
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value}");
    }

    pub fn write_gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_labelled_gauge(name, help, &MetricLabels::default(), value);
    }

    pub fn write_labelled_gauge(
        &mut self,
        name: &str,
        help: &str,
        labels: &MetricLabels,
        value: impl Display,
    ) {
        self.write_header(MetricKind::Gauge, name, help);
        self.write_sample(name, labels, value);
    }

    /// Writes a metric with one sample for each item that has a value.
    pub fn write_metric_family<T, V: Display>(
        &mut self,
        kind: MetricKind,
        name: &str,
        help: &str,
        items: &[(MetricLabels, T)],
        value: impl Fn(&T) -> Option<V>,
    ) {
        self.write_header(kind, name, help);
        for (labels, item) in items {
            if let Some(value) = value(item) {
                self.write_sample(name, labels, value);
            }
        }
    }

    pub fn into_string(self) -> String {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::{MetricKind, MetricLabels, MetricsTextBuilder};

    #[test]
    fn strangers_text_stays_in_its_label() {
        let mut text = MetricsTextBuilder::default();
        text.write_header(MetricKind::Gauge, "up", "Whether it is up.");
        let labels =
            MetricLabels::from_pairs(&[("name", "a\"} 1\n\\"), ("empty", ""), ("id", "/")]);
        text.write_sample("up", &labels, 1);
        text.write_sample("up", &MetricLabels::default(), 0);
        let expected = "# HELP up Whether it is up.\n# TYPE up gauge\n\
                     up{name=\"a\\\"} 1\\n\\\\\",id=\"/\"} 1\nup 0\n";

        assert_eq!(text.into_string(), expected);
    }
}
