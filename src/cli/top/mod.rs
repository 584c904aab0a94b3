//! `netpipe top`

mod draw;
mod screen;

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};

use super::Run;
use super::status::counted;
use netpipe_base::{Context as _, Error, Result};
use netpipe_console::output::Output;
use netpipe_console::seconds;
use netpipe_context::{Context, Purpose};
use netpipe_observe::health::{Extent, Health};
use netpipe_observe::service::Services;
use netpipe_observe::stats::Sampler;
use netpipe_observe::trace::{self, Spot, Trace};
use screen::{Act, Screen};

/// Each judgement has all hosts examine themselves.
const JUDGED_EVERY: Duration = Duration::from_secs(10);

const HUNG_UP: i32 = 128 + libc::SIGHUP;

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
pub struct Top {
    /// The refresh interval in seconds
    #[arg(long, alias = "watch", value_name = "SECONDS", default_value = "1", value_parser = seconds::<u32>(1..=3600))]
    interval: u32,
}

impl Run for Top {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        if out.is_json() || !Output::is_terminal() {
            let error = Error::usage("`netpipe top` needs a terminal");
            return Err(error.hint("in a script, use: netpipe stats --watch --json"));
        }
        let sampler = Sampler::keeping(ctx)?;
        let mut terminal =
            ratatui::try_init().or_failed(|| "cannot draw on this terminal".into())?;
        std::thread::spawn(end_with_terminal);
        let mut warned = BTreeSet::new();
        let outcome = self.watch(ctx, sampler, &mut terminal, &mut warned);
        if ratatui::try_restore().is_err() {
            // The terminal is gone, and ratatui would panic in saying so.
            std::process::exit(HUNG_UP);
        }
        warned.into_iter().for_each(|warning| ctx.warn(warning));
        out.until_stopped(outcome)
    }
}

/// Ends the program as SIGHUP would when its terminal goes, as with an ssh session: crossterm would read
/// from that one for ever.
fn end_with_terminal() {
    if Output::wait_for_hang_up() {
        std::process::exit(HUNG_UP);
    }
}

/// Judges the health of all hosts again and again, on a thread of its own because a dead host makes that slow.
fn judge(ctx: &Context) -> mpsc::Receiver<String> {
    let (settings, (tell, verdicts)) = (ctx.settings.clone(), mpsc::channel());
    let host = ctx.host.clone();
    std::thread::spawn(move || {
        loop {
            let mut problems = Health::find_lasting(&settings, Extent::Full);
            problems.retain(|it| it.is_problem());
            let count = counted(problems.len(), "problem");
            let _ = tell.send(match problems.first() {
                Some(first) => format!("status: {count}: {}", first.seen_from(&host)),
                None => "status: no problems".into(),
            });
            std::thread::sleep(JUDGED_EVERY);
        }
    });
    verdicts
}

impl Top {
    fn watch(
        &self,
        ctx: &Context,
        mut sampler: Sampler<'_>,
        terminal: &mut DefaultTerminal,
        warned: &mut BTreeSet<String>,
    ) -> Result<()> {
        let cannot = || "cannot draw on this terminal".to_owned();
        let mut screen =
            Screen::new(std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()));
        let verdicts = judge(ctx);
        loop {
            let height = terminal.size().map_or(0, |size| usize::from(size.height));
            sampler.look_closely(screen.seen(height));
            screen.update(sampler.take()?);
            screen.health = verdicts.try_iter().last().or(screen.health.take());
            // A change of health is no event of a link.
            if sampler.has_asked() || !screen.services.is_empty() {
                screen.set_services(Services::read(ctx).unwrap_or_default().all, &ctx.host);
            }
            let warnings = ctx.warnings();
            if sampler.has_asked() || !warnings.is_empty() {
                screen.warning = warnings.first().cloned();
            }
            warned.extend(warnings);
            let next = Instant::now() + Duration::from_secs(self.interval.into());
            loop {
                ctx.interrupt.check()?;
                terminal
                    .draw(|frame| draw::draw(&mut screen, frame))
                    .or_failed(cannot)?;
                let left = next.saturating_duration_since(Instant::now());
                if left.is_zero() || !event::poll(left).or_failed(cannot)? {
                    break;
                }
                // Any other event is a change of the size, and only has all drawn again.
                let Event::Key(key) = event::read().or_failed(cannot)? else {
                    continue;
                };
                if key.kind == KeyEventKind::Release {
                    continue;
                }
                match screen.press(key) {
                    Act::Leave => return Ok(()),
                    Act::Trace(target) => screen.note = Some(path(ctx, &screen, &target)),
                    Act::Nothing => {}
                }
            }
        }
    }
}

/// How a container is connected, and the way from this host to it, in lines.
fn path(ctx: &Context, screen: &Screen, target: &str) -> Vec<String> {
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
    let found = target
        .parse()
        .and_then(|target| trace::trace(ctx, &Spot::Host, &Spot::Target(target), None));
    match found {
        Ok(found) => {
            let hops = found.way.iter();
            lines.extend(hops.map(|hop| format!("{} {} {}", hop.at, hop.link, hop.detail)));
            lines.extend(end(&found));
        }
        Err(error) => lines.push(error.to_string()),
    }
    lines
}

fn end(found: &Trace) -> Vec<String> {
    let Some(stop) = &found.stop else {
        return vec![format!("reaches {}", found.address)];
    };
    let why = format!("ends at {}: {}", stop.at, stop.why);
    let proof = stop.proof.as_ref().map(|proof| format!("proof: {proof}"));
    let hint = format!("hint: {}", stop.hint);
    std::iter::once(why).chain(proof).chain([hint]).collect()
}
