//! The HTTP client of checks that are closures.

use std::io;
use std::time::Duration;

use coracle_base::exact_duration;
use coracle_member::member_set::MemberSet;
use coracle_runtime::activity::{Activity, ActivityFeed};
use coracle_runtime_function::{HttpClient, http_client};
use coracle_why::line;
use http::{Request, Response};
use tokio::time::{sleep, timeout};

/// The default limit on one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// An HTTP client for the checks of a simulation, from `Cluster::retrying_client`.
///
/// It sends the same request again 250 ms after a network error, a timeout or a 5xx status, even
/// if the server may have acted on it. Each failed attempt appears in the timeline. The client
/// never gives up, so a server that does not recover makes the check time out.
///
/// A URL has the form `http://SERVICE[:PORT]/PATH`, and bodies are text. For a single attempt or a
/// binary body, use `Cluster::http_client`.
#[derive(Clone, Debug)]
pub struct RetryingClient {
    client: HttpClient,
    activity: ActivityFeed,
    timeout: Duration,
}

/// Creates a client that connects as the host of this cluster.
pub fn retrying_client(cluster: &MemberSet) -> RetryingClient {
    RetryingClient {
        client: http_client(cluster.dialer()),
        activity: cluster.process.activity.clone(),
        timeout: ATTEMPT_TIMEOUT,
    }
}

impl RetryingClient {
    /// Sets how long one attempt may take, up to the end of the response. The default is 3 seconds.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends a GET request.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::send`].
    pub async fn get(&self, url: &str) -> io::Result<Response<String>> {
        let request = Request::get(url).body(String::new());
        self.send(request.map_err(|error| invalid_url(url, &error))?)
            .await
    }

    /// Sends a POST request. To set headers such as `Content-Type`, use [`Self::send`].
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::send`].
    pub async fn post(&self, url: &str, body: impl Into<String>) -> io::Result<Response<String>> {
        let request = Request::post(url).body(body.into());
        self.send(request.map_err(|error| invalid_url(url, &error))?)
            .await
    }

    /// Repeats a request until it gets a whole response whose status is not 5xx.
    ///
    /// # Errors
    ///
    /// Returns `InvalidInput` for a malformed URL, and `InvalidData` if the response's body is not
    /// UTF-8. No fault causes either.
    pub async fn send(&self, request: Request<String>) -> io::Result<Response<String>> {
        let name = format!("{} {}", request.method(), request.uri());
        self.activity.report(|| Activity::Timer(self.timeout));
        let response = loop {
            let attempt = timeout(self.timeout, self.client.fetch(request.clone()));
            let cause = match attempt.await {
                Ok(Ok(response)) if !response.status().is_server_error() => break response,
                Ok(Ok(response)) => response.status().to_string(),
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {}", exact_duration(self.timeout)),
            };
            self.activity.report(|| Activity::AttemptFailed {
                text: line(&format!("{name} failed: {cause}")),
            });
            sleep(RETRY_PAUSE).await;
        };
        let (head, body) = response.into_parts();
        let text = String::from_utf8(body.into()).map_err(|error| {
            let message = format!("the response to {name} is not text: {error}");
            io::Error::new(io::ErrorKind::InvalidData, message)
        })?;
        Ok(Response::from_parts(head, text))
    }
}

fn invalid_url(url: &str, error: &http::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{url:?}: {error}"))
}
