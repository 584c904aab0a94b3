//! Reads and renews the elements of nftables sets with timeouts.
//!
//! netpipe adds such elements for the addresses of allowed DNS names, and rules add them for denied
//! connections. The kernel may remove an element in the middle of an operation here.

use std::slice::from_ref;
use std::time::Duration;

use super::batch::TableBatch;
use super::read::{OpenNftTable, parse_counter_packets};
use crate::firewall::set::{NftSet, NftValue, SetElement, encode_concatenated_values};
use crate::firewall::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};

/// Extra time added to each element's timeout, so that an element needs renewing at most once per
/// this interval.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(60);

/// A set element with a timeout. `packets` is counted only for elements that a rule has added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringSetElement {
    pub key: Vec<NftValue>,
    pub packets: u64,
    pub expires_in: Duration,
}

fn parse_time_to_expiry(element: AttributeReader<'_>) -> Option<Duration> {
    let milliseconds = element.find_be64(NFTA_SET_ELEM_EXPIRATION)?;
    Some(Duration::from_millis(milliseconds))
}

/// Deletes `element` after adding it, because it may expire at any moment and the kernel refuses to
/// delete a missing element.
fn queue_add_then_delete_of_element(
    batch: &mut TableBatch<'_>,
    element: &SetElement,
    timeout: Option<Duration>,
) {
    batch.queue_set_element_additions(from_ref(element), timeout);
    batch.queue_set_element_deletions(from_ref(element));
}

impl OpenNftTable {
    /// Lists the elements of a set with timeouts, sorted by key, each with its packet count and its
    /// remaining time.
    pub fn read_element_counters(&mut self, set: &NftSet) -> KernelResult<Vec<ExpiringSetElement>> {
        let mut elements = self.reader().list_set_elements(&set.name, &|element| {
            Some(ExpiringSetElement {
                key: set.parse_element(element)?.key,
                packets: element
                    .find_nested(NFTA_SET_ELEM_EXPR)
                    .and_then(parse_counter_packets)
                    .unwrap_or(0),
                expires_in: parse_time_to_expiry(element)?,
            })
        })?;

        // If the set grows during the dump, an element may be listed twice.
        elements.sort_by(|a, b| a.key.cmp(&b.key));
        elements.dedup_by(|a, b| a.key == b.key);
        Ok(elements)
    }

    pub fn time_until_expiry(&mut self, element: &SetElement) -> KernelResult<Option<Duration>> {
        let key = |attrs: &mut AttributeWriter| encode_concatenated_values(&element.key, attrs);
        self.reader().get_set_element(&element.set, key, &parse_time_to_expiry)
    }

    /// Returns whether `element` would outlast a renewal for `lifetime`, which
    /// [`Self::renew_and_delete_elements`] extends by `TIMEOUT_MARGIN`. A missing element gives
    /// `false`.
    pub fn would_element_outlast_renewal(
        &mut self,
        element: &SetElement,
        lifetime: Duration,
    ) -> KernelResult<bool> {
        let renewed_lifetime = lifetime + TIMEOUT_MARGIN;
        let remaining = self.time_until_expiry(element)?;
        Ok(remaining.is_some_and(|remaining| remaining > renewed_lifetime))
    }

    /// Ensures that the elements `to_renew` last at least `lifetime` from now, and deletes
    /// `to_delete`, in one batch.
    ///
    /// Linux 6.1 does not update an existing element's timeout, so the element is deleted and added
    /// again.
    pub fn renew_and_delete_elements(
        mut self,
        to_renew: &[SetElement],
        to_delete: &[SetElement],
        lifetime: Duration,
    ) -> KernelResult<()> {
        let mut batch = TableBatch::new(self.family, self.name);
        let timeout = Some(lifetime + TIMEOUT_MARGIN);

        for element in to_delete.iter().chain(to_renew) {
            let should_renew = to_renew.contains(element);
            if let Some(remaining) = self.time_until_expiry(element)? {
                if should_renew && remaining >= lifetime {
                    continue;
                }
                queue_add_then_delete_of_element(&mut batch, element, timeout);
            }
            if should_renew {
                batch.queue_set_element_additions(from_ref(element), timeout);
            }
        }

        if batch.requests.is_empty() {
            return Ok(());
        }

        batch.commit(&mut self.nf)
    }
}
