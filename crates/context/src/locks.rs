//! The locks between netpipe processes for targets, bridges and routes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use crate::Context;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Target};
use netpipe_sys::link::{self, Link};
use netpipe_sys::lock::{self, FileLock};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;

/// The host's links by name; none if there is no link of that name.
pub type HostLinksByName = BTreeMap<IfName, Option<Link>>;

impl Context {
    /// Locks a target; reentrant within this process. Locks are taken in the order of their files.
    /// One that is requested out of order is only tried, so that two processes cannot deadlock.
    pub fn lock_target(&self, target: &Target) -> Result<TargetLock> {
        let name = target.to_string();
        let bucket = lock::hash_name_to_lock_bucket(&name);
        if let Some(held) = self.held.get(bucket) {
            return Ok(held);
        }
        let taken = if self.held.would_break_lock_order(bucket) {
            lock::try_acquire_exclusive(&self.state_dir, "target", &name)?.ok_or_else(|| {
                Error::failed(format!("another netpipe works on `{target}`"))
                    .with_hint("repeat the command when that process has finished")
            })?
        } else {
            lock::acquire_exclusive(&self.state_dir, "target", &name, &self.interrupt)?
        };
        Ok(self.held.add(bucket, taken))
    }

    /// Locks several targets in the order that prevents deadlock.
    pub fn lock_targets<'t>(
        &self,
        targets: impl IntoIterator<Item = &'t Target>,
    ) -> Result<Vec<TargetLock>> {
        let mut all: Vec<&Target> = targets.into_iter().collect();
        all.sort_by_cached_key(|target| lock::hash_name_to_lock_bucket(&target.to_string()));
        all.into_iter()
            .map(|target| self.lock_target(target))
            .collect()
    }

    /// Locks a record's target, and the far target of a veth pair.
    pub fn lock_target_and_peer(&self, record: &AttachmentRecord) -> Result<Vec<TargetLock>> {
        let far = record.peer.iter().map(|peer| &peer.target);
        self.lock_targets(std::iter::once(&record.owner.target).chain(far))
    }

    /// Whether this process holds the target's lock, which it may share with another target.
    pub fn holds_target_lock(&self, target: &Target) -> bool {
        self.held
            .get(lock::hash_name_to_lock_bucket(&target.to_string()))
            .is_some()
    }

    /// Locks a target unless another process holds its lock.
    pub fn try_lock_target(&self, target: &Target) -> Result<Option<TargetLock>> {
        let name = target.to_string();
        let bucket = lock::hash_name_to_lock_bucket(&name);
        if let Some(held) = self.held.get(bucket) {
            return Ok(Some(held));
        }
        let taken = lock::try_acquire_exclusive(&self.state_dir, "target", &name)?;
        Ok(taken.map(|lock| self.held.add(bucket, lock)))
    }

    /// Locks a bridge, or a NIC with its VLANs.
    pub fn lock_bridge(&self, name: &IfName) -> Result<FileLock> {
        self.lock_base_link(name, &self.interrupt)
    }

    /// Locks a bridge and its future port, and the host's routes, some of which may move with the
    /// port.
    pub fn lock_bridge_port_and_routes(
        &self,
        bridge: &IfName,
        nic: &IfName,
    ) -> Result<Vec<FileLock>> {
        let names = BTreeSet::from([bridge, nic]);
        let (mut locks, _) = self.lock_links(&mut self.open_host_netlink()?, &names)?;
        locks.push(self.lock_routes()?);
        Ok(locks)
    }

    /// Locks several bridges or NICs in a global order. Returns the links as read under the locks.
    pub fn lock_links(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
    ) -> Result<(Vec<FileLock>, HostLinksByName)> {
        self.lock_base_links(netlink, names, &self.interrupt)
    }

    fn lock_base_links(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
        interrupt: &Interrupt,
    ) -> Result<(Vec<FileLock>, HostLinksByName)> {
        // Most names are their own root, so try that before asking the kernel.
        let guessed = names
            .iter()
            .map(|name| strip_vlan_suffix(name.as_str()).to_owned());
        let mut wanted: BTreeMap<u8, String> = guessed
            .map(|root| (lock::hash_name_to_lock_bucket(&root), root))
            .collect();
        loop {
            let take =
                |root: &String| lock::acquire_exclusive(&self.state_dir, "bridge", root, interrupt);
            let locks: Vec<FileLock> = wanted.values().map(take).collect::<Result<_>>()?;
            // Verify the guess: a VLAN may have any name, and may have come or gone during the
            // wait.
            let mut now = BTreeMap::new();
            let mut links = HostLinksByName::new();
            for &name in names {
                let (root, link) = find_vlan_base_link(netlink, name)?;
                now.insert(lock::hash_name_to_lock_bucket(&root), root);
                links.insert(name.clone(), link);
            }
            if now.keys().eq(wanted.keys()) {
                return Ok((locks, links));
            }
            drop(locks);
            interrupt.fail_if_interrupted()?;
            wanted = now;
        }
    }

    /// Locks the host's routes, forwarding sysctls and their firewall rules.
    pub fn lock_routes(&self) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "routes", "all", &self.interrupt)
    }

    /// Locks the routers' tables of services. A stopping backend must not wait for the routes, which every start and
    /// stop with a published port holds.
    pub fn lock_services(&self) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "services", "all", &self.interrupt)
    }

    /// Held for a whole change of a bridge or tunnel, which releases that object's own lock while attachments follow.
    /// One lock serves all, because a bridge and its tunnels limit the same MTUs.
    pub fn lock_link_changes(&self) -> Result<FileLock> {
        lock::acquire_exclusive(
            &self.state_dir,
            "change",
            "bridges and tunnels",
            &self.interrupt,
        )
    }

    pub fn lock_tunnel(&self, name: &IfName) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "tunnel", name.as_str(), &self.interrupt)
    }

    /// [`Context::lock_bridge`] for work that must finish: no signal ends the wait.
    pub fn lock_bridge_uninterruptibly(&self, name: &IfName) -> Result<FileLock> {
        self.lock_base_link(name, &Interrupt::default())
    }

    fn lock_base_link(&self, name: &IfName, interrupt: &Interrupt) -> Result<FileLock> {
        let names = BTreeSet::from([name]);
        let (mut locks, _) =
            self.lock_base_links(&mut self.open_host_netlink()?, &names, interrupt)?;
        let lock = locks.pop();
        lock.ok_or_else(|| Error::failed(format!("`{name}` has no lock")))
    }
}

