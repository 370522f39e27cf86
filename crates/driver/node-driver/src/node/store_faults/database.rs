//! Database connections that pass through the faults of stores. The real connection decides what a
//! mishap means for a statement, so a guest sees only the outcomes of a real failover.

use std::sync::Arc;

use coracle_api::Uid;
use coracle_runtime::activity::StoreOutcome;
use coracle_runtime::{
    DatabaseConnection, DatabaseError, DatabaseFuture, DatabaseHost, Footprint, SqlCounters,
    SqlRows, SqlValue, StoreMishap, StreamDriver,
};

use super::{Caller, NodeStores, Request, excerpt, list, quoted};

impl NodeStores {
    pub(in crate::node) fn databases(self, inner: Arc<dyn DatabaseHost>) -> Arc<dyn DatabaseHost> {
        Arc::new(Databases {
            stores: self,
            inner,
        })
    }
}

#[derive(Debug)]
struct Databases {
    stores: NodeStores,
    inner: Arc<dyn DatabaseHost>,
}

impl DatabaseHost for Databases {
    fn open(
        self: Arc<Self>,
        pod: &Uid,
        label: &str,
        memory_limit: Option<u64>,
        driver: StreamDriver,
    ) -> DatabaseFuture<'static, Box<dyn DatabaseConnection>> {
        let opening = Arc::clone(&self.inner).open(pod, label, memory_limit, driver);
        let Some(caller) = self.stores.clone().caller(pod) else {
            return opening;
        };
        let label = label.to_owned();
        Box::pin(async move {
            let request = Request {
                text: format!("sql {label}: open"),
                is_commit: false,
            };
            let pending = caller.begin(request).await;
            let opened = match pending.effect.mishap {
                Some(StoreMishap::Refusal) => {
                    Err(DatabaseError::Unavailable(StoreMishap::REASON.to_owned()))
                }
                // A node repeats an `open` that got no reply.
                _ => opening.await,
            };
            let outcome = match &opened {
                Ok(_) => StoreOutcome::Succeeded(String::new()),
                Err(error) => outcome_of_error(error),
            };
            pending.end(outcome).await;
            let connection = Connection {
                caller,
                label,
                inner: opened?,
            };
            Ok(Box::new(connection) as Box<dyn DatabaseConnection>)
        })
    }

    fn temporary_files(&self, pod: &Uid) -> Footprint {
        self.inner.temporary_files(pod)
    }
}

#[derive(Debug)]
struct Connection {
    caller: Caller,
    label: String,
    inner: Box<dyn DatabaseConnection>,
}

impl DatabaseConnection for Connection {
    fn execute(&mut self, sql: String, parameters: Vec<SqlValue>) -> DatabaseFuture<'_, SqlRows> {
        let mut text = format!("sql {}: {}", self.label, excerpt(&sql));
        if !parameters.is_empty() {
            text = format!("{text} with {}", describe_row(&parameters));
        }
        let is_commit = self.would_commit(&sql);
        Box::pin(async move {
            let pending = self.caller.begin(Request { text, is_commit }).await;
            if let Some(mishap) = pending.effect.mishap {
                self.inner.inject(mishap);
            }
            let result = self.inner.execute(sql, parameters).await;
            let outcome = match &result {
                Ok(rows) => StoreOutcome::Succeeded(describe_rows(rows)),
                Err(error) => outcome_of_error(error),
            };
            pending.end(outcome).await;
            result
        })
    }

    fn lend_thread(&mut self, may_block: fn() -> bool) {
        self.inner.lend_thread(may_block);
    }

    fn could_borrow_thread(&self, sql: &str) -> bool {
        self.inner.could_borrow_thread(sql)
    }

    fn share_barrier(&mut self) {
        self.inner.share_barrier();
    }

    fn confirm_counters(&mut self) -> DatabaseFuture<'_, ()> {
        self.inner.confirm_counters()
    }

    fn counters(&self) -> SqlCounters {
        self.inner.counters()
    }

    fn would_commit(&self, sql: &str) -> bool {
        self.inner.would_commit(sql)
    }

    fn inject(&mut self, mishap: StoreMishap) {
        self.inner.inject(mishap);
    }
}

fn outcome_of_error(error: &DatabaseError) -> StoreOutcome {
    let text = excerpt(&error.to_string());
    match error {
        DatabaseError::Unavailable(_)
        | DatabaseError::OutcomeUnknown(_)
        | DatabaseError::RolledBack(_) => StoreOutcome::Failed(text),
        _ => StoreOutcome::Rejected(text),
    }
}

fn describe_rows(result: &SqlRows) -> String {
    match &result.rows[..] {
        [] if result.columns.is_empty() => String::new(),
        [only] => describe_row(only),
        rows => format!("{} rows", rows.len()),
    }
}

fn describe_row(values: &[SqlValue]) -> String {
    list(values, |value| match value {
        SqlValue::Null => "NULL".to_owned(),
        SqlValue::Integer(number) => number.to_string(),
        SqlValue::Real(number) => format!("{number:?}"),
        SqlValue::Text(text) => quoted(text.as_bytes()),
        SqlValue::Blob(bytes) => quoted(bytes),
    })
}
