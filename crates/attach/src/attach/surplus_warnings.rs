//! Warns about settings and interfaces that `attach` leaves in place although the user probably
//! meant to remove them.

use super::omitted_options::describe_unrequested_settings;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, LinkKind, comma_list_or_dash};

/// Returns a warning if `record`, the result of `request`, keeps settings that the request omits,
/// or if an old interface remains. `previous_records` are the target's attachments before the
/// request.
pub(super) fn omitted_settings_kept_warning(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    previous_records: &[AttachmentRecord],
) -> Option<String> {
    if previous_records.iter().all(|old| old.owner != record.owner) {
        return old_interface_stays_warning(request, record, previous_records);
    }
    if record.engine_network.is_some() || is_lists_or_services_only(request) {
        return None;
    }

    let networks = ctx.registry().ok()?.readable_networks().ok()?;
    let surplus = describe_unrequested_settings(ctx, request, record, &networks);
    (!surplus.is_empty()).then(|| {
        format!(
            "`{}` keeps what this command omits ({}); to remove that, repeat the command with \
             --exact",
            record.owner.ifname,
            surplus.join("; ")
        )
    })
}

/// Returns whether a request looks like a command that changes only access lists or services: it
/// sets one of them, and has no ports, aliases, routes or `--replace`.
fn is_lists_or_services_only(request: &AttachRequest) -> bool {
    let sets_lists_or_services =
        !request.access_lists().is_empty() || !request.services.is_empty() || request.no_service;
    let sets_other_options =
        !request.publish.is_empty() || !request.aliases.is_empty() || !request.routes.is_empty();
    sets_lists_or_services && !sets_other_options && !request.replace
}

/// Returns a warning if the user probably meant to move an interface but added a second one: the
/// command has `--replace`, or both interfaces are on the same link.
fn old_interface_stays_warning(
    request: &AttachRequest,
    new: &AttachmentRecord,
    previous_records: &[AttachmentRecord],
) -> Option<String> {
    if request.ifname.is_some() || request.same_subnet {
        return None;
    }

    let is_on_shared_segment = !matches!(new.kind, LinkKind::Routed | LinkKind::Dummy);
    let mut candidates = previous_records
        .iter()
        .filter(|old| old.engine_network.is_none());
    let on_same_link = candidates
        .clone()
        .find(|old| is_on_shared_segment && old.link == new.link);
    let old = match on_same_link {
        Some(old) => old,
        None if request.replace => candidates.next()?,
        None => return None,
    };

    let vlan = old.vlan.as_ref().map(|vlan| format!(", VLAN {vlan},"));
    let ifname = &old.owner.ifname;
    Some(format!(
        "`{ifname}` stays in {}{} with {}; to remove it, run `netpipe detach {} {ifname}`; with \
         --exact, `attach` moves an interface instead of adding one",
        old.link_label(),
        vlan.unwrap_or_default(),
        comma_list_or_dash(old.static_and_leased_addresses()),
        old.owner.target,
    ))
}
