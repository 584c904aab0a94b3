//! The locks that keep netpipe processes off each other's targets, bridges and routes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::registry::record::AttachmentRecord;
use crate::spec::{IfName, Target};
use crate::sys::link::{self, Link};
use crate::sys::lock::{self, Lock};
use crate::sys::netlink::NetlinkSocket;
use crate::sys::signal::Interrupt;

/// The host's links by name; none if there is no link of that name.
pub type Links = BTreeMap<IfName, Option<Link>>;

impl Context {
    /// Keeps other netpipe processes off a target. One that this process holds is shared. Several
    /// locks are taken in the order of their files; one that is requested out of order is taken at
    /// once or not at all, so that two processes never wait for each other.
    pub fn lock_target(&self, target: &Target) -> Result<TargetLock> {
        let name = target.to_string();
        let bucket = lock::bucket(&name);
        if let Some(held) = self.held.get(bucket) {
            return Ok(held);
        }
        let taken = match self.held.is_late(bucket) {
            false => lock::take(&self.state_dir, "target", &name, &self.interrupt)?,
            true => lock::try_take(&self.state_dir, "target", &name)?.ok_or_else(|| {
                Error::failed(format!("another netpipe works on `{target}`"))
                    .hint("repeat the command when it has ended")
            })?,
        };
        Ok(self.held.add(bucket, taken))
    }

    /// The same for several, in the order that keeps two processes from waiting in a circle.
    pub fn lock_targets<'t>(
        &self,
        targets: impl IntoIterator<Item = &'t Target>,
    ) -> Result<Vec<TargetLock>> {
        let mut all: Vec<&Target> = targets.into_iter().collect();
        all.sort_by_cached_key(|target| lock::bucket(&target.to_string()));
        all.into_iter()
            .map(|target| self.lock_target(target))
            .collect()
    }

    /// The locks of a record's target and, if it is a wire, of its far end's.
    pub fn lock_ends(&self, record: &AttachmentRecord) -> Result<Vec<TargetLock>> {
        let far = record.peer.iter().map(|peer| &peer.target);
        self.lock_targets(std::iter::once(&record.owner.target).chain(far))
    }

    /// Whether this process is at work on a target, or on one with the same lock.
    pub fn holds_target(&self, target: &Target) -> bool {
        self.held.get(lock::bucket(&target.to_string())).is_some()
    }

    /// The lock of a target, if no other process has it.
    pub fn try_lock_target(&self, target: &Target) -> Result<Option<TargetLock>> {
        let name = target.to_string();
        let bucket = lock::bucket(&name);
        if let Some(held) = self.held.get(bucket) {
            return Ok(Some(held));
        }
        let taken = lock::try_take(&self.state_dir, "target", &name)?;
        Ok(taken.map(|lock| self.held.add(bucket, lock)))
    }

    /// Keeps other netpipe processes off a bridge, or off a NIC and its VLANs.
    pub fn lock_bridge(&self, name: &IfName) -> Result<Lock> {
        self.lock_root(name, &self.interrupt)
    }

    /// Keeps other netpipe processes off a bridge and an interface that is to be its port, and
    /// off the host's routes, of which that may take some along.
    pub fn lock_port(&self, bridge: &IfName, nic: &IfName) -> Result<Vec<Lock>> {
        let names = BTreeSet::from([bridge, nic]);
        let (mut locks, _) = self.lock_links(&mut self.host_netlink()?, &names)?;
        locks.push(self.lock_routes()?);
        Ok(locks)
    }

    /// Keeps other netpipe processes off several bridges or NICs, in an order that all of
    /// them keep. Gives the links as they are from then on.
    pub fn lock_links(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
    ) -> Result<(Vec<Lock>, Links)> {
        self.lock_roots(netlink, names, &self.interrupt)
    }

    fn lock_roots(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
        interrupt: &Interrupt,
    ) -> Result<(Vec<Lock>, Links)> {
        // Most names are their own root, so that is tried before the kernel is asked.
        let guessed = names.iter().map(|name| root_in(name.as_str()).to_owned());
        let mut wanted: BTreeMap<u8, String> =
            guessed.map(|root| (lock::bucket(&root), root)).collect();
        loop {
            let take = |root: &String| lock::take(&self.state_dir, "bridge", root, interrupt);
            let locks: Vec<Lock> = wanted.values().map(take).collect::<Result<_>>()?;
            // A VLAN may have any name; and while they were waited for, it may have gone or come.
            let (mut now, mut links) = (BTreeMap::new(), Links::new());
            for &name in names {
                let (root, link) = root_of(netlink, name)?;
                now.insert(lock::bucket(&root), root);
                links.insert(name.clone(), link);
            }
            if now.keys().eq(wanted.keys()) {
                return Ok((locks, links));
            }
            drop(locks);
            interrupt.check()?;
            wanted = now;
        }
    }

    /// Keeps other netpipe processes off the host's routes, forwarding and their rules.
    pub fn lock_routes(&self) -> Result<Lock> {
        lock::take(&self.state_dir, "routes", "all", &self.interrupt)
    }

    pub fn lock_tunnel(&self, name: &IfName) -> Result<Lock> {
        lock::take(&self.state_dir, "tunnel", name.as_str(), &self.interrupt)
    }

    /// [`Context::lock_bridge`] for what has to be finished: no signal ends the wait.
    pub fn lock_bridge_uninterruptibly(&self, name: &IfName) -> Result<Lock> {
        self.lock_root(name, &Interrupt::default())
    }

    fn lock_root(&self, name: &IfName, interrupt: &Interrupt) -> Result<Lock> {
        let names = BTreeSet::from([name]);
        let (mut locks, _) = self.lock_roots(&mut self.host_netlink()?, &names, interrupt)?;
        let lock = locks.pop();
        lock.ok_or_else(|| Error::failed(format!("`{name}` has no lock")))
    }
}

