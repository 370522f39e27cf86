//! Helpers for the tests of the kinds: a small cluster state, and formatting of errors and rows.

use coracle_api::{
    Attributes, Cause, GroupResource, Method, Object, ObjectKey, Request, Status, UserInfo,
};
use coracle_base::{Now, Rng, Timestamp};
use coracle_store::{DeferredOp, Entry, Store, StoreOptions, Transaction, View, Write};
use serde_json::Value;

use crate::authorize::Authorizer;
use crate::rules::Rules;
use crate::strategy::{Ranges, StrategyContext};

/// A cluster state to prepare writes against.
pub(crate) struct TestCluster {
    store: Store,
    rng: Rng,
    request: Request,
    pub(crate) warnings: Vec<String>,
}

impl TestCluster {
    pub(crate) fn new() -> Self {
        Self {
            store: Store::new(StoreOptions::default()),
            rng: Rng::seeded(1),
            request: Request::new(Method::Post, "/", UserInfo::admin("admin")),
            warnings: Vec::new(),
        }
    }

    /// Makes the following requests as this user.
    pub(crate) fn with_user(mut self, user: UserInfo) -> Self {
        self.request.user = user;
        self
    }

    /// Puts an object into the state.
    #[track_caller]
    pub(crate) fn with(self, resource: &GroupResource, object: Value) -> Self {
        self.with_allocations(resource, object, Vec::new())
    }

    /// Stores an object with its deferred operations.
    #[track_caller]
    pub(crate) fn with_allocations(
        mut self,
        resource: &GroupResource,
        object: Value,
        deferred_ops: Vec<DeferredOp>,
    ) -> Self {
        let text = |field: &str| {
            object["metadata"][field]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let key = ObjectKey::new(resource.clone(), &text("namespace"), &text("name"));
        let object = Object::new(
            key.clone(),
            coracle_api::Revision(0),
            object,
            Attributes::new(),
        );
        let write = Write::Put {
            key,
            body: object.body().clone(),
            attributes: Attributes::new(),
        };
        let mut entry = Entry::at(Timestamp::EPOCH);
        entry.transactions.push(Transaction {
            writes: vec![write],
            deferred_ops,
            ..Transaction::default()
        });
        for result in self.store.apply(1, &entry) {
            result.expect("the object is written");
        }
        self
    }

    fn context<R>(
        &mut self,
        subresource: &str,
        run: impl FnOnce(&mut StrategyContext<'_>) -> R,
    ) -> R {
        let view: View = self.store.view();
        run(&mut StrategyContext {
            view: &view,
            now: now(),
            rng: &mut self.rng,
            ranges: &Ranges::default(),
            components: crate::strategy::Components::default(),
            x509: None,
            access: Authorizer::default().access(&view),
            request: &self.request,
            subresource,
            warnings: &mut self.warnings,
        })
    }

    /// Defaults and prepares a new object.
    pub(crate) fn create(&mut self, rules: &Rules, object: &mut Value) -> Result<(), Status> {
        rules.default(object);
        self.context("", |context| rules.prepare_create(context, object))
    }

    /// Defaults and prepares an update.
    pub(crate) fn update(
        &mut self,
        rules: &Rules,
        subresource: &str,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        rules.default(object);
        self.context(subresource, |context| {
            rules.prepare_update(context, object, old)
        })
    }

    /// Asks whether an object may be deleted.
    pub(crate) fn delete(&mut self, rules: &Rules, object: &Value) -> Result<(), Status> {
        self.context("", |context| rules.validate_delete(context, object))
    }

    /// The deferred operations of a write.
    pub(crate) fn deferred_ops(
        &mut self,
        rules: &Rules,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<DeferredOp> {
        self.context("", |context| rules.deferred_ops(context, object, old))
    }
}

/// The fixed current time in all tests.
pub(crate) fn now() -> Now {
    Now {
        wall: Timestamp::parse("2026-11-22T10:31:34Z").unwrap(),
        ..Now::default()
    }
}

/// Formats causes as Kubernetes prints them.
pub(crate) fn texts(causes: Vec<Cause>) -> Vec<String> {
    causes
        .into_iter()
        .map(|cause| format!("{}: {}", cause.field, cause.message))
        .collect()
}

/// Returns the cells of an object's row, and asserts that there is one per column.
#[track_caller]
pub(crate) fn cells(rules: &Rules, object: &Value) -> Value {
    // Decode only `row_fields`, as a real Table does, to catch a column that reads any other field.
    let object = rules
        .row_fields
        .read(object.to_string().as_bytes())
        .unwrap();
    let row = rules.row(&object, now());
    assert_eq!(row.cells.len(), rules.columns.len(), "one cell per column");
    row.cells.into()
}
