//! `netpipe host drain`

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, Kind, Result};
use netpipe_console::output::Output;
use netpipe_console::seconds;
use netpipe_context::Context;
use netpipe_observe::host_list;
use netpipe_registry::Registry;
use netpipe_spec::{near_miss, shown};
use netpipe_sys::boot::{self, Phase};
use netpipe_tenants::drain::{Impact, Left, PROXIES, TIMEOUT, Wait, close};
use netpipe_tenants::{drain, mesh};

#[derive(Debug, Args)]
pub struct Drain {
    /// The name of the host, as `netpipe host list` shows it [default: this host]
    #[arg(value_name = "HOST")]
    name: Option<String>,
    /// The maximum time to wait for open connections to close [default: 60]
    #[arg(long, value_name = "SECONDS", value_parser = seconds::<u64>(0..=31_536_000))]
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

impl Drain {
    pub fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let host = self.name.as_deref().unwrap_or(&ctx.host);
        let (name, undo) = (
            shown(host),
            format!("netpipe host drain {} --undo", shown(host)),
        );
        let timeout = self.timeout.map_or(TIMEOUT, Duration::from_secs);
        let wait = Wait {
            // A proxy that has not noticed the drain would only connect again.
            timeout: timeout.max(PROXIES * u32::from(self.close)),
            progress: &Output::notice,
        };
        if self.shutdown {
            return at_shutdown(ctx, out, wait);
        }
        refuse_unknown(ctx, host)?;
        if self.undo {
            let changed = drain::end(ctx, host, |_| true)?;
            let line = match changed {
                true => format!("undone: the drain of host {name}"),
                false => format!("unchanged: host {name} is not drained"),
            };
            out.both(
                &json!({ "host": host, "drained": false, "changed": changed }),
                &line,
            );
            return Ok(());
        }
        let impact = Impact::read(ctx, host)?;
        let changed = drain::begin(ctx, host, None)?;
        impact.warnings().for_each(|text| out.warn(&text));
        if self.no_wait {
            out.json(&view(host, changed, &impact, &Left(None)));
            out.line(&format!("draining: host {name}"));
            return Ok(());
        }
        let stays = format!(
            "the host stays drained; repeat the command to wait again, or end the drain: {undo}"
        );
        let left = wait.run(ctx, host, &impact.awaited);
        let (mut left, mut closed) = (left.map_err(|error| error.hint(&stays))?, 0);
        refuse_undone(ctx, host)?;
        if self.close && left.count() != Some(0) {
            let done = close(ctx, host, &impact.awaited);
            (closed, left) = done.map_err(|error| error.hint(&stays))?;
            let plural = if closed == 1 { "" } else { "s" };
            Output::notice(&format!("closed: {closed} connection{plural}"));
        }
        let mut view = view(host, changed, &impact, &left);
        view["closed"] = closed.into();
        out.json(&view);
        if left.count() != Some(0) {
            let (seconds, open) = (wait.timeout.as_secs(), left.describe());
            let text =
                format!("cannot finish the drain of host `{name}` within {seconds} s: {open}");
            let remedy = match self.close {
                true => "what is left is UDP, or has connected again to a container's own address",
                false => "to close such connections at the timeout, pass --close",
            };
            let remedy = left.count().map(|_| remedy.to_owned());
            let hints = left.explain(ctx).into_iter().chain(remedy);
            return Err(hints.chain([stays]).fold(Error::failed(text), Error::hint));
        }
        out.line(&format!("drained: host {name}"));
        out.line(&format!("next: after the maintenance, run: {undo}"));
        Ok(())
    }
}

fn view(host: &str, changed: bool, impact: &Impact, left: &Left) -> serde_json::Value {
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

fn refuse_unknown(ctx: &Context, host: &str) -> Result<()> {
    if host == ctx.host {
        return Ok(());
    }
    let mut all = BTreeSet::from_iter(host_list::list(ctx)?.into_keys());
    all.extend(mesh::hosts(ctx)?.0.into_keys());
    if all.contains(host) {
        return Ok(());
    }
    let hint = match near_miss(host, all.iter().map(String::as_str)) {
        Some(near) => format!("did you mean `{}`?", shown(near)),
        None => "see `netpipe host list`".into(),
    };
    Err(Error::not_found(format!("there is no host `{}`", shown(host))).hint(hint))
}

/// A moment without connections proves nothing if the backends get new ones again.
fn refuse_undone(ctx: &Context, host: &str) -> Result<()> {
    match drain::all(ctx) {
        Ok(all) if !all.contains_key(host) => Err(Error::conflict(format!(
            "the drain of host `{}` was undone while this command waited",
            shown(host)
        ))),
        Err(error) if error.kind() != Kind::Unreachable => Err(error),
        _ => Ok(()),
    }
}

/// Holds up a shutdown only for backends whose work another host can take over.
fn at_shutdown(ctx: &Context, out: &Output, wait: Wait<'_>) -> Result<()> {
    let unchanged = |why: &str| {
        let view = json!({ "host": ctx.host, "changed": false });
        out.both(&view, &format!("unchanged: {why}"));
        Ok(())
    };
    if matches!(boot::phase(), Some(Phase::Starting | Phase::Running)) {
        return unchanged("this host is not shutting down");
    }
    let impact =
        (ctx.membership.is_some() && may_have_backends(ctx)).then(|| Impact::read(ctx, &ctx.host));
    let impact = impact.transpose()?.unwrap_or_default();
    let replaced = &impact.replaced;
    if replaced.is_empty() {
        return unchanged("this host has no backend that another host can replace");
    }
    let changed = drain::begin(ctx, &ctx.host, Some(ctx.boot_id()?))?;
    let left = wait.run(ctx, &ctx.host, replaced)?;
    if left.count() != Some(0) {
        out.warn(&format!(
            "the shutdown continues, although {}",
            left.describe()
        ));
    }
    let line = format!("drained: host {}", shown(&ctx.host));
    out.both(&view(&ctx.host, changed, &impact, &left), &line);
    Ok(())
}

/// Asks the local copy, so that a host without backends does not wait for a store that has already shut down.
fn may_have_backends(ctx: &Context) -> bool {
    let copy = ctx.records.copy();
    let own = copy.and_then(|kv| Registry::new(&kv, &ctx.host).own_followed().ok());
    own.is_none_or(|all| !all.is_empty())
}
