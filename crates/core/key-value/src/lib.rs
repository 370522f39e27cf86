//! The key-value store for guests. Each row is an object in the cluster's store, under a resource
//! that the API does not serve.
//!
//! As a result, replication, forwarding and snapshots need no special code for rows. Guests call
//! through the node, and this pure crate computes a call's effect on a view. Each ServiceAccount
//! has its own buckets: a row has the account's namespace and the name `<account>/<bucket>/<key>`,
//! or `<account>/<scope>:<bucket>/<key>` in a scope. The leader removes the rows of a deleted
//! namespace.
//!
//! A member checks the limits when it prepares a write. It cannot see other members' in-flight
//! writes, so an account may exceed the limits by the size of those writes.

mod creation;
mod write;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::resources::{KEY_VALUES, NAMESPACES, PODS, SERVICE_ACCOUNTS};
use coracle_api::{Attributes, Object, ObjectKey, Uid, canonical_json};
use coracle_apiserver::ServerOptions;
use coracle_apiserver::store_quota::{self, Priority};
use coracle_controllers::scope::{self, is_plain_char};
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_store::{DeferredOp, Precondition, Transaction, View, Write};
use serde_json::json;

pub use coracle_controllers::scope::{DATABASE_ORIGIN, DATABASE_PREFIX, Owner, scope_of};
pub use creation::record_first_database;
pub use write::{WriteKeys, Writer};

/// The maximum length of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 256;
/// The maximum length of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of keys across all buckets of a ServiceAccount.
pub const ACCOUNT_KEYS_MAX: usize = 4096;
/// The maximum stored size of a ServiceAccount's rows, in bytes. Values are stored as Base64, which
/// takes four thirds of their length. Each row adds its name and about 40 bytes.
pub const ACCOUNT_BYTES_MAX: usize = 8 << 20;
/// The maximum number of keys in one call.
pub const BATCH_KEYS_MAX: usize = 1000;
/// The maximum total size of the values that one call writes, in bytes.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of the values that one call returns, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// The number of keys per page of a listing.
pub const PAGE_KEYS: usize = 1000;
/// The maximum length of a bucket name.
const BUCKET_CHARS_MAX: usize = 63;
/// The bucket that an empty name stands for.
const DEFAULT_BUCKET: &str = "default";

/// A bucket of a ServiceAccount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    namespace: String,
    account: String,
    /// Prefixed with `<scope>:` if the bucket has a scope.
    name: String,
    /// Whether the caller is a pod that has not said whose keys it wants.
    is_implied: bool,
}

/// The number and total stored size of a set of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    pub count: usize,
    pub bytes: usize,
}

/// The effect of a call on a view.
#[derive(Clone, Debug, PartialEq)]
pub enum Prepared {
    /// The call needs no write. The result is valid if the view is recent enough.
    Response(KeyValueResponse),
    /// The call needs a write.
    Write {
        /// After a conflict, the caller prepares the call again.
        transaction: Transaction,
        /// The result to return once the write is committed.
        response: KeyValueResponse,
        /// How much this write adds to the account's rows.
        growth: Rows,
    },
}

impl Bucket {
    /// Returns the unscoped bucket with this name that belongs to a pod's ServiceAccount. An empty
    /// name means `default`.
    ///
    /// # Errors
    ///
    /// Returns `NoSuchStore` if the name is invalid, and `AccessDenied` if the pod or its
    /// ServiceAccount no longer exists.
    pub fn of_pod(view: &View, pod: &Uid, name: &str) -> Result<Self, KeyValueError> {
        if !is_plain(name, BUCKET_CHARS_MAX) {
            return Err(KeyValueError::NoSuchStore);
        }
        let pod = view
            .by_uid(pod)
            .filter(|pod| pod.key().resource == PODS)
            .ok_or(KeyValueError::AccessDenied)?;
        let account = match pod.attribute("spec.serviceAccountName") {
            "" => "default",
            account => account,
        };
        let namespace = &pod.key().namespace;
        if view
            .object(&ObjectKey::new(SERVICE_ACCOUNTS, namespace, account))
            .is_none()
        {
            return Err(KeyValueError::AccessDenied);
        }
        let name = if name.is_empty() {
            DEFAULT_BUCKET
        } else {
            name
        };
        Ok(Self {
            namespace: namespace.to_string(),
            account: account.to_owned(),
            name: name.to_owned(),
            is_implied: false,
        })
    }

