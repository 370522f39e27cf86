//! The page of orders and its statements, which the guest and the native server share.

use std::fmt::Write as _;

/// Creates 100,000 orders, of which each customer has twenty.
pub(crate) const SCHEMA: [&str; 3] = [
    "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer INTEGER, item TEXT, price INTEGER)",
    "CREATE INDEX IF NOT EXISTS by_customer ON orders (customer)",
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000)
     INSERT OR IGNORE INTO orders SELECT i, i % 5000, 'Bolts, size ' || i, i % 97 FROM n",
];
pub(crate) const READ_PAGE: &str =
    "SELECT id, item, price FROM orders WHERE customer = ? ORDER BY id";
pub(crate) const READ_ONE: &str = "SELECT id, item, price FROM orders WHERE id = ?";
/// Returns each order twice, as three numbers and 88 characters.
pub(crate) const READ_MANY: &str = "SELECT id, customer, printf('%-88s', item), price
    FROM orders, (SELECT 1 UNION ALL SELECT 2) WHERE id <= 100000";
pub(crate) const MANY_ROWS: usize = 200_000;
pub(crate) const INSERT: &str =
    "INSERT INTO orders (customer, item, price) VALUES (?, 'Nuts, size 8', 12)";
/// The customer whose page is read, and the one who orders. The page thus stays the same.
pub(crate) const READER: i64 = 7;
pub(crate) const BUYER: i64 = 5000;
/// One of this many requests for the page also inserts a row.
pub(crate) const REQUESTS_PER_INSERT: u64 = 10;
/// The statements of a request for `/inserts` or `/queries`.
pub(crate) const BATCH: i64 = 20_000;

pub(crate) struct Order {
    pub(crate) id: i64,
    pub(crate) item: String,
    pub(crate) price: i64,
}

/// Spreads the queries of a batch over the table.
pub(crate) fn scattered(number: i64) -> i64 {
    1 + number * 40_503 % 100_000
}

pub(crate) fn render(orders: &[Order]) -> String {
    let mut page = String::from("<!doctype html><title>Orders</title><table>");
    for Order { id, item, price } in orders {
        write!(page, "<tr><td>{id}<td>{item}<td>{price}").expect("a string takes all text");
    }
    page + "</table>"
}
