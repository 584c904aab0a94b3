//! Tells from the records when a backend of any host changes its state, and when a host is drained.

use std::collections::BTreeSet;

use netpipe_context::agent::{Event, What};
use netpipe_registry::change::Versions;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::State;
use netpipe_spec::ServiceName;

/// The state of a backend that has left its service.
const REMOVED: &str = "removed";

/// The event for a drain that begins or ends.
pub fn of_drain(host: &str, drain: &Versions<'_, ()>) -> Option<Event> {
    let what = match (drain.before.exists(), drain.now.exists()) {
        (false, true) => What::HostDrained,
        (true, false) => What::HostUndrained,
        _ => return None,
    };
    Some(Event {
        host: Some(host.to_owned()),
        ..Event::new(what, "")
    })
}

/// The events for a change of an attachment, on the host `own`.
pub fn of_backend(own: &str, record: &Versions<'_, AttachmentRecord>) -> Vec<Event> {
    // Until Docker has started a container, its record has the name of an endpoint.
    let [before, now] = record
        .backends()
        .map(|it| it.filter(|it| !it.awaits_engine()));
    let Some(record) = now.or(before) else {
        return Vec::new();
    };
    let services = before
        .into_iter()
        .chain(now)
        .flat_map(AttachmentRecord::services);
    let event = |name: &ServiceName| {
        let state = state_in(now, name);
        let detail = match state {
            REMOVED => format!("has left service {name}"),
            _ => format!("is {state} in service {name}"),
        };
        (state != state_in(before, name)).then(|| Event {
            host: Some(record.owner.host.clone()).filter(|host| host != own),
            tenant: record.tenant.as_ref().map(ToString::to_string),
            service: Some(name.to_string()),
            state: Some(state.to_owned()),
            ..Event::of_attachment(What::Backend, &record.owner, &detail)
        })
    };
    let names = BTreeSet::from_iter(services.map(|service| &service.name));
    names.into_iter().filter_map(event).collect()
}

/// The state of the container itself: a drain is one event for the whole host.
fn state_in(record: Option<&AttachmentRecord>, name: &ServiceName) -> &'static str {
    let record = record.filter(|it| it.services().any(|service| service.name == *name));
    let state = record.and_then(|it| State::of(it, false, false));
    state.map_or(REMOVED, State::word)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Versions, of_backend, of_drain};
    use netpipe_registry::change::RecordChange;
    use netpipe_registry::keys;

    /// The details of the events for a backend that goes from one health to another.
    fn details(healths: [Option<&str>; 2]) -> Vec<String> {
        let values = healths.map(|health| {
            let record = json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth1", "boot_id": "b", "kind": "bridge",
                "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "backend": {"services": [{"name": "api"}], "health": health?},
            });
            Some(record.to_string())
        });
        let [before, now] = [0, 1].map(|nth| values[nth].as_ref().map(String::as_bytes));
        let all = of_backend(
            "h",
            &Versions::of_attachment(b"/netpipe/v1/attachments/h/web/eth1", before, now),
        );
        all.into_iter().filter_map(|it| it.detail).collect()
    }

    #[test]
    fn only_a_change_of_state_is_an_event() {
        let (healthy, paused) = (Some("healthy"), Some("paused"));
        assert_eq!(details([None, healthy]), ["is healthy in service api"]);
        assert_eq!(details([healthy, paused]), ["is paused in service api"]);
        assert_eq!(details([paused, None]), ["has left service api"]);
        assert!(details([healthy, healthy]).is_empty());
    }

    #[test]
    fn a_drain_is_an_event_when_it_begins_and_when_it_ends() {
        let key = keys::drain("h2");
        let name = |[before, now]: [_; 2]| match RecordChange::new("h", &key, before, now) {
            RecordChange::Drain(host, drain) => of_drain(&host, &drain).map(|it| it.event),
            _ => panic!("no drain"),
        };
        let set = Some(&b"{}"[..]);
        assert_eq!(name([None, set]).as_deref(), Some("host-drained"));
        assert_eq!(name([set, None]).as_deref(), Some("host-undrained"));
        assert_eq!(name([set, set]), None);
    }
}
