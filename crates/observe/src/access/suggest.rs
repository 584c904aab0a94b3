//! The labels that would allow the traffic seen. Field names are those of `--json`, and are stable.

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

/// The most entries that one note repeats.
const MAX_ENTRIES_PER_NOTE: usize = 8;

/// The complete lists of one service or container.
#[derive(Debug, Serialize)]
pub struct AccessListSuggestion {
    pub tenant: TenantName,
    pub service: String,
    /// Its Compose project, and its name in that project's file.
    pub project: Option<String>,
    pub compose_service: Option<String>,
    /// None for a direction without a list, which stays without one.
    #[serde(rename = "in")]
    pub inbound: Option<InboundList>,
    #[serde(rename = "out")]
    pub outbound: Option<OutboundList>,
    /// For a host that is a member, and so has no labels, the command that gives it the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The things to review before the lists are applied.
    pub notes: Vec<String>,
    /// Whether it only repeats a Compose service's lists, which a new override file would otherwise take away.
    #[serde(skip)]
    pub is_repeated: bool,
}

impl CollectedDenyLogs {
    /// A suggestion for each service whose lists have `watch` or have denied something, and for each Compose service
    /// with lists of its own.
    pub fn suggest_access_lists(&self, target: Option<&Target>) -> Vec<AccessListSuggestion> {
        let mut units: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for member in &self.members.all {
            units
                .entry(member.service_group_key())
                .or_default()
                .0
                .push(member);
        }
        for seen in self.still_denied_flows() {
            if let Some(owner) = seen.owner {
                units
                    .entry(owner.service_group_key())
                    .or_default()
                    .1
                    .push(seen);
            }
        }
        let mut all = Vec::new();
        for (members, seen) in units.values() {
            if target.is_none_or(|target| members.iter().any(|it| it.matches_target(target))) {
                // A label holds for all links, so a service gets the same lists in each of its tenants.
                let firsts = BTreeMap::from_iter(members.iter().rev().map(|it| (&it.tenant, *it)));
                all.extend(
                    firsts
                        .into_values()
                        .filter_map(|first| suggest_access_lists_for_service(first, members, seen)),
                );
            }
        }
        all
    }
}

