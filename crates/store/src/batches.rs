//! Splits many changes into transactions that a store accepts. The batches are not atomic as a
//! whole.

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
        if items.is_empty() {
            return None;
        }

        let batch_len = count_items_fitting_in_one_txn(items, max_items, &value_size).max(1);
        let (batch, rest) = items.split_at(batch_len);
        items = rest;
        Some(batch)
    })
}

fn count_items_fitting_in_one_txn<T>(
    items: &[T],
    max_items: usize,
    value_size: impl Fn(&T) -> usize,
) -> usize {
    let mut total_bytes = 0;
    let mut count = 0;
    for item in items.iter().take(max_items) {
        total_bytes += value_size(item);
        if total_bytes > MAX_BATCH_VALUE_BYTES {
            break;
        }
        count += 1;
    }
    count
}

impl Op {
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
    fn a_batch_ends_at_the_item_or_byte_limit() {
        let max_items = 3;
        let lengths = |sizes: &[usize]| -> Vec<usize> {
            let batches = split_into_txn_batches(sizes, max_items, |size| *size);
            batches.map(<[usize]>::len).collect()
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
