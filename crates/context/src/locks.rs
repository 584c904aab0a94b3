//! The file locks that keep concurrent netpipe processes from changing the same target, bridge,
//! tunnel or routes. Names are hashed to a fixed number of lock files, called *buckets*, so two
//! names may share a lock.
//!
//! A fixed order prevents deadlocks. Locks of one kind are taken in the order of their buckets. A
//! change of a bridge or tunnel takes the kinds in this order:
//!
//! - `lock_bridge_and_tunnel_changes`, one lock for all such changes.
//! - `lock_target`, for each container or namespace that is affected.
//! - `lock_tunnel`, for the tunnel.
//! - `lock_bridge` or `lock_links`, for bridges and NICs.
//! - `lock_routes`, one lock for the host's routes.
//!
//! A NIC and its VLANs, such as `eth0`, `eth0.10` and `eth0.10.20`, share one lock, because using
//! one of these links may create or delete another. The lock is named after the *base link*,
//! `eth0`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use crate::Context;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, Target};
use netpipe_sys::link::{self, Link};
use netpipe_sys::lock::{self, FileLock};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;

/// The host's links by name. The value is `None` if no link has that name.
pub type HostLinksByName = BTreeMap<IfName, Option<Link>>;

impl Context {
    /// Locks a target. The lock is reentrant for this context and its clones.
    ///
    /// What happens depends on the target locks that are already held:
    ///
    /// - One is in the same bucket, as when a caller has locked this target: that lock is shared.
    /// - One is in a later bucket, so waiting could deadlock: the call fails if the lock is busy.
    /// - All are in earlier buckets, or none is held: the call waits for the lock.
    pub fn lock_target(&self, target: &Target) -> Result<TargetLock> {
        let name = target.to_string();
        let bucket = lock::hash_name_to_lock_bucket(&name);
        if let Some(existing_lock) = self.target_locks.get(bucket) {
            return Ok(existing_lock);
        }

        let new_lock = if self.target_locks.would_break_lock_order(bucket) {
            lock::try_acquire_exclusive(&self.state_dir, "target", &name)?.ok_or_else(|| {
                Error::failed(format!("another netpipe process is working on `{target}`"))
                    .with_hint("repeat the command when that process has finished")
            })?
        } else {
            lock::acquire_exclusive(&self.state_dir, "target", &name, &self.interrupt)?
        };
        Ok(self.target_locks.add(bucket, new_lock))
    }

