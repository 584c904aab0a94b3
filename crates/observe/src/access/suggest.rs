//! Works out the access lists that `netpipe denied --suggest` proposes: one suggestion for each
//! Compose service or single container. Field names are the stable `--json` output.
//!
//! A logged flow becomes an entry, perhaps with a note that asks for a review, or is left out with
//! a note that says why.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::AttributedDeniedFlow;
use super::tenant_attachments::{AccessVerdict, AttachmentAccessProfile, FlowPeer};
use netpipe_base::command;
use netpipe_spec::access::{
    AccessList, ListExtensionPrecision, MAX_ENTRIES, PING_PLACEHOLDER_PORT, TrafficProtocolPort,
};
use netpipe_spec::{InboundList, OutboundList, Target, TenantName, join_with_commas};
use netpipe_tenants::access::desired::AccessDirection;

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
    /// The suggested outbound list, or `None` if the service has no outbound list at present, or is
    /// a host.
    #[serde(rename = "out")]
    pub outbound: Option<OutboundList>,
    /// For a host, the `netpipe` command that sets the suggested inbound list. `None` for a
    /// container, whose lists are set by labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    pub notes: Vec<String>,
    /// Whether the suggestion only repeats a Compose service's current access lists. Unchanged
    /// lists are included because a Compose override file written from the suggestions would
    /// otherwise drop them.
    #[serde(skip)]
    pub is_repeated: bool,
}

#[derive(Default)]
struct ServiceGroup<'a> {
    attachments: Vec<&'a AttachmentAccessProfile>,
    flows: Vec<AttributedDeniedFlow<'a>>,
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
                && !attachments.iter().any(|attachment| attachment.matches_target(target))
            {
                continue;
            }

            // Make one suggestion for each tenant that the service is in. The suggested lists are
            // identical, because a container's label applies to all of its links.
            let mut first_by_tenant = BTreeMap::new();
            for attachment in attachments {
                first_by_tenant.entry(&attachment.tenant).or_insert(*attachment);
            }
            for first_attachment in first_by_tenant.into_values() {
                if let Some(suggestion) =
                    suggest_access_lists_for_service(first_attachment, attachments, flows)
                {
                    suggestions.push(suggestion);
                }
            }
        }
        suggestions
    }
}

