//! What runs on this host, and how much it uses. The names of all fields are stable.
//!
//! Counters only grow, so a rate needs two looks. The first one is that of the command before; then the second
//! one is taken while the engines are asked. Otherwise both are this command's own.

mod engines;
mod host;
mod known;
mod last;
mod saved;
mod spots;

pub use host::{Disk, Host, Memory};

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::registry::lease::now;
use crate::spec::Target;
use crate::sys::counters::Flow;
use crate::sys::monitor::LinkEvents;
use crate::sys::procfile::Files;
use crate::sys::usage::{Controllers, Usage};
use engines::EngineReport;
use known::Known;
use spots::{Look, Wiring};

/// The shortest time in which a rate is measured: a busy processor tells its time to some 10 ms.
const SHORTEST: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
pub struct Stats {
    /// Seconds since 1970.
    pub time: u64,
    /// For how many seconds the rates were measured.
    pub seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageUse>,
    pub containers: Vec<Container>,
}

#[derive(Debug, Serialize)]
pub struct ImageUse {
    pub engine: String,
    pub id: String,
    pub names: Vec<String>,
    pub bytes: u64,
    pub containers: Vec<String>,
}

/// A container, or a namespace that netpipe has connected.
#[derive(Debug, Serialize)]
pub struct Container {
    /// As a TARGET.
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The engine's socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    pub state: String,
    pub image: String,
    pub command: String,
    /// Seconds since 1970.
    pub created: i64,
    pub ports: Vec<String>,
    /// Its networks of the engine's own.
    pub engine_networks: Vec<String>,
    /// Those of them whose links netpipe has not made.
    #[serde(skip)]
    pub other_networks: Vec<String>,
    pub labels: BTreeMap<String, String>,
    #[serde(flatten)]
    pub usage: Option<Load>,
    pub interfaces: Vec<Interface>,
    #[serde(skip)]
    pub used: Option<Usage>,
    /// Its control group, below the root of each hierarchy.
    #[serde(skip)]
    pub group: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Load {
    /// 100 is one whole processor.
    pub cpu_percent: f64,
    pub cpu_seconds: f64,
    /// Without what the kernel can drop at once.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub disk_read_bytes: u64,
    pub disk_written_bytes: u64,
    pub disk_bytes_per_second: f64,
    pub tasks: u64,
}

#[derive(Debug, Clone, Serialize)]
pub struct Interface {
    pub ifname: String,
    /// Where netpipe has plugged it in.
    pub link: Option<String>,
    pub vlan: Option<String>,
    pub network: Option<String>,
    pub received: Traffic,
    pub sent: Traffic,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
    pub bytes_per_second: f64,
    pub packets_per_second: f64,
}

impl Traffic {
    fn of(now: Flow, before: Option<Flow>, seconds: f64) -> Self {
        let before = before.unwrap_or(now);
        Self {
            bytes: now.bytes,
            packets: now.packets,
            errors: now.errors,
            dropped: now.dropped,
            bytes_per_second: rate(now.bytes, before.bytes, seconds),
            packets_per_second: rate(now.packets, before.packets, seconds),
        }
    }
}

/// How fast a counter has grown, to one decimal place. One that is smaller now has begun anew.
fn rate(now: u64, before: u64, seconds: f64) -> f64 {
    rounded(now.saturating_sub(before) as f64 / seconds.max(0.001))
}

fn rounded(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// Who looks; nothing is read that they do not show.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Stats,
    /// Rates of containers, and of the host only processors and memory.
    Screen,
    /// Counters without rates, for which one look is enough.
    Metrics,
}

/// Measures again and again; each time, rates are those since the time before.
pub struct Sampler<'a> {
    ctx: &'a Context,
    /// Those that are wanted; all if none is named.
    targets: Vec<Target>,
    controllers: Controllers,
    files: Arc<Files>,
    before: Option<Look>,
    /// A look that was taken while the engines were asked.
    early: Option<Look>,
    /// The containers that are looked at closely; of the others, only the processor time is read.
    closely: Option<HashSet<String>>,
    purpose: Purpose,
    /// For those who look each second: what runs, until it changes.
    keeps: Option<Kept>,
    has_asked: bool,
}