/// The most links that can be stacked (MAX_NEST_DEV in linux/netdevice.h).
const MOST_STACKED: usize = 8;

/// The lock of a link. A NIC and its VLANs, such as `eth0`, `eth0.10` and `eth0.10.20`, share one
/// lock, because a user of one of them may have to create or delete another. A VLAN may have any
/// name, so the kernel is asked for its NIC; a missing VLAN counts as one of the NIC in its name.
/// Returns the link as well.
fn root_of(netlink: &mut NetlinkSocket, name: &IfName) -> Result<(String, Option<Link>)> {
    let cannot = || format!("cannot look up the link `{name}`");
    let mut root = name.to_string();
    let own = link::find(netlink, &root).or_failed(cannot)?;
    let mut found = own.clone();
    for _ in 0..MOST_STACKED {
        let Some(link) = found else { break };
        root = link.name;
        let below = link
            .peer
            .filter(|_| link.vlan.is_some() && !link.peer_elsewhere);
        let Some(below) = below else { break };
        found = link::get_by_index(netlink, below).or_failed(cannot)?;
    }
    Ok((root_in(&root).to_owned(), own))
}

/// The NIC's name in that of a VLAN.
fn root_in(name: &str) -> &str {
    match name.split_once('.') {
        Some((root, _)) if !root.is_empty() => root,
        _ => name,
    }
}

/// The locks of targets that this process holds, by the file each is of. An operation on a wire
/// holds those of both its targets, and the order in which they are taken is one for all.
#[derive(Debug, Default)]
pub(crate) struct Held(RefCell<BTreeMap<u8, Weak<Lock>>>);

/// A held lock; the last of those that share it lets the next process in.
#[derive(Debug, Clone)]
pub struct TargetLock(#[allow(dead_code)] Rc<Lock>);

impl Held {
    pub(crate) fn get(&self, bucket: u8) -> Option<TargetLock> {
        let all = self.0.borrow();
        all.get(&bucket)?.upgrade().map(TargetLock)
    }

    pub(crate) fn add(&self, bucket: u8, lock: Lock) -> TargetLock {
        let lock = Rc::new(lock);
        self.0.borrow_mut().insert(bucket, Rc::downgrade(&lock));
        TargetLock(lock)
    }

    /// Whether one is held that comes behind this one in the order.
    pub(crate) fn is_late(&self, bucket: u8) -> bool {
        let all = self.0.borrow();
        let mut behind = all.range(bucket..);
        behind.any(|(_, lock)| lock.strong_count() > 0)
    }
}
