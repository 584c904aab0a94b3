//! The agent's part in Docker's networks: Docker moves the links that netpipe makes, and tells where
//! they are.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use super::work::Work;
use super::{Context, Told};
use crate::error::{Error, Kind, Result};
use crate::ops::docker_holder::{self, Unheard};
use crate::ops::{dns, docker_ipam, docker_network as networks};
use crate::resolve::connected::Listed;

/// The pause before Docker is asked again that did not answer.
const AGAIN: Duration = Duration::from_secs(10);

/// The time in which Docker takes a link that was made for it, unless it was killed meanwhile.
const UNCLAIMED: Duration = Duration::from_secs(20);

/// What has happened to a container.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    Start,
    /// It may have left a network too.
    Change,
}

/// Something to be done later, for the engine at a socket.
#[derive(PartialEq)]
enum Task {
    Settle {
        engine: String,
        container: String,
    },
    SettleAll {
        engine: String,
    },
    Drop {
        engine: String,
        endpoint: String,
    },
    Collect {
        engine: String,
        unheard: Vec<Unheard>,
    },
}

#[derive(Default)]
pub(super) struct Later(RefCell<Vec<(Instant, Task)>>);

impl Later {
    fn add(&self, pause: Duration, task: Task) {
        let mut all = self.0.borrow_mut();
        if !all.iter().any(|(_, other)| *other == task) {
            all.push((Instant::now() + pause, task));
        }
    }

    /// Asks an engine that has ended for no container any more: all are settled when it is back.
    pub fn forget(&self, gone: &str) {
        let is_its = |task: &Task| matches!(task, Task::Settle { engine, .. } if engine == gone);
        self.0.borrow_mut().retain(|(_, task)| !is_its(task));
    }

    pub fn next(&self) -> Option<Instant> {
        self.0.borrow().iter().map(|(at, _)| *at).min()
    }

    fn due(&self) -> Vec<Task> {
        let now = Instant::now();
        let (due, left) = self.0.take().into_iter().partition(|(at, _)| *at <= now);
        self.0.replace(left);
        let due: Vec<(Instant, Task)> = due;
        due.into_iter().map(|(_, task)| task).collect()
    }
}

impl Work<'_> {
    /// Learns from Docker about the links of a container.
    pub(super) fn settle(&self, engine: &str, container: &str, since: Since) {
        self.settle_by(engine, container, |ctx| {
            self.tell_settled(ctx, container, since)
        });
    }

    /// The same if it runs. Of one that is being started, the start is told later.
    pub(super) fn settle_running(&self, engine: &str, container: &str) {
        self.settle_by(engine, container, |ctx| {
            match ctx.engine()?.runs(container, &ctx.interrupt)? {
                true => self.tell_settled(ctx, container, Since::Change),
                false => Ok(()),
            }
        });
    }

    fn settle_by(&self, engine: &str, container: &str, work: impl FnOnce(&Context) -> Result<()>) {
        let result = self.with(Some(engine), |ctx| match work(ctx) {
            // It has been removed meanwhile.
            Err(error) if error.kind() == Kind::NotFound => Ok(()),
            outcome => outcome,
        });
        if matches!(&result, Err(error) if error.kind() == Kind::Unreachable) {
            let (engine, container) = (engine.to_owned(), container.to_owned());
            self.later.add(AGAIN, Task::Settle { engine, container });
        }
        self.note(result);
    }

    fn tell_settled(&self, ctx: &Context, container: &str, since: Since) -> Result<()> {
        let all = networks::settle(ctx, container)?;
        let has_new_link = all.iter().any(Result::is_ok);
        let mut outcome = match has_new_link || since == Since::Change {
            true => dns::docker::follow(ctx, container, has_new_link),
            false => Ok(()),
        };
        for settled in all {
            match settled {
                Ok(record) => {
                    let network = record.engine_network.as_ref();
                    let network = network.map(|network| network.name.clone());
                    (self.tell)(Told::of("attached", &record.owner, network));
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome.and(docker_ipam::name_addresses(ctx, container))
    }

    /// The same for all containers: the agent may have been away when they started.
    pub(super) fn settle_all(&self, engine: &str) {
        let own = || engine.to_owned();
        let result = self.with(Some(engine), |ctx| {
            if !networks::is_any(ctx)? {
                return Ok(());
            }
            let listed = listed(ctx)?;
            for container in networks::unsettled(ctx, &listed)? {
                let result = self.tell_settled(ctx, &container, Since::Change);
                // It may have ended meanwhile.
                if matches!(&result, Err(error) if error.kind() != Kind::NotFound) {
                    let engine = own();
                    self.later.add(AGAIN, Task::Settle { engine, container });
                    self.note(result);
                }
            }
            for endpoint in networks::unclaimed(ctx, &listed)? {
                let engine = own();
                self.later.add(UNCLAIMED, Task::Drop { engine, endpoint });
            }
            Ok(())
        });
        if matches!(&result, Err(error) if error.kind() == Kind::Unreachable) {
            self.later.add(AGAIN, Task::SettleAll { engine: own() });
        }
        self.note(result);
    }

    pub(super) fn catch_up_with_docker(&self) {
        for task in self.later.due() {
            match task {
                Task::Settle { engine, container } => {
                    self.settle(&engine, &container, Since::Change);
                }
                Task::SettleAll { engine } => self.settle_all(&engine),
                Task::Drop { engine, endpoint } => self.drop_unclaimed(engine, endpoint),
                Task::Collect { engine, unheard } => self.collect_held(&engine, &unheard),
            }
        }
    }

    fn drop_unclaimed(&self, engine: String, endpoint: String) {
        let result = self.with(Some(&engine), |ctx| {
            match networks::unclaimed(ctx, &listed(ctx)?)?.contains(&endpoint) {
                true => networks::disconnect(&mut ctx.anew(ctx.interrupt.clone())?, &endpoint),
                // Docker has taken it, perhaps with an event before the agent listened.
                false => {
                    let engine = engine.clone();
                    self.later.add(Duration::ZERO, Task::SettleAll { engine });
                    Ok(())
                }
            }
        });
        if matches!(&result, Err(error) if error.kind() == Kind::Unreachable) {
            self.later.add(AGAIN, Task::Drop { engine, endpoint });
        }
        self.note(result);
    }

    /// Frees addresses that no container of Docker's has any more, and looks again after a while at
    /// those of which it cannot be told.
    pub(super) fn collect_held(&self, engine: &str, before: &[Unheard]) {
        let result = self.with(Some(engine), |ctx| {
            let unheard = docker_holder::collect(ctx, before)?;
            if before.is_empty() && !unheard.is_empty() {
                let engine = engine.to_owned();
                self.later.add(UNCLAIMED, Task::Collect { engine, unheard });
            }
            Ok(())
        });
        if matches!(&result, Err(error) if error.kind() == Kind::Unreachable) {
            let (engine, unheard) = (engine.to_owned(), before.to_vec());
            self.later.add(AGAIN, Task::Collect { engine, unheard });
        }
        self.note(result);
    }
}

fn listed(ctx: &Context) -> Result<Vec<Listed>> {
    let listed = ctx.engine()?.listed(&ctx.interrupt);
    listed.ok_or_else(|| Error::unreachable("Docker does not answer"))
}
