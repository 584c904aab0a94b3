//! Suggests access lists that would allow the logged traffic. Field names are the stable `--json`
//! output.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::DeniedFlowWithContainers;
use super::tenant_attachments::{
    AccessVerdict, AttachmentWithAccessLists, FlowClientOrDestination,
};
use netpipe_spec::access::{
    AccessList, ListExtensionPrecision, MAX_ENTRIES, PING_PLACEHOLDER_PORT, TrafficProtocolPort,
};
use netpipe_spec::{InboundList, OutboundList, Target, TenantName, join_with_commas};
use netpipe_tenants::access::desired::AccessDirection;

/// The maximum number of list entries quoted in one note.
const MAX_ENTRIES_PER_NOTE: usize = 8;

/// The complete suggested access lists of one service or container.
#[derive(Debug, Serialize)]
pub struct AccessListSuggestion {
    pub tenant: TenantName,
    pub service: String,
    /// The Compose project of the service, or `None` outside Compose.
    pub project: Option<String>,
    pub compose_service: Option<String>,
    /// The suggested inbound list, or `None` if the service has no inbound list at present.
    #[serde(rename = "in")]
    pub inbound: Option<InboundList>,
    #[serde(rename = "out")]
    pub outbound: Option<OutboundList>,
    /// The command that sets the inbound list if the target is a host, which has no labels. `None`
    /// for containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// Notes on what the user should review before applying the lists.
    pub notes: Vec<String>,
    /// Whether the suggestion only repeats a Compose service's current lists. Without the
    /// repetition, a new override file would drop those lists.
    #[serde(skip)]
    pub is_repeated: bool,
}

impl CollectedDenyLogs {
    /// Returns a suggestion for each service whose lists have `watch` or have denied traffic, and
    /// for each Compose service that has its own lists.
    pub fn suggest_access_lists(&self, target: Option<&Target>) -> Vec<AccessListSuggestion> {
        let mut groups: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for attachment in &self.attachments.all {
            groups
                .entry(attachment.service_group_key())
                .or_default()
                .0
                .push(attachment);
        }
        for flow in self.still_denied_flows() {
            if let Some(owner) = flow.owner {
                groups
                    .entry(owner.service_group_key())
                    .or_default()
                    .1
                    .push(flow);
            }
        }

        let mut suggestions = Vec::new();
        for (attachments, flows) in groups.values() {
            if target.is_none_or(|target| {
                attachments
                    .iter()
                    .any(|attachment| attachment.matches_target(target))
            }) {
                // A label applies to all of a container's links, so a service gets the same lists
                // in each of its tenants.
                let first_by_tenant = BTreeMap::from_iter(
                    attachments
                        .iter()
                        .rev()
                        .map(|attachment| (&attachment.tenant, *attachment)),
                );
                suggestions.extend(first_by_tenant.into_values().filter_map(|first| {
                    suggest_access_lists_for_service(first, attachments, flows)
                }));
            }
        }
        suggestions
    }
}

