//! Gives log messages targets that stay the same when the code is reorganised.
//!
//! Users choose what to log by target, as in `NETPIPE_LOG=netpipe::exec::apply=debug`. By default,
//! `tracing` uses the module's path as the target, so renaming a module would break such settings.
//! A table therefore maps each module path to a stable name: messages from `netpipe_exec::executor`
//! are filtered and printed as `netpipe::exec::apply`.

use std::fmt;

use anstyle::{AnsiColor, Style};
use tracing::{Event, Level, Metadata};
use tracing_subscriber::filter::{FilterFn, Targets};
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, format};
use tracing_subscriber::registry::LookupSpan;

use crate::output::prefix_journal_priority;

/// Pairs of a module path prefix and the log target prefix that replaces it. The longest match
/// wins. A module that logs needs a row when it is renamed or moved.
#[rustfmt::skip]
const MODULE_LOG_TARGETS: &[(&str, &str)] = &[
    ("netpipe_", "netpipe::"),
    ("netpipe_agent::event_sources", "netpipe::agent::sources"),
    ("netpipe_agent::event_sources::ovsdb", "netpipe::agent::sources::switch"),
    ("netpipe_agent::kv_proxy", "netpipe::agent::proxy"),
    ("netpipe_agent::work::dhcp_renewal", "netpipe::agent::work::leases"),
    ("netpipe_agent::work::heartbeat", "netpipe::agent::work::presence"),
    ("netpipe_agent::work::store_outage", "netpipe::agent::work::store"),
    ("netpipe_attach", "netpipe::ops::attachment"),
    ("netpipe_attach::dhcp::decline", "netpipe::ops::attachment::dhcp::taken"),
    ("netpipe_attach::start_hook", "netpipe::ops::attachment::at_start"),
    ("netpipe_containers", "netpipe::resolve"),
    ("netpipe_context", "netpipe::ops"),
    ("netpipe_context::records::journal_catch_up", "netpipe::ops::records::catch_up"),
    ("netpipe_context::records::local_copy", "netpipe::ops::records::copy"),
    ("netpipe_context::records::loss_detection", "netpipe::ops::records::loss"),
    ("netpipe_context::records::shared_store", "netpipe::ops::records::shared"),
    ("netpipe_context::targets::interface_wait", "netpipe::ops::targets::wait"),
    ("netpipe_dns", "netpipe::ops::dns"),
    ("netpipe_dns::persistent_line_set", "netpipe::ops::dns::saved_lines"),
    ("netpipe_dns::server", "netpipe::agent::dns"),
    ("netpipe_dns::server::container_listeners", "netpipe::agent::dns::containers"),
    ("netpipe_dns::server::host_listeners", "netpipe::agent::dns::listen"),
    ("netpipe_dns::server::resolved_ips_writer", "netpipe::agent::dns::learner"),
    ("netpipe_dns::server::router_listeners", "netpipe::agent::dns::routers"),
    ("netpipe_exec::executor", "netpipe::exec::apply"),
    ("netpipe_exec::link_steps", "netpipe::exec::steps"),
    ("netpipe_exec::vlan_notrack", "netpipe::exec::vlan_tracking"),
    ("netpipe_fabric::ca_rotation", "netpipe::fabric::rotate"),
    ("netpipe_fabric::controller::acting_manager", "netpipe::fabric::manage"),
    ("netpipe_fabric::controller::manager_candidates", "netpipe::fabric::reachable"),
    ("netpipe_fabric::controller::member_supervisor", "netpipe::fabric::controller::member"),
    ("netpipe_fabric::controller::request_handler", "netpipe::fabric::answer"),
    ("netpipe_fabric::controller_process", "netpipe::fabric::process"),
    ("netpipe_fabric::locate_store", "netpipe::fabric::seek"),
    ("netpipe_fabric::membership_check", "netpipe::fabric::standing"),
    ("netpipe_host", "netpipe::ops::host"),
    ("netpipe_host::address", "netpipe::ops::address"),
    ("netpipe_host::address::neighbour_probe", "netpipe::ops::address::neighbours"),
    ("netpipe_host::bridge::bridge_record", "netpipe::ops::host::bridge::owner"),
    ("netpipe_install", "netpipe"),
    ("netpipe_kv_cli", "netpipe::cli::kv"),
    ("netpipe_kv_server", "netpipe_member"),
    ("netpipe_kv_server::log::preallocation", "netpipe_member::log::upkeep"),
    ("netpipe_kv_server::node::auto_compaction", "netpipe_member::node::compact"),
    ("netpipe_kv_server::node::corruption_check", "netpipe_member::node::compare"),
    ("netpipe_kv_server::node::membership", "netpipe_member::node::members"),
    ("netpipe_kv_server::node::peer_requests", "netpipe_member::node::asked"),
    ("netpipe_kv_server::node::quota_compaction", "netpipe_member::node::room"),
    ("netpipe_kv_server::peer::client", "netpipe_member::peer::link"),
    ("netpipe_kv_server::proxy::registration", "netpipe_member::proxy::resolver"),
    ("netpipe_kv_server::proxy::upstream_watches", "netpipe_member::proxy::feeds"),
    ("netpipe_kv_server::serve::fallback_endpoints", "netpipe_member::host"),
    ("netpipe_kv_server::state_machine", "netpipe_member::machine"),
    ("netpipe_kv_server::state_machine::checksummed_file", "netpipe_member::machine::checksummed"),
    ("netpipe_kv_server::tls::handshake_log", "netpipe_member::tls::refused"),
    ("netpipe_plugins", "netpipe::engines"),
    ("netpipe_store", "netpipe_store"),
    ("netpipe_store::cache::watch_loop", "netpipe_store::cache::follow"),
    ("netpipe_tenants", "netpipe::ops::router"),
    ("netpipe_tenants::access::full_sync", "netpipe::ops::router::access::whole"),
    ("netpipe_tenants::connections", "netpipe::observe::service::report"),
    ("netpipe_tenants::flow_cleanup_journal", "netpipe::ops::router::flow_notes"),
    ("netpipe_tenants::services::full_sync", "netpipe::ops::router::services::whole"),
    ("netpipe_tenants::services::incremental_sync", "netpipe::ops::router::services::delta"),
    ("netpipe_topology::apply::attachment_apply", "netpipe::topology::apply::run"),
    ("netpipe_topology::hooks::attach_hook", "netpipe::topology::hooks::links"),
];

