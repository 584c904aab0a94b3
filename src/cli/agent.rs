//! The `netpipe agent`, `netpipe dns-server` and `netpipe events` commands.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::{RunCommand, metrics};
use netpipe_agent::dns::{self, DnsLaunchConfig, DnsServerMode};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging};
use netpipe_context::agent::{AgentEvent, follow_events};
use netpipe_context::pause::{self, AgentPause};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_plugins::docker::server;
use netpipe_reconcile::ObjectKind;
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{clock, fd_store};

const MAX_PAUSE_SECS: u32 = 7 * 24 * 60 * 60;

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
pub struct AgentCommand {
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
    metrics: metrics::MetricsServerArgs,
    #[command(subcommand)]
    command: Option<AgentSubcommand>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum AgentSubcommand {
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
        #[arg(value_parser = netpipe_console::seconds_parser::<u64>(1..=MAX_PAUSE_SECS))]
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

impl AgentCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        match self.command {
            Some(AgentSubcommand::Status) => print_status(global, out),
            Some(AgentSubcommand::Pause { thing: object_arg, seconds }) => {
                pause_repairs(global, out, object_arg.as_deref(), seconds)
            }
            Some(AgentSubcommand::Resume { thing: object_arg }) => {
                resume_repairs(global, out, object_arg.as_deref())
            }
            None => self.run_agent(global),
        }
    }

    /// Runs the agent until a signal stops it or its settings change.
    fn run_agent(&self, global: &GlobalOptions) -> Result<()> {
        let out = &init_logging_and_tune_malloc(self.log_format, global);
        // If the agent cannot start, answer the calls that Docker has already queued on the
        // plugin's socket. Each unanswered call would delay Docker's start.
        let settings = self
            .start_background_services(global, out)
            .inspect_err(server::send_startup_error_to_queued_calls)?;
        let interrupt = Interrupt::install_handlers()?;

        let state_dir = settings.state_dir.clone();
        let is_json = out.is_json();
        let plugin_socket = self.docker_plugin.as_deref();
        let no_prefix = "";
        let log_event =
            move |event: &AgentEvent| print_event(event, no_prefix, &ConsolePrinter::new(is_json));
        let dns_mode = self.dns_server_mode(out);
        netpipe_agent::run_agent(global, settings, plugin_socket, &interrupt, log_event, dns_mode)?;

        // The agent returns for one of two reasons: a termination signal, or changed settings.
        // Restoring the handlers fails exactly if a termination signal has arrived.
        let stopped_by_signal = interrupt.restore_default_handlers().is_err();
        if !stopped_by_signal {
            // The settings have changed, so re-execute the program to load them. The call returns
            // only if it fails.
            return Err(fd_store::reexec_with_stored_fds());
        }

        // The agent is stopping for good. Stop the fabric's controller too, and the DNS server if
        // it cannot outlive the agent, as in a container.
        dns::stop_server_if_agent_in_container(&state_dir);
        #[cfg(feature = "cluster")]
        netpipe_fabric::controller_process::stop(&state_dir)?;
        Ok(())
    }

    fn dns_server_mode(&self, out: &ConsolePrinter) -> DnsServerMode {
        if self.no_dns {
            return DnsServerMode::Off;
        }
        let print_json_line: fn(&serde_json::Value) = ConsolePrinter::print_json_log_line;
        let json_log_writer = out.is_json().then_some(print_json_line);
        DnsServerMode::On(json_log_writer)
    }

    /// Starts the services that must run before the agent serves Docker's requests, and returns the
    /// host's settings.
    #[cfg_attr(not(feature = "cluster"), allow(unused_variables))]
    fn start_background_services(
        &self,
        global: &GlobalOptions,
        out: &ConsolePrinter,
    ) -> Result<ResolvedHostOptions> {
        let mut settings = global.load_settings()?;
        #[cfg(feature = "cluster")]
        if let Some(socket) = &self.kv_proxy {
            netpipe_agent::kv_proxy::spawn_and_supervise(
                settings.remote.clone(),
                socket,
                out.is_json(),
            )?;
        }

        settings.start_cache()?;
        self.metrics.start_server_if_requested(&settings)?;

        // Create the directory that marks this host as using netpipe's DNS server. If another agent
        // is already running, leave that decision to the other agent.
        if !self.no_dns && netpipe_context::agent::running_pid(&settings.state_dir).is_none() {
            FallbackDnsBlockSymlinkDir::new(&settings.state_dir).create_state_dir()?;
        }
        Ok(settings)
    }
}

