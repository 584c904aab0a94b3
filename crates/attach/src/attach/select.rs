//! Selects the attachment that a request changes.

use super::compare::find_matching_attachment;
use super::decision::AttachmentChangeMode;
use netpipe_base::{Error, Result};
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, join_with_commas};

/// Returns the one of the target's `records` that the request refers to, or `None` if the request
/// needs a new attachment.
///
/// Without an interface name, `--exact` means the only attachment on the requested link, or else the
/// only attachment.
pub fn select_attachment<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
    mode: AttachmentChangeMode,
) -> Result<Option<&'r AttachmentRecord>> {
    if mode != AttachmentChangeMode::Exact || request.ifname.is_some() {
        return Ok(find_matching_attachment(request, records).map(|(record, _)| record));
    }

    let mut candidates = Vec::from_iter(records);
    candidates.retain(|record| is_on_requested_link(request, record));
    if candidates.is_empty() {
        candidates.extend(records);
    }
    if candidates.len() <= 1 {
        return Ok(candidates.pop());
    }

    let names = candidates
        .iter()
        .map(|record| format!("{} in {}", record.owner.ifname, record.link_name_for_display()));
    let target = &request.target;
    let message = format!("`{target}` has several attachments: {}", join_with_commas(names));
    Err(Error::usage(message).with_hint("pass -i with the name of the interface to change or add"))
}

/// Returns whether the attachment leads where the request does: to the same other target for a veth
/// pair, and otherwise to the same link, and to the same network if the request names one.
fn is_on_requested_link(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    match (&request.peer, &record.peer) {
        (Some(requested_peer), Some(recorded_peer)) => {
            canonicalize_netns_path(&requested_peer.target) == recorded_peer.target
        }
        (None, None) => {
            let is_in_network = request.network.is_none() || request.network == record.network;
            request.link.name == record.link && is_in_network
        }
        _ => false,
    }
}
