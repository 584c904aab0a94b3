//! Warns when `netpipe attach` has left something in place that the user probably meant to remove.
//!
//! Without `--exact`, the command adds and does not take away, which can surprise in two ways.
//! Someone who repeats it without an earlier `--route` may expect the route to go, but it stays.
//! And someone who attached `web` to `br0` with `10.0.0.5/24`, and now does so with `10.1.0.5/24`,
//! may expect the address to change, but gets a second interface. In both cases the command
//! succeeds, with a warning that says how to remove the leftover.

use super::omitted_options::describe_unrequested_settings;
use netpipe_base::command;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, LinkKind, comma_list_or_dash};

/// Returns a warning if `record`, the result of `request`, keeps settings that the request omits,
/// or if an old interface remains.
///
/// `previous_records` are the target's attachments before the request.
pub(super) fn omitted_settings_kept_warning(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    previous_records: &[AttachmentRecord],
) -> Option<String> {
    let is_new_attachment = previous_records.iter().all(|old| old.owner != record.owner);
    if is_new_attachment {
        old_interface_stays_warning(request, record, previous_records)
    } else {
        surplus_settings_warning(ctx, request, record)
    }
}

/// Returns a warning that lists the settings which an existing attachment has and the request omits.
fn surplus_settings_warning(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Option<String> {
    // A container engine's link gets its settings from the engine, not from this command.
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
    // With `--ifname` or `--same-subnet`, the user has asked for another interface.
    if request.ifname.is_some() || request.same_subnet {
        return None;
    }

    let old = find_interface_meant_to_move(request, new, previous_records)?;
    let ifname = &old.owner.ifname;
    let vlan = match &old.vlan {
        Some(vlan) => format!(", VLAN {vlan},"),
        None => String::new(),
    };
    Some(format!(
        "`{ifname}` stays in {}{} with {}; to remove it, run `{}`; with --exact, `attach` moves \
         an interface instead of adding one",
        old.link_label(),
        vlan,
        comma_list_or_dash(old.static_and_leased_addresses()),
        command!("netpipe detach", old.owner.target, ifname)
    ))
}

/// Returns an old attachment on the same link as `new` or, with `--replace`, the first old one.
/// Ignores the links that a container engine manages.
fn find_interface_meant_to_move<'r>(
    request: &AttachRequest,
    new: &AttachmentRecord,
    previous_records: &'r [AttachmentRecord],
) -> Option<&'r AttachmentRecord> {
    let candidates = || {
        previous_records
            .iter()
            .filter(|old| old.engine_network.is_none())
    };

    let is_on_shared_segment = !matches!(new.kind, LinkKind::Routed | LinkKind::Dummy);
    if is_on_shared_segment && let Some(old) = candidates().find(|old| old.link == new.link) {
        return Some(old);
    }
    if request.replace {
        candidates().next()
    } else {
        None
    }
}
