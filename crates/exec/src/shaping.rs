//! Applies the traffic shaping of `netpipe shape` to a link in a container.
//!
//! With both a delay and a rate, netem is the link's root qdisc and tbf is its child. A change can
//! take several requests to the kernel, and if one of them fails, the previous qdiscs are put back.

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt, command};
use netpipe_plan::{NetnsSide, ShapingStep};
use netpipe_spec::IfName;
use netpipe_sys::feature_probe::{QdiscKind, ScratchNetns};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::qdisc::{
    self, NETEM_HANDLE, RootQdiscOwnership, ShapingQdiscs, SharedRateLimit, TBF_HANDLE,
};
use netpipe_sys::{link, netns};

impl Executor<'_> {
    /// Sets a link's qdiscs, and returns whether they changed.
    ///
    /// A root qdisc that another program installed is left alone: clearing succeeds without a
    /// change, and setting fails.
    pub(super) fn apply_shaping_step(&mut self, step: &ShapingStep) -> Result<bool> {
        let ShapingStep { dev, desired, .. } = step;
        let error_message = || format!("cannot shape `{dev}`");
        let index = match self.cached_ifindex(NetnsSide::Target, dev)? {
            Ok(index) => index,
            // The link has been deleted, and its qdiscs with it, so there is nothing to clear.
            Err(error) if error.is_not_found() && desired.is_empty() => return Ok(false),
            Err(error) => return Err(Error::failed(error_message()).with_cause(error)),
        };

        let netlink = self.netlink_for_side(NetnsSide::Target)?;
        let qdiscs = qdisc::list(netlink).or_fail_with(error_message)?;
        let current = match qdisc::classify_root_qdisc_ownership(&qdiscs, index) {
            RootQdiscOwnership::Foreign(..) if desired.is_empty() => return Ok(false),
            root @ RootQdiscOwnership::Foreign(..) => return Err(foreign_qdisc_error(dev, &root)),
            root => root.netpipe_shaping(),
        };
        if desired.matches_within_rounding(&current) {
            return Ok(false);
        }

        if let Err((kind, error)) = update_qdiscs(netlink, index, desired, &current) {
            // Restore the previous qdiscs here: the executor undoes only the steps that succeeded.
            let wrapped = qdisc_error(error_message(), kind, error);
            return Err(match restore_qdiscs(netlink, index, &current) {
                Ok(()) => wrapped,
                Err((_, restore_error)) => wrapped.with_hint(format!(
                    "its previous traffic shaping could not be restored: {restore_error}"
                )),
            });
        }
        Ok(true)
    }
}

/// Sets or removes the limit on a link's rate. Leaves another program's root qdisc alone, and its
/// queue below the tbf for as long as the tbf stays.
pub(super) fn set_or_remove_tbf_rate_limit(
    netlink: &mut NetlinkSocket,
    dev: &IfName,
    limit: Option<&SharedRateLimit>,
) -> Result<()> {
    let error_message = || format!("cannot change the rate of `{dev}`");
    let index = link::require_index_by_name(netlink, dev.as_str()).or_fail_with(error_message)?;
    let qdiscs = qdisc::list(netlink).or_fail_with(error_message)?;
    let current = match qdisc::classify_root_qdisc_ownership(&qdiscs, index) {
        root @ RootQdiscOwnership::Foreign(..) if limit.is_some() => {
            return Err(foreign_qdisc_error(dev, &root));
        }
        root => root.netpipe_shaping(),
    };

    let desired = ShapingQdiscs { netem: None, tbf: limit.map(|limit| limit.tbf) };
    update_qdiscs(netlink, index, &desired, &current)
        .map_err(|(kind, error)| qdisc_error(error_message(), kind, error))?;

    let keeps_foreign_queue = can_modify_root_qdisc_in_place(&desired, &current)
        && qdisc::has_foreign_child_qdisc_under_tbf(&qdiscs, index);
    let Some(limit) = limit.filter(|_| !keeps_foreign_queue) else {
        return Ok(());
    };
    match qdisc::set_fq_codel_as_tbf_child(netlink, index, &limit.queue) {
        // Without fq_codel, the flows share the tbf's own FIFO.
        Err(error) if error.errno == libc::ENOENT => Ok(()),
        result => result.map_err(|error| wrap_kernel_error(error_message(), error)),
    }
}

