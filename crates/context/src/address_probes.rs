//! The results of this command's duplicate address probes, and the probes that have yet to be sent.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_spec::Mac;
use netpipe_sys::link::Link;

/// A link's interface index, and an IP address on that link's segment.
type IfindexAndIp = (u32, IpAddr);

/// A probe that has not been sent yet.
#[derive(Debug)]
pub struct QueuedAddressProbe {
    pub ip: IpAddr,
    pub link: Link,
    /// The source MAC of the probe.
    pub mac: Mac,
}

/// This command's probe results and pending probes.
#[derive(Debug, Default)]
pub struct ProbeResultsAndQueue {
    /// The result of each probe that was sent: the MAC that answered, or `None` if the address is
    /// free.
    pub answers: RefCell<HashMap<IfindexAndIp, Option<Mac>>>,
    /// The probes that the current planning pass has requested.
    pub requested: RefCell<Vec<QueuedAddressProbe>>,
    /// The probes to send before planning again.
    pub scheduled: RefCell<Vec<QueuedAddressProbe>>,
    /// For each bridge's interface index, whether the bridge leads to machines without a record.
    pub has_unrecorded_hosts: RefCell<HashMap<u32, bool>>,
    /// The addresses of the host and of its gateways, once they have been read.
    pub host_ips: OnceCell<Vec<IpAddr>>,
}

impl ProbeResultsAndQueue {
    /// Returns the addresses that probes found to be in use.
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        self.answers
            .borrow()
            .iter()
            .filter(|(_, mac)| mac.is_some())
            .map(|((_, ip), _)| *ip)
            .collect()
    }

    /// Returns the MAC that answered for an address on a link, if any. If no probe has been sent
    /// yet, queues one from `mac` and returns `None`.
    pub fn owner_mac_or_queue_probe(&self, ip: IpAddr, link: &Link, mac: Mac) -> Option<Mac> {
        let result = self.answers.borrow().get(&(link.index, ip)).copied();
        if result.is_none() {
            let probe_link = link.clone();
            self.requested.borrow_mut().push(QueuedAddressProbe {
                ip,
                link: probe_link,
                mac,
            });
        }
        result.flatten()
    }

    /// Fails if planning since the last call has requested probes, and schedules those probes for
    /// sending.
    pub fn fail_and_schedule_if_pending(&self) -> Result<()> {
        let requested = self.requested.take();
        if requested.is_empty() {
            return Ok(());
        }
        self.scheduled.replace(requested);
        Err(Error::failed("the addresses have not been probed yet"))
    }
}
