//! The products that the guest `reads` stores, and that its bench expects.

pub const PRODUCTS: i64 = 1_000;

/// The keys that a page reads, one at a time.
pub fn page_keys() -> impl Iterator<Item = i64> {
    (0..20).map(|number| number * 347 % PRODUCTS)
}

pub fn name(key: i64) -> String {
    format!("product number {key}\n")
}