    /// Returns the same bucket in a scope obtained from [`scope_of`].
    #[must_use]
    pub fn in_scope(self, scope: &str) -> Self {
        if scope.is_empty() {
            self
        } else {
            Self {
                name: format!("{scope}:{}", self.name),
                ..self
            }
        }
    }

    /// Returns the same bucket as the pods of an owner see it.
    #[must_use]
    pub fn of_owner(self, owner: &Owner) -> Self {
        Self {
            is_implied: !owner.is_chosen,
            ..self.in_scope(&owner.scope)
        }
    }

    fn has_keys(&self, view: &View) -> bool {
        let prefix = format!("{}/{}/", self.account, self.name);
        below(view, &self.namespace, &prefix).next().is_some()
    }

    /// Returns the bucket with this full name (`BUCKET` or `SCOPE:BUCKET`), or `None` if any of the
    /// names is malformed. The ServiceAccount need not exist.
    pub fn named(namespace: &str, account: &str, full_name: &str) -> Option<Self> {
        let is_name = |name: &str, max| !name.is_empty() && is_plain(name, max);
        let is_bucket = match full_name.split_once(':') {
            Some((scope, name)) => {
                is_name(scope, scope::CHARS_MAX) && is_name(name, BUCKET_CHARS_MAX)
            }
            None => is_name(full_name, BUCKET_CHARS_MAX),
        };
        let is_valid = is_bucket
            && [namespace, account]
                .iter()
                .all(|name| is_name(name, scope::CHARS_MAX));
        is_valid.then(|| Self {
            namespace: namespace.into(),
            account: account.into(),
            name: full_name.into(),
            is_implied: false,
        })
    }

    /// Returns the prefix of this bucket's keys on a key-value server. The prefix contains no
    /// character that is special in a `SCAN` pattern.
    pub fn prefix(&self) -> String {
        format!("{}/{}/{}/", self.namespace, self.account, self.name)
    }

    /// The namespace and the name of the ServiceAccount.
    pub fn account(&self) -> (&str, &str) {
        (&self.namespace, &self.account)
    }

    fn row(&self, key: &str) -> ObjectKey {
        ObjectKey::new(
            KEY_VALUES,
            &self.namespace,
            &format!("{}/{}/{key}", self.account, self.name),
        )
    }

    /// Computes a call's effect. `reserved` is the growth from other writes in flight.
    ///
    /// # Errors
    ///
    /// Fails if a limit is exceeded or a value is invalid. The message says which.
    pub fn prepare(
        &self,
        options: &ServerOptions,
        view: &View,
        call: &KeyValueCall,
        reserved: Rows,
    ) -> Result<Prepared, KeyValueError> {
        let mut prepared = self.effect(view, call, reserved)?;
        if let Prepared::Write { transaction, .. } = &mut prepared {
            self.record_use(view, call, transaction);
        }
        // Only writes that grow the store count against its quota, so a guest can still delete keys
        // when the store is full.
        if let Prepared::Write { growth, .. } = &prepared
            && *growth != Rows::default()
        {
            let priority = if growth.count > 0 {
                Priority::Creation
            } else {
                Priority::Growth
            };
            store_quota::check(options, view, &self.namespace, priority)
                .map_err(|error| other(error.to_string()))?;
        }
        Ok(prepared)
    }

