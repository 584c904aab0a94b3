//! `netpipe agent` and `netpipe events`

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::{Run, metrics};
use netpipe_agent::dns::{self, DnsIdentity, DnsMode};
use netpipe_base::{Error, Result, now};
use netpipe_console::output::Output;
use netpipe_console::{Global, telemetry};
use netpipe_context::agent::{Event, follow};
use netpipe_context::pause::{self, Pause};
use netpipe_context::{Context, Purpose, Settings};
use netpipe_engines::docker::server;
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_reconcile::Kind;
use netpipe_spec::{near_miss, shown};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{clock, inherited};

/// Run the background service that keeps this host's networks working
///
/// The agent watches the events of Docker, Podman, the kernel and the store. It repairs everything
/// that `netpipe check` would report, reconnects containers after they restart, and frees the
/// addresses of removed containers after 10 seconds. It also applies changes to the host's
/// settings. If the agent stops, traffic keeps flowing.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe agent
  netpipe agent status
  netpipe agent pause br0 --for 30m
  netpipe events --json")]
pub struct Agent {
    /// The socket on which the agent serves Docker's network and IPAM driver `netpipe` [default:
    /// the socket that systemd passes; otherwise, with the default state directory,
    /// /run/docker/plugins/netpipe.sock]
    #[arg(long, value_name = "PATH")]
    docker_plugin: Option<PathBuf>,
    /// Do not run netpipe's DNS server
    #[arg(long)]
    no_dns: bool,
    /// The log format [default: json, one line per event, unless stdout is a terminal]
    #[arg(long, value_name = "FORMAT", env = "NETPIPE_LOG_FORMAT")]
    log_format: Option<LogFormat>,
    /// Also forward requests from this socket to the members of the shared store, as `netpipe kv
    /// proxy` does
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
    /// Show whether the agent is running, its container engines, failed repairs and pauses
    Status,
    /// Pause automatic repairs for one object or for the whole host
    ///
    /// Pausing a link also pauses everything that is attached to the link. A pause survives a
    /// restart of the agent. Commands such as `netpipe check --repair` still work during a pause, and so do DNS,
    /// hooks, Docker's networks and DHCP renewals.
    #[command(after_long_help = "\
Examples:
  netpipe agent pause web
  netpipe agent pause --for 1h")]
    Pause {
        /// The object to pause: a target, bridge, tunnel or port, the subnet of a direct route, or
        /// `devices` [default: the whole host]
        thing: Option<String>,
        /// The duration of the pause, such as 90s, 30m or 2h; at most 168h
        #[arg(long = "for", value_name = "TIME", default_value = "10m")]
        #[arg(value_parser = netpipe_console::seconds::<u64>(1..=604_800))]
        seconds: u64,
    },
    /// Resume automatic repairs after a pause
    #[command(after_long_help = "\
Example:
  netpipe agent resume web")]
    Resume {
        /// The object that was paused [default: all paused objects]
        thing: Option<String>,
    },
}

impl Agent {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        match self.command {
            Some(Command::Status) => status(global, out),
            Some(Command::Pause { thing, seconds }) => {
                pause(global, out, thing.as_deref(), seconds)
            }
            Some(Command::Resume { thing }) => resume(global, out, thing.as_deref()),
            None => {
                let out = &start_log(self.log_format, global);
                let settings = self.prepare(global, out).inspect_err(server::refuse)?;
                let interrupt = Interrupt::install()?;
                let state_dir = settings.state_dir.clone();
                let (is_json, plugin) = (out.is_json(), self.docker_plugin.as_deref());
                let log = move |event: &Event| say(event, "", &Output::new(is_json));
                let mode = if self.no_dns {
                    DnsMode::Off
                } else {
                    DnsMode::On(is_json.then_some(Output::log_line as _))
                };
                netpipe_agent::run(global, settings, plugin, &interrupt, log, mode)?;
                // It ends without a signal when the settings have changed.
                match interrupt
                    .release()
                    .inspect_err(|_| dns::stop_if_contained(&state_dir))
                {
                    Ok(()) => Err(inherited::begin_again()),
                    #[cfg(feature = "cluster")]
                    Err(_) => netpipe_fabric::process::stop(&state_dir),
                    #[cfg(not(feature = "cluster"))]
                    Err(_) => Ok(()),
                }
            }
        }
    }

    /// Starts what comes before Docker is served.
    #[cfg_attr(not(feature = "cluster"), allow(unused_variables))]
    fn prepare(&self, global: &Global, out: &Output) -> Result<Settings> {
        let mut settings = global.settings()?;
        #[cfg(feature = "cluster")]
        if let Some(socket) = &self.kv_proxy {
            netpipe_agent::proxy::start(settings.remote.clone(), socket, out.is_json())?;
        }
        settings.start_cache()?;
        self.metrics.start(&settings)?;
        if !self.no_dns && netpipe_context::agent::process(&settings.state_dir).is_none() {
            Fallbacks::of(&settings.state_dir).take_charge()?;
        }
        Ok(settings)
    }
}

fn start_log(format: Option<LogFormat>, global: &Global) -> Output {
    netpipe_sys::heap::keep_small();
    let is_read = format.map_or_else(|| !Output::is_terminal(), |it| it == LogFormat::Json);
    let out = Output::new(global.json || is_read);
    if out.is_json() {
        telemetry::collected("warn", Output::log_line);
    } else {
        telemetry::start_server("warn", Output::log_line);
    }
    out
}

/// Run the DNS server; the agent starts it
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe dns-server")]
pub struct DnsServer {
    /// The log format
    #[arg(long, value_name = "FORMAT", env = "NETPIPE_LOG_FORMAT")]
    log_format: Option<LogFormat>,
}

