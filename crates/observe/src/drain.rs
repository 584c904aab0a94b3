//! What a host's drain means for its services, and the wait for its connections.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::service::{self, Open};
use netpipe_base::{Kind, Result};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::service::{Catalog, ServiceId, State};
use netpipe_spec::{listed, shown};
use netpipe_tenants::mesh::{self, unreachable};

/// The usual limit of the wait.
pub const TIMEOUT: Duration = Duration::from_mins(1);

/// The time between two counts. The first one waits as long, for the connections that were on their way.
const INTERVAL: Duration = Duration::from_millis(500);

/// The most backends that a message names.
const NAMED: usize = 5;

/// The backends of a host, and what becomes of their services without them.
#[derive(Debug, Default)]
pub struct Impact {
    pub backends: BTreeSet<Owner>,
    /// Those of which a service has a healthy backend on another host. Clients elsewhere may reach a host that this one
    /// does not, so only the records count.
    pub replaced: BTreeSet<Owner>,
    /// The services whose only healthy backends are on that host.
    pub unserved: Vec<ServiceId>,
}

impl Impact {
    pub fn read(ctx: &Context, host: &str) -> Result<Self> {
        let (catalog, mut impact) = (Catalog::read(ctx.records.kv()?)?, Self::default());
        let unreachable = unreachable::read(&ctx.state_dir);
        let state = |it: &&AttachmentRecord| catalog.state(it, &unreachable);
        for (name, entry) in &catalog.services {
            let (own, others): (Vec<_>, Vec<_>) =
                entry.backends.iter().partition(|it| it.owner.host == host);
            let running = own.iter().filter(|it| state(it) != State::Stopped);
            let running = Vec::from_iter(running.map(|it| it.owner.clone()));
            let is_healthy =
                |it: &&AttachmentRecord| catalog.state(it, &BTreeSet::new()) == State::Healthy;
            if others.iter().any(is_healthy) {
                impact.replaced.extend(running.iter().cloned());
            }
            let serves = |it| matches!(state(it), State::Healthy | State::Drained);
            if own.iter().any(serves) && !others.iter().any(|it| state(it) == State::Healthy) {
                impact.unserved.push(name.clone());
            }
            impact.backends.extend(running);
        }
        Ok(impact)
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.unserved.iter().map(|(tenant, service)| {
            format!(
                "service `{service}` of tenant `{tenant}` has no healthy backend on another host, so it refuses \
                 new connections"
            )
        })
    }
}

/// The backends that still have connections; none if the host does not answer.
#[derive(Debug)]
pub struct Left(pub Option<Vec<Open>>);

impl Left {
    pub fn count(&self) -> Option<usize> {
        Some(self.0.as_ref()?.iter().map(|it| it.open).sum())
    }

    pub fn describe(&self) -> String {
        let (Some(all), Some(count)) = (&self.0, self.count()) else {
            return "the host's agent does not answer, so its connections are unknown".into();
        };
        let named = all.iter().take(NAMED);
        let named = named.map(|it| format!("{} to `{}`", it.open, it.owner.target));
        let more = (all.len() > NAMED).then(|| format!("those of {} more", all.len() - NAMED));
        let verb = if count == 1 {
            "connection is"
        } else {
            "connections are"
        };
        format!("{count} {verb} open ({})", listed(named.chain(more)))
    }
}

/// How to wait for a drained host.
#[derive(Clone, Copy)]
pub struct Wait<'a> {
    pub timeout: Duration,
    /// Gets a line for people whenever there is news.
    pub progress: &'a dyn Fn(&str),
}

impl Wait<'_> {
    /// Returns when all hosts know of the drain and these backends have no connections, or at the timeout.
    pub fn run(self, ctx: &Context, host: &str, backends: &BTreeSet<Owner>) -> Result<Left> {
        if backends.is_empty() {
            return Ok(Left(Some(Vec::new())));
        }
        let (end, mut told) = (Instant::now() + self.timeout, String::new());
        let unaware = unaware_hosts(ctx, host)?;
        if !unaware.is_empty() {
            let names = listed(unaware.iter().map(|it| format!("`{}`", shown(it))));
            (self.progress)(&format!(
                "warning: no agent answers on {names}, so new connections may still come from there"
            ));
        }
        loop {
            ctx.interrupt.pause(INTERVAL)?;
            let left = count(ctx, host, backends)?;
            if left.count() == Some(0) || Instant::now() >= end {
                return Ok(left);
            }
            let text = format!("waiting: {}", left.describe());
            if text != told {
                (self.progress)(&text);
                told = text;
            }
        }
    }
}

/// The hosts that do not confirm the drain. An agent hears of changes in their order, so any answer confirms it.
fn unaware_hosts(ctx: &Context, drained: &str) -> Result<BTreeSet<String>> {
    if ctx.membership.is_none() {
        return Ok(BTreeSet::new());
    }
    let mut others = BTreeSet::from_iter(mesh::hosts(ctx)?.0.into_keys());
    others.retain(|it| *it != ctx.host && it != drained);
    let answers = service::report(ctx, &others)?;
    others.retain(|it| !answers.contains_key(it));
    Ok(others)
}

fn count(ctx: &Context, host: &str, backends: &BTreeSet<Owner>) -> Result<Left> {
    let report = match service::report(ctx, &BTreeSet::from([host.to_owned()])) {
        // The store may be electing a leader.
        Err(error) if error.kind() == Kind::Unreachable => None,
        reports => reports?.remove(host),
    };
    let is_awaited = |it: &Open| it.open > 0 && backends.contains(&it.owner);
    let open = report.map(|it| it.connections.into_iter().filter(is_awaited).collect());
    // No connection to a dead host will end by itself, and no request on it can succeed.
    let is_dead = || unreachable::read(&ctx.state_dir).contains(host);
    Ok(Left(open.or_else(|| is_dead().then(Vec::new))))
}
