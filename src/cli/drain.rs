//! The `netpipe host drain` command, which takes a host out of load balancing before maintenance.
//!
//! It records the host as drained, so that new connections go elsewhere, and then waits until the
//! open ones have ended. The host stays drained until `--undo`. systemd runs the command with
//! `--shutdown` when a fabric's host goes down, and that drain ends with the next boot.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::Context;
use netpipe_observe::host_list;
use netpipe_registry::Registry;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_sys::boot::{self, BootPhase};
use netpipe_tenants::drain::{
    ConnectionsLeftOnDrainedHost, DEFAULT_DRAIN_TIMEOUT, DrainWaitOptions,
    HostDrainImpactOnServices, PROXY_GRACE_PERIOD, close_connections_on_drained_host,
};
use netpipe_tenants::{drain, mesh};

const MAX_TIMEOUT_SECS: u32 = 365 * 24 * 60 * 60;

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The name of the host, as `netpipe host list` shows it [default: this host]
    #[arg(value_name = "HOST")]
    name: Option<String>,
    /// The maximum time to wait for open connections to close [default: 60]
    #[arg(long, value_name = "SECONDS", value_parser = seconds_parser::<u64>(0..=MAX_TIMEOUT_SECS))]
    timeout: Option<u64>,
    /// At the timeout, close the TCP connections that are still open, instead of failing; this cuts off their
    /// requests, and needs the kernel option CONFIG_INET_DIAG_DESTROY
    #[arg(long, conflicts_with_all = ["no_wait", "undo", "shutdown"])]
    close: bool,
    /// Return immediately, without waiting for open connections to close
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Stop draining, so that the host's healthy backends receive new connections again
    #[arg(long, conflicts_with_all = ["timeout", "no_wait"])]
    undo: bool,
    /// If this host is shutting down, drain it until the next boot; used by netpipe-drain.service
    #[arg(long, conflicts_with_all = ["name", "no_wait", "undo"])]
    shutdown: bool,
}

impl DrainArgs {
    pub fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let host = self.name.as_deref().unwrap_or(&ctx.host);
        if self.shutdown {
            return drain_for_shutdown(ctx, out, self.wait_options());
        }

        require_known_host(ctx, host)?;
        if self.undo {
            return undo_drain(ctx, host, out);
        }

        let impact = HostDrainImpactOnServices::read(ctx, host)?;
        // Without a boot ID, the drain outlasts a reboot.
        let boot_id = None;
        let record_changed = drain::begin_host_drain(ctx, host, boot_id)?;
        for warning in impact.warnings() {
            out.print_warning(&warning);
        }