fn module_to_log_target(module: &str) -> String {
    let longest_match = MODULE_LOG_TARGETS
        .iter()
        .filter(|(prefix, _)| module.starts_with(prefix))
        .max_by_key(|(prefix, _)| prefix.len());
    match longest_match {
        Some((prefix, target)) => module.replacen(prefix, target, 1),
        None => module.to_owned(),
    }
}

/// Builds the log filter for a `TARGET=LEVEL,…` string. An invalid string enables nothing.
pub(super) fn build_target_filter(
    filter: &str,
) -> FilterFn<impl Fn(&Metadata<'_>) -> bool + use<>> {
    let filter: Targets = filter.parse().unwrap_or_default();
    FilterFn::new(move |metadata| {
        filter.would_enable(&module_to_log_target(metadata.target()), metadata.level())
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
        let level = *event.metadata().level();
        let target = module_to_log_target(event.metadata().target());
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
        message_format
            .with_ansi(has_colours)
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
            ("netpipe_exec::executor", "netpipe::exec::apply"),
            ("netpipe_containers::api", "netpipe::resolve::api"),
            (
                "netpipe_context::records::loss_detection",
                "netpipe::ops::records::loss",
            ),
            (
                "netpipe_dns::server::host_listeners",
                "netpipe::agent::dns::listen",
            ),
            (
                "netpipe_host::bridge::bridge_record",
                "netpipe::ops::host::bridge::owner",
            ),
            ("netpipe_kv_server::node", "netpipe_member::node"),
            ("h2::codec", "h2::codec"),
        ] {
            assert_eq!(super::module_to_log_target(module), target);
        }
    }
}
