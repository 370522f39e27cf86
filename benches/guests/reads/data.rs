//! The products that the guest `reads` stores, and that its bench expects.

pub(crate) const PRODUCTS: i64 = 1_000;

/// The keys that a page reads, one at a time.
pub(crate) fn page_keys() -> impl Iterator<Item = i64> {
    (0..20).map(|number| number * 347 % PRODUCTS)
}

pub(crate) fn name(key: i64) -> String {
    format!("product number {key}\n")
}
