//! The targets in the log and in NETPIPE_LOG. They are an interface, so they do not follow the names of the crates.

use std::fmt;

use anstyle::{AnsiColor, Style};
use tracing::{Event, Level, Metadata};
use tracing_subscriber::filter::{FilterFn, Targets};
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, format};
use tracing_subscriber::registry::LookupSpan;

use crate::output::prefix_journal_priority;

/// The start of a module's path, and that of its target. The first row that fits counts.
const MODULE_LOG_TARGETS: [(&str, &str); 14] = [
    ("netpipe_attach", "netpipe::ops::attachment"),
    ("netpipe_containers", "netpipe::resolve"),
    ("netpipe_context", "netpipe::ops"),
    ("netpipe_dns::server", "netpipe::agent::dns"),
    ("netpipe_dns", "netpipe::ops::dns"),
    ("netpipe_host::address", "netpipe::ops::address"),
    ("netpipe_host", "netpipe::ops::host"),
    ("netpipe_install", "netpipe"),
    ("netpipe_kv", "netpipe::cli::kv"),
    ("netpipe_member", "netpipe_member"),
    ("netpipe_store", "netpipe_store"),
    (
        "netpipe_tenants::connections",
        "netpipe::observe::service::report",
    ),
    ("netpipe_tenants", "netpipe::ops::router"),
    ("netpipe_", "netpipe::"),
];

fn module_to_log_target(module: &str) -> String {
    let mut rows = MODULE_LOG_TARGETS.iter();
    let found =
        rows.find_map(|(start, target)| Some([target, module.strip_prefix(start)?].concat()));
    found.unwrap_or_else(|| module.to_owned())
}

/// The filter for `TARGET=LEVEL,…`.
pub(super) fn build_target_filter(
    filter: &str,
) -> FilterFn<impl Fn(&Metadata<'_>) -> bool + use<>> {
    let filter: Targets = filter.parse().unwrap_or_default();
    FilterFn::new(move |site| {
        filter.would_enable(&module_to_log_target(site.target()), site.level())
    })
}

/// Writes an event as `LEVEL TARGET: MESSAGE`.
pub(super) struct LogLineFormatter;

impl<S, N> FormatEvent<S, N> for LogLineFormatter
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (level, target) = (
            *event.metadata().level(),
            module_to_log_target(event.metadata().target()),
        );
        let colour = match level {
            Level::ERROR => AnsiColor::Red,
            Level::WARN => AnsiColor::Yellow,
            Level::INFO => AnsiColor::Green,
            Level::DEBUG => AnsiColor::Blue,
            Level::TRACE => AnsiColor::Magenta,
        };
        let has_colours = line.has_ansi_escapes();
        let styles = has_colours.then(|| [colour.on_default(), Style::new().dimmed()]);
        let [colour, dim] = styles.unwrap_or_default();
        let mut text = format!("{colour}{level:>5}{colour:#} {dim}{target}:{dim:#} ");
        let rest = format().without_time().with_level(false).with_target(false);
        rest.with_ansi(has_colours)
            .format_event(ctx, Writer::new(&mut text), event)?;
        let level = level.as_str().to_ascii_lowercase();
        line.write_str(&prefix_journal_priority(std::io::stderr(), &level, text))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn modules_log_under_the_targets_of_version_0_3() {
        for (module, target) in [
            ("netpipe_exec::apply", "netpipe::exec::apply"),
            ("netpipe_containers::api", "netpipe::resolve::api"),
            (
                "netpipe_context::records::loss",
                "netpipe::ops::records::loss",
            ),
            ("netpipe_dns::server::listen", "netpipe::agent::dns::listen"),
            (
                "netpipe_host::bridge::owner",
                "netpipe::ops::host::bridge::owner",
            ),
            ("netpipe_member::node", "netpipe_member::node"),
            ("h2::codec", "h2::codec"),
        ] {
            assert_eq!(super::module_to_log_target(module), target);
        }
    }
}