    fn effect(
        &self,
        view: &View,
        call: &KeyValueCall,
        reserved: Rows,
    ) -> Result<Prepared, KeyValueError> {
        check(call, VALUE_BYTES_MAX)?;
        match call {
            KeyValueCall::Open => Ok(Prepared::Response(KeyValueResponse::Done)),
            KeyValueCall::Get(keys) => self.values(view, keys).map(Prepared::Response),
            KeyValueCall::Keys { after } => Ok(Prepared::Response(self.keys(view, *after))),
            KeyValueCall::Set(pairs) => self.set(view, pairs, reserved),
            KeyValueCall::Delete(keys) => {
                // The map removes duplicates, so the transaction writes each row only once.
                let rows: BTreeMap<&str, Write> = keys
                    .iter()
                    .map(|key| (key.as_str(), Write::Delete { key: self.row(key) }))
                    .collect();
                let transaction = Transaction {
                    writes: rows.into_values().collect(),
                    ..Transaction::default()
                };
                Ok(Prepared::Write {
                    transaction,
                    response: KeyValueResponse::Done,
                    growth: Rows::default(),
                })
            }
            KeyValueCall::Increment { key, delta } => self.increment(view, key, *delta, reserved),
            KeyValueCall::Swap {
                key,
                expected,
                value,
            } => {
                let (found, precondition) = self.read(view, key)?;
                if found != *expected {
                    return Ok(Prepared::Response(KeyValueResponse::Values(vec![found])));
                }
                self.write(
                    view,
                    vec![precondition],
                    vec![self.put(key, value)],
                    KeyValueResponse::Done,
                    reserved,
                )
            }
        }
    }

