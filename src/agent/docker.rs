//! The agent's part in Docker's networks: Docker moves the links that netpipe makes, and tells where
//! they are.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use super::work::Work;
use super::{Context, Told};
use crate::error::{Error, Kind, Result};
use crate::ops::dns;
use crate::ops::docker::holder::{self, Unheard};
use crate::ops::docker::{ipam, network as networks};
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
    /// Docker did not answer about it, which may have been after a new link.
    Silence,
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

impl Task {
    fn engine(&self) -> &str {
        let (Self::Settle { engine, .. }
        | Self::SettleAll { engine }
        | Self::Drop { engine, .. }
        | Self::Collect { engine, .. }) = self;
        engine
    }
}

/// Tasks with their times. Those of an engine that has ended have none.
#[derive(Default)]
pub(super) struct Later(RefCell<Vec<(Option<Instant>, Task)>>);

impl Later {
    fn add(&self, pause: Duration, task: Task) {
        let mut all = self.0.borrow_mut();
        if !all.iter().any(|(_, other)| *other == task) {
            all.push((Some(Instant::now() + pause), task));
        }
    }

    /// Asks an engine that has ended nothing until it is back. Only a container that has left its last
    /// network would not be found again then.
    pub fn suspend(&self, gone: &str) {
        self.0.borrow_mut().retain_mut(|(at, task)| {
            at.take_if(|_| task.engine() == gone);
            at.is_some() || matches!(task, Task::Settle { .. })
        });
    }

    pub fn resume(&self, back: &str) {
        for (at, task) in self.0.borrow_mut().iter_mut() {
            if task.engine() == back {
                at.get_or_insert_with(Instant::now);
            }
        }
    }

    pub fn next(&self) -> Option<Instant> {
        self.0.borrow().iter().filter_map(|(at, _)| *at).min()
    }

    fn due(&self) -> Vec<Task> {
        let now = Instant::now();
        let mut all = self.0.borrow_mut();
        let due = all.extract_if(.., |(at, _)| at.is_some_and(|at| at <= now));
        due.map(|(_, task)| task).collect()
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
        let all = networks::sync(ctx, container)?;
        let has_new_link = since == Since::Silence || all.iter().any(Result::is_ok);
        let mut outcome = match has_new_link || since == Since::Change {
            true => dns::docker::follow(ctx, container, has_new_link),
            false => Ok(()),
        };
        for settled in all {
            match settled {
                Ok(record) => {
                    let network = record.engine_network.as_ref();
                    let network = network.map(|network| network.name.to_string());
                    (self.tell)(Told::of("attached", &record.owner, network));
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome.and(ipam::name_addresses(ctx, container))
    }

    /// The same for all containers: the agent may have been away when they started.
    pub(super) fn settle_all(&self, engine: &str) {
        let own = || engine.to_owned();
        let result = self.with(Some(engine), |ctx| {
            if !networks::is_any(ctx)? {
                return Ok(());
            }
            let listed = listed(ctx)?;
            for container in networks::out_of_sync(ctx, &listed)? {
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
                    self.settle(&engine, &container, Since::Silence);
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
            let unheard = holder::collect(ctx, before)?;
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

#[cfg(test)]
mod tests {
    use super::{Duration, Later, Task};

    #[test]
    fn an_engine_that_has_ended_is_asked_when_it_is_back() {
        let settle = || Task::Settle {
            engine: "gone".into(),
            container: "web".into(),
        };
        let all = |engine: &str| Task::SettleAll {
            engine: engine.into(),
        };
        let later = Later::default();
        for task in [settle(), all("gone"), all("other")] {
            later.add(Duration::ZERO, task);
        }
        later.suspend("gone");
        assert!(later.due() == [all("other")]);
        assert_eq!(later.next(), None);
        later.resume("gone");
        assert!(later.due() == [settle()]);
    }
}
