//! Tells from the records when a backend of any host changes its state, and when a host is drained.

use std::collections::BTreeSet;

use netpipe_context::agent::{Event, What};
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::State;
use netpipe_spec::ServiceName;

/// The state of a backend that has left its service.
const REMOVED: &str = "removed";

/// The events for a change of a key, on the host `own`.
pub fn events(own: &str, key: &[u8], values: [Option<&[u8]>; 2]) -> Vec<Event> {
    if key.starts_with(&keys::all_attachments()) {
        return of_backend(own, key, values);
    }
    let what = match values {
        [None, Some(_)] => What::HostDrained,
        [Some(_), None] => What::HostUndrained,
        _ => return Vec::new(),
    };
    Vec::from_iter(keys::parse_drain(key).map(|host| Event {
        host: Some(host),
        ..Event::new(what, "")
    }))
}

fn of_backend(own: &str, key: &[u8], values: [Option<&[u8]>; 2]) -> Vec<Event> {
    // Until Docker has started a container, its record has the name of an endpoint.
    let [before, now] = values
        .map(|value| AttachmentRecord::backend_at(key, value?).filter(|it| !it.awaits_engine()));
    let Some(record) = now.as_ref().or(before.as_ref()) else {
        return Vec::new();
    };
    let services = before
        .iter()
        .chain(&now)
        .flat_map(AttachmentRecord::services);
    let event = |name: &ServiceName| {
        let state = state_in(now.as_ref(), name);
        let detail = match state {
            REMOVED => format!("has left service {name}"),
            _ => format!("is {state} in service {name}"),
        };
        (state != state_in(before.as_ref(), name)).then(|| Event {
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

    use super::{events, keys};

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
        let values = [0, 1].map(|nth| values[nth].as_ref().map(String::as_bytes));
        let all = events("h", b"/netpipe/v1/attachments/h/web/eth1", values);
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
        let name = |values| {
            events("h", &keys::drain("h2"), values)
                .pop()
                .map(|it| it.event)
        };
        let set = Some(&b"{}"[..]);
        assert_eq!(name([None, set]).as_deref(), Some("host-drained"));
        assert_eq!(name([set, None]).as_deref(), Some("host-undrained"));
        assert_eq!(name([set, set]), None);
    }
}
