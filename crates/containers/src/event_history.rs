//! Detects whether Docker's lists may have changed since a *bookmark*, so that a caller can reuse a
//! slow listing. Uses the last 256 events, which Docker keeps in memory (moby: `daemon/events`). In
//! any case of doubt, the answer is that they may have changed.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::query_parameters::EventsOptions;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::api::{REQUEST_TIMEOUT, format_unix_timestamp, with_timeout};
use crate::engine::EngineClient;
use netpipe_sys::signal::Interrupt;

/// How long an event's effect may take to appear in Docker's lists. Docker logs some events just
/// before applying them.
const EVENT_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The time of a Docker event, in nanoseconds since the Unix epoch. If Docker still has this event,
/// it also has all later events, and has not restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBookmark(u64);

impl EventBookmark {
    /// A time before all events.
    const BEGINNING: Self = Self(1);

    fn since_epoch(self) -> Duration {
        Duration::from_nanos(self.0)
    }
}

struct PastEvent {
    action: String,
    time: EventBookmark,
}

impl PastEvent {
    /// Returns whether this is an exec or health check event. Such events are the majority, and do
    /// not affect which containers or networks Docker lists.
    fn is_exec_or_health_event(&self) -> bool {
        self.action.starts_with("exec_") || self.action.starts_with("health_status")
    }
}

impl EngineClient {
    /// Returns the time of Docker's latest event, as a bookmark for checking later whether data
    /// listed at `listed_at` is still current. Returns `None` if the data may be out of date
    /// already, and always for Podman.
    pub fn find_latest_event_as_bookmark(
        &mut self,
        listed_at: SystemTime,
        interrupt: &Interrupt,
    ) -> Option<EventBookmark> {
        let settled = listed_at.checked_sub(EVENT_SETTLE_TIME)?;
        let is_old = |event: &PastEvent| UNIX_EPOCH + event.time.since_epoch() < settled;
        let events = self.query_events_since(EventBookmark::BEGINNING, interrupt)?;

        let Some(last_old) = events.iter().rposition(is_old) else {
            // The log does not reach back far enough, so it may have lost a change.
            return None;
        };
        // Give up if a recent event is not an exec or a health check, because the list may or may
        // not reflect that event.
        let recent = &events[last_old + 1..];
        if !recent.iter().all(PastEvent::is_exec_or_health_event) {
            return None;
        }
        events.last().map(|event| event.time)
    }

    /// Returns whether Docker still has the bookmarked event, and has logged only exec and health
    /// check events since.
    pub fn has_no_relevant_events_since(
        &mut self,
        bookmark: EventBookmark,
        interrupt: &Interrupt,
    ) -> bool {
        let events = self.query_events_since(bookmark, interrupt).unwrap_or_default();
        events.split_first().is_some_and(|(first, later)| {
            first.time == bookmark && later.iter().all(PastEvent::is_exec_or_health_event)
        })
    }

    /// Returns the events from `since` until now, or `None` if the request fails. The list is empty
    /// for Podman.
    fn query_events_since(
        &mut self,
        since: EventBookmark,
        interrupt: &Interrupt,
    ) -> Option<Vec<PastEvent>> {
        let options = EventsOptions {
            since: Some(format_unix_timestamp(since.since_epoch())),
            until: Some(format_unix_timestamp(UNIX_EPOCH.elapsed().ok()?)),
            filters: None,
        };

        let no_container = "";
        let result = self.run_request(no_container, interrupt, async |api| {
            // Skip Podman, which would read its whole journal to answer.
            if api.is_podman().await? {
                return Ok(Vec::new());
            }
            let events = api.stream_events(options).await?.map_ok(|event| PastEvent {
                action: event.action.unwrap_or_default(),
                time: EventBookmark(event.time_nano.unwrap_or_default().cast_unsigned()),
            });
            with_timeout(REQUEST_TIMEOUT, events.try_collect()).await
        });
        result.ok()
    }
}
