//! Runs the steps for a veth pair that connects two containers directly, as in
//! `netpipe attach web veth:db`.
//!
//! The steps for the other end, the *peer*, are wrapped in `VethStep::InPeer`, and the executor
//! swaps its two namespaces while it runs them.

use std::os::fd::AsFd;

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result};
use netpipe_plan::{NetnsSide, TargetToTargetVeth, VethStep};
use netpipe_sys::link::{self, NewVethParams};
use netpipe_sys::netlink::KernelError;

impl Executor<'_> {
    pub(super) fn apply_veth_step(&mut self, step: &VethStep) -> Result<bool> {
        match step {
            VethStep::Add(pair) => self.create_veth_between_targets(pair),
            VethStep::InPeer { step, .. } => {
                self.with_peer_as_target(|executor| executor.apply_step(step))
            }
            VethStep::AwaitCarrier { ifname, .. } => self
                .with_peer_as_target(|executor| {
                    executor.wait_for_link_running(NetnsSide::Target, ifname)
                })
                .map(|()| false),
        }
    }

    fn create_veth_between_targets(&mut self, pair: &TargetToTargetVeth) -> Result<bool> {
        let (Some((peer_netns, _)), Some((_, netlink))) = (&self.peer, &mut self.target) else {
            return Err(peer_netns_gone_error());
        };

        let veth = NewVethParams {
            name: &pair.ifname,
            index: None,
            master: None,
            up: false,
            mac: pair.mac,
            mtu: pair.mtu,
            peer_mtu: pair.mtu,
            peer_name: &pair.peer_ifname,
            peer_mac: pair.peer_mac,
            peer_netns: peer_netns.as_fd(),
        };
        let result = link::add_veth(netlink, &veth);
        result.map(|_| true).map_err(|error| veth_creation_error(pair, error))
    }

    /// Runs `work` with the peer's namespace temporarily in place of the target's.
    fn with_peer_as_target<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.peer.is_none() {
            return Err(peer_netns_gone_error());
        }

        std::mem::swap(&mut self.target, &mut self.peer);
        // Interface indices differ between namespaces, so the target's cached ones are set aside.
        let target_ifindexes = std::mem::take(&mut self.ifindex_cache);
        let result = work(self);
        self.ifindex_cache = target_ifindexes;
        std::mem::swap(&mut self.target, &mut self.peer);
        result
    }
}

fn peer_netns_gone_error() -> Error {
    Error::failed("the namespace of the other end no longer exists")
}

fn veth_creation_error(pair: &TargetToTargetVeth, error: KernelError) -> Error {
    let TargetToTargetVeth { ifname, peer_ifname, .. } = pair;
    let errno = error.errno;
    let message = format!("cannot create the veth pair `{ifname}` and `{peer_ifname}`");
    let wrapped = wrap_kernel_error(message, error);

    match errno {
        libc::EEXIST => wrapped.with_hint(format!(
            "`{ifname}` or, at the other end, `{peer_ifname}` already exists; specify another name \
             with --ifname or --peer-ifname"
        )),
        libc::EOPNOTSUPP => wrapped.with_hint("kernel has no veth support: modprobe veth"),
        _ => wrapped,
    }
}
