//! Gives an interface another name if its own is taken after the container has restarted.
//!
//! Docker numbers the interfaces of its networks by its own list, ignoring other links in the
//! namespace (moby, `libnetwork/osl/interface_linux.go`). So a container that was connected to
//! another Docker network while stopped may get Docker's interface under netpipe's name. If netpipe
//! chose that name and nothing depends on it, the record moves to a free name, with a warning.

use crate::link::names;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_exec::Executor;
use netpipe_plan::teardown;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_tenants::{ConvergeScope, converge};

/// Also removes the remains of the link in the old namespace. Returns the renamed record, or `None`
/// if nothing was renamed.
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

    let registry = ctx.registry()?;
    let incoming_veths = registry.attachments_with_peer_in(&record.owner.target)?;
    let mut renamed = record.clone();
    renamed.owner.ifname = choose_free_ifname(open_target, records, incoming_veths);

    let has_host_end = record.host_end().is_ok();
    if has_host_end {
        // If netpipe derived the host end's name from the interface name, derive it again.
        let cookie = record.netns_cookie;
        if record.host_ifname == Some(names::derive_host_ifname(&record.owner, cookie)?) {
            renamed.host_ifname = Some(names::derive_host_ifname(&renamed.owner, cookie)?);
        }
        delete_link_from_host(ctx, record)?;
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

/// Returns a name that no link or record of the target has. `incoming_veths` are the pairs whose peer
/// end is in the target.
fn choose_free_ifname(
    open_target: &OpenTarget<'_>,
    records: &[AttachmentRecord],
    incoming_veths: Vec<AttachmentRecord>,
) -> IfName {
    let own_names = records.iter().map(|other| other.owner.ifname.clone());
    let peer_names = incoming_veths.into_iter().filter_map(|veth| Some(veth.peer?.ifname));
    let taken_names: Vec<IfName> = own_names.chain(peer_names).collect();
    open_target.netns_state.first_free_ifname(open_target.resolved_target, &taken_names)
}

fn delete_link_from_host(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let steps = teardown::plan_removing_attachment_link(record)?;
    let mut host = ctx.open_host_netlink()?;
    let failed = Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&steps);
    fail_with_first_step_error(failed)
}

/// Returns whether the interface can be renamed, because netpipe chose its `ethN` name and nothing
/// but the record depends on that name.
fn can_rename_interface(record: &AttachmentRecord) -> bool {
    let ifname = &record.owner.ifname;
    let number = ifname.as_str().strip_prefix("eth");
    let is_numbered = number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
    let is_used_in_sysctls =
        record.sysctls.iter().any(|setting| setting.belongs_to_interface(ifname));
    let renamable_kinds = [LinkKind::Bridge, LinkKind::Macvlan, LinkKind::Ipvlan];
    // `named` is `None` in an adopted record, whose name the user may have chosen.
    let is_chosen_by_netpipe = record.named == Some(false);

    is_numbered
        && is_chosen_by_netpipe
        && !is_used_in_sysctls
        && record.leasing.requested_kinds.is_empty()
        && renamable_kinds.contains(&record.kind)
}
