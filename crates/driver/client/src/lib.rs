//! The client of the HTTP API that the CLI, the library, manifests and restores share.
//!
//! It builds requests and reads responses. A tower service carries them: a member's router inside
//! the process, or the CLI's HTTPS connections. A target is a percent-encoded path with an optional
//! query.

use std::marker::PhantomData;
use std::time::Duration;

pub use axum::body::Body;
use bytes::Bytes;
use coracle_api::Status;
use coracle_api::json::text;
use coracle_member_handle::{Error, ErrorKind};
use coracle_routes::{Operation, Payload};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER};
use http::{Method, Request, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

pub const JSON: &str = "application/json";
/// The maximum number of attempts while the response is a 429 with `Retry-After`.
const TRIES_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The number of objects in a page of a list, as in kubectl.
const PAGE_OBJECTS: usize = 500;

/// The decoded request body of an operation.
pub type RequestOf<O> = <<O as Operation>::Request as Payload>::Value;
/// The decoded response body of an operation.
pub type ResponseOf<O> = <<O as Operation>::Response as Payload>::Value;

/// A client that reports its failures as `E`.
#[expect(missing_debug_implementations, reason = "it may hold credentials")]
pub struct Client<E = Error> {
    transport: BoxCloneSyncService<Request<Body>, Response<Body>, Error>,
    /// The largest response that it collects. An aggregated server could send any amount.
    response_bytes_max: usize,
    error: PhantomData<fn() -> E>,
}

impl<E> Clone for Client<E> {
    fn clone(&self) -> Self {
        let transport = self.transport.clone();
        Self { transport, ..*self }
    }
}

impl<E: From<Error>> Client<E> {
    pub fn new<S>(transport: S, response_bytes_max: usize) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Error, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        Self {
            transport: BoxCloneSyncService::new(transport),
            response_bytes_max,
            error: PhantomData,
        }
    }

    /// Returns a client for the same server that reports its failures as another type.
    pub fn failing_with<Other>(&self) -> Client<Other> {
        Client {
            transport: self.transport.clone(),
            response_bytes_max: self.response_bytes_max,
            error: PhantomData,
        }
    }

    /// Returns the response as soon as its headers arrive, whatever its status code is.
    pub fn send(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Error>> {
        Box::pin(self.transport.clone().oneshot(request))
    }

    /// Reads the whole body of a response.
    pub async fn collect(&self, response: Response<Body>) -> Result<Response<Bytes>, Error> {
        let (head, body) = response.into_parts();
        let bytes = axum::body::to_bytes(body, self.response_bytes_max).await;
        Ok(Response::from_parts(head, bytes.map_err(incomplete)?))
    }

    /// Returns the whole response whatever its status code is, but repeats the request while the
    /// server is too busy.
    pub fn fetch(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, Error>> {
        Box::pin(async move {
            let mut tries = 1;
            loop {
                let response = self.send(request.clone().map(Body::from)).await?;
                let response = self.collect(response).await?;
                let is_busy =
                    response.status() == 429 && response.headers().contains_key(RETRY_AFTER);
                if !is_busy || tries == TRIES_MAX {
                    return Ok(response);
                }
                tries += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
    }

    /// Like [`Self::fetch`], but a response that reports a failure is an error.
    pub async fn submit(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let response = self.fetch(request).await?;
        check(&response)?;
        Ok(response)
    }

    /// Sends `body` as `media_type` unless it is null. The result is null unless it is JSON.
    pub async fn json(
        &self,
        method: Method,
        target: &str,
        media_type: &str,
        body: &Value,
    ) -> Result<Value, E> {
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        let request = request(method, target, media_type, body)?;
        let response = self.submit(request).await?;
        Ok(serde_json::from_slice(response.body()).unwrap_or_default())
    }

    /// Fetches an object, a list or another document.
    pub async fn get(&self, target: &str) -> Result<Value, E> {
        self.json(Method::GET, target, JSON, &Value::Null).await
    }

    /// Like [`Self::get`], but returns `None` on a 404.
    pub async fn find(&self, target: &str) -> Result<Option<Value>, E> {
        let response = self.fetch(get(target)?).await?;
        if response.status() == 404 {
            return Ok(None);
        }
        check(&response)?;
        Ok(Some(
            serde_json::from_slice(response.body()).unwrap_or_default(),
        ))
    }

    /// Like [`Self::get`], for any type.
    pub async fn read<T: DeserializeOwned>(&self, target: &str) -> Result<T, E> {
        let response = self.submit(get(target)?).await?;
        serde_json::from_slice(response.body()).map_err(|error| unfit::<T>(target, &error).into())
    }

    /// Passes each object of a collection to `take`, and holds only one page of them at a time.
    /// `collection` is a target without a query.
    pub async fn list<T: DeserializeOwned>(
        &self,
        collection: &str,
        mut take: impl FnMut(T) -> Result<(), E>,
    ) -> Result<(), E> {
        #[derive(Deserialize)]
        struct Page<T> {
            metadata: Value,
            items: Vec<T>,
        }

        let first = format!("{collection}?limit={PAGE_OBJECTS}");
        let mut target = first.clone();
        loop {
            let page: Page<T> = self.read(&target).await?;
            page.items.into_iter().try_for_each(&mut take)?;
            match text(&page.metadata, "continue") {
                "" => return Ok(()),
                token => target = format!("{first}&continue={}", encode(token)),
            }
        }
    }

    /// Calls a route of Coracle's own API.
    pub async fn call<O: Operation>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        body: &RequestOf<O>,
    ) -> Result<ResponseOf<O>, E> {
        let response = self.call_unchecked(operation, parameters, body).await?;
        Ok(decode::<O>(response)?)
    }

    /// Like [`Self::call`], but returns any response as it is.
    pub async fn call_unchecked<O: Operation>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        body: &RequestOf<O>,
    ) -> Result<Response<Bytes>, E> {
        let request = request_for(operation, parameters, body)?;
        Ok(self.fetch(request).await?)
    }

    /// Streams a successful response to `take`, until it ends or `take` returns `false`.
    pub async fn receive(
        &self,
        request: Request<Bytes>,
        mut take: impl FnMut(&[u8]) -> Result<bool, E>,
    ) -> Result<(), E> {
        let response = self.send(request.map(Body::from)).await?;
        if !response.status().is_success() {
            return Ok(check(&self.collect(response).await?)?);
        }
        let mut chunks = response.into_body().into_data_stream();
        while let Some(chunk) = chunks.next().await {
            if !take(&chunk.map_err(incomplete)?)? {
                break;
            }
        }
        Ok(())
    }
}

/// Builds a request. `media_type` is that of the body, unless the body is empty.
pub fn request(
    method: Method,
    target: &str,
    media_type: &str,
    body: Bytes,
) -> Result<Request<Bytes>, Error> {
    let mut head = Request::builder().method(method).uri(target);
    if !body.is_empty() {
        head = head.header(CONTENT_TYPE, media_type);
    }
    head.body(body).map_err(unbuildable)
}

pub fn get(target: &str) -> Result<Request<Bytes>, Error> {
    request(Method::GET, target, JSON, Bytes::new())
}

pub fn request_for<O: Operation>(
    operation: O,
    parameters: &O::Parameters,
    body: &RequestOf<O>,
) -> Result<Request<Bytes>, Error> {
    let mut head = Request::builder()
        .method(O::ROUTE.method.clone())
        .uri(operation.target(parameters))
        .header(ACCEPT, JSON);
    if let Some(content) = O::Request::content() {
        head = head.header(CONTENT_TYPE, content.media_type);
    }
    head.body(O::Request::encode(body)).map_err(unbuildable)
}

/// Returns the failure that a response reports, with its `Status`.
pub fn check(response: &Response<Bytes>) -> Result<(), Error> {
    let code = response.status();
    let read = coracle_api::Response::json(code.as_u16(), response.body().clone());
    let Some(mut status) = read.failure() else {
        return Ok(());
    };
    // A webhook or a proxy may send only a message, or nothing at all.
    if status.message.as_bytes() == response.body() {
        let document: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let line = status.message.lines().next().unwrap_or_default();
        status.message = match document["message"].as_str().unwrap_or(line) {
            "" => format!("the server returned status {code}"),
            message => message.to_owned(),
        };
    }
    let kind = match code.as_u16() {
        404 => ErrorKind::NotFound,
        _ => ErrorKind::Api,
    };
    let code = code.as_u16();
    Err(Error::new(kind, &status.message).about(Some(Status { code, ..status }), None))
}

/// Decodes an operation's response, or returns the failure that it reports.
pub fn decode<O: Operation>(response: Response<Bytes>) -> Result<ResponseOf<O>, Error> {
    check(&response)?;
    O::Response::decode(response.into_body()).map_err(|error| {
        Error::new(ErrorKind::Api, "cannot read the server's response").because(error)
    })
}

/// Percent-encodes a path, a name in a path, or a query value.
pub fn encode(text: &str) -> String {
    coracle_api::codec::percent::encode(text, "-._~/:")
}

pub fn incomplete(cause: axum::Error) -> Error {
    Error::new(ErrorKind::Api, "the server's response is incomplete").because(cause)
}

fn unbuildable(cause: http::Error) -> Error {
    Error::new(ErrorKind::Invalid, "cannot build the request").because(cause)
}

/// The error for an object that a caller's type cannot hold.
pub fn unfit<T>(target: &str, error: &serde_json::Error) -> Error {
    let wanted = std::any::type_name::<T>();
    let message = format!("the response to GET {target} does not fit {wanted}: {error}");
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_follows_its_continue_tokens() {
        let server = tower::service_fn(|request: Request<Body>| {
            let page = match request.uri().query().unwrap() {
                "limit=500" => json!({"metadata": {"continue": "a+b"}, "items": [1, 2]}),
                "limit=500&continue=a%2Bb" => json!({"metadata": {}, "items": [3]}),
                other => panic!("unexpected query {other}"),
            };
            std::future::ready(Ok(Response::new(Body::from(page.to_string()))))
        });
        let client: Client = Client::new(server, 1024);
        let mut items = Vec::new();
        let take = |item: u8| {
            items.push(item);
            Ok(())
        };
        client.list("/pods", take).now_or_never().unwrap().unwrap();
        assert_eq!(items, [1, 2, 3]);
    }
}
