//! A join token admits no more machines than it has uses, even when joins race or are interrupted.

use coracle_store::View;

use super::Ledger;
use crate::invariants::{Broken, Checked};

pub(super) fn check(ledger: &Ledger, view: &View, token: usize) -> Checked {
    let admitted = ledger.admitted_by(view, token);
    let token = &ledger.tokens[token];
    if token.uses.is_none_or(|uses| admitted.len() as u64 <= uses) {
        return Ok(());
    }
    Err(Broken {
        property: "a token keeps its number of uses",
        violation: format!("{token:?} has admitted {admitted:?}"),
    })
}
