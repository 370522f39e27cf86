//! The guests' key-value store, and calls of their components.

use serde::{Deserialize, Serialize};

/// Names a namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceParameters {
    /// The namespace.
    pub namespace: String,
}

/// Names a bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BucketParameters {
    /// The namespace of the ServiceAccount.
    pub namespace: String,
    /// The ServiceAccount that owns the bucket.
    pub service_account: String,
    /// The bucket, as `NAME` or `SCOPE:NAME`.
    pub bucket: String,
}

/// Names a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeyParameters {
    /// The namespace of the ServiceAccount.
    pub namespace: String,
    /// The ServiceAccount that owns the bucket.
    pub service_account: String,
    /// The bucket, as `NAME` or `SCOPE:NAME`.
    pub bucket: String,
    /// The key. It is required.
    pub key: Option<String>,
}

/// The buckets of a namespace that have keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BucketList {
    /// The buckets, ordered by ServiceAccount and name.
    pub items: Vec<BucketUsage>,
}

/// A bucket and its size.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BucketUsage {
    /// The ServiceAccount that owns the bucket.
    pub service_account: String,
    /// The bucket, as `NAME` or `SCOPE:NAME`.
    pub bucket: String,
    /// The number of keys.
    pub keys: usize,
    /// The stored size of its keys and values, in bytes.
    pub bytes: usize,
}

/// The keys of a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyList {
    /// All keys, sorted.
    pub keys: Vec<String>,
}

/// The result of clearing a bucket.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DeletedKeys {
    /// The number of deleted keys.
    pub deleted: usize,
}

/// Names the target of a call.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallParameters {
    /// The target's namespace.
    pub namespace: String,
    /// The target's resource, such as `pods` or `services`.
    pub resource: String,
    /// The target's name.
    pub name: String,
    /// The container, for a pod that has several.
    pub container: Option<String>,
}
