//! Whether Docker's lists have changed, by the last 256 events that it keeps in memory
//! (moby: `daemon/events`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::query_parameters::EventsOptions;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::api::{DEADLINE, timestamp, within};
use crate::docker::Engine;
use netpipe_sys::signal::Interrupt;

/// Docker logs some events just before its lists show them.
const SETTLES: Duration = Duration::from_secs(1);

/// The time of an event, in nanoseconds since 1970. While Docker still has that event, it has all later
/// ones, and was not restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark(u64);

struct Past {
    action: String,
    at: Bookmark,
}

impl Past {
    /// Health checks are most of all events.
    fn changes_nothing(&self) -> bool {
        self.action.starts_with("exec_") || self.action.starts_with("health_status")
    }
}

impl Engine {
    /// The bookmark for lists that were asked for at a time; none if something changed about then.
    pub fn bookmark(&mut self, asked: SystemTime, interrupt: &Interrupt) -> Option<Bookmark> {
        let settled = asked.checked_sub(SETTLES)?;
        let is_old = |one: &Past| UNIX_EPOCH + Duration::from_nanos(one.at.0) < settled;
        let all = self.since(Bookmark(1), interrupt)?;
        let recent = &all[all.iter().rposition(is_old)? + 1..];
        let last = all.last()?.at;
        recent.iter().all(Past::changes_nothing).then_some(last)
    }

    pub fn is_unchanged_since(&mut self, bookmark: Bookmark, interrupt: &Interrupt) -> bool {
        let all = self.since(bookmark, interrupt).unwrap_or_default();
        all.split_first().is_some_and(|(first, later)| {
            first.at == bookmark && later.iter().all(Past::changes_nothing)
        })
    }

    fn since(&mut self, first: Bookmark, interrupt: &Interrupt) -> Option<Vec<Past>> {
        let options = EventsOptions {
            since: Some(timestamp(Duration::from_nanos(first.0))),
            until: Some(timestamp(UNIX_EPOCH.elapsed().ok()?)),
            filters: None,
        };
        let all = self.ask("", interrupt, async |api| {
            // Podman would read its whole journal.
            if api.is_podman().await? {
                return Ok(Vec::new());
            }
            let all = api.events(options).await?.map_ok(|event| Past {
                action: event.action.unwrap_or_default(),
                at: Bookmark(event.time_nano.unwrap_or_default().cast_unsigned()),
            });
            within(DEADLINE, all.try_collect()).await
        });
        all.ok()
    }
}