    fn values(&self, view: &View, keys: &[String]) -> Result<KeyValueResponse, KeyValueError> {
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let value = view
                .object(&self.row(key))
                .map(|row| value_of(row))
                .transpose()?;
            bytes += value.as_ref().map_or(0, Bytes::len);
            if bytes > RESPONSE_BYTES_MAX {
                return Err(other(format!(
                    "the values are more than {RESPONSE_BYTES_MAX} bytes together"
                )));
            }
            values.push(value);
        }
        Ok(KeyValueResponse::Values(values))
    }

    /// Returns a page of keys in hash order, so that writes between two pages do not shift the
    /// cursor.
    fn keys(&self, view: &View, after: Option<u64>) -> KeyValueResponse {
        let prefix = format!("{}/{}/", self.account, self.name);
        let rows = below(view, &self.namespace, &prefix).map(|row| &row.key().name[prefix.len()..]);
        let mut keys: Vec<(u64, &str)> = rows.map(|key| (hash(key), key)).collect();
        keys.retain(|(hash, _)| after.is_none_or(|after| *hash > after));
        keys.sort_unstable();
        // The cursor is a hash, so keys with the same hash must stay on one page. A page can
        // therefore be longer than `PAGE_KEYS`.
        let last = keys.get(PAGE_KEYS - 1).map(|(hash, _)| *hash);
        let next = last.filter(|last| keys.last().is_some_and(|(hash, _)| hash > last));
        let page = keys
            .into_iter()
            .take_while(|(hash, _)| next.is_none_or(|next| *hash <= next));
        KeyValueResponse::Keys {
            keys: page.map(|(_, key)| key.to_owned()).collect(),
            next,
        }
    }

    fn set(
        &self,
        view: &View,
        pairs: &[(String, Bytes)],
        reserved: Rows,
    ) -> Result<Prepared, KeyValueError> {
        // The last value of a repeated key wins.
        let pairs: BTreeMap<&str, &Bytes> = pairs
            .iter()
            .map(|(key, value)| (key.as_str(), value))
            .collect();
        let writes = pairs
            .into_iter()
            .map(|(key, value)| self.put(key, value))
            .collect();
        self.write(view, Vec::new(), writes, KeyValueResponse::Done, reserved)
    }

    /// Returns a key's value and a precondition that the value is unchanged.
    fn read(&self, view: &View, key: &str) -> Result<(Option<Bytes>, Precondition), KeyValueError> {
        let row = self.row(key);
        Ok(match view.object(&row) {
            None => (None, Precondition::Absent(row)),
            Some(found) => (
                Some(value_of(found)?),
                Precondition::At(row, found.revision()),
            ),
        })
    }

    fn increment(
        &self,
        view: &View,
        key: &str,
        delta: i64,
        reserved: Rows,
    ) -> Result<Prepared, KeyValueError> {
        let (value, precondition) = self.read(view, key)?;
        let before = value.map_or(Some(0), |value| {
            std::str::from_utf8(&value).ok()?.parse::<i128>().ok()
        });
        let sum = before
            .ok_or_else(|| no_number(key))?
            .checked_add(delta.into());
        let after = sum
            .and_then(|sum| i64::try_from(sum).ok())
            .ok_or_else(|| overflow(key))?;
        let put = self.put(key, after.to_string().as_bytes());
        self.write(
            view,
            vec![precondition],
            vec![put],
            KeyValueResponse::Number(after),
            reserved,
        )
    }

    fn put(&self, key: &str, value: &[u8]) -> Write {
        let key = self.row(key);
        let body = canonical_json(
            &json!({"metadata": {"name": &*key.name}, "value": STANDARD.encode(value)}),
        );
        Write::Put {
            key,
            body: body.into(),
            attributes: Attributes::new(),
        }
    }

    fn write(
        &self,
        view: &View,
        preconditions: Vec<Precondition>,
        writes: Vec<Write>,
        response: KeyValueResponse,
        reserved: Rows,
    ) -> Result<Prepared, KeyValueError> {
        let growth = self.growth(view, &writes, reserved)?;
        // Rows written into a terminating namespace could outlive its cleanup.
        let deferred_ops = vec![DeferredOp::NotTerminating(ObjectKey::new(
            NAMESPACES,
            "",
            &self.namespace,
        ))];
        let transaction = Transaction {
            preconditions,
            writes,
            deferred_ops,
            term: None,
        };
        Ok(Prepared::Write {
            transaction,
            response,
            growth,
        })
    }

    /// Returns how much these writes add to the account's rows, or an error if that exceeds a
    /// limit.
    fn growth(&self, view: &View, writes: &[Write], reserved: Rows) -> Result<Rows, KeyValueError> {
        let mut growth = Rows::default();
        for write in writes {
            let Write::Put { key, body, .. } = write else {
                continue;
            };
            let before = view.object(key).map(|row| row.body().len());
            growth.count += usize::from(before.is_none());
            growth.bytes += body.len().saturating_sub(before.unwrap_or(0));
        }
        // A write that adds nothing is allowed even if the account is already over a limit.
        if growth == Rows::default() {
            return Ok(growth);
        }
        let mut all = Rows {
            count: growth.count + reserved.count,
            bytes: growth.bytes + reserved.bytes,
        };
        for row in below(view, &self.namespace, &format!("{}/", self.account)) {
            all.count += 1;
            all.bytes += row.body().len();
        }
        let owner = format!("ServiceAccount {}/{}", self.namespace, self.account);
        if growth.count > 0 && all.count > ACCOUNT_KEYS_MAX {
            return Err(other(format!(
                "{owner} has reached its limit of keys: {ACCOUNT_KEYS_MAX}"
            )));
        }
        if growth.bytes > 0 && all.bytes > ACCOUNT_BYTES_MAX {
            return Err(other(format!(
                "{owner} has reached its storage limit: {ACCOUNT_BYTES_MAX} bytes"
            )));
        }
        Ok(growth)
    }
}

/// Returns the size of each non-empty bucket in a namespace, keyed by ServiceAccount and full
/// bucket name.
pub fn buckets<'a>(view: &'a View, namespace: &str) -> BTreeMap<(&'a str, &'a str), Rows> {
    let mut all = BTreeMap::<_, Rows>::new();
    for row in keys_in(view, namespace) {
        let mut parts = row.key().name.split('/');
        let rows = all
            .entry((
                parts.next().unwrap_or_default(),
                parts.next().unwrap_or_default(),
            ))
            .or_default();
        rows.count += 1;
        rows.bytes += row.body().len();
    }
    all
}

