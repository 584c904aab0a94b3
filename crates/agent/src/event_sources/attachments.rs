//! Tells from the records when other processes connect and disconnect containers.

use std::collections::HashMap;

use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::RecordBeforeAndAfter;
use netpipe_spec::Mac;

#[derive(Default)]
pub struct AttachEventTracker {
    /// The boot and the namespace that each record was connected in, while a command changes it.
    connected: HashMap<Vec<u8>, (String, u64)>,
    /// The key and the MAC in the last change, if that created an active record. A rename does so before it deletes the
    /// old record. So does the recovery of a lost record, whose later removal has the same key.
    created: Option<(Vec<u8>, Mac)>,
}

impl AttachEventTracker {
    /// The event for a change of a record, if a link has come or gone. The agent finishes the links of
    /// Docker's networks itself, and tells of them then.
    pub fn track_record_change(
        &mut self,
        key: &[u8],
        record: &RecordBeforeAndAfter<'_, AttachmentRecord>,
    ) -> Option<AgentEvent> {
        let place = |it: &AttachmentRecord| (it.boot_id.clone(), it.netns_cookie);
        let [before, now] = record.before_and_after();
        let active = before.filter(|it| !it.is_unfinished());
        let connected = self.connected.remove(key).or(active.map(place));
        let whole = now.filter(|it| before.is_none() && !it.is_unfinished());
        let created = std::mem::replace(&mut self.created, whole.map(|it| (key.to_vec(), it.mac)));
        let renamed = created.and_then(|(other, mac)| (other != key).then_some(mac));
        let (what, record) = match (before?, now) {
            (_, Some(now)) if now.is_unfinished() => {
                self.connected
                    .extend(connected.map(|it| (key.to_vec(), it)));
                return None;
            }
            (_, Some(now)) if connected != Some(place(now)) && !now.is_docker_endpoint() => {
                (AgentEventKind::Attached, now)
            }
            (before, None) if connected.is_some() && renamed != Some(before.mac) => {
                (AgentEventKind::Detached, before)
            }
            _ => return None,
        };
        let network = record.network.as_ref().map(ToString::to_string);
        let detail = network.unwrap_or_else(|| record.link.to_string());
        Some(AgentEvent::for_attachment(what, &record.owner, &detail))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{AttachEventTracker, RecordBeforeAndAfter};

    fn events_for_states(states: &[(&str, u64)]) -> String {
        feed_states_to_tracker(&mut AttachEventTracker::default(), "web", states)
    }

    /// The events for a record that goes through these states, each with the cookie of its namespace.
    fn feed_states_to_tracker(
        all: &mut AttachEventTracker,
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
            let [before, now] = [0, 1].map(|nth| pair[nth].as_ref().map(String::as_bytes));
            all.track_record_change(key, &RecordBeforeAndAfter::for_attachment(key, before, now))
        });
        events.map(|it| it.event).collect::<Vec<_>>().join(" ")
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
        let all = &mut AttachEventTracker::default();
        assert_eq!(feed_states_to_tracker(all, "new", &[none, active]), "");
        assert_eq!(feed_states_to_tracker(all, "old", &[active, none]), "");
        assert_eq!(
            feed_states_to_tracker(all, "new", &[active, none]),
            "detached"
        );
    }
}