    pub fn lock_targets<'t>(
        &self,
        targets: impl IntoIterator<Item = &'t Target>,
    ) -> Result<Vec<TargetLock>> {
        let mut sorted_targets: Vec<&Target> = targets.into_iter().collect();
        sorted_targets
            .sort_by_cached_key(|target| lock::hash_name_to_lock_bucket(&target.to_string()));
        sorted_targets.into_iter().map(|target| self.lock_target(target)).collect()
    }

    pub fn lock_target_and_peer(&self, record: &AttachmentRecord) -> Result<Vec<TargetLock>> {
        let peer_target = record.peer.iter().map(|peer| &peer.target);
        self.lock_targets(std::iter::once(&record.owner.target).chain(peer_target))
    }

    /// Returns whether this context or a clone holds the target's lock. Several targets may share
    /// one lock file.
    pub fn holds_target_lock(&self, target: &Target) -> bool {
        self.target_locks.get(lock::hash_name_to_lock_bucket(&target.to_string())).is_some()
    }

    /// Locks a target without waiting. Returns `None` if another process or context holds its lock.
    pub fn try_lock_target(&self, target: &Target) -> Result<Option<TargetLock>> {
        let name = target.to_string();
        let bucket = lock::hash_name_to_lock_bucket(&name);
        if let Some(existing_lock) = self.target_locks.get(bucket) {
            return Ok(Some(existing_lock));
        }

        let new_lock = lock::try_acquire_exclusive(&self.state_dir, "target", &name)?;
        Ok(new_lock.map(|lock| self.target_locks.add(bucket, lock)))
    }

    /// Locks a bridge, or a NIC with its VLANs.
    pub fn lock_bridge(&self, name: &IfName) -> Result<FileLock> {
        self.lock_link_or_its_vlan_parent(name, &self.interrupt)
    }

    /// Locks a bridge like [`Context::lock_bridge`], but no signal ends the wait. For work that
    /// must finish.
    pub fn lock_bridge_uninterruptibly(&self, name: &IfName) -> Result<FileLock> {
        self.lock_link_or_its_vlan_parent(name, &Interrupt::default())
    }

    /// Locks a bridge, the NIC that becomes its port, and the host's routes, some of which may move
    /// with the NIC.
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

    pub fn lock_links(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
    ) -> Result<(Vec<FileLock>, HostLinksByName)> {
        self.lock_links_or_their_vlan_parents(netlink, names, &self.interrupt)
    }

    /// Locks links like [`Context::lock_links`], but no signal ends the wait.
    pub fn lock_links_uninterruptibly(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
    ) -> Result<(Vec<FileLock>, HostLinksByName)> {
        self.lock_links_or_their_vlan_parents(netlink, names, &Interrupt::default())
    }

    /// Locks the link `name` or, for a VLAN link, the NIC below it. A single name yields exactly
    /// one lock.
    fn lock_link_or_its_vlan_parent(
        &self,
        name: &IfName,
        interrupt: &Interrupt,
    ) -> Result<FileLock> {
        let names = BTreeSet::from([name]);
        let (mut locks, _) = self.lock_links_or_their_vlan_parents(
            &mut self.open_host_netlink()?,
            &names,
            interrupt,
        )?;
        let lock = locks.pop();
        lock.ok_or_else(|| Error::failed(format!("`{name}` has no lock")))
    }

    /// Locks the base link of each of `names`: the link itself or, for a VLAN link, the NIC below
    /// it. Returns the links as read under the locks.
    fn lock_links_or_their_vlan_parents(
        &self,
        netlink: &mut NetlinkSocket,
        names: &BTreeSet<&IfName>,
        interrupt: &Interrupt,
    ) -> Result<(Vec<FileLock>, HostLinksByName)> {
        // Guess each base link from the name, which is usually right, and lock before querying the
        // kernel.
        let mut expected_bases = BaseLinksByBucket::new();
        for name in names {
            add_vlan_parent_name_to_lock_set(&mut expected_bases, name.as_str());
        }

        loop {
            // The map is sorted by bucket, so this takes the locks in the required order, and each
            // bucket once.
            let mut locks = Vec::new();
            for base in expected_bases.values() {
                locks.push(lock::acquire_exclusive(&self.state_dir, "bridge", base, interrupt)?);
            }

            // Verify the guess: a VLAN link may have any name, and may have been created or deleted
            // during the wait.
            let actual = LinkLockScope::read(netlink, names)?;
            if actual.bases.keys().eq(expected_bases.keys()) {
                return Ok((locks, actual.links));
            }

            // The wrong locks were taken. Release them all, so that the right ones can be taken in
            // order.
            drop(locks);
            interrupt.fail_if_interrupted()?;
            expected_bases = actual.bases;
        }
    }

    /// Locks the host's routes, forwarding sysctls and their firewall rules.
    pub fn lock_routes(&self) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "routes", "all", &self.interrupt)
    }

    /// Locks the routers' service tables. This is a separate lock so that a stopping backend need
    /// not wait for the routes lock, which every start and stop with a published port holds.
    pub fn lock_router_service_tables(&self) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "services", "all", &self.interrupt)
    }

    /// Takes the lock that is held throughout a change of a bridge or tunnel. Such a change
    /// releases the object's own lock while it updates attachments. All bridges and tunnels share
    /// this lock, because a bridge and its tunnels limit the same MTUs.
    pub fn lock_bridge_and_tunnel_changes(&self) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "change", "bridges and tunnels", &self.interrupt)
    }

    /// Takes the lock that commands share while they put off updating the tunnels' table, the
    /// notrack table or the engines' files. Without it, the agent just makes the update first.
    pub fn try_share_deferred_updates_lock(&self) -> Option<FileLock> {
        lock::acquire_shared(&self.state_dir, "deferred", "updates", &self.interrupt).ok()
    }

    /// The caller must hold no lock.
    pub fn wait_for_deferred_updates(&self) -> Result<()> {
        lock::acquire_exclusive(&self.state_dir, "deferred", "updates", &self.interrupt).map(drop)
    }

    /// Takes the lock that is held throughout a change of a network, and its rollback. No attach
    /// takes it.
    pub fn lock_network(&self, name: &NetworkName) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "network", name.as_str(), &self.interrupt)
    }

    pub fn lock_tunnel(&self, name: &IfName) -> Result<FileLock> {
        lock::acquire_exclusive(&self.state_dir, "tunnel", name.as_str(), &self.interrupt)
    }

    /// Locks several tunnels in the order that prevents deadlock.
    pub fn lock_tunnels(&self, names: &[&IfName]) -> Result<Vec<FileLock>> {
        let names = names.iter().map(|name| name.as_str());
        let by_bucket =
            BTreeMap::from_iter(names.map(|name| (lock::hash_name_to_lock_bucket(name), name)));
        let acquire =
            |name| lock::acquire_exclusive(&self.state_dir, "tunnel", name, &self.interrupt);
        by_bucket.into_values().map(acquire).collect()
    }
}

