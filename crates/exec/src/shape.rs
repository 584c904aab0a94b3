//! Changes the queueing disciplines of a link in the target.

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Context, Error, Result};
use netpipe_plan::{ShapeStep, Side};
use netpipe_spec::IfName;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::qdisc::{self, NETEM, Root, Shaping, TBF};

impl Executor<'_> {
    pub(super) fn shape(&mut self, step: &ShapeStep) -> Result<bool> {
        let ShapeStep { dev, wanted, .. } = step;
        let cannot = || format!("cannot shape `{dev}`");
        let index = match self.index(Side::Target, dev)? {
            Ok(index) => index,
            // With the link its disciplines are gone.
            Err(error) if error.is_absent() && wanted.is_empty() => return Ok(false),
            Err(error) => return Err(Error::failed(cannot()).because(error)),
        };
        let netlink = self.netlink(Side::Target)?;
        let all = qdisc::list(netlink).or_failed(cannot)?;
        let now = match qdisc::root(&all, index) {
            Root::Foreign(..) if wanted.is_empty() => return Ok(false),
            root @ Root::Foreign(..) => return Err(foreign(dev, &root)),
            root => root.ours(),
        };
        if wanted.has_become(&now) {
            return Ok(false);
        }
        if let Err((kind, error)) = change(netlink, index, wanted, &now) {
            // Undo the changes so far.
            let failed = explain(cannot(), kind, error);
            return Err(match restore(netlink, index, &now) {
                Ok(()) => failed,
                Err((_, why)) => {
                    failed.hint(format!("its previous shape could not be restored: {why}"))
                }
            });
        }
        Ok(true)
    }
}

pub fn foreign(dev: &IfName, root: &Root) -> Error {
    Error::conflict(format!(
        "`{dev}` has a queueing discipline that is not netpipe's: `{root}`"
    ))
    .hint(format!(
        "remove it in the target, if nothing needs it: tc qdisc del dev {dev} root"
    ))
}

type Changed = std::result::Result<(), (&'static str, KernelError)>;

/// Makes one of the other. A discipline that stays is changed in its place, so that it keeps
/// what is on its way.
fn change(netlink: &mut NetlinkSocket, link: u32, wanted: &Shaping, now: &Shaping) -> Changed {
    let stays = match (&wanted.netem, &now.netem) {
        (Some(_), Some(now)) => !now.odd,
        (None, None) => wanted.tbf.is_some() && now.tbf.is_some(),
        _ => false,
    };
    let named = |kind: &'static str| move |error| (kind, error);
    if !stays {
        clear(netlink, link, now).map_err(named("qdisc"))?;
    }
    let had = if stays { *now } else { Shaping::default() };
    if let Some(netem) = wanted.netem.filter(|_| wanted.netem != had.netem) {
        qdisc::set_netem(netlink, link, &netem).map_err(named("netem"))?;
    }
    match &wanted.tbf {
        Some(tbf) => {
            qdisc::set_tbf(netlink, link, wanted.netem.is_some(), tbf).map_err(named("tbf"))
        }
        None if had.netem.is_some() && had.tbf.is_some() => {
            let gone = qdisc::delete_child(netlink, link);
            gone.map(drop).map_err(named("tbf"))
        }
        None => Ok(()),
    }
}

fn restore(netlink: &mut NetlinkSocket, link: u32, before: &Shaping) -> Changed {
    let named = |error| ("qdisc", error);
    let all = qdisc::list(netlink).map_err(named)?;
    change(netlink, link, before, &qdisc::root(&all, link).ours())
}

fn clear(netlink: &mut NetlinkSocket, link: u32, now: &Shaping) -> KernelResult<bool> {
    match (now.netem, now.tbf) {
        (Some(_), _) => qdisc::delete_root(netlink, link, NETEM),
        (None, Some(_)) => qdisc::delete_root(netlink, link, TBF),
        (None, None) => Ok(false),
    }
}

fn explain(cannot: String, kind: &str, error: KernelError) -> Error {
    match error.errno {
        // That is how it says that it knows none of the kind (`qdisc_create` in
        // net/sched/sch_api.c).
        libc::ENOENT => Error::failed(format!("kernel has no {kind} support"))
            .because(error)
            .hint(format!("modprobe sch_{kind}")),
        _ => refused(cannot, error),
    }
}
