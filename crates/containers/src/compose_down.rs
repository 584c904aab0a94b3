//! Detects `docker compose down` from the engine's recent events. The list of containers cannot
//! show it: `up` may have run again, and an updating tool may empty the project for a moment.
//!
//! A `down` removes the sidecar and then the other containers, and creates nothing in between. An
//! update by Compose creates each replacement before it removes the old container.

use std::time::{Duration, UNIX_EPOCH};

use bollard::models::EventMessage;
use bollard::query_parameters::EventsOptions;
use futures_util::TryStreamExt as _;

use crate::api::{REQUEST_TIMEOUT, build_query_filter_map, format_unix_timestamp, with_timeout};
use crate::compose::ProjectContainer;
use crate::engine::EngineClient;
use netpipe_base::Result;
use netpipe_spec::ComposeName;
use netpipe_spec::labels::COMPOSE_PROJECT_LABEL;
use netpipe_sys::signal::Interrupt;

/// The longest that `compose down` may take between removing the sidecar, which it removes first,
/// and removing the project's last container.
const MAX_COMPOSE_DOWN_DURATION: Duration = Duration::from_secs(120);

impl EngineClient {
    /// Returns whether Docker's event log shows a recent `compose down` that removed the project's
    /// containers, including `sidecar`. The project may have new `containers` by now. The check can
    /// miss a `down`, because Docker keeps only its last 256 events, and loses them when it
    /// restarts.
    pub fn was_project_taken_down(
        &mut self,
        project: &ComposeName,
        sidecar: &str,
        containers: &[ProjectContainer],
        interrupt: &Interrupt,
    ) -> Result<bool> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let options = EventsOptions {
            since: Some(format_unix_timestamp(now.saturating_sub(MAX_COMPOSE_DOWN_DURATION))),
            until: Some(format_unix_timestamp(now)),
            filters: build_query_filter_map(&[
                ("type", &["container"]),
                ("event", &["create", "destroy", "prune"]),
            ]),
        };

        let messages: Vec<_> = self.run_request(sidecar, interrupt, async |api| {
            with_timeout(REQUEST_TIMEOUT, api.stream_events(options).await?.try_collect()).await
        })?;

        let events = Vec::from_iter(
            messages.into_iter().filter_map(|message| ProjectEvent::parse(message, project)),
        );
        let current_ids = Vec::from_iter(containers.iter().map(|container| container.id.as_str()));
        Ok(events_indicate_compose_down(&events, sidecar, &current_ids))
    }
}

enum ProjectEvent {
    Created(String),
    Removed(String),
    /// `docker container prune` has finished.
    Pruned,
}

impl ProjectEvent {
    fn parse(message: EventMessage, project: &ComposeName) -> Option<Self> {
        let actor = message.actor.unwrap_or_default();
        let attributes = actor.attributes.unwrap_or_default();
        let is_in_project =
            attributes.get(COMPOSE_PROJECT_LABEL).is_some_and(|name| name == project.as_str());
        match message.action?.as_str() {
            "prune" => Some(Self::Pruned),
            "create" if is_in_project => actor.id.map(Self::Created),
            "destroy" if is_in_project => actor.id.map(Self::Removed),
            _ => None,
        }
    }
}

/// Returns whether the events show a `compose down`: the sidecar container was removed, and the
/// project had no containers at some point afterwards. A `docker container prune` after that
/// removal gives `false`, because the prune may have caused the removals.
fn events_indicate_compose_down(
    events: &[ProjectEvent],
    sidecar: &str,
    current_ids: &[&str],
) -> bool {
    let is_removal =
        |event: &ProjectEvent| matches!(event, ProjectEvent::Removed(id) if id == sidecar);
    let Some(start) = events.iter().position(is_removal) else {
        return false;
    };

    let mut created = Vec::new();
    for event in &events[start..] {
        match event {
            ProjectEvent::Created(id) => created.push(id.as_str()),
            ProjectEvent::Removed(id) => {
                // If a container from before the sidecar's removal is removed after a new one was
                // created, this is an update rather than a `down`: Compose creates a replacement
                // before it removes the old container.
                let is_old = !created.contains(&id.as_str());
                let is_replaced = is_old && !created.is_empty();
                if is_replaced {
                    return false;
                }
            }
            ProjectEvent::Pruned => return false,
        }
    }
    // The project was empty only if all of its current containers were created after the sidecar's
    // removal.
    current_ids.iter().all(|id| created.contains(id))
}

#[cfg(test)]
mod tests {
    use super::{ProjectEvent, events_indicate_compose_down};

    #[test]
    fn only_a_project_that_was_empty_after_its_sidecars_removal_is_down() {
        // In a history, `+ID` is a creation and `-ID` a removal.
        for (history, current_ids, is_down) in [
            ("-sidecar -web", "", true),
            ("-sidecar -web +new", "new", true),
            ("-sidecar -web +job -job +new", "new", true),
            ("-sidecar", "web", false),
            ("-web", "", false),
            ("-sidecar prune -web", "", false),
            ("prune -sidecar -web", "", true),
            ("-sidecar +new -web", "new", false),
            ("+new -web +next -sidecar", "new next", false),
        ] {
            let events = Vec::from_iter(history.split(' ').map(|word| match word.split_at(1) {
                ("+", id) => ProjectEvent::Created(id.into()),
                ("-", id) => ProjectEvent::Removed(id.into()),
                _ => ProjectEvent::Pruned,
            }));
            let current_ids = Vec::from_iter(current_ids.split_whitespace());
            assert_eq!(
                events_indicate_compose_down(&events, "sidecar", &current_ids),
                is_down,
                "{history}"
            );
        }
    }
}
