use std::{borrow::Borrow, collections::BTreeMap, ops::RangeBounds};

/// An ordered map that remembers which rows have changed, so that only those are written to the database.
///
/// `S` is the type in which each value is stored. It defaults to a `Box`, which saves memory because half of a B-tree's slots stay
/// empty when it is filled in key order. For small values, use the value type `V` itself.
#[derive(Clone, Debug)]
pub struct Table<K, V, S = Box<V>> {
    rows: BTreeMap<K, S>,
    changes: BTreeMap<K, Change<V>>,
}

/// A pending write of one row to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<V> {
    /// The row was inserted or updated, so the store must write its current value.
    Put,
    /// The row was removed from memory. The database must save this last value, so that it can still be looked up as history.
    Archive(V),
    Delete,
}

impl<K: Ord + Clone, V, S: Borrow<V> + From<V>> Table<K, V, S> {
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(S::borrow)
    }

    pub fn contains(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.rows.iter().map(|(key, row)| (key, row.borrow()))
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.rows.range(range).map(|(key, row)| (key, row.borrow()))
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.rows.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.rows.values().map(S::borrow)
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns and clears the table's pending changes.
    pub fn take_changes(&mut self) -> BTreeMap<K, Change<V>> {
        std::mem::take(&mut self.changes)
    }

    /// Replaces the rows with those from the store, without marking them as changed. Fastest for sorted input.
    pub fn load(&mut self, rows: Vec<(K, S)>) {
        self.rows = rows.into_iter().collect();
    }

    pub(super) fn insert(&mut self, key: K, row: V) {
        self.changes.insert(key.clone(), Change::Put);
        self.rows.insert(key, row.into());
    }

    /// Lets `change` edit each row, and marks those that then differ. The caller must rebuild the indexes.
    pub(super) fn change_all(&mut self, change: impl Fn(&K, &mut V))
    where
        V: Clone + PartialEq,
    {
        for (key, stored) in &mut self.rows {
            let mut row = S::borrow(stored).clone();
            change(key, &mut row);
            if row != *S::borrow(stored) {
                *stored = row.into();
                self.changes.insert(key.clone(), Change::Put);
            }
        }
    }

    pub(super) fn delete(&mut self, key: &K) {
        if self.rows.remove(key).is_some() {
            self.changes.insert(key.clone(), Change::Delete);
        }
    }

    /// Removes a row from memory, and leaves its stored form as it is.
    pub(super) fn unload(&mut self, key: &K)
    where
        V: Clone,
    {
        let row = self.rows.remove(key);
        if let Some((row, unwritten)) = row.zip(self.changes.get_mut(key)) {
            *unwritten = Change::Archive(row.borrow().clone());
        }
    }

    /// Removes a row from memory but keeps it on disk as history. The next write to the database saves `last` as the row's final
    /// value.
    pub(super) fn archive(&mut self, key: &K, last: V) {
        self.rows.remove(key);
        self.changes.insert(key.clone(), Change::Archive(last));
    }
}

impl<K, V, S> Default for Table<K, V, S> {
    fn default() -> Self {
        Table { rows: BTreeMap::new(), changes: BTreeMap::new() }
    }
}

impl<K: PartialEq, V, S: PartialEq> PartialEq for Table<K, V, S> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}
