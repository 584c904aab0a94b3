//! Renames an attachment whose interface name is taken after its target restarted.
//!
//! Docker numbers the interfaces of its networks by its own list, ignoring other links in the
//! namespace (moby, libnetwork/osl/interface_linux.go). So a network that it connects to a stopped
//! container may get the `eth1` that the container had from netpipe.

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

/// Moves the record to a free name, if its own is taken in the target's new namespace and was not
/// requested explicitly. Removes what is left of its link in the old namespace.
pub fn rename_if_ifname_taken(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
) -> Result<Option<AttachmentRecord>> {
    let is_taken = open_target.inside.link(&record.owner.ifname).is_some();
    if !is_taken
        || !can_rename_interface(record)
        || record.is_in_netns(ctx.boot_id()?, open_target.inside.cookie)
    {
        return Ok(None);
    }
    let registry = ctx.registry()?;
    let veths = registry
        .attachments_with_peer_in(&record.owner.target)?
        .into_iter();
    let far = veths.filter_map(|veth| Some(veth.peer?.ifname));
    let near = all.iter().map(|other| other.owner.ifname.clone());
    let taken: Vec<IfName> = near.chain(far).collect();
    let mut after = record.clone();
    after.owner.ifname = open_target
        .inside
        .first_free_ifname(open_target.place, &taken);
    if record.host_end().is_ok() {
        let cookie = record.netns_cookie;
        if record.host_ifname == Some(names::derive_host_ifname(&record.owner, cookie)?) {
            after.host_ifname = Some(names::derive_host_ifname(&after.owner, cookie)?);
        }
        let link = teardown::detach_link_steps(record)?;
        let mut host = ctx.open_host_netlink()?;
        first_failed_step_error(
            Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&link),
        )?;
    } else {
        old_netns::delete_stale_link(ctx, record)?;
    }
    registry.rename_attachment(record, &after)?;
    converge(ctx, ConvergeScope::Renamed(record, &after))?;
    ctx.warn(format!(
        "`{}` of `{}` is another interface by now: the attachment has `{}`",
        record.owner.ifname, record.owner.target, after.owner.ifname
    ));
    Ok(Some(after))
}

/// Whether only the record depends on the interface's name.
fn can_rename_interface(record: &AttachmentRecord) -> bool {
    let ifname = &record.owner.ifname;
    let number = ifname.as_str().strip_prefix("eth");
    let is_numbered = number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
    let is_in_settings = record
        .sysctls
        .iter()
        .any(|setting| setting.belongs_to_interface(ifname));
    let kinds = [LinkKind::Bridge, LinkKind::Macvlan, LinkKind::Ipvlan];
    is_numbered
        && record.named == Some(false)
        && !is_in_settings
        && record.leasing.asks.is_empty()
        && kinds.contains(&record.kind)
}
