//! ServiceAccounts.

use coracle_api::Status;
use coracle_api::json::{items_mut, text};
use serde_json::{Value, json};

use crate::rules::Rules;
use crate::strategy::{Strategy, StrategyContext};
use crate::table;

#[derive(Debug)]
struct ServiceAccountStrategy;

pub(super) fn rules() -> Rules {
    Rules {
        returns_deleted: true,
        columns: vec![table::NAME, table::AGE],
        ..Rules::with(ServiceAccountStrategy)
    }
}

impl Strategy for ServiceAccountStrategy {
    fn prepare_create(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // As in Kubernetes, a reference to a Secret keeps only its name.
        for secret in items_mut(object, "secrets") {
            *secret = match text(secret, "name") {
                "" => json!({}),
                name => json!({"name": name}),
            };
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        self.prepare_create(context, object)
    }
}
