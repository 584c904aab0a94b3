//! Pairs the attachments that a topology file lists for a target with the records of that target.

use std::slice::from_ref;

use ipnetwork::IpNetwork;

use super::attachment_decision::{choose_attachment_change_mode, may_replace};
use super::snapshot::HostRecordsSnapshot;
use netpipe_attach::access::labels;
use netpipe_attach::attach::compare::{self, diff_request_against_record};
use netpipe_attach::attach::decision::{
    AttachDecisionInputs, AttachmentChangeMode, decide_how_to_change_attachment,
};
use netpipe_attach::attach::omitted_options;
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::AttachRequest;

#[derive(Clone, Copy)]
enum MatchingPass {
    /// Pairs a request with the record whose interface name the request specifies.
    Ifname,
    /// Pairs a request with a record that already satisfies the request.
    Satisfied,
    /// Pairs a request with a record that differs only in the prefix lengths of its addresses.
    PrefixLength,
    /// Pairs a request that prunes nothing with the record that the same command would change.
    Command,
    /// Pairs a request with a record that would otherwise be pruned, and that can be changed in
    /// place to match.
    Reuse,
    /// Pairs a request with a record that would otherwise be pruned together with another's guard.
    Guarded,
}

impl MatchingPass {
    /// The passes, from the strictest to the loosest.
    const ALL: [Self; 6] = [
        Self::Ifname,
        Self::Satisfied,
        Self::PrefixLength,
        Self::Command,
        Self::Reuse,
        Self::Guarded,
    ];

    fn accepts(
        self,
        host_records: &HostRecordsSnapshot<'_>,
        request: &AttachRequest,
        record: &AttachmentRecord,
    ) -> bool {
        // A request that names its interface takes part in the first pass alone, and a request
        // without a name in the others.
        match (self, &request.ifname) {
            (Self::Ifname, Some(ifname)) => record.owner.ifname == *ifname,
            (Self::Satisfied, None) => compare::link_satisfies_request(request, record),
            (Self::PrefixLength, None) => {
                diff_request_against_record(request, record).only_prefix_lengths_conflict()
            }
            (Self::Command, None) => {
                choose_attachment_change_mode(host_records, request, record)
                    == AttachmentChangeMode::Move
                    && compare::find_matching_attachment(request, from_ref(record)).is_some()
            }
            (Self::Reuse, None) => can_reuse_pruned_attachment(host_records, request, record),
            (Self::Guarded, None) => {
                is_prunable_and_replaceable(host_records, request, record)
                    && has_guard_of_others(host_records, request, record)
            }
            _ => false,
        }
    }
}

/// Decides which existing attachment of a target each request is about. Returns each request's
/// index in `records`, or `None` if it has no partner.
///
/// Each record is used at most once. All requests go through the strictest pass before the next is
/// tried, so that a loose match cannot take a record that another request fits better.
pub(super) fn match_requests_to_records(
    host_records: &HostRecordsSnapshot<'_>,
    requests: &[Result<AttachRequest>],
    records: &[AttachmentRecord],
) -> Vec<Option<usize>> {
    let mut is_matched = vec![false; records.len()];
    let mut record_indexes = vec![None; requests.len()];

    for pass in MatchingPass::ALL {
        for (request, record_index) in requests.iter().zip(&mut record_indexes) {
            let Ok(request) = request else { continue };
            if record_index.is_some() {
                continue;
            }

            *record_index = (0..records.len()).find(|&index| {
                !is_matched[index] && pass.accepts(host_records, request, &records[index])
            });
            if let Some(index) = *record_index {
                is_matched[index] = true;
            }
        }
    }
    record_indexes
}

/// Returns whether the record has a guard that the file may not remove by omitting it from `request`.
pub(super) fn has_guard_of_others(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let ctx = host_records.ctx;
    if record.guard_setters.is_any_guard_set_by_someone_else(&ctx.origin.guard_setter()) {
        return true;
    }

    // A guard without a recorded setter counts too, unless it comes from a label.
    let networks = host_records.network_specs();
    let mut facts = AttachDecisionInputs::read(ctx, request, record, &networks);
    if let Ok(target) = ctx.resolve_target(&record.owner.target, None)
        && let Ok(lists) = labels::read_access_lists(ctx, &target)
    {
        facts.label_lists =
            record.filter_enforceable_access_lists(lists, facts.find_network(record));
    }
    let decision =
        decide_how_to_change_attachment(request, record, &facts, AttachmentChangeMode::Prune);
    !decision.is_ok_and(|decision| decision.guards.unclaimed.is_empty())
}

/// Returns whether an attachment that would be pruned can instead be changed in place to match the
/// request.
///
/// This spares the container a new interface when the file just changes an address. It is
/// impossible if another attachment needs the old addresses, or if the attachment's network
/// changes. The attachment must then be removed first, and only pruning runs early enough for that.
fn can_reuse_pruned_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    is_prunable_and_replaceable(host_records, request, record)
        && !holds_address_wanted_by_other(host_records, request, record)
        && is_network_left_unchanged(host_records, record)
        && omitted_options::can_change_in_place(
            request,
            record,
            &host_records.networks_after_apply(),
        )
}

fn is_prunable_and_replaceable(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    host_records.should_prune_settings_of(record.topology.as_ref())
        && may_replace(host_records, request, record)
}

/// Returns whether another attachment in the file needs an address that `record` has now and
/// `request` gives up. For an attachment of the same target, needing any address in the same subnet
/// counts too.
fn holds_address_wanted_by_other(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let mut freed_addresses = record.addresses.clone();
    freed_addresses.retain(|freed_address| {
        request.static_addresses().all(|address| address.ip != *freed_address)
    });
    let mut other_requests = host_records.topology.attachments.iter().map(|item| &item.request);
    other_requests.any(|other| other_request_needs_freed_address(other, request, &freed_addresses))
}

fn other_request_needs_freed_address(
    other: &AttachRequest,
    request: &AttachRequest,
    freed_addresses: &[IpNetwork],
) -> bool {
    // A sibling is another request for the same target. `other` may be `request` itself, which is
    // told apart by having the same addresses.
    let is_sibling = other.target == request.target && other.addresses != request.addresses;
    for ip in other.static_ips_of_both_ends() {
        for freed in freed_addresses {
            if ip == freed.ip() || (is_sibling && freed.contains(ip)) {
                return true;
            }
        }
    }
    false
}

fn is_network_left_unchanged(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
) -> bool {
    let Some(name) = &record.network else {
        return true;
    };

    let networks = &host_records.topology.networks;
    let declared = networks.iter().find(|network| network.name == *name);
    match (host_records.find_network(name), declared) {
        (Some(registered), Some(declared)) => registered.spec == declared.request.spec,
        // The file does not list the network, so it stays as it is unless it is pruned.
        (Some(registered), None) => {
            !host_records.should_prune_settings_of(registered.topology.as_ref())
        }
        // The network has no record yet, so a declaration in the file would create it.
        (None, declared) => declared.is_none(),
    }
}
