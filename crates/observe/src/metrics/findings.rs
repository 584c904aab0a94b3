//! The `netpipe_findings` and `netpipe_problems` metrics, which correspond to `netpipe status`.

use std::collections::BTreeMap;

use crate::finding::Finding;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};

pub fn render_finding_metrics(findings: &[Finding]) -> String {
    let mut text = MetricsTextBuilder::default();
    let mut counts = BTreeMap::<_, u32>::new();
    let problems = findings.iter().filter(|finding| finding.is_problem()).count();
    let help = "Number of problems that this host detects.";
    text.write_gauge("netpipe_problems", help, problems);

    for finding in findings.iter().filter(|finding| finding.is_problem_or_warning()) {
        *counts.entry((finding.id(), finding.is_risk)).or_default() += 1;
    }

    let name = "netpipe_findings";
    let help = "The findings of netpipe status.";
    text.write_header(MetricKind::Gauge, name, help);
    for (((code, host, subject), is_risk), count) in counts {
        let labels = MetricLabels::from_pairs(&[
            ("code", serde_json::json!(code).as_str().unwrap_or_default()),
            ("severity", if is_risk { "warning" } else { "problem" }),
            ("host", &host.unwrap_or_default()),
            ("subject", &subject),
        ]);
        text.write_sample(name, &labels, count);
    }
    text.into_string()
}
