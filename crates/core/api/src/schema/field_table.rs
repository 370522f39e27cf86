//! Looks up a type's fields by name. This happens for every field of every object, so the search
//! compares integers instead of strings.

use std::ops::Index;

use super::Field;

/// The fields of a type, sorted by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FieldTable {
    /// The [`prefix`] of each field's name.
    prefixes: Vec<u64>,
    fields: Vec<Field>,
}

/// Packs the first eight bytes of a name into an integer. Names with different prefixes sort in the
/// same order as these integers.
fn prefix(name: &str) -> u64 {
    match name.as_bytes().first_chunk::<8>() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => name
            .bytes()
            .rev()
            .fold(0, |rest, byte| (u64::from(byte) << 56) | (rest >> 8)),
    }
}

impl FieldTable {
    /// Looks up a field by name.
    pub fn get(&self, name: &str) -> Option<&Field> {
        let target = prefix(name);
        let found = &self.fields[self.prefixes.binary_search(&target).ok()?];
        if found.name == name {
            return Some(found);
        }
        // Several names may share the prefix, so fall back to comparing whole names.
        self.position(name).ok().map(|at| &self.fields[at])
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.fields
            .binary_search_by(|field| field.name.as_str().cmp(name))
    }

    /// Adds a field, replacing any with the same name. Inserting in sorted order avoids moving
    /// other fields.
    pub fn insert(&mut self, field: Field) {
        match self.position(&field.name) {
            Ok(at) => self.fields[at] = field,
            Err(at) => {
                self.prefixes.insert(at, prefix(&field.name));
                self.fields.insert(at, field);
            }
        }
    }

    /// Whether the type has no fields.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Iterates over the fields in the order of their names.
    pub fn values(&self) -> std::slice::Iter<'_, Field> {
        self.fields.iter()
    }
}

impl Index<&str> for FieldTable {
    type Output = Field;

    fn index(&self, name: &str) -> &Field {
        self.get(name).expect("the type has the field")
    }
}

impl FromIterator<Field> for FieldTable {
    fn from_iter<I: IntoIterator<Item = Field>>(fields: I) -> Self {
        let mut table = Self::default();
        for field in fields {
            table.insert(field);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Shape;

    #[test]
    fn names_with_a_common_prefix_are_distinguished() {
        let names = [
            "containers",
            "b",
            "",
            "containe",
            "ab",
            "a\0",
            "a",
            "containerPort",
            "é",
            "b",
        ];
        let table: FieldTable = names
            .into_iter()
            .map(|name| Field::new(name, Shape::Any))
            .collect();
        assert!(names.into_iter().all(|name| table[name].name == name));
        assert!(table.values().is_sorted_by_key(|field| &field.name));
        assert_eq!(table.values().len(), names.len() - 1);
        assert!(table.get("container").is_none() && table.get("c").is_none());
    }
}
