//! Warns of what the `attach` command leaves in place, although the user probably meant to remove it.

use super::omitted_options::describe_unrequested_settings;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, LinkKind, comma_list_or_dash};

/// The warning for a request that has resulted in `record`. The target had the `earlier` attachments.
pub(super) fn omitted_settings_kept_warning(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    earlier: &[AttachmentRecord],
) -> Option<String> {
    if earlier.iter().all(|old| old.owner != record.owner) {
        return old_interface_stays_warning(request, record, earlier);
    }
    if record.engine_network.is_some() || is_lists_or_services_only(request) {
        return None;
    }

    let networks = ctx.registry().ok()?.readable_networks().ok()?;
    let surplus = describe_unrequested_settings(ctx, request, record, &networks);
    (!surplus.is_empty()).then(|| {
        format!(
            "`{}` keeps what this command omits ({}); to remove that, repeat the command with --exact",
            record.owner.ifname,
            surplus.join("; ")
        )
    })
}

/// Whether a request is the documented way to change only access lists or services.
fn is_lists_or_services_only(request: &AttachRequest) -> bool {
    let updates =
        !request.access_lists().is_empty() || !request.services.is_empty() || request.no_service;
    let lists_more =
        !request.publish.is_empty() || !request.aliases.is_empty() || !request.routes.is_empty();
    updates && !lists_more && !request.replace
}

/// A second interface is probably a failed move if the command has `--replace`, or if both are on one link.
fn old_interface_stays_warning(
    request: &AttachRequest,
    new: &AttachmentRecord,
    earlier: &[AttachmentRecord],
) -> Option<String> {
    if request.ifname.is_some() || request.same_subnet {
        return None;
    }
    let is_segment = !matches!(new.kind, LinkKind::Routed | LinkKind::Dummy);
    let mut own = earlier.iter().filter(|old| old.engine_network.is_none());
    let on_link = own.clone().find(|old| is_segment && old.link == new.link);
    let old = on_link.or_else(|| own.next().filter(|_| request.replace))?;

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
