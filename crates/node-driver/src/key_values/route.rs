//! `/coracle/v1/namespaces/NAMESPACE/keyvalues`: the replicated key-value store, for `coracle kv`
//! and curl.

use bytes::Bytes;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::{Method, ObjectKey, Reason, Request, Response, Status};
use coracle_apiserver::rbac::check_key_values;
use coracle_key_value::{Bucket, VALUE_BYTES_MAX, buckets, check};
use coracle_runtime::{KeyValueAnswer, KeyValueCall, KeyValueError};
use coracle_store::View;
use serde_json::json;

use super::KeyValues;

/// An authorized request.
#[expect(missing_debug_implementations, reason = "it names a guest's keys")]
pub enum Operation {
    Buckets { namespace: String },
    Keys(Bucket),
    Clear(Bucket),
    Read(Bucket, String),
    Write(Bucket, String),
    Delete(Bucket, String),
}

/// The namespace of a path of this route, and the segments after `keyvalues`.
pub fn split(path: &str) -> Option<(&str, Vec<&str>)> {
    let mut segments = path.strip_prefix("/coracle/v1/namespaces/")?.split('/');
    let namespace = segments.next().filter(|namespace| !namespace.is_empty())?;
    (segments.next()? == "keyvalues").then(|| (namespace, segments.collect()))
}

/// The operation of a request, if its user may do it. Afterwards the view has every acknowledged
/// write.
pub async fn authorize(store: &KeyValues, request: &Request) -> Result<Operation, Status> {
    let (namespace, segments) = split(&request.path).ok_or_else(Status::unknown_path)?;
    let (verb, account, operation) = match segments[..] {
        [] if request.method == Method::Get => (
            "list",
            "",
            Operation::Buckets {
                namespace: namespace.into(),
            },
        ),
        [] => return Err(Status::method_not_allowed()),
        [account, name, part @ ("keys" | "value")] => {
            let malformed =
                "a bucket is NAME or SCOPE:NAME; names have only letters, digits, '-', '_' and '.'";
            let bucket = Bucket::named(namespace, account, name)
                .ok_or_else(|| Status::bad_request(malformed))?;
            let key = || {
                request
                    .param("key")
                    .map(str::to_owned)
                    .ok_or_else(|| Status::bad_request("the query has no key"))
            };
            // Ignoring an option such as `dryRun` or `key` would delete more than the client meant.
            if let Some((name, _)) = request
                .query
                .iter()
                .find(|(name, _)| name != "key" || part == "keys")
            {
                return Err(Status::bad_request(format!(
                    "this path has no parameter {name:?}"
                )));
            }
            let (verb, operation) = match (part, request.method) {
                ("keys", Method::Get) => ("list", Operation::Keys(bucket)),
                ("keys", Method::Delete) => ("deletecollection", Operation::Clear(bucket)),
                ("value", Method::Get) => ("get", Operation::Read(bucket, key()?)),
                ("value", Method::Put) => ("update", Operation::Write(bucket, key()?)),
                ("value", Method::Delete) => ("delete", Operation::Delete(bucket, key()?)),
                _ => return Err(Status::method_not_allowed()),
            };
            (verb, account, operation)
        }
        _ => return Err(Status::unknown_path()),
    };
    store.replica.read().await?;
    check_key_values(
        &store.options,
        &store.replica.view(),
        request,
        verb,
        (namespace, account),
    )?;
    Ok(operation)
}

/// Does an operation. `body` is the value of a write.
pub async fn respond(
    store: &KeyValues,
    operation: Operation,
    body: Bytes,
) -> Result<Response, Status> {
    let answer = match operation {
        Operation::Buckets { namespace } => {
            let view = store.replica.view();
            let items = buckets(&view, &namespace).into_iter().map(|((account, bucket), rows)| {
                json!({"serviceAccount": account, "bucket": bucket, "keys": rows.count, "bytes": rows.bytes})
            });
            json!({"items": items.collect::<Vec<_>>()})
        }
        Operation::Keys(bucket) => json!({"keys": keys(store, &bucket).await?}),
        Operation::Clear(bucket) => {
            let keys = keys(store, &bucket).await?;
            for batch in keys.chunks(coracle_key_value::BATCH_KEYS_MAX) {
                call(store, &bucket, KeyValueCall::Delete(batch.to_vec())).await?;
            }
            json!({"deleted": keys.len()})
        }
        Operation::Read(bucket, key) => {
            let absent = Status::failure(
                404,
                Some(Reason::NotFound),
                format!("the bucket has no key {key:?}"),
            );
            let value = call(store, &bucket, KeyValueCall::Get(vec![key]))
                .await?
                .value()
                .map_err(failure)?;
            // A guest chose the bytes, so a browser must not take them for a page.
            let headers = [
                ("content-type", "application/octet-stream"),
                ("x-content-type-options", "nosniff"),
            ];
            let headers = headers.map(|(name, value)| (name, value.to_owned())).into();
            return Ok(Response {
                headers,
                ..Response::text(200, value.ok_or(absent)?)
            });
        }
        Operation::Write(bucket, key) => {
            let (namespace, account) = bucket.account();
            if store
                .replica
                .view()
                .object(&ObjectKey::new(SERVICE_ACCOUNTS, namespace, account))
                .is_none()
            {
                return Err(Status::not_found(&SERVICE_ACCOUNTS, account));
            }
            let set = KeyValueCall::Set(vec![(key, body)]);
            check(&set, VALUE_BYTES_MAX).map_err(|error| Status::bad_request(error.to_string()))?;
            call(store, &bucket, set).await.map(|_| json!({}))?
        }
        Operation::Delete(bucket, key) => call(store, &bucket, KeyValueCall::Delete(vec![key]))
            .await
            .map(|_| json!({}))?,
    };
    Ok(Response::json(200, answer.to_string()))
}

async fn call(
    store: &KeyValues,
    bucket: &Bucket,
    call: KeyValueCall,
) -> Result<KeyValueAnswer, Status> {
    super::answer(store, &|_: &View| Ok(bucket.clone()), &call)
        .await
        .map_err(failure)
}

/// All keys of a bucket, in order. The bound of a ServiceAccount ends the pages.
async fn keys(store: &KeyValues, bucket: &Bucket) -> Result<Vec<String>, Status> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let (keys, next) = call(store, bucket, KeyValueCall::Keys { after })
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
