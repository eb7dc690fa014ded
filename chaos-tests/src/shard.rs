//! Splits a long list of drills (chaos tests) into parts that can run separately.

use std::str::FromStr;

/// One of `count` disjoint parts of a list. It is parsed from `K/N`, such as `2/4`.
#[derive(Clone, Copy)]
pub struct Shard {
    /// The 1-based shard number, at most `count`.
    number: usize,
    count: usize,
}

impl Shard {
    /// Returns the items that belong to this shard.
    pub fn select<T: IntoIterator>(self, items: T) -> impl Iterator<Item = T::Item> {
        items.into_iter().skip(self.number - 1).step_by(self.count)
    }
}

impl FromStr for Shard {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split_once('/')
            .and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()))
            .filter(|(number, count)| (1..=*count).contains(number))
            .map(|(number, count)| Self { number, count })
            .ok_or_else(|| "expected K/N with K from 1 to N, such as 2/4".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_is_in_exactly_one_shard() {
        let select = |text: &str| text.parse::<Shard>().unwrap().select(1..=7).collect::<Vec<_>>();
        assert_eq!(["1/3", "2/3", "3/3"].map(select), [vec![1, 4, 7], vec![2, 5], vec![3, 6]]);
        for invalid in ["0/3", "4/3", "1/0", "1", "a/b"] {
            assert!(invalid.parse::<Shard>().is_err(), "{invalid}");
        }
    }
}