fn print_status(global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
    let status = netpipe_context::agent::query_status(
        &global.with_settings_file_defaults()?.state_dir_or_default(),
    )?;
    out.print_json(&status);

    out.print_field("pid", status.pid);
    out.print_field("since", format_time_ago(unix_now_secs().saturating_sub(status.since)));
    out.print_field("version", &status.version);
    if !status.store.is_empty() {
        out.print_field("store", &status.store);
    }

    for engine in &status.engines {
        let state = if status.connected.contains(engine) { "connected" } else { "waited for" };
        out.print_field("engine", format!("{} {state}", engine.display()));
    }
    for pause in &status.paused {
        out.print_field("paused", format_repair_pause(pause));
    }

    for (label, findings) in [("problem", &status.problems), ("warning", &status.warnings)] {
        for finding in findings {
            let since = format_time_ago(unix_now_secs().saturating_sub(finding.since));
            out.print_field(label, format!("{}: {} ({since})", finding.name, finding.detail));
            if let Some(hint) = &finding.hint {
                out.print_field("hint", hint);
            }
        }
    }
    Ok(())
}

fn format_repair_pause(pause: &AgentPause) -> String {
    let name = pause.name.as_deref().map_or("this host".into(), escape_and_truncate);
    format!("{name}, for {}", format_duration(pause.until.saturating_sub(unix_now_secs())))
}

/// Resolves the argument of `agent pause` or `agent resume` to the object's name in the records. A
/// container may be specified by its ID.
fn resolve_name_of_object_to_pause(ctx: &Context, object_arg: &str) -> Result<String> {
    let mut known_names = Vec::new();
    for kind in ObjectKind::ALL {
        let objects = kind.list_objects(ctx)?;
        for object in &objects {
            known_names.extend(netpipe_reconcile::list_names_referring_to_object(ctx, &**object));
        }
    }

    if known_names.iter().any(|name| name == object_arg) {
        return Ok(object_arg.to_owned());
    }
    // No record has the name as the user typed it. The argument may still be another way to refer
    // to a recorded container, such as its ID.
    if let Ok(target) = object_arg.parse()
        && let Ok(recorded_name) = ctx.recorded_target_name(&target)
        && known_names.contains(&recorded_name.to_string())
    {
        return Ok(recorded_name.to_string());
    }

    let error = Error::not_found(format!(
        "the agent does not manage an object named `{}`",
        escape_and_truncate(object_arg)
    ));
    Err(match find_similar_name(object_arg, known_names.iter().map(String::as_str)) {
        Some(similar) => error.with_hint(format!("did you mean `{similar}`?")),
        None => error.with_hint("`netpipe check` lists the objects that the agent repairs"),
    })
}

fn open_read_only_context(global: &GlobalOptions) -> Result<Context> {
    global.build_context(StoreAccessMode::Report, Interrupt::default())
}

/// Runs `netpipe agent pause`. If `object_arg` is `None`, the pause covers the whole host.
fn pause_repairs(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    object_arg: Option<&str>,
    seconds: u64,
) -> Result<()> {
    let name = match object_arg {
        Some(object_arg) => {
            Some(resolve_name_of_object_to_pause(&open_read_only_context(global)?, object_arg)?)
        }
        None => None,
    };
    let pause = AgentPause { name, until: unix_now_secs() + seconds };

    pause::update_pause_file(
        &global.with_settings_file_defaults()?.state_dir_or_default(),
        |pauses| {
            pauses.retain(|other| other.name != pause.name);
            pauses.push(pause.clone());
        },
    )?;

    out.print_json(&pause);
    out.print_line(&format!("paused: {}", format_repair_pause(&pause)));
    Ok(())
}

