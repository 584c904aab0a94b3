//! Remembers which IP addresses the current command has probed for, and which it has yet to probe.
//!
//! A probe must wait for a timeout, and planning holds locks that other commands need. So the first
//! planning pass merely queues the address and reports it as free. It ends with
//! `schedule_requested_probes_and_fail_if_any`, whose error releases the locks. The caller then sends the
//! probes, stores their answers here, and plans again.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use netpipe_base::{Error, Result};
use netpipe_spec::{Mac, VlanId, VlanProtocol};
use netpipe_sys::link::Link;
use netpipe_sys::lock::PidFileLock;

/// How long the result of a probe counts for a request that came after it.
const EARLY_ANSWER_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct ProbeSegment {
    pub link: Link,
    /// The VLAN on `link`, or `None` for the segment that the link itself is in.
    pub vlan: Option<(VlanId, VlanProtocol)>,
}

/// A link's interface index, and a VLAN on that link.
pub type ProbeSegmentId = (u32, Option<VlanId>);

impl ProbeSegment {
    pub fn of_link(link: Link) -> Self {
        Self { link, vlan: None }
    }

    pub fn id(&self) -> ProbeSegmentId {
        (self.link.index, self.vlan.map(|(id, _)| id))
    }
}

#[derive(Debug)]
pub struct QueuedAddressProbe {
    pub ip: IpAddr,
    pub segment: ProbeSegment,
}

/// Addresses that later requests will probably take: the first `count` of `candidates` for which no
/// machine answers.
#[derive(Debug)]
pub struct ExpectedAddresses {
    pub segment: ProbeSegment,
    pub candidates: Vec<IpAddr>,
    pub count: usize,
}

/// The result of a probe for an address that no request has asked for yet.
#[derive(Debug, Clone, Copy)]
pub struct EarlyAnswer {
    pub owner: Option<Mac>,
    pub time: Instant,
}

impl EarlyAnswer {
    fn is_early_probe_result_fresh(&self) -> bool {
        self.time.elapsed() < EARLY_ANSWER_LIFETIME
    }
}

pub type AddressOnSegment = (ProbeSegmentId, IpAddr);

#[derive(Debug, Default)]
pub struct AddressProbeTracker {
    /// The result of each probe that was sent: the MAC that answered, or `None` if the address is
    /// free.
    pub answers: RefCell<BTreeMap<AddressOnSegment, Option<Mac>>>,
    pub early_answers: RefCell<BTreeMap<AddressOnSegment, EarlyAnswer>>,
    /// The addresses to probe along with any others, so that all share one wait.
    pub expected: RefCell<Vec<ExpectedAddresses>>,
    /// The locks that keep other processes from choosing the addresses that this one probes. `None`
    /// unless an attach is running, so a dry run takes none.
    pub address_locks: RefCell<Option<BTreeMap<AddressOnSegment, PidFileLock>>>,
    /// The probes that the current planning pass has requested.
    pub requested: RefCell<Vec<QueuedAddressProbe>>,
    /// The probes to send before planning again.
    pub scheduled: RefCell<Vec<QueuedAddressProbe>>,
    /// For each bridge's interface index, whether the bridge leads to machines of which netpipe has
    /// no record.
    pub has_unrecorded_hosts: RefCell<HashMap<u32, bool>>,
    /// The addresses of the host and of its gateways, once they have been read.
    pub host_ips: OnceCell<Vec<IpAddr>>,
}

impl AddressProbeTracker {
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        self.answers
            .borrow()
            .iter()
            .filter(|(_, mac)| mac.is_some())
            .map(|((_, ip), _)| *ip)
            .collect()
    }

    /// Returns the owner, if any, of each address that was probed on the segment.
    pub fn probed_ip_owners_on_segment(
        &self,
        segment: ProbeSegmentId,
    ) -> BTreeMap<IpAddr, Option<Mac>> {
        let mut owners = BTreeMap::new();
        for ((id, ip), answer) in &*self.early_answers.borrow() {
            if *id == segment && answer.is_early_probe_result_fresh() {
                owners.insert(*ip, answer.owner);
            }
        }
        for ((id, ip), owner) in &*self.answers.borrow() {
            if *id == segment {
                owners.insert(*ip, *owner);
            }
        }
        owners
    }

    /// Returns the MAC that answered for an address on a segment. Returns `None` if the address is
    /// free, and also if it has not been probed yet, in which case a probe is requested.
    pub fn owner_mac_or_queue_probe(&self, ip: IpAddr, segment: &ProbeSegment) -> Option<Mac> {
        let key = (segment.id(), ip);
        if let Some(answer) = self.answers.borrow().get(&key) {
            return *answer;
        }

        // An early owner refuses nothing, because this command may have removed it since.
        if let Some(answer) = self.early_answers.borrow_mut().remove(&key)
            && answer.is_early_probe_result_fresh()
            && answer.owner.is_none()
        {
            self.answers.borrow_mut().insert(key, None);
            return None;
        }

        let segment = segment.clone();
        self.requested.borrow_mut().push(QueuedAddressProbe { ip, segment });
        None
    }

    /// Fails if planning since the last call has requested probes, and schedules those probes for
    /// sending.
    pub fn schedule_requested_probes_and_fail_if_any(&self) -> Result<()> {
        let requested = self.requested.take();
        if requested.is_empty() {
            return Ok(());
        }
        self.scheduled.replace(requested);
        Err(Error::failed("the addresses have not been probed yet"))
    }
}