/// Returns the full names of a ServiceAccount's non-empty buckets.
pub fn buckets_of(view: &View, namespace: &str, account: &str) -> BTreeSet<String> {
    below(view, namespace, &format!("{account}/"))
        .filter_map(|row| row.key().name.split('/').nth(1))
        .map(str::to_owned)
        .collect()
}

/// Checks the limits that apply to a call on every backend. Each backend chooses its own maximum
/// value length.
///
/// # Errors
///
/// Fails with a message that names the exceeded limit.
pub fn check(call: &KeyValueCall, value_bytes_max: usize) -> Result<(), KeyValueError> {
    let check_pair = |key: &str, value: &[u8]| {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(other(format!(
                "a key must have 1 to {KEY_BYTES_MAX} bytes, not {}",
                key.len()
            )));
        }
        if value.len() > value_bytes_max {
            return Err(other(format!(
                "a value may have at most {value_bytes_max} bytes, not {}",
                value.len()
            )));
        }
        Ok(())
    };
    match call {
        KeyValueCall::Open | KeyValueCall::Keys { .. } => Ok(()),
        KeyValueCall::Get(keys) | KeyValueCall::Delete(keys) => check_batch(keys.len(), 0),
        KeyValueCall::Set(pairs) => {
            check_batch(
                pairs.len(),
                pairs.iter().map(|(_, value)| value.len()).sum(),
            )?;
            pairs
                .iter()
                .try_for_each(|(key, value)| check_pair(key, value))
        }
        KeyValueCall::Increment { key, .. } => check_pair(key, &[]),
        KeyValueCall::Swap { key, value, .. } => check_pair(key, value),
    }
}

/// Returns the error for incrementing a value that is not a number.
pub fn no_number(key: &str) -> KeyValueError {
    other(format!(
        "the value of {key:?} is not a number that can be incremented"
    ))
}

/// Returns the error for an increment that overflows an `i64`.
pub fn overflow(key: &str) -> KeyValueError {
    other(format!("the value of {key:?} would overflow"))
}

fn is_plain(name: &str, chars_max: usize) -> bool {
    name.len() <= chars_max && name.chars().all(is_plain_char)
}

/// Returns the rows of all buckets in a namespace.
fn keys_in<'a>(view: &'a View, namespace: &str) -> impl Iterator<Item = &'a Object> {
    below(view, namespace, "").filter(|row| !creation::is_record(row))
}

/// Returns the rows in a namespace whose names start with `prefix`.
fn below<'a>(view: &'a View, namespace: &str, prefix: &str) -> impl Iterator<Item = &'a Object> {
    let rows = view.list_after(&KEY_VALUES, Some(namespace), namespace, prefix);
    let prefix = prefix.to_owned();
    rows.map(|row| &**row)
        .take_while(move |row| row.key().name.starts_with(&prefix))
}

fn value_of(row: &Object) -> Result<Bytes, KeyValueError> {
    let value = row.value(None);
    let text = value["value"].as_str().unwrap_or_default();
    let damaged = |error| other(format!("the stored value cannot be read: {error}"));
    STANDARD.decode(text).map(Bytes::from).map_err(damaged)
}

fn check_batch(keys: usize, bytes: usize) -> Result<(), KeyValueError> {
    if keys > BATCH_KEYS_MAX {
        return Err(other(format!(
            "a call may name at most {BATCH_KEYS_MAX} keys, not {keys}"
        )));
    }
    if bytes > BATCH_BYTES_MAX {
        return Err(other(format!(
            "a call may write at most {BATCH_BYTES_MAX} bytes of values, not {bytes}"
        )));
    }
    Ok(())
}

fn other(why: String) -> KeyValueError {
    KeyValueError::Other(why)
}

/// Hashes a key with FNV-1a, for the order of a listing. A weak hash is enough, because a
/// deliberate collision only makes a page longer.
fn hash(key: &str) -> u64 {
    key.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests;
