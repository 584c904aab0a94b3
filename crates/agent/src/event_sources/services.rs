//! Tells from changes of attachment records when a service gains or loses a backend. A drained host
//! is one event, not one for each backend.

use std::collections::BTreeSet;

use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::RecordTransition;
use netpipe_registry::service::BackendState;
use netpipe_spec::ServiceName;

const REMOVED_BACKEND_STATE: &str = "removed";

pub fn host_drain_change_to_event(
    host: &str,
    drain: &RecordTransition<'_, ()>,
) -> Option<AgentEvent> {
    let kind = match (drain.before.exists(), drain.now.exists()) {
        (false, true) => AgentEventKind::HostDrained,
        (true, false) => AgentEventKind::HostUndrained,
        _ => return None,
    };
    Some(AgentEvent { host: Some(host.to_owned()), ..AgentEvent::new(kind, "") })
}

/// Returns the backend events for a change of an attachment record. `local_host` is this host's
/// name.
pub fn service_backend_change_to_events(
    local_host: &str,
    record: &RecordTransition<'_, AttachmentRecord>,
) -> Vec<AgentEvent> {
    // Ignore a record until Docker has started its container. Until then the record has a
    // placeholder name, which would mean nothing in an event.
    let [before, now] = record
        .backend_before_and_after()
        .map(|record| record.filter(|record| !record.awaits_engine_move()));
    let Some(record) = now.or(before) else {
        return Vec::new();
    };

    let services = before.into_iter().chain(now).flat_map(AttachmentRecord::services);
    let names = BTreeSet::from_iter(services.map(|service| &service.name));

    let mut events = Vec::new();
    for name in names {
        let state = backend_state_in_service(now, name);
        if state == backend_state_in_service(before, name) {
            continue;
        }

        let detail = match state {
            REMOVED_BACKEND_STATE => format!("has left service {name}"),
            _ => format!("is {state} in service {name}"),
        };
        events.push(AgentEvent {
            host: Some(record.owner.host.clone()).filter(|host| host != local_host),
            tenant: record.tenant.as_ref().map(ToString::to_string),
            service: Some(name.to_string()),
            state: Some(state.to_owned()),
            ..AgentEvent::for_attachment(AgentEventKind::Backend, &record.owner, &detail)
        });
    }
    events
}

/// Returns a container's state as a backend of service `name`, which is `removed` if the container
/// is not a backend of that service.
///
/// A drained or unreachable host is ignored here, because each of those gets one event for the
/// whole host.
fn backend_state_in_service(record: Option<&AttachmentRecord>, name: &ServiceName) -> &'static str {
    let record = record.filter(|record| record.services().any(|service| service.name == *name));
    let state = record.and_then(|record| BackendState::from_attachment(record, false, false));
    state.map_or(REMOVED_BACKEND_STATE, BackendState::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{RecordTransition, host_drain_change_to_event, service_backend_change_to_events};
    use netpipe_registry::keys;
    use netpipe_registry::record_change::RecordChange;

    fn event_details_for_transition(healths: [Option<&str>; 2]) -> Vec<String> {
        let values = healths.map(|health| {
            let record = json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth1", "boot_id": "b", "kind": "bridge",
                "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "backend": {"services": [{"name": "api"}], "health": health?},
            });
            Some(record.to_string())
        });

        let [before, now] = [0, 1].map(|index| values[index].as_ref().map(String::as_bytes));
        let events = service_backend_change_to_events(
            "h",
            &RecordTransition::for_attachment(b"/netpipe/v1/attachments/h/web/eth1", before, now),
        );
        events.into_iter().filter_map(|event| event.detail).collect()
    }

    #[test]
    fn only_a_change_of_state_is_an_event() {
        let healthy = Some("healthy");
        let paused = Some("paused");
        assert_eq!(event_details_for_transition([None, healthy]), ["is healthy in service api"]);
        assert_eq!(event_details_for_transition([healthy, paused]), ["is paused in service api"]);
        assert_eq!(event_details_for_transition([paused, None]), ["has left service api"]);
        assert!(event_details_for_transition([healthy, healthy]).is_empty());
    }

    #[test]
    fn a_drain_is_an_event_when_it_begins_and_when_it_ends() {
        let key = keys::drained_host_key("h2");
        let name = |[before, now]: [_; 2]| match RecordChange::new("h", &key, before, now) {
            RecordChange::Drain(host, drain) => {
                host_drain_change_to_event(&host, &drain).map(|event| event.event)
            }
            _ => panic!("no drain"),
        };

        let drained = Some(&b"{}"[..]);
        assert_eq!(name([None, drained]).as_deref(), Some("host-drained"));
        assert_eq!(name([drained, None]).as_deref(), Some("host-undrained"));
        assert_eq!(name([drained, drained]), None);
    }
}
