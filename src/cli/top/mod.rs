//! The `netpipe top` command, a live terminal view of containers.

mod draw;
mod screen_state;

use std::collections::BTreeSet;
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
use netpipe_observe::stats::StatsSampler;
use netpipe_observe::trace::{self, TraceEndpointArg, TraceResult};
use screen_state::{KeyPressAction, ScreenState};

/// The pause between health checks. The pause is long because each check makes all hosts examine
/// themselves.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

const SIGHUP_EXIT_CODE: i32 = 128 + libc::SIGHUP;

/// Show a live view of containers, their resource usage and their traffic
///
/// The screen shows this host's containers with their addresses, tenants, services and resource
/// usage, and the hosts that share the store. A terminal with at least 100 columns also shows the
/// last minute of each container. The view works in any terminal, over SSH and without colours
/// (NO_COLOR).
#[derive(Debug, Args)]
#[command(after_long_help = "\
Keys:
  up, down   select a container
  p, Enter   trace the path from this host to the selected container
  c m r n    sort by CPU, memory, traffic or name
  t          group by tenant, network and VLAN
  /          filter by the name of a container, tenant or service
  Esc        clear the filter
  q          quit

Examples:
  netpipe top
  netpipe top --interval 5")]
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

        let sampler = StatsSampler::with_inventory_cache(ctx)?;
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
        out.set_status_if_interrupted(outcome)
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
                HealthReport::collect_confirmed_findings(&settings, HealthCheckScope::Full);
            problems.retain(|finding| finding.is_problem());
            let count = format_count_with_noun(problems.len(), "problem");
            let _ = sender.send(match problems.first() {
                Some(first) => format!("status: {count}: {}", first.detail_with_remote_host(&host)),
                None => "status: no problems".into(),
            });
            std::thread::sleep(HEALTH_CHECK_INTERVAL);
        }
    });
    health_receiver
}

impl TopCommand {
    fn run_event_loop(
        &self,
        ctx: &Context,
        mut sampler: StatsSampler<'_>,
        terminal: &mut DefaultTerminal,
        seen_warnings: &mut BTreeSet<String>,
    ) -> Result<()> {
        let draw_failed_message = || "cannot draw on this terminal".to_owned();
        let mut screen =
            ScreenState::new(std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()));
        let health_receiver = spawn_all_hosts_health_poller(ctx);

        loop {
            let height = terminal.size().map_or(0, |size| usize::from(size.height));
            sampler.set_detailed_containers(screen.containers_near_selection(height));
            screen.update_stats(sampler.sample()?);
            screen.health = health_receiver.try_iter().last().or(screen.health.take());

            // Reread the services on every sample, because a change in a backend's health causes no
            // link event.
            if sampler.has_queried_engines() || !screen.services.is_empty() {
                screen.set_services(
                    AllServicesStatus::read(ctx).unwrap_or_default().all,
                    &ctx.host,
                );
            }

            let warnings = ctx.take_warnings();
            if sampler.has_queried_engines() || !warnings.is_empty() {
                screen.warning = warnings.first().cloned();
            }
            seen_warnings.extend(warnings);

            let next_sample_at = Instant::now() + Duration::from_secs(self.interval.into());
            loop {
                ctx.interrupt.fail_if_interrupted()?;
                terminal
                    .draw(|frame| draw::draw_screen(&mut screen, frame))
                    .or_fail_with(draw_failed_message)?;

                let remaining = next_sample_at.saturating_duration_since(Instant::now());
                if remaining.is_zero()
                    || !event::poll(remaining).or_fail_with(draw_failed_message)?
                {
                    break;
                }
                // Any event other than a key is a resize, which only needs a redraw.
                let Event::Key(key) = event::read().or_fail_with(draw_failed_message)? else {
                    continue;
                };
                if key.kind == KeyEventKind::Release {
                    continue;
                }
                match screen.handle_key(key) {
                    KeyPressAction::Quit => return Ok(()),
                    KeyPressAction::Trace(target) => {
                        screen.popup = Some(trace_from_host_to_container(ctx, &screen, &target));
                    }
                    KeyPressAction::Nothing => {}
                }
            }
        }
    }
}

/// Returns the lines of the trace popup: the container's interfaces, and the path from this host to
/// the container.
fn trace_from_host_to_container(ctx: &Context, screen: &ScreenState, target: &str) -> Vec<String> {
    let container = screen
        .containers()
        .iter()
        .find(|container| container.target == target);
    let mut lines: Vec<String> = container
        .into_iter()
        .flat_map(|container| &container.interfaces)
        .map(|interface| {
            let details = [
                ("on ", &interface.link),
                ("in VLAN ", &interface.vlan),
                ("in network ", &interface.network),
                ("of tenant ", &interface.tenant),
            ]
            .iter()
            .filter_map(|(prefix, value)| Some(format!("{prefix}{}", value.as_ref()?)))
            .collect::<Vec<_>>()
            .join(", ");
            format!("{} {details}", interface.ifname)
        })
        .collect();

    let result = target.parse().and_then(|target| {
        trace::trace_and_probe_path(
            ctx,
            &TraceEndpointArg::Host,
            &TraceEndpointArg::Target(target),
            None,
        )
    });
    match result {
        Ok(trace_result) => {
            lines.extend(
                trace_result
                    .hops
                    .iter()
                    .map(|hop| format!("{} {} {}", hop.at, hop.link, hop.detail)),
            );
            lines.extend(format_trace_result(&trace_result));
        }
        Err(error) => lines.push(error.to_string()),
    }
    lines
}

fn format_trace_result(result: &TraceResult) -> Vec<String> {
    let Some(blockage) = &result.blockage else {
        return vec![format!("reaches {}", result.address)];
    };
    let reason = format!("ends at {}: {}", blockage.at, blockage.why);
    let proof = blockage
        .proof
        .as_ref()
        .map(|proof| format!("proof: {proof}"));
    let hint = format!("hint: {}", blockage.hint);
    std::iter::once(reason).chain(proof).chain([hint]).collect()
}
