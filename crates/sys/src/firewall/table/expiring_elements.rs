//! The elements of sets with timeouts: those that netpipe adds, and those that rules add and count.

use std::slice::from_ref;
use std::time::Duration;

use super::batch::TableBatch;
use super::read::{OpenNftTable, parse_counter_packets};
use crate::firewall::set::{NftSet, NftValue, SetElement, encode_concatenated_values};
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

/// An element gets this much more time than was asked for, so that it is renewed at most so often.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(60);

/// An element with a timeout. It has packets only if a rule has added it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringSetElement {
    pub key: Vec<NftValue>,
    pub packets: u64,
    /// The time until it expires.
    pub left: Duration,
}

fn parse_time_to_expiry(element: AttributeReader<'_>) -> Option<Duration> {
    let milliseconds = element.find_be64(NFTA_SET_ELEM_EXPIRATION)?;
    Some(Duration::from_millis(milliseconds))
}

impl OpenNftTable {
    pub fn read_element_counters(&mut self, set: &NftSet) -> KernelResult<Vec<ExpiringSetElement>> {
        let mut all = self.reader().list_set_elements(&set.name, &|element| {
            Some(ExpiringSetElement {
                key: set.parse_element(element)?.key,
                packets: element
                    .find_nested(NFTA_SET_ELEM_EXPR)
                    .and_then(parse_counter_packets)
                    .unwrap_or(0),
                left: parse_time_to_expiry(element)?,
            })
        })?;
        // A set that grows during the dump may show an element twice.
        all.sort_by(|one, other| one.key.cmp(&other.key));
        all.dedup_by(|one, other| one.key == other.key);
        Ok(all)
    }

    /// The time until an element expires; none if it is missing.
    pub fn time_until_expiry(&mut self, element: &SetElement) -> KernelResult<Option<Duration>> {
        let key = |attrs: &mut AttributeWriter| encode_concatenated_values(&element.key, attrs);
        self.reader()
            .get_set_element(&element.set, key, &parse_time_to_expiry)
    }

    /// Whether an element has more time than [`Self::renew_and_delete_elements`] gives for `time`, because a rule has
    /// renewed it.
    pub fn expires_later_than(
        &mut self,
        element: &SetElement,
        time: Duration,
    ) -> KernelResult<bool> {
        Ok(self.time_until_expiry(element)? > Some(time + TIMEOUT_MARGIN))
    }

    /// Keeps `new` for at least `time` from now, and deletes `gone`, in one batch.
    ///
    /// Linux 6.1 does not update the timeout of an existing element, so that element is deleted and added again. It
    /// may expire at any moment, and the kernel refuses to delete a missing one, so each deletion follows an addition.
    pub fn renew_and_delete_elements(
        mut self,
        new: &[SetElement],
        gone: &[SetElement],
        time: Duration,
    ) -> KernelResult<()> {
        let mut batch = TableBatch::new(self.layer, self.name);
        let timeout = Some(time + TIMEOUT_MARGIN);
        let mut deletes = false;
        for element in gone.iter().chain(new) {
            let is_wanted = new.contains(element);
            let left = self.time_until_expiry(element)?;
            if is_wanted && left.is_some_and(|left| left >= time) {
                continue;
            }
            if left.is_some() {
                batch.add_elements(from_ref(element), timeout);
                batch.delete_elements(from_ref(element));
                deletes = true;
            }
            if is_wanted {
                batch.add_elements(from_ref(element), timeout);
            }
        }
        if batch.requests.is_empty() {
            return Ok(());
        }
        let done = batch.commit(&mut self.nf);
        if deletes {
            self.nf.close_in_background();
        }
        done
    }
}
