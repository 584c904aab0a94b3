//! Saves memory in the store's cache, by keeping a value as its difference from a similar value.
//!
//! One record is too short to compress well by itself, but neighbouring keys usually hold records
//! that share most of their text. So one value is kept whole, as the LZ4 dictionary of its
//! neighbours.

use std::borrow::Cow;
use std::sync::Arc;

use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};

/// The minimum size of a value worth compressing; below it, the extra allocation outweighs the
/// saving.
const MIN_BYTES_TO_COMPRESS: usize = 128;

#[derive(Debug)]
pub(super) struct DeltaCompressedValue {
    /// The dictionary: an uncompressed value, shared by all values that are stored relative to it.
    base: Arc<[u8]>,
    /// The value as an LZ4 block with `base` as the dictionary; empty if the value is `base`.
    difference: Box<[u8]>,
}

impl DeltaCompressedValue {
    /// Compresses `value` with LZ4, using the dictionary (`base`) of the `neighbour` value. If that
    /// does not at least halve the size, stores `value` uncompressed, and it becomes a new
    /// dictionary.
    pub(super) fn new(value: &[u8], neighbour: Option<&Self>) -> Self {
        if let Some(neighbour) = neighbour
            && value.len() >= MIN_BYTES_TO_COMPRESS
        {
            // The compressor's vector has spare capacity. Copy the bytes out, because shrinking it
            // in place would fragment the heap.
            let difference: Box<[u8]> =
                compress_prepend_size_with_dict(value, &neighbour.base)[..].into();
            if difference.len() * 2 <= value.len() {
                return Self { base: Arc::clone(&neighbour.base), difference };
            }
        }

        Self { base: value.into(), difference: Box::default() }
    }

    pub(super) fn decompress(&self) -> Cow<'_, [u8]> {
        if self.difference.is_empty() {
            return Cow::Borrowed(&self.base);
        }
        // Decompression cannot fail: `new` created the block with this dictionary.
        let value = decompress_size_prepended_with_dict(&self.difference, &self.base);
        Cow::Owned(value.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::DeltaCompressedValue;

    /// Returns `len` pseudo-random bytes, which do not compress on their own.
    fn noise(seed: u32, len: usize) -> Vec<u8> {
        let next = |state: &u32| Some(state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        let numbers = std::iter::successors(Some(seed), next).take(len);
        numbers.map(|state| state.to_be_bytes()[0]).collect()
    }

    #[test]
    fn all_values_read_back() {
        // Include a length beyond LZ4's 64 KiB window.
        for len in [0, 3, 900, 100_000] {
            let base = DeltaCompressedValue::new(&noise(1, len), None);
            let similar = [noise(1, len), b"more".to_vec()].concat();
            for value in [&similar, &noise(2, 900), &vec![0; 900], &Vec::new()] {
                assert!(
                    *DeltaCompressedValue::new(value, Some(&base)).decompress() == **value,
                    "{len}"
                );
            }
        }
    }

    #[test]
    fn a_similar_value_takes_little_room() {
        let base = DeltaCompressedValue::new(&noise(1, 900), None);
        let similar = [noise(1, 900), b"more".to_vec()].concat();
        let compressed_len = DeltaCompressedValue::new(&similar, Some(&base)).difference.len();
        assert!((1..50).contains(&compressed_len), "{compressed_len}");
    }
}