fn suggest_access_lists_for_service(
    first_attachment: &AttachmentWithAccessLists,
    attachments: &[&AttachmentWithAccessLists],
    flows: &[DeniedFlowWithContainers<'_>],
) -> Option<AccessListSuggestion> {
    let inbound = merge_current_lists_of_replicas(
        attachments
            .iter()
            .filter_map(|attachment| attachment.inbound.as_ref()),
    );
    let outbound = merge_current_lists_of_replicas(
        attachments
            .iter()
            .filter_map(|attachment| attachment.outbound.as_ref()),
    );
    let is_watched = inbound.as_ref().is_some_and(|list| list.watch)
        || outbound.as_ref().is_some_and(|list| list.watch);
    let is_repeated = !is_watched && flows.is_empty();
    if is_repeated
        && !attachments
            .iter()
            .any(|attachment| attachment.has_compose_access_labels())
    {
        return None;
    }

    let mut clients = Vec::new();
    let mut destinations = Vec::new();
    for flow in flows.iter().filter(|flow| should_suggest_flow(flow)) {
        match &flow.peer {
            FlowClientOrDestination::Client(client) => clients.push((client, flow.flow.traffic)),
            FlowClientOrDestination::Destination(to) => destinations.push((to, flow.flow.traffic)),
        }
    }
    let (inbound, inbound_precision) = inbound.map(|list| list.extended_to_allow(&clients)).unzip();
    let (outbound, outbound_precision) = outbound
        .map(|list| list.extended_to_allow(&destinations))
        .unzip();

    let mut notes = format_suggestion_caveats(flows);
    for (direction, precision) in [
        (AccessDirection::In, inbound_precision),
        (AccessDirection::Out, outbound_precision),
    ] {
        let direction = direction.as_str();
        notes.extend(match precision {
            Some(ListExtensionPrecision::Widened) => Some(format!(
                "`{direction}` allows more than was seen, because a list has at most {MAX_ENTRIES} \
                 entries"
            )),
            Some(ListExtensionPrecision::Full) => Some(format!(
                "`{direction}` has no room for the traffic that was seen"
            )),
            Some(ListExtensionPrecision::Exact) | None => None,
        });
    }

    let host_attachment = attachments
        .iter()
        .find(|attachment| attachment.record.is_host_target());
    let command = host_attachment.and_then(|host_attachment| {
        let network = host_attachment.record.network.as_ref()?;
        let list = inbound.as_ref()?;
        Some(format!("netpipe attach host net:{network} --in '{list}'"))
    });

    let (project, compose_service) = first_attachment
        .record
        .compose_project_and_service()
        .map(|(project, service)| (project.into(), service.into()))
        .unzip();
    Some(AccessListSuggestion {
        tenant: first_attachment.tenant.clone(),
        service: first_attachment.label.clone(),
        project,
        compose_service,
        inbound,
        outbound: if host_attachment.is_none() {
            outbound
        } else {
            None
        },
        command,
        notes,
        is_repeated,
    })
}

/// Merges the access lists of a service's attachments. The lists can differ during an update, and
/// between networks with different defaults.
fn merge_current_lists_of_replicas<'l, E: Clone + PartialEq + 'l>(
    lists: impl Iterator<Item = &'l AccessList<E>>,
) -> Option<AccessList<E>> {
    lists.cloned().reduce(|mut merged, mut next| {
        next.entries.retain(|entry| !merged.entries.contains(entry));
        merged.entries.append(&mut next.entries);
        merged.watch |= next.watch;
        merged
    })
}

/// Returns whether a suggestion should allow this flow. A removed client is excluded because its
/// address may be given to any other container.
fn should_suggest_flow(flow: &DeniedFlowWithContainers<'_>) -> bool {
    !flow.is_only_trace_probes()
        && !flow.is_client_removed
        && !flow.peer.is_masqueraded()
        && !flow.flow.is_searched
}

fn format_suggestion_caveats(flows: &[DeniedFlowWithContainers<'_>]) -> Vec<String> {
    let (suggested, left_out): (Vec<_>, Vec<_>) =
        flows.iter().partition(|flow| should_suggest_flow(flow));
    // Any list entry for a peer also allows DNS lookups of that peer, and pings from the peer if it
    // is a client. So these need no note if the peer also has a flow with a port.
    let peers_with_ports: BTreeSet<_> = suggested
        .iter()
        .filter(|flow| flow.flow.traffic.ports().is_some())
        .map(|flow| (flow.peer.direction(), &flow.peer_name))
        .collect();

    let ping_reason = format!("port {PING_PLACEHOLDER_PORT} stands for the pings of");
    let mut entries_by_reason: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut add_note =
        |reason, text: String| entries_by_reason.entry(reason).or_default().insert(text);
    for flow in left_out {
        let reason = if flow.is_only_trace_probes() {
            "left out, because only `netpipe trace` has sent it:"
        } else if flow.flow.is_searched {
            "left out, because a resolver has added a search domain; if the name exists, add:"
        } else if flow.peer.is_masqueraded() {
            let reason =
                "left out, because a container or a masqueraded client came by the published port:";
            add_note(reason, flow.flow.traffic.to_string());
            continue;
        } else {
            "left out, because no container has the address any more:"
        };
        add_note(reason, flow.peer.format_allow_entry(flow.flow.traffic));
    }

    for flow in &suggested {
        let direction = flow.peer.direction();
        let traffic = flow.flow.traffic;
        let has_no_port_flow = !peers_with_ports.contains(&(direction, &flow.peer_name));
        let entry = || flow.peer.format_allow_entry(traffic);
        match (direction, traffic) {
            (AccessDirection::In, TrafficProtocolPort::Ping) | (_, TrafficProtocolPort::Lookup)
                if !has_no_port_flow =>
            {
                continue;
            }
            (AccessDirection::In, TrafficProtocolPort::Ping) => {
                add_note(ping_reason.as_str(), entry())
            }
            (_, TrafficProtocolPort::Lookup) => {
                add_note("only the name was seen, so add the port:", entry())
            }
            (_, TrafficProtocolPort::Port(..)) => false,
            _ => add_note("all ports, for pings or another protocol:", entry()),
        };
        if flow.verdict() == AccessVerdict::Denied {
            add_note("denied so far:", entry());
        }
        if flow.probe_packets > 0 {
            add_note("also sent by `netpipe trace`:", entry());
        }
    }

    let format_note = |(reason, entries): (&str, BTreeSet<String>)| {
        let more = entries.len().saturating_sub(MAX_ENTRIES_PER_NOTE);
        let more = (more > 0).then(|| format!("and {more} more"));
        let shown = entries.into_iter().take(MAX_ENTRIES_PER_NOTE);
        format!("{reason} {}", join_with_commas(shown.chain(more)))
    };
    entries_by_reason.into_iter().map(format_note).collect()
}
