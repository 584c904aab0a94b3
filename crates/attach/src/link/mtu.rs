//! Chooses the MTU of a recorded attachment again, because its bridge or NIC may have changed.

use std::collections::HashMap;

use super::nic;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::mtu_limits;
use netpipe_host::bridge::mtu_refit::{AttachmentMtuComparer, check_attachment_accepts_mtu};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::mtu::{MtuLimits, record_with_new_mtu, set_new_link_mtus_in_record};
use netpipe_plan::shaping::shape_to_qdiscs;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_sys::netlink::NetlinkSocket;

/// Chooses the MTUs of a link that is about to be recreated. The link keeps its MTU if its IPv6
/// settings or its traffic shaping rule out the new one.
pub(crate) fn choose_for_recreated_link(
    ctx: &Context,
    host: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    pending: &mut AttachmentRecord,
) -> Result<()> {
    // A moved NIC brings its own MTU.
    if pending.kind == LinkKind::Phys {
        return Ok(());
    }

    let limits = mtu_limits::read_for_recreated_link(ctx, host, attach_point)?;
    let mut fitted = pending.clone();
    set_new_link_mtus_in_record(&limits, &mut fitted);
    let is_usable = check_attachment_accepts_mtu(pending, fitted.mtu).is_ok()
        && pending.shape.as_ref().is_none_or(|shape| shape_to_qdiscs(shape, fitted.mtu).is_ok());
    *pending = if is_usable { fitted } else { record_with_new_mtu(&limits, pending, pending.mtu) };
    Ok(())
}

/// Chooses the MTUs of a link without `--mtu` again, because its network's MTU has changed. If the
/// bridge or card cannot be read, its limits apply when the link is recreated.
pub(crate) fn set_record_mtus_from_network_mtu(ctx: &Context, record: &mut AttachmentRecord) {
    if !record.follows_network_mtu() {
        return;
    }
    let read_limits = || {
        let mut host = ctx.open_host_netlink()?;
        let attach_point = nic::resolve_recorded_attach_point(ctx, &mut host, record)?;
        mtu_limits::read_for_recreated_link(ctx, &mut host, &attach_point)
    };
    let limits = read_limits().unwrap_or_default();

    let mut fitted = record.clone();
    fitted.own_mtu = Some(false);
    set_new_link_mtus_in_record(&limits, &mut fitted);
    if check_attachment_accepts_mtu(record, fitted.mtu).is_ok() {
        *record = fitted;
    }
}

/// Stores the MTUs that a running link needs now, and returns the record if they differ. A bridge or
/// NIC that cannot be read is left to the comparison of the link, which reports it.
pub(crate) fn recompute_and_store_link_mtus(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    let fitted = if record.nic.is_some() {
        copy_record_with_mtus_fitting_nic(ctx, host, record)
    } else {
        copy_record_with_mtus_fitting_bridge(ctx, host, record)
    };
    if let Some(fitted) = &fitted {
        ctx.registry()?.update_attachment(record, fitted)?;
    }
    Ok(fitted)
}

/// Returns the record with the MTUs that its link on a bridge needs, or `None` if they fit.
pub(crate) fn copy_record_with_mtus_fitting_bridge(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Option<AttachmentRecord> {
    if !record.kind.is_kind_with_veth_end_on_host() || record.is_unfinished() {
        return None;
    }
    AttachmentMtuComparer::compute_record_if_mtu_must_change(ctx, host, record).ok()?
}

/// Follows a parent NIC that has shrunk, to which the kernel has already lowered the link.
fn copy_record_with_mtus_fitting_nic(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Option<AttachmentRecord> {
    let attach_point = nic::resolve_recorded_attach_point(ctx, host, record).ok()?;
    let limits = MtuLimits::from_attach_point(&attach_point);
    let mtu = limits.choose_mtu_for_running_link(record);
    let needs_change = mtu != record.mtu && check_attachment_accepts_mtu(record, mtu).is_ok();
    needs_change.then(|| record_with_new_mtu(&limits, record, mtu))
}

/// The bridges that have been read to compare their attachments' MTUs.
#[derive(Default)]
pub(crate) struct BridgeMtuLimitCache {
    quick: HashMap<IfName, Option<AttachmentMtuComparer>>,
    confirmed: HashMap<IfName, Option<AttachmentMtuComparer>>,
}

impl BridgeMtuLimitCache {
    /// Like [`copy_record_with_mtus_fitting_bridge`], for a caller that compares many attachments.
    pub(crate) fn find_record_with_mtus_fitting_bridge(
        &mut self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Option<AttachmentRecord> {
        if !record.kind.is_kind_with_veth_end_on_host() || record.is_unfinished() {
            return None;
        }
        let quick = self.quick.entry(record.link.clone());
        let quick = quick.or_insert_with(|| {
            AttachmentMtuComparer::read_approximate_bridge_mtu_limits(ctx, record).ok()?
        });
        quick.as_ref()?.refit(record)?;

        let confirmed = self.confirmed.entry(record.link.clone());
        let confirmed =
            confirmed.or_insert_with(|| AttachmentMtuComparer::read(ctx, record).ok()?);
        confirmed.as_ref()?.refit(record)
    }
}
