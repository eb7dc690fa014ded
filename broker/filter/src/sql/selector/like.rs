//! The patterns of LIKE, which are matched with the shift-and algorithm.
//!
//! A pattern is an automaton whose state `n` means that `n` of its characters, not counting `%`,
//! have matched. The matcher tracks all states in a bit set, so it never backtracks, and each
//! character of the text costs one step for every 64 characters of the pattern.

use std::collections::BTreeMap;

const BLOCK_BITS: usize = u64::BITS as usize;

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Pattern {
    blocks: Box<[Block]>,
    /// A character, the index of a block, and the states of that block that the character advances.
    /// The entries are sorted.
    literals: Box<[((char, u32), u64)]>,
    final_state: usize,
}

/// The wildcards of 64 consecutive states.
#[derive(Clone, Copy, Debug, Default)]
struct Block {
    /// The states that any character advances (`_`).
    advancing: u64,
    /// The states that stay active on any character (`%`).
    looping: u64,
}

impl Pattern {
    /// Compiles a pattern. Returns `None` if it ends with an unpaired escape character.
    pub(super) fn new(pattern: &str, escape: Option<char>) -> Option<Self> {
        let mut blocks = vec![Block::default(); pattern.chars().count() / BLOCK_BITS + 1];
        let mut literals = BTreeMap::<(char, u32), u64>::new();
        let mut state = 0;
        let mut characters = pattern.chars();
        while let Some(first) = characters.next() {
            let is_escaped = Some(first) == escape;
            let character = if is_escaped { characters.next()? } else { first };
            let index = state / BLOCK_BITS;
            let bit = 1 << (state % BLOCK_BITS);
            match character {
                '%' if !is_escaped => {
                    blocks[index].looping |= bit;
                    continue;
                }
                '_' if !is_escaped => blocks[index].advancing |= bit,
                _ => *literals.entry((character, index as u32)).or_default() |= bit,
            }
            state += 1;
        }
        let literals = literals.into_iter().collect();
        Some(Self { blocks: blocks.into(), literals, final_state: state })
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        let mut active = vec![0; self.blocks.len()];
        active[0] = 1;
        text.chars().all(|character| self.step(&mut active, character))
            && active[self.final_state / BLOCK_BITS] & (1 << (self.final_state % BLOCK_BITS)) != 0
    }

    /// Consumes a character, and returns whether any state is still active.
    fn step(&self, active: &mut [u64], character: char) -> bool {
        let first = self.literals.partition_point(|((other, _), _)| *other < character);
        let mut literals = self.literals[first..].iter().peekable();
        let mut carry = 0;
        for (index, (states, block)) in active.iter_mut().zip(&self.blocks).enumerate() {
            let literal = literals.next_if(|(key, _)| *key == (character, index as u32));
            let advanced = *states & (block.advancing | literal.map_or(0, |(_, mask)| *mask));
            *states = (*states & block.looping) | (advanced << 1) | carry;
            carry = advanced >> (BLOCK_BITS - 1);
        }
        active.iter().any(|states| *states != 0)
    }
}