fn suggest_access_lists_for_service(
    first: &AttachmentWithAccessLists,
    members: &[&AttachmentWithAccessLists],
    seen: &[DeniedFlowWithContainers<'_>],
) -> Option<AccessListSuggestion> {
    let inbound =
        merge_current_lists_of_replicas(members.iter().filter_map(|it| it.inbound.as_ref()));
    let outbound =
        merge_current_lists_of_replicas(members.iter().filter_map(|it| it.outbound.as_ref()));
    let is_watched = inbound.as_ref().is_some_and(|list| list.watch)
        || outbound.as_ref().is_some_and(|list| list.watch);
    let is_repeated = !is_watched && seen.is_empty();
    if is_repeated && !members.iter().any(|it| it.has_compose_access_labels()) {
        return None;
    }
    let mut clients = Vec::new();
    let mut destinations = Vec::new();
    for one in seen.iter().filter(|one| should_suggest_flow(one)) {
        match &one.peer {
            FlowClientOrDestination::Client(client) => clients.push((client, one.pair.traffic)),
            FlowClientOrDestination::Destination(to) => destinations.push((to, one.pair.traffic)),
        }
    }
    let (inbound, in_fit) = inbound.map(|list| list.extended_to_allow(&clients)).unzip();
    let (outbound, out_fit) = outbound
        .map(|list| list.extended_to_allow(&destinations))
        .unzip();
    let mut notes = format_suggestion_caveats(seen);
    for (list, fit) in [
        (AccessDirection::In, in_fit),
        (AccessDirection::Out, out_fit),
    ] {
        let list = list.as_str();
        notes.extend(match fit {
            Some(ListExtensionPrecision::Widened) => Some(format!(
                "`{list}` allows more than was seen, because a list has at most {MAX_ENTRIES} entries"
            )),
            Some(ListExtensionPrecision::Full) => Some(format!("`{list}` has no room for the traffic that was seen")),
            Some(ListExtensionPrecision::Exact) | None => None,
        });
    }
    let host = members.iter().find(|member| member.record.is_host_target());
    let command = host.and_then(|host| {
        let network = host.record.network.as_ref()?;
        let list = inbound.as_ref()?;
        Some(format!("netpipe attach host net:{network} --in '{list}'"))
    });
    let (project, compose_service) = first
        .record
        .compose_project_and_service()
        .map(|(one, other)| (one.into(), other.into()))
        .unzip();
    Some(AccessListSuggestion {
        tenant: first.tenant.clone(),
        service: first.label.clone(),
        project,
        compose_service,
        inbound,
        outbound: outbound.filter(|_| host.is_none()),
        command,
        notes,
        is_repeated,
    })
}

/// One list for all links of a service. Their lists differ during an update, and in networks with different defaults.
fn merge_current_lists_of_replicas<'l, E: Clone + PartialEq + 'l>(
    lists: impl Iterator<Item = &'l AccessList<E>>,
) -> Option<AccessList<E>> {
    lists.cloned().reduce(|mut all, mut next| {
        next.entries.retain(|entry| !all.entries.contains(entry));
        all.entries.append(&mut next.entries);
        all.watch |= next.watch;
        all
    })
}

/// The address of a client that is gone may be any container's tomorrow.
fn should_suggest_flow(seen: &DeniedFlowWithContainers<'_>) -> bool {
    !seen.is_only_trace_probes()
        && !seen.is_client_gone
        && !seen.peer.is_masqueraded()
        && !seen.pair.is_searched
}

fn format_suggestion_caveats(seen: &[DeniedFlowWithContainers<'_>]) -> Vec<String> {
    let (taken, left_out): (Vec<_>, Vec<_>) = seen.iter().partition(|one| should_suggest_flow(one));
    // Any entry for the same end allows its lookups, and the pings of a client.
    let with_ports = taken.iter().filter(|it| it.pair.traffic.ports().is_some());
    let with_ports = BTreeSet::from_iter(with_ports.map(|it| (it.peer.direction(), &it.peer_name)));
    let echo = format!("port {PING_PLACEHOLDER_PORT} stands for the pings of");
    let mut all: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut note = |why, text: String| all.entry(why).or_default().insert(text);
    for one in left_out {
        let why = if one.is_only_trace_probes() {
            "left out, because only `netpipe trace` has sent it:"
        } else if one.pair.is_searched {
            "left out, because a resolver has added a search domain; if the name exists, add:"
        } else if one.peer.is_masqueraded() {
            let why =
                "left out, because a container or a masqueraded client came by the published port:";
            note(why, one.pair.traffic.to_string());
            continue;
        } else {
            "left out, because no container has the address any more:"
        };
        note(why, one.peer.format_allow_entry(one.pair.traffic));
    }
    for one in &taken {
        let list = one.peer.direction();
        let traffic = one.pair.traffic;
        let is_alone = !with_ports.contains(&(list, &one.peer_name));
        let entry = || one.peer.format_allow_entry(traffic);
        match (list, traffic) {
            (AccessDirection::In, TrafficProtocolPort::Ping) | (_, TrafficProtocolPort::Lookup)
                if !is_alone =>
            {
                continue;
            }
            (AccessDirection::In, TrafficProtocolPort::Ping) => note(echo.as_str(), entry()),
            (_, TrafficProtocolPort::Lookup) => {
                note("only the name was seen, so add the port:", entry())
            }
            (_, TrafficProtocolPort::Port(..)) => false,
            _ => note("all ports, for pings or another protocol:", entry()),
        };
        if one.verdict() == AccessVerdict::Denied {
            note("denied so far:", entry());
        }
        if one.probes > 0 {
            note("also sent by `netpipe trace`:", entry());
        }
    }
    let line = |(why, entries): (&str, BTreeSet<String>)| {
        let more = entries.len().saturating_sub(MAX_ENTRIES_PER_NOTE);
        let more = (more > 0).then(|| format!("and {more} more"));
        let first = entries.into_iter().take(MAX_ENTRIES_PER_NOTE);
        format!("{why} {}", join_with_commas(first.chain(more)))
    };
    all.into_iter().map(line).collect()
}
