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
    /// For a host, the `netpipe` command that sets the suggested inbound list. `None` for a
    /// container, whose lists are set by labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// Notes on what the user should review before applying the lists.
    pub notes: Vec<String>,
    /// Whether the suggestion only repeats a Compose service's current access lists. Unchanged
    /// lists are included because a Compose override file written from the suggestions would
    /// otherwise drop them.
    #[serde(skip)]
    pub is_repeated: bool,
}

/// The containers of one service, and the flows that their access lists have logged.
#[derive(Default)]
struct ServiceGroup<'a> {
    attachments: Vec<&'a AttachmentWithAccessLists>,
    flows: Vec<DeniedFlowWithContainers<'a>>,
}

impl CollectedDenyLogs {
    /// Returns a suggestion for each service whose lists have `watch` or have denied traffic, and
    /// for each Compose service that has its own lists. With a `target`, considers only the
    /// services that match it.
    pub fn suggest_access_lists(&self, target: Option<&Target>) -> Vec<AccessListSuggestion> {
        let mut groups: BTreeMap<_, ServiceGroup<'_>> = BTreeMap::new();
        for attachment in &self.attachments.all {
            let group = groups.entry(attachment.service_group_key()).or_default();
            group.attachments.push(attachment);
        }
        for flow in self.still_denied_flows() {
            if let Some(owner) = flow.owner {
                let group = groups.entry(owner.service_group_key()).or_default();
                group.flows.push(flow);
            }
        }

        let mut suggestions = Vec::new();
        for ServiceGroup { attachments, flows } in groups.values() {
            if let Some(target) = target
                && !attachments
                    .iter()
                    .any(|attachment| attachment.matches_target(target))
            {
                continue;
            }

            // Make one suggestion for each tenant that the service is in. The suggested lists are
            // identical, because a container's label applies to all of its links.
            let mut first_by_tenant = BTreeMap::new();
            for attachment in attachments {
                first_by_tenant
                    .entry(&attachment.tenant)
                    .or_insert(*attachment);
            }
            for first in first_by_tenant.into_values() {
                if let Some(suggestion) =
                    suggest_access_lists_for_service(first, attachments, flows)
                {
                    suggestions.push(suggestion);
                }
            }
        }
        suggestions
    }
}

/// Suggests access lists for one service, whose tenant and name are taken from `first_attachment`.
/// Returns `None` if no list has `watch`, no flow was logged, and the service's Compose labels set
/// no access list.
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
    let has_labels = attachments
        .iter()
        .any(|attachment| attachment.has_compose_access_labels());
    if is_repeated && !has_labels {
        return None;
    }

    // Extend the current lists so that they allow the logged flows.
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
    push_precision_note(&mut notes, AccessDirection::In, inbound_precision);
    push_precision_note(&mut notes, AccessDirection::Out, outbound_precision);

    // A host has no labels, so suggest a command for it.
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

/// Adds a note if a suggested list does not match the logged traffic exactly.
fn push_precision_note(
    notes: &mut Vec<String>,
    direction: AccessDirection,
    precision: Option<ListExtensionPrecision>,
) {
    let direction = direction.as_str();
    match precision {
        Some(ListExtensionPrecision::Widened) => notes.push(format!(
            "`{direction}` allows more than was seen, because a list has at most {MAX_ENTRIES} \
             entries"
        )),
        Some(ListExtensionPrecision::Full) => notes.push(format!(
            "`{direction}` has no room for the traffic that was seen"
        )),
        Some(ListExtensionPrecision::Exact) | None => {}
    }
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

/// Returns whether the suggested access list should allow this flow. These flows are excluded:
/// probes of `netpipe trace`, flows from masqueraded clients, and DNS lookups that may result from
/// a search domain. So are flows from removed containers, because any container may get their
/// address next.
fn should_suggest_flow(flow: &DeniedFlowWithContainers<'_>) -> bool {
    !flow.is_only_trace_probes()
        && !flow.is_client_removed
        && !flow.peer.is_masqueraded()
        && !flow.flow.is_searched
}

/// Returns why a flow is left out of the suggestion, and the text that identifies the flow.
fn explain_left_out_flow(flow: &DeniedFlowWithContainers<'_>) -> (&'static str, String) {
    let traffic = flow.flow.traffic;
    let reason = if flow.is_only_trace_probes() {
        "left out, because only `netpipe trace` has sent it:"
    } else if flow.flow.is_searched {
        "left out, because a resolver has added a search domain; if the name exists, add:"
    } else if flow.peer.is_masqueraded() {
        let reason =
            "left out, because a container or a masqueraded client came by the published port:";
        return (reason, traffic.to_string());
    } else {
        "left out, because no container has the address any more:"
    };
    (reason, flow.peer.format_allow_entry(traffic))
}

/// Returns notes on the flows that were left out, and on the suggested entries that need a review.
fn format_suggestion_caveats(flows: &[DeniedFlowWithContainers<'_>]) -> Vec<String> {
    let (suggested, left_out): (Vec<_>, Vec<_>) =
        flows.iter().partition(|flow| should_suggest_flow(flow));
    // Collect the peers that have a flow with a port. Their pings and DNS lookups need no note: any
    // list entry for a peer also allows DNS lookups of that peer and, for a client, its pings.
    let peers_with_ports: BTreeSet<_> = suggested
        .iter()
        .filter(|flow| flow.flow.traffic.ports().is_some())
        .map(|flow| (flow.peer.direction(), &flow.peer_name))
        .collect();

    let ping_reason = format!("port {PING_PLACEHOLDER_PORT} stands for the pings of");
    let mut entries_by_reason: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut add_note = |reason, text: String| {
        entries_by_reason.entry(reason).or_default().insert(text);
    };
    // Note each flow that was left out.
    for flow in left_out {
        let (reason, text) = explain_left_out_flow(flow);
        add_note(reason, text);
    }

    // Note the suggested entries that the user should review.
    for flow in &suggested {
        let direction = flow.peer.direction();
        let traffic = flow.flow.traffic;
        let is_inbound_ping =
            direction == AccessDirection::In && traffic == TrafficProtocolPort::Ping;
        let is_lookup = traffic == TrafficProtocolPort::Lookup;
        let peer_has_port_flow = peers_with_ports.contains(&(direction, &flow.peer_name));
        if (is_inbound_ping || is_lookup) && peer_has_port_flow {
            continue;
        }

        let entry = || flow.peer.format_allow_entry(traffic);
        if is_inbound_ping {
            add_note(ping_reason.as_str(), entry());
        } else if is_lookup {
            add_note("only the name was seen, so add the port:", entry());
        } else if !matches!(traffic, TrafficProtocolPort::Port(..)) {
            add_note("all ports, for pings or another protocol:", entry());
        }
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