/// Suggests access lists for one service, whose tenant and name are taken from `first_attachment`.
/// Returns a suggestion only if a list has `watch`, a flow was logged, or the service's Compose
/// labels set an access list.
fn suggest_access_lists_for_service(
    first_attachment: &AttachmentAccessProfile,
    attachments: &[&AttachmentAccessProfile],
    flows: &[AttributedDeniedFlow<'_>],
) -> Option<AccessListSuggestion> {
    let mut lists = ServiceLists::current(attachments);
    // With nothing watched and nothing logged, there is nothing to change. Lists from Compose
    // labels are repeated anyway, so that an override file keeps them.
    let is_repeated = !lists.is_watched() && flows.is_empty();
    let has_access_labels =
        attachments.iter().any(|attachment| attachment.has_compose_access_labels());
    if is_repeated && !has_access_labels {
        return None;
    }

    let mut notes = format_suggestion_caveats(flows);
    notes.extend(lists.extend_lists_to_allow_logged_flows(flows));

    // A host has no labels, so it gets a command instead, which sets only the inbound list.
    let mut command = None;
    if let Some(host_attachment) =
        attachments.iter().find(|attachment| attachment.record.is_host_target())
    {
        command = format_host_inbound_list_command(host_attachment, lists.inbound.as_ref());
        lists.outbound = None;
    }

    let compose_names = first_attachment.record.compose_project_and_service();
    Some(AccessListSuggestion {
        tenant: first_attachment.tenant.clone(),
        service: first_attachment.label.clone(),
        project: compose_names.map(|(project, _)| project.into()),
        compose_service: compose_names.map(|(_, service)| service.into()),
        inbound: lists.inbound,
        outbound: lists.outbound,
        command,
        notes,
        is_repeated,
    })
}

/// Returns the command that gives the host's attachment the list `inbound`.
fn format_host_inbound_list_command(
    host: &AttachmentAccessProfile,
    inbound: Option<&InboundList>,
) -> Option<String> {
    let network = host.record.network.as_ref()?;
    let list = inbound?;
    Some(command!("netpipe attach host", format!("net:{network}"), "--in").quoted(list).to_string())
}

/// The access lists of a service. A list is `None` if no replica has one.
struct ServiceLists {
    inbound: Option<InboundList>,
    outbound: Option<OutboundList>,
}

impl ServiceLists {
    fn current(attachments: &[&AttachmentAccessProfile]) -> Self {
        let inbound_lists = attachments.iter().filter_map(|attachment| attachment.inbound.as_ref());
        let outbound_lists =
            attachments.iter().filter_map(|attachment| attachment.outbound.as_ref());
        Self {
            inbound: merge_current_lists_of_replicas(inbound_lists),
            outbound: merge_current_lists_of_replicas(outbound_lists),
        }
    }

    fn is_watched(&self) -> bool {
        self.inbound.as_ref().is_some_and(|list| list.watch)
            || self.outbound.as_ref().is_some_and(|list| list.watch)
    }

    /// Extends the lists so that they allow the logged flows, except those with a `LeftOutReason`.
    /// Returns a note for each list that does not match those flows exactly.
    fn extend_lists_to_allow_logged_flows(
        &mut self,
        flows: &[AttributedDeniedFlow<'_>],
    ) -> Vec<String> {
        let mut clients = Vec::new();
        let mut destinations = Vec::new();
        for denied in flows.iter().filter(|denied| LeftOutReason::of(denied).is_none()) {
            let traffic = denied.flow.traffic;
            match &denied.peer {
                FlowPeer::Client(client) => clients.push((client, traffic)),
                FlowPeer::Destination(to) => destinations.push((to, traffic)),
            }
        }

        let mut notes = Vec::new();
        if let Some(list) = &mut self.inbound {
            let (extended, precision) = list.extended_to_allow(&clients);
            *list = extended;
            notes.extend(format_inexact_suggestion_note(AccessDirection::In, precision));
        }
        if let Some(list) = &mut self.outbound {
            let (extended, precision) = list.extended_to_allow(&destinations);
            *list = extended;
            notes.extend(format_inexact_suggestion_note(AccessDirection::Out, precision));
        }
        notes
    }
}

fn format_inexact_suggestion_note(
    direction: AccessDirection,
    precision: ListExtensionPrecision,
) -> Option<String> {
    let direction = direction.as_str();
    match precision {
        ListExtensionPrecision::Widened => Some(format!(
            "`{direction}` allows more than was seen, because a list has at most {MAX_ENTRIES} \
             entries"
        )),
        ListExtensionPrecision::Full => {
            Some(format!("`{direction}` has no room for the traffic that was seen"))
        }
        ListExtensionPrecision::Exact => None,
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

#[derive(Clone, Copy)]
enum LeftOutReason {
    /// The test packets of `netpipe trace` could account for all of the traffic.
    TraceProbes,
    /// The flow is a DNS lookup that may result from a search domain.
    SearchDomain,
    /// The client's own address is hidden by NAT.
    Masqueraded,
    /// The client has been removed, and any container may get its address next.
    ClientRemoved,
}

impl LeftOutReason {
    /// Returns `None` if the suggested lists should allow the flow.
    fn of(denied: &AttributedDeniedFlow<'_>) -> Option<Self> {
        if denied.has_only_netpipe_trace_packets() {
            Some(Self::TraceProbes)
        } else if denied.flow.is_searched {
            Some(Self::SearchDomain)
        } else if denied.peer.is_masqueraded() {
            Some(Self::Masqueraded)
        } else if denied.is_client_removed {
            Some(Self::ClientRemoved)
        } else {
            None
        }
    }

    fn heading_for_left_out_flows(self) -> &'static str {
        match self {
            Self::TraceProbes => "left out, because only `netpipe trace` has sent it:",
            Self::SearchDomain => {
                "left out, because a resolver has added a search domain; if the name exists, add:"
            }
            Self::Masqueraded => {
                "left out, because a container or a masqueraded client came by the published port:"
            }
            Self::ClientRemoved => "left out, because no container has the address any more:",
        }
    }

    fn format_left_out_flow(self, denied: &AttributedDeniedFlow<'_>) -> String {
        let traffic = denied.flow.traffic;
        match self {
            // The client's real address is unknown, so just the protocol and port are shown.
            Self::Masqueraded => traffic.to_string(),
            _ => denied.peer.format_allow_entry(traffic),
        }
    }
}

/// Returns notes on the flows that were left out, and on the suggested entries that need a review.
/// A note is a heading, followed by the entries that it applies to.
fn format_suggestion_caveats(flows: &[AttributedDeniedFlow<'_>]) -> Vec<String> {
    let mut entries_by_heading: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut suggested_flows = Vec::new();
    for denied in flows {
        match LeftOutReason::of(denied) {
            Some(reason) => {
                let entries = entries_by_heading
                    .entry(reason.heading_for_left_out_flows().to_owned())
                    .or_default();
                entries.insert(reason.format_left_out_flow(denied));
            }
            None => suggested_flows.push(denied),
        }
    }

    let peers_with_ports: BTreeSet<_> = suggested_flows
        .iter()
        .filter(|denied| denied.flow.traffic.ports().is_some())
        .map(|denied| (denied.peer.direction(), &denied.peer_name))
        .collect();
    for denied in &suggested_flows {
        // Any list entry for a peer also allows DNS lookups of that peer and, for a client, its
        // pings. So these need no note if the peer has a flow with a port.
        let traffic = denied.flow.traffic;
        let is_implied = is_inbound_ping(denied) || traffic == TrafficProtocolPort::Lookup;
        if is_implied && peers_with_ports.contains(&(denied.peer.direction(), &denied.peer_name)) {
            continue;
        }
        for heading in list_caveat_headings_for_flow(denied) {
            entries_by_heading
                .entry(heading)
                .or_default()
                .insert(denied.peer.format_allow_entry(traffic));
        }
    }

    entries_by_heading
        .into_iter()
        .map(|(heading, entries)| format_heading_with_truncated_entries(&heading, entries))
        .collect()
}

fn is_inbound_ping(denied: &AttributedDeniedFlow<'_>) -> bool {
    denied.peer.direction() == AccessDirection::In
        && denied.flow.traffic == TrafficProtocolPort::Ping
}

fn list_caveat_headings_for_flow(denied: &AttributedDeniedFlow<'_>) -> Vec<String> {
    let traffic = denied.flow.traffic;
    let mut headings = Vec::new();
    if is_inbound_ping(denied) {
        // An entry without ports would open all ports, so the entry for a ping has a placeholder
        // port.
        headings.push(format!("port {PING_PLACEHOLDER_PORT} stands for the pings of"));
    } else if traffic == TrafficProtocolPort::Lookup {
        headings.push("only the name was seen, so add the port:".into());
    } else if !matches!(traffic, TrafficProtocolPort::Port(..)) {
        headings.push("all ports, for pings or another protocol:".into());
    }

    // Unlike watched traffic, this traffic was really blocked, perhaps on purpose.
    if denied.verdict() == AccessVerdict::Denied {
        headings.push("denied so far:".into());
    }
    if denied.probe_packets > 0 {
        headings.push("also sent by `netpipe trace`:".into());
    }
    headings
}

fn format_heading_with_truncated_entries(heading: &str, entries: BTreeSet<String>) -> String {
    let omitted_count = entries.len().saturating_sub(MAX_ENTRIES_PER_NOTE);
    let mut shown = Vec::from_iter(entries.into_iter().take(MAX_ENTRIES_PER_NOTE));
    if omitted_count > 0 {
        shown.push(format!("and {omitted_count} more"));
    }
    format!("{heading} {}", join_with_commas(shown))
}
