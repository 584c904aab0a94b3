//! `netpipe top`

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

/// Each judgement has all hosts examine themselves.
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
        let mut warned = BTreeSet::new();
        let outcome = self.run_event_loop(ctx, sampler, &mut terminal, &mut warned);
        if ratatui::try_restore().is_err() {
            // The terminal is gone, and ratatui would panic in saying so.
            std::process::exit(SIGHUP_EXIT_CODE);
        }
        warned.into_iter().for_each(|warning| ctx.warn(warning));
        out.set_status_if_interrupted(outcome)
    }
}

/// Ends the program as SIGHUP would when its terminal goes, as with an ssh session: crossterm would read
/// from that one for ever.
fn exit_on_terminal_hangup() {
    if ConsolePrinter::wait_for_hang_up() {
        std::process::exit(SIGHUP_EXIT_CODE);
    }
}

/// Judges the health of all hosts again and again, on a thread of its own because a dead host makes that slow.
fn spawn_all_hosts_health_poller(ctx: &Context) -> mpsc::Receiver<String> {
    let settings = ctx.settings.clone();
    let (tell, verdicts) = mpsc::channel();
    let host = ctx.host.clone();
    std::thread::spawn(move || {
        loop {
            let mut problems =
                HealthReport::collect_confirmed_findings(&settings, HealthCheckScope::Full);
            problems.retain(|it| it.is_problem());
            let count = format_count_with_noun(problems.len(), "problem");
            let _ = tell.send(match problems.first() {
                Some(first) => format!("status: {count}: {}", first.detail_with_remote_host(&host)),
                None => "status: no problems".into(),
            });
            std::thread::sleep(HEALTH_CHECK_INTERVAL);
        }
    });
    verdicts
}

impl TopCommand {
    fn run_event_loop(
        &self,
        ctx: &Context,
        mut sampler: StatsSampler<'_>,
        terminal: &mut DefaultTerminal,
        warned: &mut BTreeSet<String>,
    ) -> Result<()> {
        let cannot = || "cannot draw on this terminal".to_owned();
        let mut screen =
            ScreenState::new(std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()));
        let verdicts = spawn_all_hosts_health_poller(ctx);
        loop {
            let height = terminal.size().map_or(0, |size| usize::from(size.height));
            sampler.set_detailed_containers(screen.containers_near_selection(height));
            screen.update_stats(sampler.sample()?);
            screen.health = verdicts.try_iter().last().or(screen.health.take());
            // A change of health is no event of a link.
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
            warned.extend(warnings);
            let next = Instant::now() + Duration::from_secs(self.interval.into());
            loop {
                ctx.interrupt.fail_if_interrupted()?;
                terminal
                    .draw(|frame| draw::draw_screen(&mut screen, frame))
                    .or_fail_with(cannot)?;
                let left = next.saturating_duration_since(Instant::now());
                if left.is_zero() || !event::poll(left).or_fail_with(cannot)? {
                    break;
                }
                // Any other event is a change of the size, and only has all drawn again.
                let Event::Key(key) = event::read().or_fail_with(cannot)? else {
                    continue;
                };
                if key.kind == KeyEventKind::Release {
                    continue;
                }
                match screen.handle_key(key) {
                    KeyPressAction::Leave => return Ok(()),
                    KeyPressAction::Trace(target) => {
                        screen.note = Some(trace_from_host_to_container(ctx, &screen, &target));
                    }
                    KeyPressAction::Nothing => {}
                }
            }
        }
    }
}

/// How a container is connected, and the way from this host to it, in lines.
fn trace_from_host_to_container(ctx: &Context, screen: &ScreenState, target: &str) -> Vec<String> {
    let mut all = screen.containers().iter();
    let found = all.find(|one| one.target == target);
    let wires = found
        .into_iter()
        .flat_map(|one| &one.interfaces)
        .map(|one| {
            let parts = [
                ("on ", &one.link),
                ("in VLAN ", &one.vlan),
                ("in network ", &one.network),
                ("of tenant ", &one.tenant),
            ];
            let parts = parts
                .iter()
                .filter_map(|(word, value)| Some(format!("{word}{}", value.as_ref()?)));
            format!("{} {}", one.ifname, parts.collect::<Vec<_>>().join(", "))
        });
    let mut lines: Vec<String> = wires.collect();
    let found = target.parse().and_then(|target| {
        trace::trace_and_probe_path(
            ctx,
            &TraceEndpointArg::Host,
            &TraceEndpointArg::Target(target),
            None,
        )
    });
    match found {
        Ok(found) => {
            let hops = found.way.iter();
            lines.extend(hops.map(|hop| format!("{} {} {}", hop.at, hop.link, hop.detail)));
            lines.extend(format_trace_result(&found));
        }
        Err(error) => lines.push(error.to_string()),
    }
    lines
}

fn format_trace_result(found: &TraceResult) -> Vec<String> {
    let Some(stop) = &found.stop else {
        return vec![format!("reaches {}", found.address)];
    };
    let why = format!("ends at {}: {}", stop.at, stop.why);
    let proof = stop.proof.as_ref().map(|proof| format!("proof: {proof}"));
    let hint = format!("hint: {}", stop.hint);
    std::iter::once(why).chain(proof).chain([hint]).collect()
}