        if self.no_wait {
            // `--no-wait` does not count connections, and `None` makes the JSON output show null
            // instead of a misleading zero.
            let not_counted = ConnectionsLeftOnDrainedHost(None);
            let name = escape_and_truncate(host);
            out.print_json(&drain_result_to_json(host, record_changed, &impact, &not_counted));
            out.print_line(&format!("draining: host {name}"));
            return Ok(());
        }
        self.wait_for_drain_and_print_result(ctx, host, record_changed, &impact, out)
    }

    fn wait_options(&self) -> DrainWaitOptions<'static> {
        let mut timeout = self.timeout.map_or(DEFAULT_DRAIN_TIMEOUT, Duration::from_secs);
        // With `--close`, wait at least `PROXY_GRACE_PERIOD` before closing connections: a proxy
        // that has not yet noticed the drain would reconnect.
        if self.close {
            timeout = timeout.max(PROXY_GRACE_PERIOD);
        }

        DrainWaitOptions { timeout, progress: &ConsolePrinter::print_notice }
    }

    /// Waits for the connections of a drained host to end, and with `--close` closes those that are
    /// left. Fails if any remain or they cannot be counted.
    ///
    /// `record_changed` says whether this command changed the drain record.
    fn wait_for_drain_and_print_result(
        &self,
        ctx: &Context,
        host: &str,
        record_changed: bool,
        impact: &HostDrainImpactOnServices,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let add_hint = |error: Error| error.with_hint(still_drained_hint(host));

        let mut open_connections =
            self.wait_options().wait_until_drained(ctx, host, &impact.awaited).map_err(add_hint)?;
        // Someone may have run `--undo` during the wait.
        require_still_drained(ctx, host)?;

        let mut closed_count = 0;
        // With `--close`, also close connections if they could not be counted.
        if self.close && !has_zero_connections_confirmed(&open_connections) {
            let (count, still_open) =
                close_connections_on_drained_host(ctx, host, &impact.awaited).map_err(add_hint)?;
            print_closed_count(count);
            closed_count = count;
            open_connections = still_open;
        }

        let mut view = drain_result_to_json(host, record_changed, impact, &open_connections);
        view["closed"] = closed_count.into();
        out.print_json(&view);
        if !has_zero_connections_confirmed(&open_connections) {
            return Err(self.unfinished_drain_error(ctx, host, &open_connections));
        }

        let name = escape_and_truncate(host);
        let undo_command = format_undo_command(host);
        out.print_line(&format!("drained: host {name}"));
        out.print_line(&format!("next: after the maintenance, run: {undo_command}"));
        Ok(())
    }

    fn unfinished_drain_error(
        &self,
        ctx: &Context,
        host: &str,
        remaining: &ConnectionsLeftOnDrainedHost,
    ) -> Error {
        let name = escape_and_truncate(host);
        let seconds = self.wait_options().timeout.as_secs();
        let open_connections = remaining.describe();
        let mut error = Error::failed(format!(
            "cannot finish the drain of host `{name}` within {seconds} s: {open_connections}"
        ));

        for clients in remaining.describe_clients(ctx) {
            error = error.with_hint(clients);
        }
        let were_counted = remaining.count().is_some();
        if were_counted {
            error = error.with_hint(if self.close {
                "what is left is UDP, or has connected again to a container's own address"
            } else {
                "to close such connections at the timeout, pass --close"
            });
        }
        error.with_hint(still_drained_hint(host))
    }
}

fn has_zero_connections_confirmed(remaining: &ConnectionsLeftOnDrainedHost) -> bool {
    remaining.count() == Some(0)
}

fn print_closed_count(closed_count: usize) {
    let plural = if closed_count == 1 { "" } else { "s" };
    ConsolePrinter::print_notice(&format!("closed: {closed_count} connection{plural}"));
}

fn format_undo_command(host: &str) -> String {
    command!("netpipe host drain").append_operand_with_options(host, &command!("--undo")).into()
}

/// Returns the hint for a command that fails after it has recorded the drain.
fn still_drained_hint(host: &str) -> String {
    let undo_command = format_undo_command(host);
    format!(
        "the host stays drained; repeat the command to wait again, or end the drain: \
                 {undo_command}"
    )
}

fn undo_drain(ctx: &Context, host: &str, out: &ConsolePrinter) -> Result<()> {
    let changed = drain::end_host_drain_if(ctx, host, |_any_drain| true)?;

    let name = escape_and_truncate(host);
    let line = if changed {
        format!("undone: the drain of host {name}")
    } else {
        format!("unchanged: host {name} is not drained")
    };
    out.print_json_or_line(&json!({ "host": host, "drained": false, "changed": changed }), &line);
    Ok(())
}

fn drain_result_to_json(
    host: &str,
    changed: bool,
    impact: &HostDrainImpactOnServices,
    remaining: &ConnectionsLeftOnDrainedHost,
) -> serde_json::Value {
    let unserved = impact
        .services_without_backend
        .iter()
        .map(|(tenant, name)| json!({ "tenant": tenant, "service": name }));
    json!({
        "host": host,
        "drained": true,
        "changed": changed,
        "backends": impact.backends.len(),
        "connections": remaining.count(),
        "closed": 0,
        "unserved": Vec::from_iter(unserved),
    })
}

