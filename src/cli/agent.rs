//! `netpipe agent` and `netpipe events`

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use sd_notify::NotifyState;

use super::output::Output;
use super::{Global, Run, metrics};
use crate::agent::{self, Told, dns, plugin};
use crate::error::Result;
use crate::ops::Context;
use crate::registry::lease::now;
use crate::sys::signal::Interrupt;
use crate::telemetry;

/// Keep the containers of this host connected
///
/// The agent follows the events of Docker and Podman and of the kernel. It connects containers again
/// that were attached by hand and have restarted, restores links that somebody deleted, and frees the
/// addresses of removed containers after 10 seconds. It polls nothing. If it ends, traffic goes on.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe agent
  netpipe agent status
  netpipe events --json")]
pub struct Agent {
    /// Also listen here for Docker, which asks for the links and addresses of networks with the
    /// driver `netpipe` [default: the socket that systemd passes, if any]
    #[arg(long, value_name = "PATH")]
    docker_plugin: Option<PathBuf>,
    /// Answer no DNS on the addresses of bridges
    #[arg(long)]
    no_dns: bool,
    /// How to write what it does [default: json, a line for each event, unless stdout is a terminal]
    #[arg(long, value_name = "FORMAT", env = "NETPIPE_LOG_FORMAT")]
    log_format: Option<LogFormat>,
    /// Also pass requests on from this socket to the members of the shared store, as `netpipe kv proxy`
    /// does
    #[cfg(feature = "cluster")]
    #[arg(id = "proxy_socket", long = "kv-proxy", value_name = "PATH")]
    kv_proxy: Option<PathBuf>,
    #[command(flatten)]
    metrics: metrics::Served,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show whether the agent runs, since when, and whether it is connected to the engines
    Status,
}

impl Agent {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        match self.command {
            Some(Command::Status) => status(global, out),
            None => {
                let is_read = match self.log_format {
                    Some(format) => format == LogFormat::Json,
                    None => !Output::is_terminal(),
                };
                let out = &Output::new(global.json || is_read);
                if out.is_json() {
                    telemetry::collected("warn", Output::log_line);
                }
                #[cfg(feature = "cluster")]
                if let Some(socket) = &self.kv_proxy {
                    crate::agent::proxy::start(global, socket, out.is_json())?;
                }
                let global = &Global {
                    cache: Some(global.settings()?.start_cache()?),
                    ..global.clone()
                };
                self.metrics.start(global)?;
                let _served = plugin::start(&global.settings()?, self.docker_plugin.as_deref())?;
                serve(global, out, !self.no_dns)
            }
        }
    }
}

fn status(global: &Global, out: &Output) -> Result<()> {
    let status = agent::status(&global.state_dir)?;
    out.json(&status);
    out.field("pid", &status["pid"]);
    let since = status["since"].as_u64().unwrap_or_default();
    out.field("since", ago(now().saturating_sub(since)));
    out.field("version", status["version"].as_str().unwrap_or_default());
    let list = |name: &str| status[name].as_array().cloned().unwrap_or_default();
    for engine in list("engines") {
        let state = match list("connected").contains(&engine) {
            true => "connected",
            false => "waited for",
        };
        let engine = engine.as_str().unwrap_or_default();
        out.field("engine", format!("{engine} {state}"));
    }
    Ok(())
}

pub(super) fn ago(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60) {
        (0, 0, 0) => format!("{seconds} s ago"),
        (0, 0, minutes) => format!("{minutes} min ago"),
        (0, hours, minutes) => format!("{hours} h {minutes} min ago"),
        (days, hours, _) => format!("{days} d {hours} h ago"),
    }
}

fn serve(global: &Global, out: &Output, with_dns: bool) -> Result<()> {
    let interrupt = Interrupt::install()?;
    let contexts = |engine: Option<String>| {
        let mut ctx = global.context(interrupt.clone())?;
        ctx.works_alone = true;
        if engine.is_some() {
            ctx.engine = engine;
        }
        Ok(ctx)
    };
    // systemd wants to hear from it at least so often.
    let mut limit = 0;
    let watched = sd_notify::watchdog_enabled(false, &mut limit);
    let pulse = watched.then(|| Duration::from_micros(limit / 2));
    // Services after this one may start once everything is heard.
    let states = [NotifyState::Ready, NotifyState::Watchdog];
    // Names are answered once the agent has caught up with the store, for it tells what it finds there.
    let answers = Cell::new(!with_dns);
    let alive = || {
        if !answers.replace(true)
            && let Err(error) = dns::start(global)
        {
            out.warn(&error.to_string());
        }
        let _ = sd_notify::notify(false, &states);
    };
    #[cfg(feature = "etcd")]
    let meet = |hear| meet(global, hear);
    #[cfg(not(feature = "etcd"))]
    let meet = |_| Ok(None);
    agent::run(&contexts, &interrupt, (pulse, &alive), &meet, &|told| {
        say(told, out);
    })
}

/// Begins to speak with the other hosts, if the store is shared.
#[cfg(feature = "etcd")]
fn meet(global: &Global, hear: agent::Hear) -> Result<Option<Box<dyn agent::Others>>> {
    let ctx = global.context(Interrupt::default())?;
    let Some(shared) = &ctx.remote else {
        return Ok(None);
    };
    let presence = super::kv::presence::start(shared, &ctx.host, hear)?;
    Ok(Some(Box::new(presence)))
}

fn say(told: &Told, out: &Output) {
    let parts = [
        &told.host,
        &told.engine,
        &told.target,
        &told.ifname,
        &told.detail,
    ];
    let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();
    out.json_line(told);
    out.line(&format!("{}: {}", told.event, parts.join(" ")));
}

/// Print what the agent does, as it happens
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe events
  netpipe events --json | jq 'select(.event == \"failed\")'")]
pub struct Events {}

impl Run for Events {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        agent::follow(&ctx.state_dir, &|told| {
            say(told, out);
            out.check()
        })
    }
}