/// The maximum depth of stacked links (`MAX_NEST_DEV` in linux/netdevice.h).
const MAX_LINK_NESTING: usize = 8;

type BaseLinksByBucket = BTreeMap<u8, String>;

fn add_vlan_parent_name_to_lock_set(bases: &mut BaseLinksByBucket, link_name: &str) {
    let base = strip_vlan_suffix(link_name);
    bases.insert(lock::hash_name_to_lock_bucket(base), base.to_owned());
}

#[derive(Default)]
struct LinkLockScope {
    links: HostLinksByName,
    bases: BaseLinksByBucket,
}

impl LinkLockScope {
    fn read(netlink: &mut NetlinkSocket, names: &BTreeSet<&IfName>) -> Result<Self> {
        let mut found = Self::default();
        for &name in names {
            let link =
                link::find(netlink, name.as_str()).or_fail_with(|| format_lookup_error(name))?;
            // A VLAN may have any name, so ask the kernel for its NIC. For a missing link, the name
            // must do.
            let lowest_name = match &link {
                Some(link) => find_vlan_bottom_parent_name(netlink, name, link.clone())?,
                None => name.to_string(),
            };
            add_vlan_parent_name_to_lock_set(&mut found.bases, &lowest_name);
            found.links.insert(name.clone(), link);
        }
        Ok(found)
    }
}

/// Follows a VLAN link down to its NIC, and returns the name of the last link found. `name` is for
/// error messages.
fn find_vlan_bottom_parent_name(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    link: Link,
) -> Result<String> {
    let mut lowest_name = String::new();
    let mut current = link;
    for _ in 0..MAX_LINK_NESTING {
        // If the VLAN's parent is in another namespace, its index means nothing in this one.
        let is_local_vlan = current.vlan.is_some() && !current.peer_in_other_netns;
        lowest_name = current.name;
        // For a VLAN, the field `peer` is the index of its parent link.
        if is_local_vlan
            && let Some(parent_index) = current.peer
            && let Some(parent) = link::get_by_index(netlink, parent_index)
                .or_fail_with(|| format_lookup_error(name))?
        {
            current = parent;
        } else {
            break;
        }
    }
    Ok(lowest_name)
}

fn format_lookup_error(name: &IfName) -> String {
    format!("cannot look up the link `{name}`")
}

fn strip_vlan_suffix(name: &str) -> &str {
    match name.split_once('.') {
        Some((base, _)) if !base.is_empty() => base,
        _ => name,
    }
}

/// The target locks that a context and its clones hold, by bucket. An operation on a veth pair
/// holds the locks of both targets, taken in the global order.
///
/// The references are weak, so that this map keeps no lock alive. The entry of a released lock
/// stays, with no strong references.
#[derive(Debug, Default)]
pub struct HeldTargetLocks(RefCell<BTreeMap<u8, Weak<FileLock>>>);

/// A shared handle to a held target lock. The lock is released when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct TargetLock(#[allow(dead_code)] Rc<FileLock>);

impl HeldTargetLocks {
    pub fn get(&self, bucket: u8) -> Option<TargetLock> {
        let locks = self.0.borrow();
        locks.get(&bucket)?.upgrade().map(TargetLock)
    }

    pub fn add(&self, bucket: u8, lock: FileLock) -> TargetLock {
        let lock = Rc::new(lock);
        self.0.borrow_mut().insert(bucket, Rc::downgrade(&lock));
        TargetLock(lock)
    }

    /// Returns whether a lock is already held in `bucket` or a later one. Waiting for `bucket`
    /// could then deadlock.
    pub fn would_break_lock_order(&self, bucket: u8) -> bool {
        self.0.borrow().range(bucket..).any(|(_, lock)| lock.strong_count() > 0)
    }
}
