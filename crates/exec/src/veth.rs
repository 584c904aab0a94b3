//! Runs the steps for a veth pair between two targets.

use std::os::fd::AsFd;

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Error, Result};
use netpipe_plan::{Side, VethPair, VethStep};
use netpipe_sys::link::{self, NewVeth};
use netpipe_sys::netlink::KernelError;

impl Executor<'_> {
    pub(super) fn veth(&mut self, step: &VethStep) -> Result<bool> {
        match step {
            VethStep::Add(pair) => self.add_veth_pair(pair),
            VethStep::Far { step, .. } => self.other_way_round(|other| other.apply(step)),
            VethStep::AwaitCarrier { ifname, .. } => self
                .other_way_round(|other| other.await_running(Side::Target, ifname))
                .map(|()| false),
        }
    }

    fn add_veth_pair(&mut self, pair: &VethPair) -> Result<bool> {
        let (Some((far, _)), Some((_, netlink))) = (&self.far, &mut self.target) else {
            return Err(gone());
        };
        let veth = NewVeth {
            name: &pair.ifname,
            index: None,
            master: None,
            up: false,
            mac: pair.mac,
            mtu: pair.mtu,
            peer_mtu: pair.mtu,
            peer_name: &pair.peer_ifname,
            peer_mac: pair.peer_mac,
            peer_netns: far.as_fd(),
        };
        let made = link::add_veth(netlink, &veth);
        made.map(|_| true).map_err(|error| explain(pair, error))
    }

    fn other_way_round<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.far.is_none() {
            return Err(gone());
        }
        std::mem::swap(&mut self.target, &mut self.far);
        let indices = std::mem::take(&mut self.indices);
        let done = work(self);
        self.indices = indices;
        std::mem::swap(&mut self.target, &mut self.far);
        done
    }
}

fn gone() -> Error {
    Error::failed("the namespace of the other end no longer exists")
}

fn explain(pair: &VethPair, error: KernelError) -> Error {
    let VethPair {
        ifname,
        peer_ifname,
        ..
    } = pair;
    let errno = error.errno;
    let cannot = format!("cannot create the veth pair `{ifname}` and `{peer_ifname}`");
    let failed = refused(cannot, error);
    match errno {
        libc::EEXIST => failed.hint(format!(
            "`{ifname}` or, at the other end, `{peer_ifname}` already exists; specify another name \
             with --ifname or --peer-ifname"
        )),
        libc::EOPNOTSUPP => failed.hint("kernel has no veth support: modprobe veth"),
        _ => failed,
    }
}
