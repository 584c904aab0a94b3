//! Creates the kinds of interface that have no end on the host: dummies, macvlans, ipvlans and
//! IPoIB children.
//!
//! The request goes to the host's namespace, where the parent is, and creates the link directly in
//! the target, so the link does not appear on the host in between.

use std::os::fd::AsFd;
use std::time::Duration;

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_plan::NetnsSide;
use netpipe_plan::step::ipoib_step::{IpoibChild, IpoibStep};
use netpipe_plan::step::new_link::{NewLinkTypeSpec, NewTargetLink};
use netpipe_sys::link;
use netpipe_sys::link::new_link::{self, NewLinkParams};
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::signal::Interrupt;

/// How long `retry_on_errno` retries. The kernel may take this long to delete the links of a
/// destroyed namespace.
const ERRNO_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const ERRNO_RETRY_INTERVAL: Duration = Duration::from_millis(10);

impl Executor<'_> {
    pub(super) fn create_link_in_target(&mut self, spec: &NewTargetLink) -> Result<bool> {
        // A dummy has no parent, so its index is never used.
        let parent_index = match &spec.spec {
            NewLinkTypeSpec::Dummy => Ok(0),
            NewLinkTypeSpec::OnNic { parent, .. } => {
                self.cached_ifindex(NetnsSide::Host, parent)?
            }
        };
        let link = NewLinkParams {
            netns: Some(self.target_netns()?.as_fd()),
            name: &spec.ifname,
            mtu: Some(spec.mtu),
            mac: spec.mac,
            future_owner_mark: spec.creation_mark.as_deref(),
        };

        let result = parent_index.and_then(|parent_index| match &spec.spec {
            NewLinkTypeSpec::Dummy => new_link::add_dummy(self.host, &link),
            NewLinkTypeSpec::OnNic { mode, sources, .. } => {
                // The macvlan or ipvlan of a container that has just exited can keep the parent
                // busy, until the kernel gets round to deleting that link.
                retry_on_errno(self.interrupt, libc::EBUSY, || {
                    new_link::add_macvlan_or_ipvlan(self.host, &link, parent_index, *mode, sources)
                })
            }
        });
        result.map(|()| true).map_err(|error| link_creation_error(spec, error))
    }

    pub(super) fn apply_ipoib_step(&mut self, step: &IpoibStep) -> Result<bool> {
        match step {
            IpoibStep::Add(child) => self.create_ipoib_child(child),
            IpoibStep::Del(child) => self.delete_ipoib_child(child),
        }
    }

    fn create_ipoib_child(&mut self, child: &IpoibChild) -> Result<bool> {
        let parent = self.cached_ifindex(NetnsSide::Host, &child.parent)?;
        let link = NewLinkParams {
            netns: Some(self.target_netns()?.as_fd()),
            name: &child.ifname,
            mtu: Some(child.mtu),
            // The NIC assigns the 20-byte hardware address.
            mac: None,
            future_owner_mark: None,
        };

        let result =
            parent.and_then(|parent| new_link::add_ipoib(self.host, &link, parent, child.ipoib));
        result.map(|()| true).map_err(|error| ipoib_creation_error(child, error))
    }

    /// Deletes an IPoIB child in the target, unless the link with its name belongs to someone else.
    fn delete_ipoib_child(&mut self, child: &IpoibChild) -> Result<bool> {
        let name = &child.ifname;
        let error_message = || format!("cannot delete link `{name}`");
        let parent = link::find(self.host, child.parent.as_str()).or_fail_with(error_message)?;
        let child_link = link::find(self.netlink_for_side(NetnsSide::Target)?, name.as_str())
            .or_fail_with(error_message)?;

        // netpipe sets the alias only after creating the child, so identify a child without one by
        // its kind and its parent.
        let is_owned = child_link.is_some_and(|link| match &link.alias {
            Some(alias) => *alias == child.mark,
            None => {
                link.kind.as_deref() == Some("ipoib")
                    && parent.is_some_and(|parent| link.peer == Some(parent.index))
            }
        });
        if !is_owned {
            return Ok(false);
        }

        self.ifindex_cache.clear();
        link::delete(self.netlink_for_side(NetnsSide::Target)?, name).or_fail_with(error_message)
    }
}

/// Retries `work` while it fails with `errno`, up to a timeout.
///
/// For example, a macvlan in a destroyed namespace keeps its parent and its MAC until the kernel
/// deletes it, and no event reports that deletion.
pub(super) fn retry_on_errno(
    interrupt: &Interrupt,
    errno: i32,
    mut work: impl FnMut() -> KernelResult<()>,
) -> KernelResult<()> {
    let deadline =
        interrupt.new_interruptible_retry_timer(ERRNO_RETRY_TIMEOUT, ERRNO_RETRY_INTERVAL);
    loop {
        let result = work();
        let should_retry = result.as_ref().is_err_and(|error| error.errno == errno);
        if !should_retry {
            return result;
        }
        // A signal ends the retries, like the timeout.
        let has_time_left = deadline.sleep_before_retry().unwrap_or(false);
        if !has_time_left {
            return result;
        }
    }
}

fn link_creation_error(spec: &NewTargetLink, error: KernelError) -> Error {
    let NewTargetLink { ifname, spec: kind, .. } = spec;
    let errno = error.errno;
    let wrapped = wrap_kernel_error(format!("cannot create `{ifname}`"), error);
    let (module, parent) = match kind {
        NewLinkTypeSpec::Dummy => ("dummy", None),
        NewLinkTypeSpec::OnNic { parent, mode, .. } => (mode.link_kind().as_str(), Some(parent)),
    };

    // A hint that starts with "or" adds a cause to those that the error already gives.
    match (errno, parent) {
        (libc::EEXIST, _) => wrapped.with_hint(format!(
            "`{ifname}` already exists in the target; specify another name with --ifname"
        )),
        (libc::EOPNOTSUPP, _) => wrapped
            .with_hint(format!("kernel has no {module} support: {}", command!("modprobe", module))),
        (libc::EBUSY, Some(parent)) => wrapped.with_hint(format!(
            "`{parent}` is used by another kind of link, perhaps in another namespace: a network \
             interface can be a bridge port, or have macvlans, or have ipvlans"
        )),
        (libc::EINVAL, Some(parent)) if module == "macvlan" => wrapped
            .with_hint(format!("or a macvlan in mode `passthru` uses `{parent}` exclusively")),
        _ => wrapped,
    }
}

fn ipoib_creation_error(child: &IpoibChild, error: KernelError) -> Error {
    let IpoibChild { ifname, parent, .. } = child;
    let errno = error.errno;
    let wrapped = wrap_kernel_error(format!("cannot create `{ifname}`"), error);
    match errno {
        libc::EEXIST => wrapped.with_hint(format!(
            "`{ifname}` already exists in the target; specify another name with --ifname"
        )),
        libc::ENOTUNIQ => wrapped.with_hint(format!(
            "`{parent}` already has a link in that partition; pass another --pkey"
        )),
        libc::EOPNOTSUPP => wrapped.with_hint("kernel has no IPoIB support: modprobe ib_ipoib"),
        libc::ENODEV => wrapped.with_hint(format!("or `{parent}` is not an InfiniBand interface")),
        _ => wrapped,
    }
}
