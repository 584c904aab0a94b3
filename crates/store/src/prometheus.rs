//! The text format of Prometheus, for the metrics of hosts and of members
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).

use std::fmt::{Display, Write as _};

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// The labels of a sample, as they are written between the braces.
#[derive(Debug, Clone, Default)]
pub struct Labels(String);

impl Labels {
    pub fn of(labels: &[(&str, &str)]) -> Self {
        let mut all = Self::default();
        labels.iter().for_each(|(name, value)| all.add(name, value));
        all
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

    pub fn with(&self, name: &str, value: &str) -> Self {
        let mut all = self.clone();
        all.add(name, value);
        all
    }
}

#[derive(Default)]
pub struct Text(String);

impl Text {
    /// Writes a metric's header. All its samples must follow directly.
    pub fn metric(&mut self, kind: Kind, name: &str, help: &str) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        // Writing to a string cannot fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    pub fn sample(&mut self, name: &str, labels: &Labels, value: impl Display) {
        self.0.push_str(name);
        if !labels.0.is_empty() {
            self.0.push('{');
            self.0.push_str(&labels.0);
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value}");
    }

    /// A gauge with one sample and no labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.labelled_gauge(name, help, &Labels::default(), value);
    }

    pub fn labelled_gauge(&mut self, name: &str, help: &str, labels: &Labels, value: impl Display) {
        self.metric(Kind::Gauge, name, help);
        self.sample(name, labels, value);
    }

    /// Writes a metric with one sample for each item that has a value.
    pub fn each<T, V: Display>(
        &mut self,
        kind: Kind,
        name: &str,
        help: &str,
        all: &[(Labels, T)],
        value: impl Fn(&T) -> Option<V>,
    ) {
        self.metric(kind, name, help);
        for (labels, one) in all {
            if let Some(value) = value(one) {
                self.sample(name, labels, value);
            }
        }
    }

    pub fn finish(self) -> String {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::{Kind, Labels, Text};

    #[test]
    fn strangers_text_stays_in_its_label() {
        let mut text = Text::default();
        text.metric(Kind::Gauge, "up", "Whether it is up.");
        let labels = Labels::of(&[("name", "a\"} 1\n\\"), ("empty", ""), ("id", "/")]);
        text.sample("up", &labels, 1);
        text.sample("up", &Labels::default(), 0);
        let lines = "# HELP up Whether it is up.\n# TYPE up gauge\n\
                     up{name=\"a\\\"} 1\\n\\\\\",id=\"/\"} 1\nup 0\n";
        assert_eq!(text.finish(), lines);
    }
}
