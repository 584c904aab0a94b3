//! Formats the lines of the log that people read.

use std::fmt;

use anstyle::{AnsiColor, Style};
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, format};
use tracing_subscriber::registry::LookupSpan;

use crate::output::prefix_journal_priority;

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
        let level = *event.metadata().level();
        let target = event.metadata().target();
        let colour = match level {
            Level::ERROR => AnsiColor::Red,
            Level::WARN => AnsiColor::Yellow,
            Level::INFO => AnsiColor::Green,
            Level::DEBUG => AnsiColor::Blue,
            Level::TRACE => AnsiColor::Magenta,
        };

        let has_colours = line.has_ansi_escapes();
        let (colour, dim) = if has_colours {
            (colour.on_default(), Style::new().dimmed())
        } else {
            (Style::new(), Style::new())
        };
        let mut text = format!("{colour}{level:>5}{colour:#} {dim}{target}:{dim:#} ");
        let message_format = format().without_time().with_level(false).with_target(false);
        message_format.with_ansi(has_colours).format_event(ctx, Writer::new(&mut text), event)?;

        let level = level.as_str().to_ascii_lowercase();
        line.write_str(&prefix_journal_priority(std::io::stderr(), &level, text))
    }
}
