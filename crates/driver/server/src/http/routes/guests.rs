//! The handlers for what belongs to a guest: its key-value store, its exports and its diagnostics.

use axum::body::Body;
use bytes::Bytes;
#[cfg(feature = "wasm")]
use coracle_node_driver::component::route as calls;
use coracle_node_driver::key_values::route as key_values;
#[cfg(feature = "wasm")]
use coracle_routes::table::CallComponent;
use coracle_routes::table::{ClearBucket, DeleteValue, GetValue, ListBuckets, ListKeys, SetValue};
#[cfg(feature = "diagnostics")]
use coracle_routes::table::{ReadCoreDump, RecordProfile};
use coracle_routes::types::Empty;
use http::Response;

use super::{Incoming, Outcome, reply};
use crate::http::body;
#[cfg(feature = "diagnostics")]
use crate::http::diagnostics::{self, Wanted};

impl Incoming<'_> {
    pub(super) fn list_buckets(&self) -> Response<Body> {
        let store = &self.server.api.key_values;
        let namespace = self.parameters(ListBuckets).namespace;
        reply(ListBuckets, &key_values::list_buckets(store, &namespace))
    }

    pub(super) async fn list_keys(&self) -> Outcome {
        let store = &self.server.api.key_values;
        self.refuse_parameters_except("this path", &[])?;
        let bucket = self.parameters(ListKeys);
        Ok(reply(
            ListKeys,
            &key_values::list_keys(store, &bucket).await?,
        ))
    }

    pub(super) async fn clear_bucket(&self) -> Outcome {
        let credential = self.credential();
        let store = &self.server.api.key_values;
        self.refuse_parameters_except("this path", &[])?;
        let client = self.server.api.client(credential);
        let bucket = self.parameters(ClearBucket);
        let deleted = key_values::clear(store, client.as_ref(), &bucket).await?;
        Ok(reply(ClearBucket, &deleted))
    }

    pub(super) async fn get_value(&self) -> Outcome {
        let store = &self.server.api.key_values;
        self.refuse_parameters_except("this path", &["key"])?;
        Ok(body::plain(
            key_values::get(store, self.parameters(GetValue)).await?,
        ))
    }

    pub(super) async fn set_value(&self, bytes: Bytes) -> Outcome {
        let credential = self.credential();
        let store = &self.server.api.key_values;
        self.refuse_parameters_except("this path", &["key"])?;
        let client = self.server.api.client(credential);
        key_values::set(store, client.as_ref(), self.parameters(SetValue), bytes).await?;
        Ok(reply(SetValue, &Empty {}))
    }

    pub(super) async fn delete_value(&self) -> Outcome {
        let credential = self.credential();
        let store = &self.server.api.key_values;
        self.refuse_parameters_except("this path", &["key"])?;
        let client = self.server.api.client(credential);
        key_values::delete(store, client.as_ref(), self.parameters(DeleteValue)).await?;
        Ok(reply(DeleteValue, &Empty {}))
    }

    #[cfg(feature = "wasm")]
    pub(super) async fn call_component(&self, bytes: Bytes) -> Outcome {
        let message = "a browser must send a call as application/wave";
        self.check_browser(|media| media == b"application/wave", message)?;
        self.refuse_parameters_except("a call", &["container"])?;
        let target = self.parameters(CallComponent);
        let traceparent = self.parts.headers.get("traceparent");
        let traceparent = traceparent.and_then(|value| value.to_str().ok());
        let call = calls::respond(self.server.reach(), &target, &bytes, traceparent);
        Ok(body::plain(Box::pin(call).await?))
    }

    #[cfg(feature = "diagnostics")]
    pub(super) async fn record_profile(&self) -> Outcome {
        let user = &self.request.user;
        self.refuse_parameters_except("a profile", &["container", "seconds"])?;
        let seconds = self.parameters(RecordProfile).seconds.unwrap_or_default();
        let wanted = Wanted::Profile(std::time::Duration::from_secs(seconds));
        // Both routes name a container in the same way.
        let named = self.parameters(ReadCoreDump);
        Box::pin(diagnostics::respond(
            self.server,
            self.parts,
            user,
            &named,
            wanted,
        ))
        .await
    }

    #[cfg(feature = "diagnostics")]
    pub(super) async fn read_core_dump(&self) -> Outcome {
        let user = &self.request.user;
        self.refuse_parameters_except("a core dump", &["container"])?;
        let named = self.parameters(ReadCoreDump);
        let wanted = Wanted::CoreDump;
        Box::pin(diagnostics::respond(
            self.server,
            self.parts,
            user,
            &named,
            wanted,
        ))
        .await
    }
}
