//! Splits many changes into transactions that a store accepts.

use crate::Op;
use crate::state::MAX_REQUEST_BYTES;

/// The maximum bytes of values in one transaction. The other half of the request limit is left for
/// keys and compares.
const MAX_BATCH_VALUE_BYTES: usize = MAX_REQUEST_BYTES / 2;

/// Splits `items` into batches of at most `max_items`, whose values fit into one request.
/// `value_size` returns an item's bytes; an oversized item gets a batch of its own.
pub fn split_into_txn_batches<T>(
    mut items: &[T],
    max_items: usize,
    value_size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut total_bytes = 0;
        let mut count = 0;
        for item in items.iter().take(max_items) {
            total_bytes += value_size(item);
            if total_bytes > MAX_BATCH_VALUE_BYTES {
                break;
            }
            count += 1;
        }

        let (batch, rest) = items.split_at_checked(count.max(1))?;
        items = rest;
        Some(batch)
    })
}

impl Op {
    /// Returns the length of a put's value, or 0 for other operations.
    pub fn put_value_len(&self) -> usize {
        match self {
            Self::Put(put) => put.value.len(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_BATCH_VALUE_BYTES, split_into_txn_batches};

    #[test]
    fn a_part_ends_at_its_count_or_its_size() {
        let lengths = |sizes: &[usize]| {
            Vec::from_iter(split_into_txn_batches(sizes, 3, |size| *size).map(<[_]>::len))
        };
        assert_eq!(lengths(&[1; 7]), [3, 3, 1]);
        assert_eq!(
            lengths(&[
                MAX_BATCH_VALUE_BYTES / 2,
                MAX_BATCH_VALUE_BYTES / 2,
                1,
                2 * MAX_BATCH_VALUE_BYTES,
                1
            ]),
            [2, 1, 1, 1]
        );
        assert!(lengths(&[]).is_empty());
    }
}
