//! The `netpipe top` command, a live terminal view of containers.
//!
//! While the view is open, it owns the terminal, so warnings cannot be printed as usual. One is
//! shown on the screen at a time, and all are printed after the user quits.

mod columns;
mod draw;
mod screen_state;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};

use super::RunCommand;
use super::status::format_count_with_noun;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::health::{HealthCheckScope, HealthReport};
use netpipe_observe::service::AllServicesStatus;
use netpipe_observe::stats::{InterfaceStats, StatsSampler};
use netpipe_observe::trace::{self, TraceEndpointArg, TraceResult};
use screen_state::{KEYS_HELP, KeyPressAction, ScreenState};

/// The pause between health checks. The pause is long because each check makes every host run its
/// own checks.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

const SIGHUP_EXIT_CODE: i32 = 128 + libc::SIGHUP;

/// Show a live view of containers, their resource usage and their traffic
///
/// The screen shows this host's containers with their addresses, tenants, services and resource
/// usage, and the hosts that share the store. A terminal with at least 100 columns also shows the
/// last minute of each container. The view works in any terminal, over SSH and without colours
/// (NO_COLOR).
#[derive(Debug, Args)]
#[command(after_long_help = format!("{KEYS_HELP}

Examples:
  netpipe top
  netpipe top --interval 5"))]
pub struct TopCommand {
    /// The refresh interval in seconds
    #[arg(long, alias = "watch", value_name = "SECONDS", default_value = "1", value_parser = seconds_parser::<u32>(1..=3600))]
    interval: u32,
}

impl RunCommand for TopCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        if out.is_json() || !ConsolePrinter::is_terminal() {
            let error = Error::usage("`netpipe top` needs a terminal");
            return Err(error.with_hint("in a script, use: netpipe stats --watch --json"));
        }

        let sampler = StatsSampler::new_sampler_with_inventory_cache(ctx)?;
        let mut terminal =
            ratatui::try_init().or_fail_with(|| "cannot draw on this terminal".into())?;
        std::thread::spawn(exit_on_terminal_hangup);

        let mut seen_warnings = BTreeSet::new();
        let outcome = self.run_event_loop(ctx, sampler, &mut terminal, &mut seen_warnings);
        if ratatui::try_restore().is_err() {
            // The terminal has hung up. Exit now, because ratatui would panic when it prints the
            // error.
            std::process::exit(SIGHUP_EXIT_CODE);
        }

        for warning in seen_warnings {
            ctx.warn(warning);
        }
        out.convert_interrupt_to_exit_status(outcome)
    }
}

/// Exits with SIGHUP's status when the terminal hangs up, as when an SSH session ends. Otherwise
/// crossterm would read from the dead terminal forever.
fn exit_on_terminal_hangup() {
    if ConsolePrinter::wait_for_hang_up() {
        std::process::exit(SIGHUP_EXIT_CODE);
    }
}

/// Starts a thread that periodically checks the health of all hosts and sends a summary line. The
/// check cannot run in the drawing loop, because it is slow if a host is down.
fn spawn_all_hosts_health_poller(ctx: &Context) -> mpsc::Receiver<String> {
    let settings = ctx.settings.clone();
    let (sender, health_receiver) = mpsc::channel();
    let host = ctx.host.clone();

    std::thread::spawn(move || {
        loop {
            let mut problems =
                HealthReport::run_checks_for_persistent_findings(&settings, HealthCheckScope::Full);
            problems.retain(|finding| finding.is_problem());
            let count = format_count_with_noun(problems.len(), "problem");
            let _ = sender.send(match problems.first() {
                Some(first) => {
                    format!("status: {count}: {}", first.detail_prefixed_with_remote_host(&host))
                }
                None => "status: no problems".into(),
            });
            std::thread::sleep(HEALTH_CHECK_INTERVAL);
        }
    });
    health_receiver
}

