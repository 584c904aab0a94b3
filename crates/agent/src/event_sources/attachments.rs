//! Tells from changes of attachment records when a container has gained or lost an interface, which
//! is often the work of another process.
//!
//! A record is *unfinished* while a command works on the link. A single change does not show what
//! the command did, so the tracker remembers which namespace the link was in before. The typical
//! sequences are:
//!
//! - No record, unfinished, active: a new link. The event is `Attached`.
//! - Active, unfinished, active in another namespace: the container has restarted. The event is
//!   `Attached`.
//! - Active, unfinished, active in the same namespace: a repair. There is no event.
//! - Active, perhaps unfinished, deleted: the link was removed. The event is `Detached`.
//! - No record, unfinished, deleted: attaching has failed. There is no event.
//! - Created as active under a new key, then deleted under the old key: a rename. There is no
//!   event.

use std::collections::HashMap;

use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::RecordTransition;
use netpipe_spec::Mac;

/// Turns the changes of attachment records, fed in order, into `Attached` and `Detached` events.
#[derive(Default)]
pub struct AttachEventTracker {
    /// For each record that a command is changing, keyed by store key: where its link was before.
    locations_before_change: HashMap<Vec<u8>, LinkLocation>,
    /// The record that the previous change created, if it was active. Used to recognise a rename,
    /// which creates the new record and then deletes a record with the same MAC under another key.
    last_created: Option<CreatedRecord>,
}

#[derive(PartialEq, Eq)]
struct LinkLocation {
    /// Identifies the host's boot, because `netns_cookie` is unique only within one boot.
    boot_id: String,
    netns_cookie: u64,
}

impl LinkLocation {
    fn of(record: &AttachmentRecord) -> Self {
        Self { boot_id: record.boot_id.clone(), netns_cookie: record.netns_cookie }
    }
}

/// A newly created record, which may turn out to be the first half of a rename.
struct CreatedRecord {
    key: Vec<u8>,
    mac: Mac,
}

impl AttachEventTracker {
    /// Returns the event for a record change, if a link was attached or detached. Links of Docker
    /// networks get no attach event here; the agent emits it when it completes their records.
    pub fn track_change_for_attach_or_detach_event(
        &mut self,
        key: &[u8],
        record: &RecordTransition<'_, AttachmentRecord>,
    ) -> Option<AgentEvent> {
        let [before, after] = record.before_and_after();
        // Take out what earlier changes have left behind. The branches below put back whatever the
        // next change needs.
        let previously_created = self.last_created.take();
        let remembered_location = self.locations_before_change.remove(key);
        let Some(before) = before else {
            // A creation causes no event. A record that is active from the start may begin a
            // rename, so remember it.
            if let Some(created) = after
                && !created.is_unfinished()
            {
                self.last_created = Some(CreatedRecord { key: key.to_vec(), mac: created.mac });
            }
            return None;
        };

        // Find where the link was last connected: as remembered when a command began, or else as
        // the old record says if that was active. `None` means that it was never seen connected.
        let active_location = (!before.is_unfinished()).then(|| LinkLocation::of(before));
        let previous_location = remembered_location.or(active_location);

        let Some(after) = after else {
            // The record has been deleted. If the change just before created a record with the same
            // MAC under another key, the link still exists under that key.
            let completes_rename = previously_created
                .is_some_and(|created| created.key != key && created.mac == before.mac);
            let is_detached = previous_location.is_some() && !completes_rename;
            return is_detached.then(|| build_event(AgentEventKind::Detached, before));
        };

        if after.is_unfinished() {
            // Remember the link's location until the command has finished.
            if let Some(location) = previous_location {
                self.locations_before_change.insert(key.to_vec(), location);
            }
            return None;
        }

        // The record is active now. That counts as attaching if the link is new, or is in another
        // namespace than before.
        let is_in_new_location = previous_location != Some(LinkLocation::of(after));
        (is_in_new_location && !after.is_docker_endpoint())
            .then(|| build_event(AgentEventKind::Attached, after))
    }
}

fn build_event(kind: AgentEventKind, record: &AttachmentRecord) -> AgentEvent {
    let network = record.network.as_ref().map(ToString::to_string);
    let detail = network.unwrap_or_else(|| record.link.to_string());
    AgentEvent::for_attachment(kind, &record.owner, &detail)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{AttachEventTracker, RecordTransition};

    fn events_for_states(states: &[(&str, u64)]) -> String {
        feed_states_to_tracker(&mut AttachEventTracker::default(), "web", states)
    }

    /// Returns the events for a record that goes through `states`, each given with its namespace
    /// cookie. A state is `none` (no record), `pending`, `active` or `detaching`.
    fn feed_states_to_tracker(
        tracker: &mut AttachEventTracker,
        target: &str,
        states: &[(&str, u64)],
    ) -> String {
        let value = |(state, cookie): &(&str, u64)| {
            let record = json!({
                "version": 1, "host": "h", "target": target, "ifname": "eth1", "boot_id": "b", "kind": "bridge",
                "state": if *state == "active" { "active" } else { "pending" }, "detaching": *state == "detaching",
                "netns_cookie": cookie, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
            });
            (*state != "none").then(|| record.to_string())
        };

        let values = Vec::from_iter(states.iter().map(value));
        let key = &format!("/netpipe/v1/attachments/h/{target}/eth1").into_bytes();
        let events = values.windows(2).filter_map(|pair| {
            let [before, now] = [0, 1].map(|index| pair[index].as_ref().map(String::as_bytes));
            tracker.track_change_for_attach_or_detach_event(
                key,
                &RecordTransition::for_attachment(key, before, now),
            )
        });
        events.map(|event| event.event).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_attaching_and_detaching_cause_events() {
        let none = ("none", 0);
        let pending = ("pending", 1);
        let active = ("active", 1);
        let life = [none, pending, active, ("detaching", 1), none];
        assert_eq!(events_for_states(&life), "attached detached");
        assert_eq!(events_for_states(&[active, none]), "detached");

        let restart = [active, ("pending", 2), ("active", 2)];
        assert_eq!(events_for_states(&restart), "attached");

        let failed = [none, pending, none];
        let repaired = [active, pending, active];
        for quiet in [failed, repaired] {
            assert_eq!(events_for_states(&quiet), "");
        }
    }

    #[test]
    fn deletion_is_a_rename_only_right_after_a_creation_under_another_key() {
        let none = ("none", 0);
        let active = ("active", 1);
        assert_eq!(events_for_states(&[none, active, none]), "detached");

        let tracker = &mut AttachEventTracker::default();
        assert_eq!(feed_states_to_tracker(tracker, "new", &[none, active]), "");
        assert_eq!(feed_states_to_tracker(tracker, "old", &[active, none]), "");
        assert_eq!(feed_states_to_tracker(tracker, "new", &[active, none]), "detached");
    }
}
