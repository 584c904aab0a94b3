//! Chooses free addresses so that their probes can wait together: one command probes ahead for its
//! later requests, and concurrent commands keep out of each other's way.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::address_probes::{AddressOnSegment, ExpectedAddresses, ProbeSegment};
use netpipe_registry::pool::AddressPool;
use netpipe_sys::lock::{self, PidFileLock};

/// How many free addresses may be passed over, because a machine answers or a process probes them.
const MAX_SKIPPED_ADDRESSES: usize = 256;

/// Lets the next probe also cover what `count` requests will take from the pool.
pub fn add_free_pool_ips_to_next_probe(
    ctx: &Context,
    segment: &ProbeSegment,
    pool: &AddressPool<'_>,
    count: usize,
) -> Result<()> {
    for free in pool.list_free_addresses(&ctx.registry()?, count + MAX_SKIPPED_ADDRESSES)? {
        ctx.probes.expected.borrow_mut().push(ExpectedAddresses {
            segment: segment.clone(),
            candidates: free.iter().map(IpNetwork::ip).collect(),
            count,
        });
    }
    Ok(())
}

/// While this exists, other processes avoid the addresses that this one chooses.
pub struct AddressLockScope<'a> {
    ctx: &'a Context,
    outer_locks: Option<BTreeMap<AddressOnSegment, PidFileLock>>,
}

impl<'a> AddressLockScope<'a> {
    pub fn begin(ctx: &'a Context) -> Self {
        Self { ctx, outer_locks: ctx.probes.address_locks.replace(Some(BTreeMap::new())) }
    }
}

impl Drop for AddressLockScope<'_> {
    fn drop(&mut self) {
        self.ctx.probes.address_locks.replace(self.outer_locks.take());
    }
}

/// Chooses in each subnet the first free address that no other process is probing, and keeps to that
/// choice while it is free. Passes over one address for each of the `lost_races`.
pub fn choose_and_lock_free_ip_per_subnet(
    ctx: &Context,
    segment: &ProbeSegment,
    pool: &AddressPool<'_>,
    lost_races: u32,
) -> Result<Vec<IpNetwork>> {
    let mut chosen = Vec::new();
    for mut free in pool.list_free_addresses(&ctx.registry()?, MAX_SKIPPED_ADDRESSES)? {
        let skipped_count = lost_races as usize % free.len();
        free.rotate_left(skipped_count);
        let locked = lock_first_unlocked_candidate_ip(ctx, segment, &free);
        // The locks only save time: the reservation in the store decides who gets an address.
        chosen.extend(locked.or(free.first().copied()));
    }
    Ok(chosen)
}

fn lock_first_unlocked_candidate_ip(
    ctx: &Context,
    segment: &ProbeSegment,
    free: &[IpNetwork],
) -> Option<IpNetwork> {
    let mut locks = ctx.probes.address_locks.borrow_mut();
    let locks = locks.as_mut()?;
    let key = |ip: IpAddr| (segment.id(), ip);
    if let Some(address) = free.iter().find(|address| locks.contains_key(&key(address.ip()))) {
        return Some(*address);
    }

    for address in free {
        let key = key(address.ip());
        let name = format!("{key:?}");
        if let Some(lock) = lock::try_acquire_pid_lock(&ctx.state_dir, "address", &name).ok()? {
            locks.insert(key, lock);
            return Some(*address);
        }
    }
    None
}