impl DnsServer {
    pub fn run(self, global: &Global) -> Result<()> {
        start_log(self.log_format, global);
        netpipe_sys::process::stay();
        let served = global.settings().and_then(|settings| {
            let identity = serde_json::json!(DnsIdentity::new(global, &settings)).to_string();
            netpipe_dns::server::run(settings, identity.into(), &Interrupt::install()?)
        });
        // systemd tries again at once, also after a mistake in the settings.
        let pause = |_: &Error| std::thread::sleep(std::time::Duration::from_secs(1));
        served.inspect_err(pause).map_err(Error::as_failed)
    }
}

fn status(global: &Global, out: &Output) -> Result<()> {
    let status = netpipe_context::agent::status(&global.completed()?.directory())?;
    out.json(&status);
    out.field("pid", status.pid);
    out.field("since", ago(now().saturating_sub(status.since)));
    out.field("version", &status.version);
    if !status.store.is_empty() {
        out.field("store", &status.store);
    }
    for engine in &status.engines {
        let state = match status.connected.contains(engine) {
            true => "connected",
            false => "waited for",
        };
        out.field("engine", format!("{} {state}", engine.display()));
    }
    for pause in &status.paused {
        out.field("paused", described(pause));
    }
    for (word, all) in [("problem", &status.problems), ("warning", &status.warnings)] {
        for one in all {
            let since = ago(now().saturating_sub(one.since));
            out.field(word, format!("{}: {} ({since})", one.name, one.detail));
            one.hint.iter().for_each(|hint| out.field("hint", hint));
        }
    }
    Ok(())
}

fn described(pause: &Pause) -> String {
    let name = pause.name.as_deref().map_or("this host".into(), shown);
    format!("{name}, for {}", span(pause.until.saturating_sub(now())))
}

/// The name that the records have for a thing; a container may be given by its id.
fn recorded(ctx: &Context, thing: &str) -> Result<String> {
    let mut names = Vec::new();
    for kind in Kind::ALL {
        let objects = kind.objects(ctx)?;
        names.extend(
            objects
                .iter()
                .flat_map(|one| netpipe_reconcile::names(ctx, &**one)),
        );
    }
    let as_target = || Some(ctx.recorded(&thing.parse().ok()?).ok()?.to_string());
    let known = |name: &String| names.contains(name);
    let found = Some(thing.to_owned()).filter(known);
    found.or_else(|| as_target().filter(known)).ok_or_else(|| {
        let error = Error::not_found(format!(
            "the agent does not manage an object named `{}`",
            shown(thing)
        ));
        match near_miss(thing, names.iter().map(String::as_str)) {
            Some(near) => error.hint(format!("did you mean `{near}`?")),
            None => error.hint("`netpipe check` lists the objects that the agent repairs"),
        }
    })
}

fn reader(global: &Global) -> Result<Context> {
    global.context(Purpose::Report, Interrupt::default())
}

fn pause(global: &Global, out: &Output, thing: Option<&str>, seconds: u64) -> Result<()> {
    let name = thing.map(|thing| recorded(&reader(global)?, thing));
    let pause = Pause {
        name: name.transpose()?,
        until: now() + seconds,
    };
    pause::change(&global.completed()?.directory(), |all| {
        all.retain(|other| other.name != pause.name);
        all.push(pause.clone());
    })?;
    out.json(&pause);
    out.line(&format!("paused: {}", described(&pause)));
    Ok(())
}

fn resume(global: &Global, out: &Output, thing: Option<&str>) -> Result<()> {
    let state_dir = global.completed()?.directory();
    let is_paused = |thing: &str| {
        let all = pause::list(&state_dir).unwrap_or_default();
        all.iter().any(|one| one.name.as_deref() == Some(thing))
    };
    // Its record may be gone by now.
    let name = thing.map(|thing| match is_paused(thing) {
        true => Ok(thing.to_owned()),
        false => recorded(&reader(global)?, thing),
    });
    let name = name.transpose()?;
    let (ended, left) = pause::change(&state_dir, |all| {
        let ended = all.extract_if(.., |one| name.is_none() || one.name == name);
        (ended.collect::<Vec<_>>(), all.clone())
    })?;
    out.json(&serde_json::json!({ "resumed": ended, "paused": left }));
    for Pause { name, .. } in &ended {
        out.line(&format!(
            "resumed: {}",
            name.as_deref().unwrap_or("this host")
        ));
    }
    if ended.is_empty() {
        out.line("no such pause");
    }
    for pause in &left {
        out.line(&format!("still paused: {}", described(pause)));
    }
    Ok(())
}

pub(super) fn ago(seconds: u64) -> String {
    format!("{} ago", span(seconds))
}

fn span(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min"),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

fn say(event: &Event, before: &str, out: &Output) {
    let parts = [
        &event.host,
        &event.engine,
        &event.target,
        &event.ifname,
        &event.detail,
    ];
    let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();
    // A drained host is expected to go away, and an agent with new settings to restart.
    let is_planned = matches!(event.state.as_deref(), Some("drained" | "restarting"));
    let level = if is_planned { "info" } else { &event.event };
    let text = format!("{before}{}: {}", event.event, parts.join(" "));
    out.event(level, event, &text);
}

/// Stream live events about containers, hosts, repairs and service backends
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe events
  netpipe events --json | jq 'select(.event == \"failed\")'")]
pub struct Events {}

impl Run for Events {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        follow(&ctx.state_dir, &|event| {
            let time = clock::local(event.time).unwrap_or_default();
            say(event, &format!("{time}  "), out);
            out.check()
        })
    }
}
