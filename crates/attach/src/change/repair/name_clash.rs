//! Renames an attachment whose interface name is taken after its target restarted.
//!
//! Docker numbers the interfaces of its networks by its own list, ignoring other links in the
//! namespace (moby, libnetwork/osl/interface_linux.go). So if Docker connects a network to a
//! stopped container, that network may get the name `eth1` that netpipe's link had.

use crate::link::names;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::first_failed_step_error;
use netpipe_exec::Executor;
use netpipe_plan::teardown;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_tenants::{ConvergeScope, converge};

/// Renames the attachment to a free interface name if its name is taken in the target's new
/// namespace and `can_rename_interface` allows it. Also removes the remains of its link in the old
/// namespace. Returns the renamed record, or `None` if nothing was renamed.
pub fn rename_if_ifname_taken(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Option<AttachmentRecord>> {
    let is_taken = open_target.netns_state.link(&record.owner.ifname).is_some();
    if !is_taken
        || !can_rename_interface(record)
        || record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie)
    {
        return Ok(None);
    }

    // Choose a name that no link or record of the target has.
    let registry = ctx.registry()?;
    let veths = registry
        .attachments_with_peer_in(&record.owner.target)?
        .into_iter();
    let peer_names = veths.filter_map(|veth| Some(veth.peer?.ifname));
    let own_names = records.iter().map(|other| other.owner.ifname.clone());
    let taken_names: Vec<IfName> = own_names.chain(peer_names).collect();
    let mut renamed = record.clone();
    renamed.owner.ifname = open_target
        .netns_state
        .first_free_ifname(open_target.resolved_target, &taken_names);

    // Delete the old link. A derived host end name follows the new interface name.
    if record.host_end().is_ok() {
        let cookie = record.netns_cookie;
        if record.host_ifname == Some(names::derive_host_ifname(&record.owner, cookie)?) {
            renamed.host_ifname = Some(names::derive_host_ifname(&renamed.owner, cookie)?);
        }
        let detach_steps = teardown::detach_link_steps(record)?;
        let mut host = ctx.open_host_netlink()?;
        first_failed_step_error(
            Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&detach_steps),
        )?;
    } else {
        old_netns::delete_stale_link(ctx, record)?;
    }

    registry.rename_attachment(record, &renamed)?;
    converge(ctx, ConvergeScope::Renamed(record, &renamed))?;
    ctx.warn(format!(
        "`{}` of `{}` is now a different interface: the attachment has `{}`",
        record.owner.ifname, record.owner.target, renamed.owner.ifname
    ));
    Ok(Some(renamed))
}

/// Returns whether the interface can be renamed, because netpipe chose its `ethN` name and nothing
/// but the record depends on that name.
fn can_rename_interface(record: &AttachmentRecord) -> bool {
    let ifname = &record.owner.ifname;
    let number = ifname.as_str().strip_prefix("eth");
    let is_numbered = number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
    let is_used_in_sysctls = record
        .sysctls
        .iter()
        .any(|setting| setting.belongs_to_interface(ifname));
    let renamable_kinds = [LinkKind::Bridge, LinkKind::Macvlan, LinkKind::Ipvlan];

    is_numbered
        && record.named == Some(false)
        && !is_used_in_sysctls
        && record.leasing.requested_kinds.is_empty()
        && renamable_kinds.contains(&record.kind)
}