/// Fails if the kernel is known to lack the qdisc of a rate limit.
pub fn require_tbf_support() -> Result<()> {
    let scratch = netns::create_unnamed().and_then(ScratchNetns::open);
    match scratch.map(|mut scratch| scratch.try_add_test_qdisc(QdiscKind::Tbf)) {
        Ok(Err(error)) if error.errno == libc::ENOENT => {
            Err(qdisc_error("cannot limit a rate".into(), "tbf", error))
        }
        _ => Ok(()),
    }
}

pub fn foreign_qdisc_error(dev: &IfName, root: &RootQdiscOwnership) -> Error {
    Error::conflict(format!("`{dev}` has a qdisc that netpipe does not manage: `{root}`"))
        .with_hint(format!(
            "remove it in the target, if nothing needs it: {}",
            command!("tc qdisc del dev", dev, "root")
        ))
}

/// The error holds the kind of qdisc that the kernel rejected, such as `netem`, or just `qdisc` if
/// the request was for no particular kind.
type QdiscResult = std::result::Result<(), (&'static str, KernelError)>;

/// Changes a link's qdiscs from `current` to `desired`. A qdisc that is kept is modified in place,
/// so that its queued packets are not lost.
fn update_qdiscs(
    netlink: &mut NetlinkSocket,
    link_index: u32,
    desired: &ShapingQdiscs,
    current: &ShapingQdiscs,
) -> QdiscResult {
    let tag_error = |kind: &'static str| move |error| (kind, error);
    let remaining = if can_modify_root_qdisc_in_place(desired, current) {
        *current
    } else {
        delete_root_qdisc(netlink, link_index, current).map_err(tag_error("qdisc"))?;
        ShapingQdiscs::default()
    };

    if let Some(netem) = desired.netem
        && desired.netem != remaining.netem
    {
        qdisc::set_netem(netlink, link_index, &netem).map_err(tag_error("netem"))?;
    }
    match &desired.tbf {
        Some(tbf) => {
            let is_child_of_netem = desired.netem.is_some();
            qdisc::set_tbf(netlink, link_index, is_child_of_netem, tbf).map_err(tag_error("tbf"))
        }
        None if remaining.netem.is_some() && remaining.tbf.is_some() => {
            let deleted = qdisc::delete_child_tbf(netlink, link_index);
            deleted.map(drop).map_err(tag_error("tbf"))
        }
        None => Ok(()),
    }
}

/// Returns whether the current root qdisc can be modified into the desired one. netem is the root if
/// there is one, with tbf as its child. Otherwise tbf is the root.
fn can_modify_root_qdisc_in_place(desired: &ShapingQdiscs, current: &ShapingQdiscs) -> bool {
    match (&desired.netem, &current.netem) {
        _ if desired.has_smaller_tbf_burst_than(current) => false,
        (Some(_), Some(current_netem)) => !current_netem.has_foreign_options,
        (None, None) => desired.tbf.is_some() && current.tbf.is_some(),
        _ => false,
    }
}

fn restore_qdiscs(
    netlink: &mut NetlinkSocket,
    link_index: u32,
    before: &ShapingQdiscs,
) -> QdiscResult {
    let tag_error = |error| ("qdisc", error);
    let qdiscs = qdisc::list(netlink).map_err(tag_error)?;
    update_qdiscs(
        netlink,
        link_index,
        before,
        &qdisc::classify_root_qdisc_ownership(&qdiscs, link_index).netpipe_shaping(),
    )
}

fn delete_root_qdisc(
    netlink: &mut NetlinkSocket,
    link_index: u32,
    current: &ShapingQdiscs,
) -> KernelResult<bool> {
    match (current.netem, current.tbf) {
        (Some(_), _) => qdisc::delete_root(netlink, link_index, NETEM_HANDLE),
        (None, Some(_)) => qdisc::delete_root(netlink, link_index, TBF_HANDLE),
        (None, None) => Ok(false),
    }
}

fn qdisc_error(message: String, kind: &str, error: KernelError) -> Error {
    match error.errno {
        // The kernel returns ENOENT for an unknown kind of qdisc (`qdisc_create` in
        // net/sched/sch_api.c).
        libc::ENOENT => Error::failed(format!("kernel has no {kind} support"))
            .with_cause(error)
            .with_hint(command!("modprobe", format!("sch_{kind}")).to_string()),
        _ => wrap_kernel_error(message, error),
    }
}