/// Fails if `host` is neither this host nor a host that the store or the fabric lists, so that a
/// typo does not record a useless drain.
fn require_known_host(ctx: &Context, host: &str) -> Result<()> {
    if host == ctx.host {
        return Ok(());
    }

    let mut known_hosts = BTreeSet::from_iter(host_list::list_with_agents(ctx)?.into_keys());
    let FabricHosts(fabric_hosts) = mesh::read_fabric_hosts(ctx)?;
    known_hosts.extend(fabric_hosts.into_keys());
    if known_hosts.contains(host) {
        return Ok(());
    }

    let hint = match find_similar_name(host, known_hosts.iter().map(String::as_str)) {
        Some(similar) => format!("did you mean `{}`?", escape_and_truncate(similar)),
        None => "see `netpipe host list`".into(),
    };
    Err(Error::not_found(format!("no such host: {}", escape_and_truncate(host))).with_hint(hint))
}

/// Fails if the drain was undone during the wait. The backends then receive new connections, so a
/// connection count of zero does not show that the host is drained. If the store is unreachable,
/// the drain is assumed to continue.
fn require_still_drained(ctx: &Context, host: &str) -> Result<()> {
    match drain::list_drained_hosts(ctx) {
        Ok(drained_hosts) if !drained_hosts.contains_key(host) => Err(Error::conflict(format!(
            "the drain of host `{}` was undone while this command waited",
            escape_and_truncate(host)
        ))),
        Err(error) if error.kind() != ErrorKind::Unreachable => Err(error),
        _ => Ok(()),
    }
}

/// Drains this host during a shutdown, and waits only for backends that another host can replace.
/// Does nothing if there is no such backend, or if systemd is starting or running normally.
fn drain_for_shutdown(
    ctx: &Context,
    out: &ConsolePrinter,
    wait_options: DrainWaitOptions<'_>,
) -> Result<()> {
    let print_unchanged = |reason: &str| {
        let view = json!({ "host": ctx.host, "changed": false });
        out.print_json_or_line(&view, &format!("unchanged: {reason}"));
        Ok(())
    };

    // Someone has stopped or restarted the systemd unit while the host keeps running, which must
    // not drain the host.
    if matches!(boot::query_systemd_phase(), Some(BootPhase::Starting | BootPhase::Running)) {
        return print_unchanged("this host is not shutting down");
    }

    let is_in_fabric = ctx.membership.is_some();
    let impact = if is_in_fabric && host_may_have_backends(ctx) {
        HostDrainImpactOnServices::read(ctx, &ctx.host)?
    } else {
        HostDrainImpactOnServices::default()
    };
    // `replaced` are the containers that have a ready replica on another host.
    let replaceable_backends = &impact.replaced;
    if replaceable_backends.is_empty() {
        return print_unchanged("this host has no backend that another host can replace");
    }

    // Record the current boot ID with the drain, so that the drain ends when the host reboots.
    let changed = drain::begin_host_drain(ctx, &ctx.host, Some(ctx.boot_id()?))?;
    let remaining = wait_options.wait_until_drained(ctx, &ctx.host, replaceable_backends)?;
    if !has_zero_connections_confirmed(&remaining) {
        out.print_warning(&format!("the shutdown continues, although {}", remaining.describe()));
    }

    let line = format!("drained: host {}", escape_and_truncate(&ctx.host));
    out.print_json_or_line(&drain_result_to_json(&ctx.host, changed, &impact, &remaining), &line);
    Ok(())
}

/// Returns `false` if the local copy of the records shows no service backends on this host. Reads
/// only that copy, so that a host without backends does not wait for a store that has already shut
/// down.
fn host_may_have_backends(ctx: &Context) -> bool {
    let local_copy = ctx.records.open_local_copy();
    let backends =
        local_copy.and_then(|kv| Registry::new(&kv, &ctx.host).health_tracked_attachments().ok());
    // If the local copy cannot be read, assume that there are backends.
    backends.is_none_or(|backends| !backends.is_empty())
}