/// What was found out last, and the events that tell when it is to be asked for again.
struct Kept {
    events: LinkEvents,
    known: Option<(Instant, Known)>,
}

/// How long a container without a network may run before it is noticed: no event of the kernel's tells
/// of it.
const KEPT: Duration = Duration::from_secs(15);

impl<'a> Sampler<'a> {
    pub fn new(ctx: &'a Context, targets: Vec<Target>) -> Result<Self> {
        let controllers = Controllers::find().or_failed(|| "cannot read what is mounted".into())?;
        Ok(Self {
            ctx,
            targets,
            controllers,
            files: Arc::default(),
            before: None,
            early: None,
            closely: None,
            purpose: Purpose::Stats,
            keeps: None,
            has_asked: false,
        })
    }

    /// For those who look each second: engines and records are asked again only when something changes.
    pub fn keeping(ctx: &'a Context) -> Result<Self> {
        let events = LinkEvents::subscribe().or_failed(|| "cannot hear of links".into())?;
        let keeps = Some(Kept {
            events,
            known: None,
        });
        Ok(Self {
            keeps,
            purpose: Purpose::Screen,
            files: Arc::new(Files::keeping()),
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// For those who want counters alone.
    pub fn without_rates(ctx: &'a Context, files: &Arc<Files>) -> Result<Self> {
        Ok(Self {
            files: Arc::clone(files),
            purpose: Purpose::Metrics,
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// Names the containers of which somebody sees more than the processor time; all without a list.
    pub fn look_closely(&mut self, at: Option<HashSet<String>>) {
        self.closely = at;
    }

    /// Whether the engines were asked for the last time that was taken.
    pub fn has_asked(&self) -> bool {
        self.has_asked
    }

    pub fn take(&mut self) -> Result<Stats> {
        let kept = self.kept()?;
        self.has_asked = kept.is_none();
        let (since, known) = match kept {
            Some(known) => known,
            None => (Instant::now(), self.survey()?),
        };
        let mut look = match self.early.take() {
            Some(look) => look,
            None => self.look(&known)?,
        };
        if let Some(before) = &self.before {
            look.fill_up(before);
        }
        let stats = self.compare(&known, (self.before.as_ref().unwrap_or(&look), &look));
        if self.purpose == Purpose::Stats {
            last::write(self.ctx, &look);
        }
        self.before = Some(look);
        if let Some(keeps) = &mut self.keeps {
            keeps.known = Some((since, known));
        }
        stats
    }

    fn look(&self, known: &Known) -> Result<Look> {
        let passed = self.before.as_ref().map(|before| before.at.elapsed());
        if let Some(left) = passed.and_then(|passed| SHORTEST.checked_sub(passed)) {
            self.ctx.interrupt.pause(left)?;
        }
        let wanted = self.closely.as_ref();
        let before = self.before.as_ref();
        let is_new = |key: &str| before.is_some_and(|before| !before.has(key));
        let closely = |key: &str| {
            let is_wanted = |all: &HashSet<String>| {
                known.name_of(key).is_some_and(|name| all.contains(name)) || is_new(key)
            };
            wanted.is_none_or(is_wanted)
        };
        let from = (&self.controllers, self.purpose);
        Ok(Look::at(&known.spots, from, &self.files, &closely))
    }

    /// What is known still, if nothing has happened since.
    fn kept(&mut self) -> Result<Option<(Instant, Known)>> {
        let Some(keeps) = &mut self.keeps else {
            return Ok(None);
        };
        let has_changed = keeps
            .events
            .any()
            .or_failed(|| "cannot hear of links".into())?;
        let known = keeps
            .known
            .take()
            .filter(|(since, _)| !has_changed && since.elapsed() < KEPT);
        Ok(known)
    }

    /// Only those who look once see images.
    fn lists_images(&self) -> bool {
        self.targets.is_empty() && self.purpose == Purpose::Stats
    }

    /// Finds out what runs, and takes the first look while the engines are asked.
    fn survey(&mut self) -> Result<Known> {
        std::thread::scope(|scope| {
            let asked = engines::ask(self.ctx, scope, self.lists_images())?;
            let wiring = Wiring::read(self.ctx);
            let spots = spots::find(self.ctx, &self.files, &wiring)?;
            let groups = spots
                .values()
                .filter_map(|spot| spot.group.as_ref()?.file_name());
            let groups: HashSet<_> = groups.collect();
            let is_there = |path: &Path| path.file_name().is_some_and(|name| groups.contains(name));
            self.files.keep_only(is_there);
            let from = (&self.controllers, self.purpose);
            let look = || Look::at(&spots, from, &self.files, &|_| true);
            let passed = self.before.as_ref().map(|before| before.at.elapsed());
            if self.before.is_none() && self.purpose != Purpose::Metrics {
                let now = look();
                match last::read(self.ctx).filter(|saved| now.follows(saved)) {
                    Some(saved) => (self.before, self.early) = (Some(saved), Some(now)),
                    None => self.before = Some(now),
                }
            } else if self.closely.is_none() && passed.is_none_or(|passed| passed >= SHORTEST) {
                self.early = Some(look());
            }
            let told = engines::answers(self.ctx, asked);
            let listed = told.iter().flat_map(|one| &one.containers);
            let names = listed.map(|one| (one.id.clone(), one.name.clone()));
            Ok(Known {
                names: names.collect(),
                told,
                wiring,
                spots,
            })
        })
    }

    /// Those of the containers that were named. Two engines may have one of a name.
    fn wanted(&self, mut all: Vec<Container>) -> Result<Vec<Container>> {
        let texts: Vec<String> = self.targets.iter().map(ToString::to_string).collect();
        // What a name is may begin an id too.
        let is_name = |text: &String| all.iter().any(|one| one.target == *text);
        let (names, ids): (Vec<_>, Vec<_>) = texts.iter().partition(|text| is_name(text));
        if let Some(id) = ids.iter().find(|id| !all.iter().any(|one| one.has_id(id))) {
            let missing = Error::not_found(format!("nothing that runs here is `{id}`"));
            return Err(missing.hint("see all: netpipe stats"));
        }
        all.retain(|one| names.contains(&&one.target) || ids.iter().any(|id| one.has_id(id)));
        Ok(all)
    }

    fn compare(&self, known: &Known, looks: (&Look, &Look)) -> Result<Stats> {
        let (before, look) = looks;
        let seconds = (look.at - before.at).as_secs_f64();
        let mut containers = known.containers(looks, seconds);
        if !self.targets.is_empty() {
            containers = self.wanted(containers)?;
        }
        let host = match self.targets.is_empty() {
            false => None,
            true => Some(Host::new(
                self.ctx,
                (&before.host, &look.host),
                seconds,
                self.purpose,
            )?),
        };
        Ok(Stats {
            time: now(),
            seconds: (seconds * 1000.0).round() / 1000.0,
            host,
            images: known.told.iter().flat_map(EngineReport::images).collect(),
            containers,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Flow, Traffic};

    #[test]
    fn rates_are_of_what_came_since() {
        let flow = |bytes| Flow {
            bytes,
            ..Flow::default()
        };
        let of = |now, before| Traffic::of(flow(now), before, 0.5).bytes_per_second;
        assert_eq!(of(1500, Some(flow(1000))).to_string(), "1000");
        assert_eq!(of(1500, None).to_string(), "0");
        assert_eq!(of(10, Some(flow(1000))).to_string(), "0");
    }
}
