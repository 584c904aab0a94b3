//! Derives attach and detach events from record changes, including those made by other processes.

use std::collections::HashMap;

use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::RecordBeforeAndAfter;
use netpipe_spec::Mac;

#[derive(Default)]
pub struct AttachEventTracker {
    /// For each record that a command is changing, keyed by store key: the boot ID and namespace
    /// cookie that its link had before the change.
    connected: HashMap<Vec<u8>, (String, u64)>,
    /// The store key and MAC of the record that the previous change created, if that record was
    /// active. Used to recognise a rename, which creates the new record and then deletes a record
    /// with the same MAC under another key.
    last_created: Option<(Vec<u8>, Mac)>,
}

impl AttachEventTracker {
    /// Returns the event for a record change, if a link was attached or detached. Links of Docker
    /// networks get no attach event here; the agent emits it when it completes their records.
    pub fn track_record_change(
        &mut self,
        key: &[u8],
        record: &RecordBeforeAndAfter<'_, AttachmentRecord>,
    ) -> Option<AgentEvent> {
        let location = |record: &AttachmentRecord| (record.boot_id.clone(), record.netns_cookie);
        let [before, now] = record.before_and_after();
        let active = before.filter(|record| !record.is_unfinished());
        let previous_location = self.connected.remove(key).or(active.map(location));

        let renamed_mac = self.track_creation(key, before, now);

        let (kind, record) = match (before?, now) {
            (_, Some(now)) if now.is_unfinished() => {
                // Remember the link's boot and namespace, until the command has finished.
                if let Some(location) = previous_location {
                    self.connected.insert(key.to_vec(), location);
                }
                return None;
            }
            (_, Some(now))
                if previous_location != Some(location(now)) && !now.is_docker_endpoint() =>
            {
                (AgentEventKind::Attached, now)
            }
            (before, None) if previous_location.is_some() && renamed_mac != Some(before.mac) => {
                (AgentEventKind::Detached, before)
            }
            _ => return None,
        };

        let network = record.network.as_ref().map(ToString::to_string);
        let detail = network.unwrap_or_else(|| record.link.to_string());
        Some(AgentEvent::for_attachment(kind, &record.owner, &detail))
    }

    /// Remembers whether this change creates an active record. Returns the MAC of the record that
    /// the previous change created under another key; deleting a record with that MAC completes a
    /// rename.
    fn track_creation(
        &mut self,
        key: &[u8],
        before: Option<&AttachmentRecord>,
        now: Option<&AttachmentRecord>,
    ) -> Option<Mac> {
        let previous = self.last_created.take();
        if before.is_none()
            && let Some(created) = now
            && !created.is_unfinished()
        {
            self.last_created = Some((key.to_vec(), created.mac));
        }

        let (previous_key, mac) = previous?;
        (previous_key != key).then_some(mac)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{AttachEventTracker, RecordBeforeAndAfter};

    fn events_for_states(states: &[(&str, u64)]) -> String {
        feed_states_to_tracker(&mut AttachEventTracker::default(), "web", states)
    }

    /// Returns the events for a record that goes through `states`, each given with its namespace
    /// cookie.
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
            tracker
                .track_record_change(key, &RecordBeforeAndAfter::for_attachment(key, before, now))
        });
        events
            .map(|event| event.event)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn only_a_link_that_comes_or_goes_is_told() {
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
    fn the_removal_of_a_recovered_record_is_no_rename() {
        let none = ("none", 0);
        let active = ("active", 1);
        assert_eq!(events_for_states(&[none, active, none]), "detached");

        let tracker = &mut AttachEventTracker::default();
        assert_eq!(feed_states_to_tracker(tracker, "new", &[none, active]), "");
        assert_eq!(feed_states_to_tracker(tracker, "old", &[active, none]), "");
        assert_eq!(
            feed_states_to_tracker(tracker, "new", &[active, none]),
            "detached"
        );
    }
}
