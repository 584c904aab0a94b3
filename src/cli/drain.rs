//! `netpipe host drain`

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::Context;
use netpipe_observe::host_list;
use netpipe_registry::Registry;
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_sys::boot::{self, BootPhase};
use netpipe_tenants::drain::{
    ConnectionsLeftOnDrainedHost, DEFAULT_DRAIN_TIMEOUT, DrainWaitOptions,
    HostDrainImpactOnServices, PROXY_GRACE_PERIOD, close_connections_on_drained_host,
};
use netpipe_tenants::{drain, mesh};

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The name of the host, as `netpipe host list` shows it [default: this host]
    #[arg(value_name = "HOST")]
    name: Option<String>,
    /// The maximum time to wait for open connections to close [default: 60]
    #[arg(long, value_name = "SECONDS", value_parser = seconds_parser::<u64>(0..=31_536_000))]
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
        let name = escape_and_truncate(host);
        let undo = format!("netpipe host drain {} --undo", escape_and_truncate(host));
        let timeout = self
            .timeout
            .map_or(DEFAULT_DRAIN_TIMEOUT, Duration::from_secs);
        let wait = DrainWaitOptions {
            // A proxy that has not noticed the drain would only connect again.
            timeout: timeout.max(PROXY_GRACE_PERIOD * u32::from(self.close)),
            progress: &ConsolePrinter::print_notice,
        };
        if self.shutdown {
            return drain_for_shutdown(ctx, out, wait);
        }
        require_known_host(ctx, host)?;
        if self.undo {
            let changed = drain::end_host_drain_if(ctx, host, |_| true)?;
            let line = if changed {
                format!("undone: the drain of host {name}")
            } else {
                format!("unchanged: host {name} is not drained")
            };
            out.print_json_or_line(
                &json!({ "host": host, "drained": false, "changed": changed }),
                &line,
            );
            return Ok(());
        }
        let impact = HostDrainImpactOnServices::read(ctx, host)?;
        let changed = drain::begin_host_drain(ctx, host, None)?;
        impact.warnings().for_each(|text| out.print_warning(&text));
        if self.no_wait {
            out.print_json(&drain_result_to_json(
                host,
                changed,
                &impact,
                &ConnectionsLeftOnDrainedHost(None),
            ));
            out.print_line(&format!("draining: host {name}"));
            return Ok(());
        }
        let stays = format!(
            "the host stays drained; repeat the command to wait again, or end the drain: {undo}"
        );
        let left = wait.wait_until_drained(ctx, host, &impact.awaited);
        let mut left = left.map_err(|error| error.with_hint(&stays))?;
        let mut closed = 0;
        require_still_drained(ctx, host)?;
        if self.close && left.count() != Some(0) {
            let done = close_connections_on_drained_host(ctx, host, &impact.awaited);
            (closed, left) = done.map_err(|error| error.with_hint(&stays))?;
            let plural = if closed == 1 { "" } else { "s" };
            ConsolePrinter::print_notice(&format!("closed: {closed} connection{plural}"));
        }
        let mut view = drain_result_to_json(host, changed, &impact, &left);
        view["closed"] = closed.into();
        out.print_json(&view);
        if left.count() != Some(0) {
            let seconds = wait.timeout.as_secs();
            let open = left.describe();
            let text =
                format!("cannot finish the drain of host `{name}` within {seconds} s: {open}");
            let remedy = if self.close {
                "what is left is UDP, or has connected again to a container's own address"
            } else {
                "to close such connections at the timeout, pass --close"
            };
            let remedy = left.count().map(|_| remedy.to_owned());
            let hints = left.describe_clients(ctx).into_iter().chain(remedy);
            return Err(hints
                .chain([stays])
                .fold(Error::failed(text), Error::with_hint));
        }
        out.print_line(&format!("drained: host {name}"));
        out.print_line(&format!("next: after the maintenance, run: {undo}"));
        Ok(())
    }
}

fn drain_result_to_json(
    host: &str,
    changed: bool,
    impact: &HostDrainImpactOnServices,
    left: &ConnectionsLeftOnDrainedHost,
) -> serde_json::Value {
    let unserved = impact.unserved.iter();
    let unserved = unserved.map(|(tenant, name)| json!({ "tenant": tenant, "service": name }));
    json!({
        "host": host,
        "drained": true,
        "changed": changed,
        "backends": impact.backends.len(),
        "connections": left.count(),
        "closed": 0,
        "unserved": Vec::from_iter(unserved),
    })
}

fn require_known_host(ctx: &Context, host: &str) -> Result<()> {
    if host == ctx.host {
        return Ok(());
    }
    let mut all = BTreeSet::from_iter(host_list::list_with_agents(ctx)?.into_keys());
    all.extend(mesh::read_fabric_hosts(ctx)?.0.into_keys());
    if all.contains(host) {
        return Ok(());
    }
    let hint = match find_similar_name(host, all.iter().map(String::as_str)) {
        Some(near) => format!("did you mean `{}`?", escape_and_truncate(near)),
        None => "see `netpipe host list`".into(),
    };
    Err(
        Error::not_found(format!("there is no host `{}`", escape_and_truncate(host)))
            .with_hint(hint),
    )
}

/// A moment without connections proves nothing if the backends get new ones again.
fn require_still_drained(ctx: &Context, host: &str) -> Result<()> {
    match drain::list_drained_hosts(ctx) {
        Ok(all) if !all.contains_key(host) => Err(Error::conflict(format!(
            "the drain of host `{}` was undone while this command waited",
            escape_and_truncate(host)
        ))),
        Err(error) if error.kind() != ErrorKind::Unreachable => Err(error),
        _ => Ok(()),
    }
}

/// Holds up a shutdown only for backends whose work another host can take over.
fn drain_for_shutdown(
    ctx: &Context,
    out: &ConsolePrinter,
    wait: DrainWaitOptions<'_>,
) -> Result<()> {
    let unchanged = |why: &str| {
        let view = json!({ "host": ctx.host, "changed": false });
        out.print_json_or_line(&view, &format!("unchanged: {why}"));
        Ok(())
    };
    if matches!(
        boot::query_systemd_phase(),
        Some(BootPhase::Starting | BootPhase::Running)
    ) {
        return unchanged("this host is not shutting down");
    }
    let impact = (ctx.membership.is_some() && host_may_have_backends(ctx))
        .then(|| HostDrainImpactOnServices::read(ctx, &ctx.host));
    let impact = impact.transpose()?.unwrap_or_default();
    let replaced = &impact.replaced;
    if replaced.is_empty() {
        return unchanged("this host has no backend that another host can replace");
    }
    let changed = drain::begin_host_drain(ctx, &ctx.host, Some(ctx.boot_id()?))?;
    let left = wait.wait_until_drained(ctx, &ctx.host, replaced)?;
    if left.count() != Some(0) {
        out.print_warning(&format!(
            "the shutdown continues, although {}",
            left.describe()
        ));
    }
    let line = format!("drained: host {}", escape_and_truncate(&ctx.host));
    out.print_json_or_line(
        &drain_result_to_json(&ctx.host, changed, &impact, &left),
        &line,
    );
    Ok(())
}

/// Asks the local copy, so that a host without backends does not wait for a store that has already shut down.
fn host_may_have_backends(ctx: &Context) -> bool {
    let copy = ctx.records.open_local_copy();
    let own = copy.and_then(|kv| {
        Registry::new(&kv, &ctx.host)
            .health_tracked_attachments()
            .ok()
    });
    own.is_none_or(|all| !all.is_empty())
}
