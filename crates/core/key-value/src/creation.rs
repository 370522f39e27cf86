//! Decides whether a pod may begin to use a bucket that has no keys.
//!
//! A bucket exists only as its keys, but a workload must not lose the right to its bucket by
//! deleting the last one. So each bucket name has a record of the scopes that have used it. Two pods
//! that both write the namespace's first key also conflict on that record, and two that both create
//! its first database conflict on another.

use coracle_api::Object;
use coracle_api::resources::{KEY_VALUE_RECORDS as RECORDS, KEY_VALUES};
use coracle_controllers::scope::Owner;
use coracle_runtime::{KeyValueCall, KeyValueError};
use coracle_store::{Precondition, Transaction, View};

use crate::{Bucket, DEFAULT_BUCKET, below, other, value_of};

const RECORD_KEY: &str = "buckets";
/// The key of the one record for all databases of a namespace.
const DATABASES_KEY: &str = "databases";
/// The maximum number of records in a namespace, because a guest can open any name.
const RECORDS_MAX: usize = 1024;
/// The maximum number of buckets in a record. A Job may have a new name every time.
const RECORDED_MAX: usize = 64;

pub(crate) fn is_record(row: &Object) -> bool {
    row.key().name.split('/').next() == Some(RECORDS)
}

/// Returns what must commit together with a database's claim that may be created only because
/// `view` has no other. Claims have different names, so they would not conflict by themselves.
pub fn record_first_database(view: &View, namespace: &str) -> Transaction {
    let record = Bucket {
        namespace: namespace.to_owned(),
        account: RECORDS.to_owned(),
        name: DEFAULT_BUCKET.to_owned(),
        is_implied: false,
    };
    // Only a new value gives the record a new revision.
    let value = view.revision().0.to_string();
    Transaction {
        preconditions: vec![Precondition::unchanged(view, record.row(DATABASES_KEY))],
        writes: vec![record.put(DATABASES_KEY, value.as_bytes())],
        ..Transaction::default()
    }
}

impl Bucket {
    /// Checks that a pod of `owner` may open this bucket or write to it. The bucket must be in that
    /// owner's scope.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is empty, and the pod may be meant to find the keys of another one.
    pub fn check_may_open(&self, view: &View, owner: &Owner) -> Result<(), KeyValueError> {
        if self.has_keys(view) {
            return Ok(());
        }
        let Self {
            namespace,
            account,
            name,
            ..
        } = self;
        let checked = owner.check_may_start_empty(view, namespace, |former| {
            let bucket = self.sibling(&former.account).in_scope(&former.scope);
            Some(bucket).filter(|it| it.has_keys(view))
        });
        checked.map_err(|left| {
            other(format!(
                "{left}. To take the keys along, copy those of \
                 `coracle kv list {} -n {namespace} --service-account {}` with \
                 `coracle kv set {name} KEY VALUE -n {namespace} --service-account {account}`. \
                 To start without them, delete them, or set any key in that way",
                left.data.name, left.data.account
            ))
        })?;
        if self.recorded(view).contains(name) {
            return Ok(());
        }
        let checked = owner.check_may_add("bucket", self.label(), self.owners_of_label(view));
        checked.map_err(|second| other(second.to_string()))
    }

    /// Adds the update of the record to a write that may begin or end this bucket.
    pub(crate) fn record_use(&self, view: &View, call: &KeyValueCall, write: &mut Transaction) {
        let is_deletion = matches!(call, KeyValueCall::Delete(_));
        let may_matter = if is_deletion {
            self.account == "default" && self.has_keys(view)
        } else {
            self.is_implied && !self.has_keys(view)
        };
        if !may_matter {
            return;
        }
        let mut recorded = self.recorded(view);
        if recorded.contains(&self.name) {
            return;
        }
        let prefix = format!("{RECORDS}/");
        if recorded.is_empty() && below(view, &self.namespace, &prefix).count() >= RECORDS_MAX {
            return;
        }
        // This bucket is the only one now, so the pods of an emptied one may be meant to share it.
        if !is_deletion {
            recorded.clear();
        }
        if recorded.len() < RECORDED_MAX {
            recorded.push(self.name.clone());
            let record = self.sibling(RECORDS);
            let unchanged = Precondition::unchanged(view, record.row(RECORD_KEY));
            write.preconditions.push(unchanged);
            let value = recorded.join(" ");
            write.writes.push(record.put(RECORD_KEY, value.as_bytes()));
        }
    }

    /// The bucket's name without its scope.
    fn label(&self) -> &str {
        self.name.split_once(':').map_or(&self.name, |(_, it)| it)
    }

    /// Returns an account's unscoped bucket with the same label.
    fn sibling(&self, account: &str) -> Self {
        Self {
            namespace: self.namespace.clone(),
            account: account.to_owned(),
            name: self.label().to_owned(),
            is_implied: false,
        }
    }

    /// Returns the full names of the buckets with this label that the account `default` has used.
    fn recorded(&self, view: &View) -> Vec<String> {
        let row = view.object(&self.sibling(RECORDS).row(RECORD_KEY));
        let value = row.and_then(|row| value_of(row).ok()).unwrap_or_default();
        let names = String::from_utf8_lossy(&value);
        names.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns the owners that have keys under this label. It reads one row of each bucket.
    fn owners_of_label<'a>(&'a self, view: &'a View) -> impl Iterator<Item = Owner> + 'a {
        let namespace = &*self.namespace;
        let mut after = String::new();
        let buckets = std::iter::from_fn(move || {
            let mut rows = view.list_after(&KEY_VALUES, Some(namespace), namespace, &after);
            let mut parts = rows.next()?.key().name.split('/');
            let account = parts.next()?;
            let bucket = parts.next()?;
            // No row has this name, and it follows all keys of the bucket, as `0` follows `/`.
            after = format!("{account}/{bucket}0");
            Some((account, bucket))
        });
        buckets.filter_map(|(account, bucket)| {
            let (scope, label) = bucket.split_once(':').unwrap_or(("", bucket));
            (account != RECORDS && label == self.label()).then(|| Owner::named(account, scope))
        })
    }
}
