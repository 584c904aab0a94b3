//! Links that are made straight in the target.

use std::os::fd::AsFd;
use std::time::Duration;

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::Side;
use netpipe_plan::ipoib_step::{IpoibChild, IpoibStep};
use netpipe_plan::new_link::{NewLink, Virtual};
use netpipe_sys::link;
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::new_link::{self, New};
use netpipe_sys::signal::Interrupt;

/// How long the kernel may take to delete the links of a namespace that has ended.
const LINGERS: Duration = Duration::from_secs(5);

/// Tries again while the kernel refuses with this error. A macvlan of a namespace that has ended keeps its
/// parent and its MAC until the kernel deletes it, which no event tells.
pub(super) fn outlast(
    interrupt: &Interrupt,
    errno: i32,
    mut work: impl FnMut() -> KernelResult<()>,
) -> KernelResult<()> {
    let deadline = interrupt.deadline(LINGERS, LINGERS / 500);
    loop {
        let done = work();
        let is_taken = done.as_ref().is_err_and(|error| error.errno == errno);
        if !is_taken || !deadline.wait().unwrap_or(false) {
            return done;
        }
    }
}

impl Executor<'_> {
    pub(super) fn add_link(&mut self, wanted: &NewLink) -> Result<bool> {
        let parent = match &wanted.what {
            Virtual::Dummy => Ok(0),
            Virtual::OnNic { parent, .. } => self.index(Side::Host, parent)?,
        };
        let link = New {
            netns: Some(self.netns()?.as_fd()),
            name: &wanted.ifname,
            mtu: Some(wanted.mtu),
            mac: wanted.mac,
            birth: wanted.birth.as_deref(),
        };
        let made = parent.and_then(|parent| match &wanted.what {
            Virtual::Dummy => new_link::add_dummy(self.host, &link),
            Virtual::OnNic { mode, sources, .. } => outlast(self.interrupt, libc::EBUSY, || {
                new_link::add_on_nic(self.host, &link, parent, *mode, sources)
            }),
        });
        made.map(|()| true).map_err(|error| explain(wanted, error))
    }

    pub(super) fn ipoib(&mut self, step: &IpoibStep) -> Result<bool> {
        match step {
            IpoibStep::Add(child) => self.add_ipoib(child),
            IpoibStep::Del(child) => self.del_ipoib(child),
        }
    }

    fn add_ipoib(&mut self, child: &IpoibChild) -> Result<bool> {
        let parent = self.index(Side::Host, &child.parent)?;
        let link = New {
            netns: Some(self.netns()?.as_fd()),
            name: &child.ifname,
            mtu: Some(child.mtu),
            // The NIC gives one, of 20 bytes.
            mac: None,
            birth: None,
        };
        let made =
            parent.and_then(|parent| new_link::add_ipoib(self.host, &link, parent, child.ipoib));
        made.map(|()| true)
            .map_err(|error| explain_ipoib(child, error))
    }

    fn del_ipoib(&mut self, child: &IpoibChild) -> Result<bool> {
        let name = &child.ifname;
        let cannot = || format!("cannot delete link `{name}`");
        let parent = link::find(self.host, child.parent.as_str()).or_failed(cannot)?;
        let found = link::find(self.netlink(Side::Target)?, name.as_str()).or_failed(cannot)?;
        let ours = found.is_some_and(|link| match &link.alias {
            Some(alias) => *alias == child.mark,
            None => {
                link.kind.as_deref() == Some("ipoib")
                    && parent.is_some_and(|parent| link.peer == Some(parent.index))
            }
        });
        if !ours {
            return Ok(false);
        }
        self.indices.clear();
        link::delete(self.netlink(Side::Target)?, name).or_failed(cannot)
    }
}

fn explain(wanted: &NewLink, error: KernelError) -> Error {
    let NewLink { ifname, what, .. } = wanted;
    let errno = error.errno;
    let failed = refused(format!("cannot create `{ifname}`"), error);
    let (module, parent) = match what {
        Virtual::Dummy => ("dummy", None),
        Virtual::OnNic { parent, mode, .. } => (mode.kind().word(), Some(parent)),
    };
    match (errno, parent) {
        (libc::EEXIST, _) => failed.hint(format!(
            "`{ifname}` already exists in the target; specify another name with --ifname"
        )),
        (libc::EOPNOTSUPP, _) => {
            failed.hint(format!("kernel has no {module} support: modprobe {module}"))
        }
        (libc::EBUSY, Some(parent)) => failed.hint(format!(
            "`{parent}` is used by another kind of link, perhaps in another namespace: a network \
             interface can be a bridge port, or have macvlans, or have ipvlans"
        )),
        (libc::EINVAL, Some(parent)) if module == "macvlan" => failed.hint(format!(
            "or a macvlan in mode `passthru` uses `{parent}` alone"
        )),
        _ => failed,
    }
}

fn explain_ipoib(child: &IpoibChild, error: KernelError) -> Error {
    let IpoibChild { ifname, parent, .. } = child;
    let errno = error.errno;
    let failed = refused(format!("cannot create `{ifname}`"), error);
    match errno {
        libc::EEXIST => failed.hint(format!(
            "`{ifname}` already exists in the target; specify another name with --ifname"
        )),
        libc::ENOTUNIQ => failed.hint(format!(
            "`{parent}` has a link of that partition already; pass another --pkey"
        )),
        libc::EOPNOTSUPP => failed.hint("kernel has no IPoIB support: modprobe ib_ipoib"),
        libc::ENODEV => failed.hint(format!("or `{parent}` is not an InfiniBand interface")),
        _ => failed,
    }
}
