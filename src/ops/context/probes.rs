//! The answers of neighbours to this command's probes, and the probes that are still to be sent.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;

use crate::error::{Error, Result};
use crate::spec::Mac;
use crate::sys::link::Link;

/// An address on the segment of the link with that index.
type Place = (u32, IpAddr);

/// A question that has not been asked yet.
#[derive(Debug)]
pub struct Open {
    pub ip: IpAddr,
    pub by: Link,
    pub mac: Mac,
}

/// The answers of neighbours to this process, and the open questions.
#[derive(Debug, Default)]
pub struct Probes {
    pub answers: RefCell<HashMap<Place, Option<Mac>>>,
    /// The open questions of the current plans.
    pub open: RefCell<Vec<Open>>,
    /// The questions to ask before the plans are made again.
    pub due: RefCell<Vec<Open>>,
    /// Which bridges lead to machines without a record, by their index.
    pub bridges: RefCell<HashMap<u32, bool>>,
    /// The addresses of the host and of its routers.
    pub host: OnceCell<Vec<IpAddr>>,
}

impl Probes {
    /// The addresses that somebody was found to have.
    pub fn taken(&self) -> Vec<IpAddr> {
        let answers = self.answers.borrow();
        let taken = answers.iter().filter(|(_, mac)| mac.is_some());
        taken.map(|((_, ip), _)| *ip).collect()
    }

    /// The MAC that answers for an address on a link; notes an address that is yet to be probed.
    pub fn holder(&self, ip: IpAddr, link: &Link, mac: Mac) -> Option<Mac> {
        let heard = self.answers.borrow().get(&(link.index, ip)).copied();
        if heard.is_none() {
            let by = link.clone();
            self.open.borrow_mut().push(Open { ip, by, mac });
        }
        heard.flatten()
    }

    /// Fails if the plans that were made since the last time depend on what is not known yet.
    pub fn complete(&self) -> Result<()> {
        let open = self.open.take();
        if open.is_empty() {
            return Ok(());
        }
        self.due.replace(open);
        Err(Error::failed("the neighbours have not been asked yet"))
    }
}
