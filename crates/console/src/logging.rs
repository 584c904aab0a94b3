//! Sets up netpipe's log, which uses `tracing` and writes to stderr.
//!
//! A process has a single log, and the first of these functions to start one wins. That is how `-v`
//! on a server's command line overrides the server's own level.

use std::fmt::Debug;
use std::io::IsTerminal as _;

use serde_json::{Map, Value, json};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

use crate::log_line::LogLineFormatter;

/// Starts logging if `-v` was given (once for the steps, twice for all details) or `NETPIPE_LOG` is
/// set to `TARGET=LEVEL,…`. Otherwise logging stays off and costs nothing.
pub fn init_cli_log(verbose: u8) {
    let filter = match (std::env::var("NETPIPE_LOG"), verbose) {
        (Ok(filter), _) => filter,
        (Err(_), 0) => return,
        (Err(_), 1) => "netpipe=info,netpipe_exec=debug".into(),
        (Err(_), _) => "netpipe=debug".into(),
    };
    init_stderr_log(&filter);
}

/// Starts a server's log at `level`, unless [`init_cli_log`] has already started logging. With
/// `NETPIPE_LOG_FORMAT=json`, uses [`init_json_log`], which passes each event to `write`.
pub fn init_server_log(level: &str, write: fn(&Value)) {
    match std::env::var("NETPIPE_LOG_FORMAT").as_deref() {
        Ok("json") => init_json_log(level, write),
        _ => init_stderr_log(&format!("netpipe={level}")),
    }
}

/// Parses `TARGET=LEVEL,…`. A target is the start of a module's path, so `netpipe` covers all
/// crates. An invalid string enables nothing.
fn build_target_filter(filter: &str) -> Targets {
    filter.parse().unwrap_or_default()
}

fn init_stderr_log(filter: &str) {
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .event_format(LogLineFormatter);
    let subscriber = tracing_subscriber::registry().with(build_target_filter(filter)).with(lines);
    // This fails only if a subscriber is already set, in which case that subscriber stays in use.
    let _ = tracing::subscriber::set_global_default(subscriber);
}

/// Passes log events to `write` as JSON objects with the same fields as the agent's events, for log
/// collectors. Has no effect if the human-readable log has already been started.
pub fn init_json_log(level: &str, write: fn(&Value)) {
    let subscriber = tracing_subscriber::registry()
        .with(build_target_filter(&format!("netpipe={level}")))
        .with(JsonLogLayer(write));
    let _ = tracing::subscriber::set_global_default(subscriber);
}

struct JsonLogLayer(fn(&Value));

impl<S: Subscriber> Layer<S> for JsonLogLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Map::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            fields.insert(field.name().into(), format!("{value:?}").into());
        });

        let message = fields.remove("message").unwrap_or_else(|| "".into());
        let level = event.metadata().level().as_str().to_ascii_lowercase();
        let mut line = json!({
            "time": netpipe_base::unix_now_secs(), "event": level, "detail": message,
        });
        if !fields.is_empty() {
            line["fields"] = fields.into();
        }
        (self.0)(&line);
    }
}