/// The maximum depth of stacked links (MAX_NEST_DEV in linux/netdevice.h).
const MAX_LINK_NESTING: usize = 8;

/// The lock of a link. A NIC and its VLANs, such as `eth0`, `eth0.10` and `eth0.10.20`, share one
/// lock, because a user of one of them may have to create or delete another. A VLAN may have any
/// name, so the kernel is asked for its NIC; a missing VLAN counts as one of the NIC in its name.
/// Returns the link as well.
fn find_vlan_base_link(
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<(String, Option<Link>)> {
    let cannot = || format!("cannot look up the link `{name}`");
    let mut root = name.to_string();
    let own = link::find(netlink, &root).or_fail_with(cannot)?;
    let mut found = own.clone();
    for _ in 0..MAX_LINK_NESTING {
        let Some(link) = found else { break };
        root = link.name;
        let below = link
            .peer
            .filter(|_| link.vlan.is_some() && !link.peer_elsewhere);
        let Some(below) = below else { break };
        found = link::get_by_index(netlink, below).or_fail_with(cannot)?;
    }
    Ok((strip_vlan_suffix(&root).to_owned(), own))
}

/// The NIC's name within a VLAN's name.
fn strip_vlan_suffix(name: &str) -> &str {
    match name.split_once('.') {
        Some((root, _)) if !root.is_empty() => root,
        _ => name,
    }
}

/// The target locks that this process holds, by lock file. An operation on a veth pair holds those
/// of both targets, taken in the global order.
#[derive(Debug, Default)]
pub struct HeldTargetLocks(RefCell<BTreeMap<u8, Weak<FileLock>>>);

/// A shared handle to a held lock, which is released when the last one is dropped.
#[derive(Debug, Clone)]
pub struct TargetLock(#[allow(dead_code)] Rc<FileLock>);

impl HeldTargetLocks {
    pub fn get(&self, bucket: u8) -> Option<TargetLock> {
        let all = self.0.borrow();
        all.get(&bucket)?.upgrade().map(TargetLock)
    }

    pub fn add(&self, bucket: u8, lock: FileLock) -> TargetLock {
        let lock = Rc::new(lock);
        self.0.borrow_mut().insert(bucket, Rc::downgrade(&lock));
        TargetLock(lock)
    }

    /// Whether a lock that comes later in the order is already held.
    pub fn would_break_lock_order(&self, bucket: u8) -> bool {
        let all = self.0.borrow();
        let mut behind = all.range(bucket..);
        behind.any(|(_, lock)| lock.strong_count() > 0)
    }
}
