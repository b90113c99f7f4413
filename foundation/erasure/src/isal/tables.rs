//! Coefficient tables: one per geometry for encoding, a bounded cache of them for decoding.

use std::num::NonZeroUsize;
use std::sync::OnceLock;

use lru::LruCache;

use super::ffi;
use crate::geometry::{MAX_DATA, MAX_PARITY};
use crate::{ErasureError, Geometry};

/// A coefficient matrix in ISA-L's expanded form.
pub(super) struct Tables {
    columns: usize,
    rows: usize,
    bytes: Box<[u8]>,
}

impl Tables {
    fn new(matrix: &[u8], columns: usize, rows: usize) -> Self {
        Self { columns, rows, bytes: ffi::expanded(matrix, columns, rows) }
    }

    /// Number of source blocks.
    pub(super) fn columns(&self) -> usize {
        self.columns
    }

    /// Number of target blocks.
    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Encoding tables, built on first use. Each takes at most 2 KiB.
#[derive(Default)]
pub(super) struct EncodeTables {
    by_geometry: [[OnceLock<Tables>; MAX_PARITY + 1]; MAX_DATA],
}

impl EncodeTables {
    pub(super) fn get(&self, geometry: Geometry) -> &Tables {
        let (data, parity) = (geometry.data(), geometry.parity());
        self.by_geometry[data - 1][parity].get_or_init(|| {
            let matrix = ffi::cauchy_matrix(data, parity);
            Tables::new(&matrix[data * data..], data, parity)
        })
    }
}

/// A decoding pattern. Bit i of each mask stands for block i.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct DecodeKey {
    pub(super) geometry: Geometry,
    pub(super) sources_mask: u32,
    pub(super) wanted_mask: u32,
}

/// Cache capacity. A failed node or device causes at most N+K patterns per geometry, so 64 entries
/// cover two concurrent failures in at most 128 KiB. A miss costs a few microseconds (inverting a
/// 16 x 16 matrix).
const CACHE_ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// LRU cache of decoding tables.
pub(super) struct DecodeCache {
    entries: LruCache<DecodeKey, Tables>,
}

impl Default for DecodeCache {
    fn default() -> Self {
        Self { entries: LruCache::sparse(CACHE_ENTRIES_MAX) }
    }
}

impl DecodeCache {
    pub(super) fn get(&mut self, key: DecodeKey) -> Result<&Tables, ErasureError> {
        self.entries.try_get_or_insert(key, || decode_tables(key))
    }
}

/// With S the generator's rows of the source blocks: sources = S x data, so data = S^-1 x sources,
/// and any block = its generator row x S^-1 x sources.
fn decode_tables(key: DecodeKey) -> Result<Tables, ErasureError> {
    let n = key.geometry.data();
    let generator = ffi::cauchy_matrix(n, key.geometry.parity());
    let rows_of = |mask: u32| {
        let of_mask = move |index: &usize| mask & (1 << index) != 0;
        (0..key.geometry.total()).filter(of_mask).map(|index| &generator[index * n..][..n])
    };
    let inverse = ffi::inverted(rows_of(key.sources_mask).flatten().copied().collect(), n)
        .ok_or_else(|| ErasureError::Library {
            codec: "isal",
            reason: format!("singular matrix for sources {:#x}", key.sources_mask),
        })?;
    let mut matrix = Vec::with_capacity(n * MAX_PARITY);
    for row in rows_of(key.wanted_mask) {
        for column in 0..n {
            let products = (0..n).map(|i| ffi::product(row[i], inverse[i * n + column]));
            matrix.push(products.fold(0, |sum, product| sum ^ product));
        }
    }
    Ok(Tables::new(&matrix, n, matrix.len() / n))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(geometry: Geometry, lost: usize) -> DecodeKey {
        let all = (1 << geometry.total()) - 1;
        let spare = 1 << (geometry.total() - 1);
        DecodeKey { geometry, sources_mask: all ^ (1 << lost) ^ spare, wanted_mask: 1 << lost }
    }

    #[test]
    fn decode_cache_is_bounded_and_evicts_lru() {
        let mut cache = DecodeCache::default();
        let hot = key(Geometry::new(2, 2).unwrap(), 0);
        cache.get(hot).unwrap();
        for data in 2..=16 {
            let geometry = Geometry::new(data, 2).unwrap();
            for lost in 0..geometry.data() {
                cache.get(key(geometry, lost)).unwrap();
                cache.get(hot).unwrap();
            }
        }
        assert_eq!(cache.entries.len(), CACHE_ENTRIES_MAX.get());
        assert!(cache.entries.contains(&hot));
        assert!(!cache.entries.iter().any(|(cached, _)| cached.geometry.data() == 3));
    }
}