impl TopCommand {
    /// Samples the statistics once per interval, and handles keys in between, until the user quits.
    /// Collects all warnings in `seen_warnings`, to be printed after the screen is restored.
    fn run_event_loop(
        &self,
        ctx: &Context,
        mut sampler: StatsSampler<'_>,
        terminal: &mut DefaultTerminal,
        seen_warnings: &mut BTreeSet<String>,
    ) -> Result<()> {
        let has_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let mut screen = ScreenState::new(has_colours);
        let health_receiver = spawn_all_hosts_health_poller(ctx);

        loop {
            let height = terminal.size().map_or(0, |size| usize::from(size.height));
            // Detailed statistics are collected for the containers that are on the screen or could
            // scroll into view, unless the sort order needs them for all.
            sampler.limit_full_sampling_to_containers(screen.containers_near_selection(height));
            screen.update_stats(sampler.sample()?);
            if let Some(health) = health_receiver.try_iter().last() {
                screen.health = Some(health);
            }

            // If there are services, reread them on every sample, because a change in a backend's
            // health causes no link event.
            if sampler.has_queried_engines() || !screen.services.is_empty() {
                let services = AllServicesStatus::read(ctx).unwrap_or_default();
                screen.set_services(services.all, &ctx.host);
            }

            let warnings = ctx.take_warnings();
            // A sample that did not query the container engines cannot tell whether an engine has
            // recovered, so the old warning stays unless there is a new one.
            if sampler.has_queried_engines() || !warnings.is_empty() {
                screen.warning = warnings.first().cloned();
            }
            seen_warnings.extend(warnings);

            let next_sample_at = Instant::now() + Duration::from_secs(self.interval.into());
            if handle_keys_until(ctx, &mut screen, terminal, next_sample_at)?.is_break() {
                return Ok(());
            }
        }
    }
}

/// Redraws the screen and handles keys until `deadline`. Returns `Break` if the user quits.
fn handle_keys_until(
    ctx: &Context,
    screen: &mut ScreenState,
    terminal: &mut DefaultTerminal,
    deadline: Instant,
) -> Result<ControlFlow<()>> {
    let draw_failed_message = || "cannot draw on this terminal".to_owned();

    loop {
        ctx.interrupt.fail_if_interrupted()?;
        terminal
            .draw(|frame| draw::draw_screen(screen, frame))
            .or_fail_with(draw_failed_message)?;

        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() || !event::poll(remaining).or_fail_with(draw_failed_message)? {
            return Ok(ControlFlow::Continue(()));
        }

        let Event::Key(key) = event::read().or_fail_with(draw_failed_message)? else {
            continue;
        };
        if key.kind == KeyEventKind::Release {
            continue;
        }
        match screen.handle_key(key) {
            KeyPressAction::Quit => return Ok(ControlFlow::Break(())),
            KeyPressAction::Trace(target) => {
                screen.popup = Some(trace_from_host_to_container(ctx, screen, &target));
            }
            KeyPressAction::Nothing => {}
        }
    }
}

/// Returns the lines of the trace popup: the container's interfaces, and the path from this host to
/// the container.
fn trace_from_host_to_container(ctx: &Context, screen: &ScreenState, target: &str) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(container) = screen.containers().iter().find(|container| container.target == target)
    {
        lines.extend(container.interfaces.iter().map(describe_interface));
    }

    let result = target.parse().and_then(|target| {
        let destination = TraceEndpointArg::Target(target);
        trace::trace_and_probe_path(ctx, &TraceEndpointArg::Host, &destination, None)
    });
    match result {
        Ok(trace_result) => {
            for hop in &trace_result.hops {
                lines.push(format!("{} {} {}", hop.at, hop.link, hop.detail));
            }
            lines.extend(format_trace_result(&trace_result));
        }
        Err(error) => lines.push(error.to_string()),
    }
    lines
}

fn describe_interface(interface: &InterfaceStats) -> String {
    let properties = [
        ("on ", &interface.link),
        ("in VLAN ", &interface.vlan),
        ("in network ", &interface.network),
        ("of tenant ", &interface.tenant),
    ];
    let details = properties
        .iter()
        .filter_map(|(prefix, value)| Some(format!("{prefix}{}", value.as_ref()?)))
        .collect::<Vec<_>>()
        .join(", ");
    format!("{} {details}", interface.ifname)
}

fn format_trace_result(result: &TraceResult) -> Vec<String> {
    let Some(blockage) = &result.blockage else {
        return vec![format!("reaches {}", result.address)];
    };

    let mut lines = vec![format!("ends at {}: {}", blockage.at, blockage.why)];
    if let Some(proof) = &blockage.proof {
        lines.push(format!("proof: {proof}"));
    }
    lines.push(format!("hint: {}", blockage.hint));
    lines
}
