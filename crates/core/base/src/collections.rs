//! Sorting, collecting and looking up, with less code for the compiler to generate.
//!
//! The standard library's sort is compiled again for each closure, and each `collect` into a B-tree
//! contains such a sort. A whole B-tree is compiled for each pair of key and value types. Together,
//! these can make up half of a crate's machine code. Hot paths use the standard sort and `collect`,
//! which run faster.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::Hash;

/// Stable sorts that all share one copy of the algorithm.
pub trait OrderBy<T> {
    /// Like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_cached_key`], so it computes each key at most once.
    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> OrderBy<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }

    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        if self.len() < 2 {
            return;
        }
        // A loop compiles to less code than `collect`.
        let mut keys = Vec::with_capacity(self.len());
        for item in &*self {
            keys.push(key(item));
        }
        let sources = sorted_indexes(keys.len(), &mut |a, b| keys[a].cmp(&keys[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

fn sorted_indexes(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..len).collect();
    indexes.sort_by(|a, b| compare(*a, *b));
    indexes
}

/// Moves the item at `sources[index]` to each `index`, one cycle of the permutation at a time.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut index = start;
        while sources[index] != start {
            let source = std::mem::replace(&mut sources[index], index);
            swap(index, source);
            index = source;
        }
        sources[index] = index;
    }
}

/// Collects into a B-tree by inserting each item, which needs no sort.
pub trait Collect: Iterator + Sized {
    /// Collects into a map. If a key repeats, its last value stays.
    fn collect_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: Iterator<Item = (K, V)>,
    {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }

    /// Collects into a set.
    fn collect_set(self) -> BTreeSet<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut set = BTreeSet::new();
        for item in self {
            set.insert(item);
        }
        set
    }
}

impl<I: Iterator> Collect for I {}

#[expect(clippy::disallowed_types, reason = "`LookupMap` hides the order")]
type HashMap<K, V> = std::collections::HashMap<K, V>;

/// A hash map that cannot be iterated. Callers cannot depend on its random order, so pure crates
/// may use it.
///
/// It compiles in a third of the time of a B-tree, and its methods are those of the standard maps.
///
/// It drops its values in a random order, so it is only for plain data, not for channels or guards.
#[derive(Clone)]
pub struct LookupMap<K, V>(HashMap<K, V>);

impl<K: Eq + Hash, V> LookupMap<K, V> {
    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub fn get_mut<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key)
    }

    pub fn contains_key<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, value)
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        self.0.entry(key)
    }

    /// Removes an entry. Like a B-tree, the map frees memory as it empties.
    pub fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let value = self.0.remove(key)?;
        // The spare room keeps a map whose size varies from being allocated again and again.
        self.0.shrink_to(4 * (self.len() + 1));
        Some(value)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl<K, V> Default for LookupMap<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K, V> fmt::Debug for LookupMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} entries", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    #[test]
    fn the_results_are_those_of_the_standard_library_also_for_equal_keys() {
        let mut rng = Rng::seeded(1);
        for len in 0..100 {
            let items: Vec<(u64, u64)> = (0..len).map(|index| (rng.below(10), index)).collect();
            let mut sorted = items.clone();
            sorted.sort_by_key(|(key, _)| *key);

            let mut by_key = items.clone();
            by_key.order_by_key(|(key, _)| *key);
            assert_eq!(by_key, sorted);
            let mut compared = items.clone();
            compared.order_by(|(a, _), (b, _)| a.cmp(b));
            assert_eq!(compared, sorted);

            let pairs = || items.iter().copied();
            assert_eq!(pairs().collect_map(), pairs().collect());
            assert_eq!(pairs().collect_set(), pairs().collect());
        }
    }

    #[test]
    fn a_lookup_map_frees_memory_as_it_empties() {
        let mut map = LookupMap::default();
        for key in 0..1000 {
            map.insert(key, ());
        }
        for key in 1..1000 {
            map.remove(&key);
        }
        assert!(map.contains_key(&0) && map.0.capacity() < 20);
    }
}
