//! Webhook calls in the middle of a request, for admission and conversion.
//!
//! A verb calls a webhook like a function, through [`Calls`]. The first time, the call is recorded
//! and the verb returns early. The machine hands the call to the driver, then runs the verb again
//! with the same view, time and random number generator, and this time the verb finds the reply. A
//! verb therefore keeps no state between calls, and must make the same calls in the same order on
//! every run.

mod script;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::{Response, Status};
use coracle_base::Rng;
use coracle_kinds::client_config::ClientConfig;
use serde_json::Value;

pub use self::script::WebhookScript;

/// The maximum total size of the responses that one run of a request keeps, in bytes.
const ANSWERS_BYTES_MAX: usize = 128 << 20;
/// The maximum total size of the reviews in flight for one request, in bytes. Further calls wait
/// for the next round.
const REVIEWS_BYTES_MAX: usize = 32 << 20;
/// The maximum number of calls in flight for one request.
const CALLS_AT_ONCE_MAX: usize = 64;
/// The maximum number of calls in one run of a request. Each round repeats the work of all earlier
/// rounds.
const CALLS_MAX: usize = 256;
/// The maximum number of characters of a failed response's body that an error quotes.
const SHOWN_MAX: usize = 512;

/// One POST of JSON to a webhook, over TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookCall {
    /// The name of the webhook; for a conversion, the name of the CustomResourceDefinition.
    pub name: String,
    /// The webhook's address and the CAs to trust.
    pub client: Arc<ClientConfig>,
    /// The timeout of the whole call, in whole seconds. When it expires, the outcome is
    /// [`WebhookCall::TIMED_OUT`].
    pub timeout: Duration,
    /// The AdmissionReview or ConversionReview, as JSON.
    pub body: Bytes,
    /// The driver fails the call if the response body has more bytes than this.
    pub answer_bytes_max: usize,
}

/// A webhook's response, with any status code, or the reason why the driver received none.
pub type WebhookOutcome = Result<Response, String>;

impl WebhookCall {
    /// The error of a call that timed out. It uses Go's wording, which clients match on.
    pub const TIMED_OUT: &str = "context deadline exceeded";

    /// The path and query of the request. The query tells the webhook how much time it has.
    pub fn path_and_query(&self) -> String {
        format!("{}?timeout={}s", self.client.path, self.timeout.as_secs())
    }

    /// Returns the URL as it appears in error messages.
    pub fn url(&self) -> String {
        format!(
            "https://{}{}",
            self.client.endpoint.authority(),
            self.path_and_query()
        )
    }
}

/// The result of one call.
#[derive(Debug)]
pub(crate) struct Reply {
    /// The uid that the review was sent with.
    pub(crate) uid: String,
    /// The JSON body of a successful response, or an error worded like that of Kubernetes' client,
    /// as in `Post "https://...": ...`.
    pub(crate) body: Result<Value, String>,
}

/// The calls of one run of a request, in the order in which the verb makes them.
#[derive(Debug)]
pub(crate) struct Calls {
    /// Generates the uids of reviews.
    rng: Rng,
    replies: Vec<Arc<Reply>>,
    reply_bytes: usize,
    /// How many replies the verb has taken since it started over.
    taken: usize,
    /// The calls without a reply, with their uids.
    wanted: Vec<(String, WebhookCall)>,
}

impl Calls {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            replies: Vec::new(),
            reply_bytes: 0,
            taken: 0,
            wanted: Vec::new(),
        }
    }

    /// Returns the reply to the call that `make` builds around a fresh uid. `make` runs only while
    /// the reply is missing.
    ///
    /// If a verb makes several calls before returning the first error, the driver carries them out
    /// in parallel.
    ///
    /// # Errors
    ///
    /// Fails while the reply is missing. The verb must return that error, which the client never
    /// sees. Returns 500 beyond [`CALLS_MAX`] calls.
    pub(crate) fn call(
        &mut self,
        make: impl FnOnce(&str) -> WebhookCall,
    ) -> Result<Arc<Reply>, Status> {
        // Replies are matched to calls by position alone, which is why every run must make the same
        // calls in the same order.
        if let Some(reply) = self.replies.get(self.taken) {
            self.taken += 1;
            return Ok(Arc::clone(reply));
        }
        if self.replies.len() + self.wanted.len() >= CALLS_MAX {
            return Err(Status::internal(format!(
                "the request needs more than {CALLS_MAX} calls of webhooks"
            )));
        }
        let bytes: usize = self.wanted.iter().map(|(_, call)| call.body.len()).sum();
        if self.wanted.len() < CALLS_AT_ONCE_MAX && bytes < REVIEWS_BYTES_MAX {
            let uid = self.rng.uuid();
            let call = make(&uid);
            self.wanted.push((uid, call));
        }
        Err(Status::internal("the request waits for a webhook"))
    }

    /// Whether the verb has made a call that has no reply yet.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// The calls that the driver has to carry out.
    pub(crate) fn wanted(&self) -> Vec<WebhookCall> {
        self.wanted.iter().map(|(_, call)| call.clone()).collect()
    }

    /// Records the outcomes of [`Self::wanted`], in the same order. The verb then starts over.
    pub(crate) fn answered(&mut self, outcomes: Vec<WebhookOutcome>) {
        assert_eq!(
            self.wanted.len(),
            outcomes.len(),
            "each call has one outcome"
        );
        for ((uid, call), outcome) in std::mem::take(&mut self.wanted).into_iter().zip(outcomes) {
            let body = outcome
                .map_err(|why| format!("Post {:?}: {why}", call.url()))
                .and_then(|response| {
                    let room = call
                        .answer_bytes_max
                        .min(ANSWERS_BYTES_MAX - self.reply_bytes);
                    let bytes = response.bytes();
                    if bytes.len() > room {
                        return Err(format!("the answer is larger than {room} bytes"));
                    }
                    self.reply_bytes += bytes.len();
                    read(response.status, &bytes)
                });
            self.replies.push(Arc::new(Reply { uid, body }));
        }
        self.taken = 0;
    }

    /// Drops all calls and replies, because the next run uses a different view or object.
    pub(crate) fn forget(&mut self) {
        *self = Self::new(self.rng.clone());
    }
}

/// Parses a response as JSON, or returns an error worded like that of Kubernetes' client.
fn read(status: u16, body: &[u8]) -> Result<Value, String> {
    let value = serde_json::from_slice::<Value>(body);
    if (200..=206).contains(&status) {
        return value
            .map_err(|error| format!("couldn't get version/kind; json parse error: {error}"));
    }
    let shown = |text: &str| text.trim().chars().take(SHOWN_MAX).collect::<String>();
    let value = value.unwrap_or_default();
    Err(
        match (
            value["message"]
                .as_str()
                .filter(|_| value["kind"] == "Status"),
            status,
        ) {
            (Some(message), _) => shown(message),
            (None, 400) => "the server rejected our request for an unknown reason".into(),
            (None, 401) => "the server has asked for the client to provide credentials".into(),
            (None, 404) => "the server could not find the requested resource".into(),
            (None, 503) => "the server is currently unable to handle the request".into(),
            (None, 500..) => {
                let body = shown(&String::from_utf8_lossy(body));
                format!(
                    "an error on the server ({body:?}) has prevented the request from succeeding"
                )
            }
            (None, _) => format!(
                "the server responded with the status code {status} but did not return more information"
            ),
        },
    )
}
