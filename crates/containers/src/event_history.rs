//! Whether Docker's lists have changed, by the last 256 events that it keeps in memory
//! (moby: `daemon/events`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::query_parameters::EventsOptions;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::api::{REQUEST_TIMEOUT, format_unix_timestamp, with_timeout};
use crate::engine::EngineClient;
use netpipe_sys::signal::Interrupt;

/// Docker logs some events just before its lists show them.
const EVENT_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The time of an event, in nanoseconds since 1970. While Docker still has that event, it has all later
/// ones, and was not restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBookmark(u64);

struct PastEvent {
    action: String,
    at: EventBookmark,
}

impl PastEvent {
    /// Health checks are most of all events.
    fn is_exec_or_health_event(&self) -> bool {
        self.action.starts_with("exec_") || self.action.starts_with("health_status")
    }
}

impl EngineClient {
    /// The bookmark for lists that were asked for at a time; none if something changed about then.
    pub fn find_event_bookmark(
        &mut self,
        asked: SystemTime,
        interrupt: &Interrupt,
    ) -> Option<EventBookmark> {
        let settled = asked.checked_sub(EVENT_SETTLE_TIME)?;
        let is_old = |one: &PastEvent| UNIX_EPOCH + Duration::from_nanos(one.at.0) < settled;
        let all = self.query_events_since(EventBookmark(1), interrupt)?;
        let recent = &all[all.iter().rposition(is_old)? + 1..];
        let last = all.last()?.at;
        recent
            .iter()
            .all(PastEvent::is_exec_or_health_event)
            .then_some(last)
    }

    pub fn is_unchanged_since(&mut self, bookmark: EventBookmark, interrupt: &Interrupt) -> bool {
        let all = self
            .query_events_since(bookmark, interrupt)
            .unwrap_or_default();
        all.split_first().is_some_and(|(first, later)| {
            first.at == bookmark && later.iter().all(PastEvent::is_exec_or_health_event)
        })
    }

    fn query_events_since(
        &mut self,
        first: EventBookmark,
        interrupt: &Interrupt,
    ) -> Option<Vec<PastEvent>> {
        let options = EventsOptions {
            since: Some(format_unix_timestamp(Duration::from_nanos(first.0))),
            until: Some(format_unix_timestamp(UNIX_EPOCH.elapsed().ok()?)),
            filters: None,
        };
        let all = self.run_request("", interrupt, async |api| {
            // Podman would read its whole journal.
            if api.is_podman().await? {
                return Ok(Vec::new());
            }
            let all = api.stream_events(options).await?.map_ok(|event| PastEvent {
                action: event.action.unwrap_or_default(),
                at: EventBookmark(event.time_nano.unwrap_or_default().cast_unsigned()),
            });
            with_timeout(REQUEST_TIMEOUT, all.try_collect()).await
        });
        all.ok()
    }
}
