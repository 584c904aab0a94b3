//! Warns when a typed `netpipe attach` has left something that the user may have meant to replace.

use super::outcome::AttachOutcome;
use netpipe_base::command;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, LinkKind, comma_list_or_dash};

/// Warns if an attachment has gained an address beside ones that the request omits. Unlike a named
/// option, an address does not replace its predecessor.
pub(super) fn warn_if_old_addresses_remain(
    ctx: &Context,
    request: &AttachRequest,
    before: &AttachmentRecord,
    outcome: &mut AttachOutcome,
) {
    let names_chosen_addresses = (request.wants_auto_address() && before.auto)
        || (request.wants_lease() && !before.leasing.requested_kinds.is_empty());
    // An engine's link gets its addresses from the engine, not from this command.
    if !matches!(ctx.origin, RequestOrigin::Typed(_))
        || before.engine_network.is_some()
        || names_chosen_addresses
    {
        return;
    }

    let old_addresses = before.static_and_leased_addresses();
    let (mut kept, added): (Vec<_>, Vec<_>) = outcome
        .record
        .static_and_leased_addresses()
        .into_iter()
        .partition(|address| old_addresses.iter().any(|old| old.ip() == address.ip()));
    kept.retain(|address| {
        let mut named = request.static_addresses();
        named.all(|named| named.ip.ip() != address.ip())
    });
    if !added.is_empty() && !kept.is_empty() {
        outcome.warnings.push(format!(
            "`{}` also keeps {}; to remove what this command omits, repeat it with --exact",
            before.owner.ifname,
            comma_list_or_dash(&kept)
        ));
    }
}

/// Warns if a new interface is on the same link as an old one, which the user may have meant to
/// change.
pub(super) fn warn_if_second_interface_on_same_link(
    ctx: &Context,
    request: &AttachRequest,
    outcome: &mut AttachOutcome,
    old_records: &[AttachmentRecord],
) {
    let new = &outcome.record;
    // With `--ifname` or `--same-subnet`, the user has asked for another interface.
    if !matches!(ctx.origin, RequestOrigin::Typed(_))
        || request.ifname.is_some()
        || request.same_subnet
        || matches!(new.kind, LinkKind::Routed | LinkKind::Dummy)
    {
        return;
    }
    let is_on_link = |old: &&AttachmentRecord| old.engine_network.is_none() && old.link == new.link;
    let Some(old) = old_records.iter().find(is_on_link) else {
        return;
    };

    let ifname = &old.owner.ifname;
    let vlan = match &old.vlan {
        Some(vlan) => format!(", VLAN {vlan},"),
        None => String::new(),
    };
    outcome.warnings.push(format!(
        "`{ifname}` stays in {}{} with {}; to remove it, run `{}`; with --exact, `attach` moves \
         an interface instead of adding one",
        old.link_name_for_display(),
        vlan,
        comma_list_or_dash(old.static_and_leased_addresses()),
        command!("netpipe detach", old.owner.target, ifname)
    ));
}
