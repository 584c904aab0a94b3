//! Values that are stored as their difference from a similar one. Neighbouring keys mostly hold
//! records of one kind, of which most text is the same.

use std::borrow::Cow;
use std::sync::Arc;

use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};

/// Shorter values gain less than a second allocation costs.
const MIN_BYTES_TO_COMPRESS: usize = 128;

#[derive(Debug)]
pub(super) struct DeltaCompressedValue {
    base: Arc<[u8]>,
    /// The value as an LZ4 block with `base` as the dictionary; empty if the value is `base`.
    difference: Box<[u8]>,
}

impl DeltaCompressedValue {
    /// Shares the base of `neighbour` if that halves the value; otherwise it is a base itself.
    pub(super) fn new(value: &[u8], neighbour: Option<&Self>) -> Self {
        let shared = neighbour
            .filter(|_| value.len() >= MIN_BYTES_TO_COMPRESS)
            .map(|other| Self {
                base: Arc::clone(&other.base),
                // A copy, because a shrunk vector leaves a gap in the heap.
                difference: compress_prepend_size_with_dict(value, &other.base)[..].into(),
            });
        let shared = shared.filter(|packed| packed.difference.len() * 2 <= value.len());
        shared.unwrap_or_else(|| Self {
            base: value.into(),
            difference: Box::default(),
        })
    }

    pub(super) fn decompress(&self) -> Cow<'_, [u8]> {
        if self.difference.is_empty() {
            return Cow::Borrowed(&self.base);
        }
        // It cannot fail: `new` made the block with this dictionary.
        let value = decompress_size_prepended_with_dict(&self.difference, &self.base);
        Cow::Owned(value.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::DeltaCompressedValue;

    #[test]
    fn similar_values_take_little_room_and_all_read_back() {
        let noise = |seed: u32, len| {
            let next = |one: &u32| Some(one.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
            let numbers = std::iter::successors(Some(seed), next).take(len);
            numbers.map(|one| one.to_be_bytes()[0]).collect::<Vec<_>>()
        };
        // Also beyond the 64 KiB that LZ4 looks back.
        for len in [0, 3, 900, 100_000] {
            let base = DeltaCompressedValue::new(&noise(1, len), None);
            let similar = [noise(1, len), b"more".to_vec()].concat();
            for value in [&similar, &noise(2, 900), &vec![0; 900], &Vec::new()] {
                assert!(
                    *DeltaCompressedValue::new(value, Some(&base)).decompress() == **value,
                    "{len}"
                );
            }
            if len == 900 {
                let room = DeltaCompressedValue::new(&similar, Some(&base))
                    .difference
                    .len();
                assert!((1..50).contains(&room), "{room}");
            }
        }
    }
}
