//! The answers of neighbours to this command's probes, and the probes that are still to be sent.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_spec::Mac;
use netpipe_sys::link::Link;

/// A link's index and an address on its segment.
type IfindexAndIp = (u32, IpAddr);

/// A probe that has not been sent yet.
#[derive(Debug)]
pub struct QueuedAddressProbe {
    pub ip: IpAddr,
    pub by: Link,
    pub mac: Mac,
}

/// This command's probe results and pending probes.
#[derive(Debug, Default)]
pub struct ProbeResultsAndQueue {
    pub answers: RefCell<HashMap<IfindexAndIp, Option<Mac>>>,
    /// The probes that the current plans need.
    pub open: RefCell<Vec<QueuedAddressProbe>>,
    /// The probes to send before planning again.
    pub due: RefCell<Vec<QueuedAddressProbe>>,
    /// By interface index, whether a bridge leads to unrecorded machines.
    pub bridges: RefCell<HashMap<u32, bool>>,
    /// The addresses of the host and of its routers.
    pub host: OnceCell<Vec<IpAddr>>,
}

impl ProbeResultsAndQueue {
    /// The addresses that probes found in use.
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        let answers = self.answers.borrow();
        let taken = answers.iter().filter(|(_, mac)| mac.is_some());
        taken.map(|((_, ip), _)| *ip).collect()
    }

    /// The MAC that answered for an address on a link. Queues a probe if none was sent yet.
    pub fn owner_mac_or_queue_probe(&self, ip: IpAddr, link: &Link, mac: Mac) -> Option<Mac> {
        let heard = self.answers.borrow().get(&(link.index, ip)).copied();
        if heard.is_none() {
            let by = link.clone();
            self.open
                .borrow_mut()
                .push(QueuedAddressProbe { ip, by, mac });
        }
        heard.flatten()
    }

    /// Fails if the plans since the last call depend on probes that have not been sent.
    pub fn fail_and_schedule_if_pending(&self) -> Result<()> {
        let open = self.open.take();
        if open.is_empty() {
            return Ok(());
        }
        self.due.replace(open);
        Err(Error::failed("the neighbours have not been asked yet"))
    }
}
