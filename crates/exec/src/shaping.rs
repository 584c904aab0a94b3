//! Changes the queueing disciplines of a link in the target.

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_plan::{NetnsSide, ShapingStep};
use netpipe_spec::IfName;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::qdisc::{self, NETEM_HANDLE, RootQdiscOwnership, ShapingQdiscs, TBF_HANDLE};

impl Executor<'_> {
    pub(super) fn apply_shaping_step(&mut self, step: &ShapingStep) -> Result<bool> {
        let ShapingStep { dev, wanted, .. } = step;
        let cannot = || format!("cannot shape `{dev}`");
        let index = match self.cached_ifindex(NetnsSide::Target, dev)? {
            Ok(index) => index,
            // With the link its disciplines are gone.
            Err(error) if error.is_not_found() && wanted.is_empty() => return Ok(false),
            Err(error) => return Err(Error::failed(cannot()).with_cause(error)),
        };
        let netlink = self.netlink_for_side(NetnsSide::Target)?;
        let all = qdisc::list(netlink).or_fail_with(cannot)?;
        let now = match qdisc::classify_root_qdisc_ownership(&all, index) {
            RootQdiscOwnership::Foreign(..) if wanted.is_empty() => return Ok(false),
            root @ RootQdiscOwnership::Foreign(..) => return Err(foreign_qdisc_error(dev, &root)),
            root => root.netpipe_shaping(),
        };
        if wanted.matches_within_rounding(&now) {
            return Ok(false);
        }
        if let Err((kind, error)) = update_qdiscs(netlink, index, wanted, &now) {
            // Undo the changes so far.
            let failed = qdisc_error(cannot(), kind, error);
            return Err(match restore_qdiscs(netlink, index, &now) {
                Ok(()) => failed,
                Err((_, why)) => {
                    failed.with_hint(format!("its previous shape could not be restored: {why}"))
                }
            });
        }
        Ok(true)
    }
}

pub fn foreign_qdisc_error(dev: &IfName, root: &RootQdiscOwnership) -> Error {
    Error::conflict(format!(
        "`{dev}` has a queueing discipline that is not netpipe's: `{root}`"
    ))
    .with_hint(format!(
        "remove it in the target, if nothing needs it: tc qdisc del dev {dev} root"
    ))
}

type QdiscResult = std::result::Result<(), (&'static str, KernelError)>;

/// Makes one of the other. A discipline that stays is changed in its place, so that it keeps
/// what is on its way.
fn update_qdiscs(
    netlink: &mut NetlinkSocket,
    link: u32,
    wanted: &ShapingQdiscs,
    now: &ShapingQdiscs,
) -> QdiscResult {
    let stays = match (&wanted.netem, &now.netem) {
        (Some(_), Some(now)) => !now.odd,
        (None, None) => wanted.tbf.is_some() && now.tbf.is_some(),
        _ => false,
    };
    let named = |kind: &'static str| move |error| (kind, error);
    if !stays {
        delete_root_qdisc(netlink, link, now).map_err(named("qdisc"))?;
    }
    let had = if stays {
        *now
    } else {
        ShapingQdiscs::default()
    };
    if let Some(netem) = wanted.netem.filter(|_| wanted.netem != had.netem) {
        qdisc::set_netem(netlink, link, &netem).map_err(named("netem"))?;
    }
    match &wanted.tbf {
        Some(tbf) => {
            qdisc::set_tbf(netlink, link, wanted.netem.is_some(), tbf).map_err(named("tbf"))
        }
        None if had.netem.is_some() && had.tbf.is_some() => {
            let gone = qdisc::delete_child_tbf(netlink, link);
            gone.map(drop).map_err(named("tbf"))
        }
        None => Ok(()),
    }
}

fn restore_qdiscs(netlink: &mut NetlinkSocket, link: u32, before: &ShapingQdiscs) -> QdiscResult {
    let named = |error| ("qdisc", error);
    let all = qdisc::list(netlink).map_err(named)?;
    update_qdiscs(
        netlink,
        link,
        before,
        &qdisc::classify_root_qdisc_ownership(&all, link).netpipe_shaping(),
    )
}

fn delete_root_qdisc(
    netlink: &mut NetlinkSocket,
    link: u32,
    now: &ShapingQdiscs,
) -> KernelResult<bool> {
    match (now.netem, now.tbf) {
        (Some(_), _) => qdisc::delete_root(netlink, link, NETEM_HANDLE),
        (None, Some(_)) => qdisc::delete_root(netlink, link, TBF_HANDLE),
        (None, None) => Ok(false),
    }
}

fn qdisc_error(cannot: String, kind: &str, error: KernelError) -> Error {
    match error.errno {
        // That is how it says that it knows none of the kind (`qdisc_create` in
        // net/sched/sch_api.c).
        libc::ENOENT => Error::failed(format!("kernel has no {kind} support"))
            .with_cause(error)
            .with_hint(format!("modprobe sch_{kind}")),
        _ => wrap_kernel_error(cannot, error),
    }
}
