//! A blocked Bloom filter (Putze, Sanders and Singler, 2007), in which a lookup reads one cache
//! line.

/// The part of the filter that holds all bits of one hash, one in each word.
type Block = [u64; 8];

/// The size of a filter per hash. About one lookup in 4,000 is then a false positive.
const BITS_PER_HASH: usize = 20;

/// A set of 64-bit hashes that may report false positives, but no false negatives.
pub(super) struct BloomFilter {
    blocks: Vec<Block>,
}

impl BloomFilter {
    /// Creates an empty filter for `capacity` hashes. With a capacity of 0, it reports every hash.
    pub(super) fn new(capacity: usize) -> Self {
        Self { blocks: vec![[0; 8]; capacity * BITS_PER_HASH / 8 / size_of::<Block>()] }
    }

    /// Encodes the filter as little-endian words.
    pub(super) fn encode(&self) -> Vec<u8> {
        self.blocks.as_flattened().iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Replaces the contents with the result of [`Self::encode`] for a filter of the same capacity.
    pub(super) fn load(&mut self, bytes: &[u8]) {
        for (word, bytes) in self.blocks.as_flattened_mut().iter_mut().zip(bytes.as_chunks().0) {
            *word = u64::from_le_bytes(*bytes);
        }
    }

    /// Adds a hash.
    pub(super) fn insert(&mut self, hash: u64) {
        let index = scale(hash, self.blocks.len());
        if let Some(block) = self.blocks.get_mut(index) {
            block.iter_mut().zip(bits(hash)).for_each(|(word, bit)| *word |= bit);
        }
    }

    /// Returns `false` only if the hash was never added.
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        // Checking all words without a branch lets the CPU overlap the cache misses of several
        // filters.
        self.blocks.get(scale(hash, self.blocks.len())).is_none_or(|block| {
            block.iter().zip(bits(hash)).fold(0, |missing, (word, bit)| missing | (bit & !word))
                == 0
        })
    }
}

/// Maps a hash to `0..count` by its upper bits. Returns 0 if `count` is 0.
pub(super) fn scale(hash: u64, count: usize) -> usize {
    ((u128::from(hash) * count as u128) >> 64) as usize
}

/// Returns the bits of a hash in its block. They depend on the lower 48 bits of the hash.
fn bits(hash: u64) -> Block {
    std::array::from_fn(|word| 1 << ((hash >> (6 * word)) & 63))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loaded_filter_has_few_false_positives_and_no_false_negatives() {
        const COUNT: usize = 20_000;
        let hash = |number: usize| xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes());
        let mut original = BloomFilter::new(COUNT);
        (0..COUNT).for_each(|number| original.insert(hash(number)));
        let mut filter = BloomFilter::new(COUNT);
        filter.load(&original.encode());
        assert!((0..COUNT).all(|number| filter.may_contain(hash(number))));
        let wrong = (COUNT..2 * COUNT).filter(|number| filter.may_contain(hash(*number))).count();
        assert!(wrong < COUNT / 1000, "{wrong} false positives");
    }
}
