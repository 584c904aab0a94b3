//! The elements of sets with timeouts: those that netpipe adds, and those that rules add and count.

use std::slice::from_ref;
use std::time::Duration;

use super::batch::TableBatch;
use super::read::{OpenTable, packets};
use crate::firewall::set::{Element, Set, Value, write_values};
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// An element gets this much more time than was asked for, so that it is renewed at most so often.
const SPARE: Duration = Duration::from_secs(60);

/// An element with a timeout. It has packets only if a rule has added it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counted {
    pub key: Vec<Value>,
    pub packets: u64,
    /// The time until it expires.
    pub left: Duration,
}

fn left(element: Attributes<'_>) -> Option<Duration> {
    let milliseconds = element.be64(NFTA_SET_ELEM_EXPIRATION)?;
    Some(Duration::from_millis(milliseconds))
}

impl OpenTable {
    pub fn read_counted(&mut self, set: &Set) -> KernelResult<Vec<Counted>> {
        let mut all = self.reader().elements(&set.name, &|element| {
            Some(Counted {
                key: set.read_element(element)?.key,
                packets: element
                    .inside(NFTA_SET_ELEM_EXPR)
                    .and_then(packets)
                    .unwrap_or(0),
                left: left(element)?,
            })
        })?;
        // A set that grows during the dump may show an element twice.
        all.sort_by(|one, other| one.key.cmp(&other.key));
        all.dedup_by(|one, other| one.key == other.key);
        Ok(all)
    }

    /// The time until an element expires; none if it is missing.
    pub fn time_left(&mut self, element: &Element) -> KernelResult<Option<Duration>> {
        let key = |data: &mut Writer| write_values(&element.key, data);
        self.reader().element(&element.set, key, &left)
    }

    /// Whether an element has more time than [`Self::renew`] gives for `time`, because a rule has renewed it.
    pub fn outlasts(&mut self, element: &Element, time: Duration) -> KernelResult<bool> {
        Ok(self.time_left(element)? > Some(time + SPARE))
    }

    /// Keeps `new` for at least `time` from now, and deletes `gone`, in one batch.
    ///
    /// Linux 6.1 does not update the timeout of an existing element, so that element is deleted and added again. It
    /// may expire at any moment, and the kernel refuses to delete a missing one, so each deletion follows an addition.
    pub fn renew(mut self, new: &[Element], gone: &[Element], time: Duration) -> KernelResult<()> {
        let mut batch = TableBatch::new(self.layer, self.name);
        let (timeout, mut deletes) = (Some(time + SPARE), false);
        for element in gone.iter().chain(new) {
            let is_wanted = new.contains(element);
            let left = self.time_left(element)?;
            if is_wanted && left.is_some_and(|left| left >= time) {
                continue;
            }
            if left.is_some() {
                batch.new_elements(from_ref(element), timeout);
                batch.delete_elements(from_ref(element));
                deletes = true;
            }
            if is_wanted {
                batch.new_elements(from_ref(element), timeout);
            }
        }
        if batch.requests.is_empty() {
            return Ok(());
        }
        let done = batch.commit(&mut self.nf);
        if deletes {
            self.nf.close_later();
        }
        done
    }
}
