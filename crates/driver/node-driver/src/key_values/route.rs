//! `/coracle/v1/namespaces/NAMESPACE/keyvalues`: the replicated key-value store, for `coracle kv`
//! and curl. The server authorizes each request before it gets here.

use bytes::Bytes;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::{ObjectKey, Reason, Response, Status};
use coracle_credentials::keyring::Client;
use coracle_key_value::{Bucket, VALUE_BYTES_MAX, buckets, buckets_of, check};
use coracle_routes::types::{
    BucketList, BucketParameters, BucketUsage, DeletedKeys, KeyList, KeyParameters,
};
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_store::View;

use super::{Caller, KeyValues};

/// Lists the non-empty buckets of a namespace.
pub fn list_buckets(store: &KeyValues, namespace: &str) -> BucketList {
    let view = store.replica.view();
    let mut items = Vec::new();
    for ((account, bucket), rows) in buckets(&view, namespace) {
        items.push(BucketUsage {
            service_account: account.to_owned(),
            bucket: bucket.to_owned(),
            keys: rows.count,
            bytes: rows.bytes,
        });
    }
    BucketList { items }
}

/// Lists all keys of a bucket in sorted order.
pub async fn list_keys(store: &KeyValues, named: &BucketParameters) -> Result<KeyList, Status> {
    let bucket = bucket(&named.namespace, &named.service_account, &named.bucket)?;
    let keys = keys(store, &bucket).await?;
    Ok(KeyList { keys })
}

/// Deletes all keys of a bucket, in batches.
pub async fn clear(
    store: &KeyValues,
    client: Option<&Client>,
    named: &BucketParameters,
) -> Result<DeletedKeys, Status> {
    let bucket = bucket(&named.namespace, &named.service_account, &named.bucket)?;
    let keys = keys(store, &bucket).await?;
    for batch in keys.chunks(coracle_key_value::BATCH_KEYS_MAX) {
        call(store, client, &bucket, KeyValueCall::Delete(batch.to_vec())).await?;
    }
    Ok(DeletedKeys {
        deleted: keys.len(),
    })
}

/// Deletes all keys of a ServiceAccount, on behalf of the host program.
pub async fn clear_account(
    store: &KeyValues,
    namespace: &str,
    account: &str,
) -> Result<(), Status> {
    let buckets = buckets_of(&store.replica.view(), namespace, account);
    for bucket in buckets {
        let named = BucketParameters {
            namespace: namespace.to_owned(),
            service_account: account.to_owned(),
            bucket,
        };
        clear(store, None, &named).await?;
    }
    Ok(())
}

/// Responds with the value of a key.
pub async fn get(store: &KeyValues, named: KeyParameters) -> Result<Response, Status> {
    let (bucket, key) = bucket_and_key(named)?;
    let absent = Status::failure(
        404,
        Some(Reason::NotFound),
        format!("the bucket has no key {key:?}"),
    );
    let value = call(store, None, &bucket, KeyValueCall::Get(vec![key]))
        .await?
        .value()
        .map_err(failure)?;
    // A guest controls these bytes, so a browser must not render them as a page.
    let headers = [
        ("content-type", "application/octet-stream"),
        ("x-content-type-options", "nosniff"),
    ];
    let headers = headers.map(|(name, value)| (name, value.to_owned())).into();
    Ok(Response {
        headers,
        ..Response::text(200, value.ok_or(absent)?)
    })
}

/// Writes the value of a key. The bucket's ServiceAccount must exist.
pub async fn set(
    store: &KeyValues,
    client: Option<&Client>,
    named: KeyParameters,
    value: Bytes,
) -> Result<(), Status> {
    let (bucket, key) = bucket_and_key(named)?;
    let (namespace, account) = bucket.account();
    let owner = ObjectKey::new(SERVICE_ACCOUNTS, namespace, account);
    if store.replica.view().object(&owner).is_none() {
        return Err(Status::not_found(&SERVICE_ACCOUNTS, account));
    }
    let set = KeyValueCall::Set(vec![(key, value)]);
    check(&set, VALUE_BYTES_MAX).map_err(|error| Status::bad_request(error.to_string()))?;
    call(store, client, &bucket, set).await.map(drop)
}

/// Deletes a key, which need not exist.
pub async fn delete(
    store: &KeyValues,
    client: Option<&Client>,
    named: KeyParameters,
) -> Result<(), Status> {
    let (bucket, key) = bucket_and_key(named)?;
    call(store, client, &bucket, KeyValueCall::Delete(vec![key]))
        .await
        .map(drop)
}

fn bucket(namespace: &str, account: &str, name: &str) -> Result<Bucket, Status> {
    let malformed = "a bucket must be NAME or SCOPE:NAME; names may have only letters, digits, '-', '_' and '.'";
    Bucket::named(namespace, account, name).ok_or_else(|| Status::bad_request(malformed))
}

fn bucket_and_key(named: KeyParameters) -> Result<(Bucket, String), Status> {
    let bucket = bucket(&named.namespace, &named.service_account, &named.bucket)?;
    let key = named
        .key
        .ok_or_else(|| Status::bad_request("the query has no key"))?;
    Ok((bucket, key))
}

async fn call(
    store: &KeyValues,
    client: Option<&Client>,
    bucket: &Bucket,
    call: KeyValueCall,
) -> Result<KeyValueResponse, Status> {
    let find = |_: &View| Ok(bucket.clone());
    super::answer(store, Caller::Outside(client), &find, &call, Barrier::New)
        .await
        .map_err(failure)
}

/// Collects all keys of a bucket in sorted order. The ServiceAccount's quota limits the number of
/// pages.
async fn keys(store: &KeyValues, bucket: &Bucket) -> Result<Vec<String>, Status> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let (keys, next) = call(store, None, bucket, KeyValueCall::Keys { after })
            .await?
            .page()
            .map_err(failure)?;
        all.extend(keys);
        after = next;
        if after.is_none() {
            all.sort_unstable();
            return Ok(all);
        }
    }
}

fn failure(error: KeyValueError) -> Status {
    match error {
        KeyValueError::AccessDenied => Status::failure(
            403,
            Some(Reason::Forbidden),
            "the namespace is being deleted",
        ),
        error => Status::failure(503, Some(Reason::ServiceUnavailable), error.to_string()),
    }
}