/// Runs `netpipe agent resume`. If `object_arg` is `None`, every pause ends, including the pauses
/// of single objects.
fn resume_repairs(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    object_arg: Option<&str>,
) -> Result<()> {
    let state_dir = global.with_settings_file_defaults()?.state_dir_or_default();
    let is_paused = |object_arg: &str| {
        let pauses = pause::list_active_agent_pauses(&state_dir).unwrap_or_default();
        pauses.iter().any(|pause| pause.name.as_deref() == Some(object_arg))
    };

    // If the argument names an active pause, do not look it up in the records: the paused object's
    // record may have been deleted.
    let name = match object_arg {
        Some(object_arg) if is_paused(object_arg) => Some(object_arg.to_owned()),
        Some(object_arg) => {
            Some(resolve_name_of_object_to_pause(&open_read_only_context(global)?, object_arg)?)
        }
        None => None,
    };

    let (resumed, still_paused) = pause::update_pause_file(&state_dir, |pauses| {
        let resumed = pauses.extract_if(.., |pause| name.is_none() || pause.name == name);
        (resumed.collect::<Vec<_>>(), pauses.clone())
    })?;

    out.print_json(&serde_json::json!({ "resumed": resumed, "paused": still_paused }));
    for AgentPause { name, .. } in &resumed {
        out.print_line(&format!("resumed: {}", name.as_deref().unwrap_or("this host")));
    }
    if resumed.is_empty() {
        out.print_line("no such pause");
    }
    for pause in &still_paused {
        out.print_line(&format!("still paused: {}", format_repair_pause(pause)));
    }
    Ok(())
}

pub(super) fn format_time_ago(seconds: u64) -> String {
    format!("{} ago", format_duration(seconds))
}

/// Formats a duration in at most two units, such as `45 s` or `2 h 5 min`, rounding down.
fn format_duration(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;

    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min"),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

fn print_event(event: &AgentEvent, prefix: &str, out: &ConsolePrinter) {
    let parts = [&event.host, &event.engine, &event.target, &event.ifname, &event.detail];
    let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();

    // The event's name, such as `failed`, normally selects the log priority. Log planned events as
    // `info` instead: a drained host is expected to leave, and an agent with new settings is
    // expected to restart.
    let is_planned = matches!(event.state.as_deref(), Some("drained" | "restarting"));
    let level = if is_planned { "info" } else { &event.event };
    let text = format!("{prefix}{}: {}", event.event, parts.join(" "));
    out.print_event(level, event, &text);
}

/// Sets up a long-running server's allocator and log. Returns a printer that writes JSON if the log
/// does.
fn init_logging_and_tune_malloc(
    format: Option<LogFormat>,
    global: &GlobalOptions,
) -> ConsolePrinter {
    netpipe_sys::heap::tune_malloc_for_low_memory();
    let logs_json =
        format.map_or_else(|| !ConsolePrinter::is_terminal(), |format| format == LogFormat::Json);
    let out = ConsolePrinter::new(global.json || logs_json);

    // Both calls set the default log level to `warn`. They have no effect if logging has already
    // been started.
    if out.is_json() {
        logging::init_json_log("warn", ConsolePrinter::print_json_log_line);
    } else {
        // This log uses the JSON printer only if `NETPIPE_LOG_FORMAT` is `json`.
        logging::init_server_log("warn", ConsolePrinter::print_json_log_line);
    }
    out
}

/// Run the DNS server; the agent starts it
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe dns-server")]
pub struct DnsServerCommand {
    /// The log format
    #[arg(long, value_name = "FORMAT", env = "NETPIPE_LOG_FORMAT")]
    log_format: Option<LogFormat>,
}

impl DnsServerCommand {
    pub fn run(self, global: &GlobalOptions) -> Result<()> {
        init_logging_and_tune_malloc(self.log_format, global);
        netpipe_sys::process::prefer_threads_over_child_processes();

        let result = global.load_settings().and_then(|settings| {
            // The server returns this description of its program and settings when it is asked for
            // its identity.
            let launch_config_json =
                serde_json::json!(DnsLaunchConfig::new(global, &settings)).to_string();
            netpipe_dns::server::run_dns_server(
                settings,
                launch_config_json.into(),
                &Interrupt::install_handlers()?,
            )
        });

        // Sleep before exiting with an error: systemd restarts the server immediately, even if the
        // settings are invalid.
        let delay_restart = |_: &Error| std::thread::sleep(std::time::Duration::from_secs(1));
        result.inspect_err(delay_restart).map_err(Error::into_generic_failure)
    }
}

/// Stream live events about containers, hosts, repairs and service backends
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe events
  netpipe events --json | jq 'select(.event == \"failed\")'")]
pub struct FollowEventsCommand {}

impl RunCommand for FollowEventsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        follow_events(&ctx.state_dir, &|event| {
            let time = clock::format_local_time(event.time).unwrap_or_default();
            print_event(event, &format!("{time}  "), out);
            // Stop following once nobody reads the output, as with `netpipe events | head`.
            out.check_stdout_open()
        })
    }
}
