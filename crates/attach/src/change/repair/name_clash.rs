//! Renames an attachment whose interface name is taken after its target restarted.
//!
//! Docker numbers the interfaces of its networks by its own list, ignoring other links in the
//! namespace (moby, libnetwork/osl/interface_linux.go). So a network that it connects to a stopped
//! container may get the `eth1` that the container had from netpipe.

use crate::link::names;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::old_netns;
use netpipe_context::targets::site::Site;
use netpipe_context::undo::done;
use netpipe_exec::Executor;
use netpipe_plan::teardown;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_tenants::{Scope, converge};

/// Moves the record to a free name, if its own is taken in the target's new namespace and was not
/// requested explicitly. Removes what is left of its link in the old namespace.
pub fn renamed(
    ctx: &Context,
    site: &Site<'_>,
    record: &AttachmentRecord,
    all: &[AttachmentRecord],
) -> Result<Option<AttachmentRecord>> {
    let is_taken = site.inside.link(&record.owner.ifname).is_some();
    if !is_taken || !may_change(record) || record.is_of(ctx.boot_id()?, site.inside.cookie) {
        return Ok(None);
    }
    let registry = ctx.registry()?;
    let veths = registry.veth_records_to(&record.owner.target)?.into_iter();
    let far = veths.filter_map(|veth| Some(veth.peer?.ifname));
    let near = all.iter().map(|other| other.owner.ifname.clone());
    let taken: Vec<IfName> = near.chain(far).collect();
    let mut after = record.clone();
    after.owner.ifname = site.inside.free_ifname(site.place, &taken);
    if record.host_end().is_ok() {
        let cookie = record.netns_cookie;
        if record.host_ifname == Some(names::host_ifname(&record.owner, cookie)?) {
            after.host_ifname = Some(names::host_ifname(&after.owner, cookie)?);
        }
        let link = teardown::leave(record)?;
        let mut host = ctx.host_netlink()?;
        done(Executor::new(&mut host, None, &ctx.interrupt).run_all(&link))?;
    } else {
        old_netns::leave(ctx, record)?;
    }
    registry.rename(record, &after)?;
    converge(ctx, Scope::Renamed(record, &after))?;
    ctx.warn(format!(
        "`{}` of `{}` is another interface by now: the attachment has `{}`",
        record.owner.ifname, record.owner.target, after.owner.ifname
    ));
    Ok(Some(after))
}

/// Whether only the record depends on the interface's name.
fn may_change(record: &AttachmentRecord) -> bool {
    let ifname = &record.owner.ifname;
    let number = ifname.as_str().strip_prefix("eth");
    let is_numbered = number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
    let is_in_settings = record.sysctls.iter().any(|setting| setting.is_of(ifname));
    let kinds = [LinkKind::Bridge, LinkKind::Macvlan, LinkKind::Ipvlan];
    is_numbered
        && record.named == Some(false)
        && !is_in_settings
        && record.leasing.asks.is_empty()
        && kinds.contains(&record.kind)
}
