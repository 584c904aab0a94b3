//! Splits many changes into transactions that a store accepts.

use crate::Op;
use crate::state::MAX_REQUEST_BYTES;

/// The bytes of one transaction's values. The rest is for its keys and conditions.
const MAX_BATCH_VALUE_BYTES: usize = MAX_REQUEST_BYTES / 2;

/// Splits `all` into parts of at most `most` items, whose values of `size` bytes fit into one request.
pub fn split_into_txn_batches<T>(
    mut all: &[T],
    most: usize,
    size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut total = 0;
        let fitting = all.iter().take(most).take_while(|one| {
            total += size(one);
            total <= MAX_BATCH_VALUE_BYTES
        });
        let part;
        (part, all) = all.split_at_checked(fitting.count().max(1))?;
        Some(part)
    })
}

impl Op {
    /// The bytes of the value that it puts.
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
            Vec::from_iter(split_into_txn_batches(sizes, 3, |it| *it).map(<[_]>::len))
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
