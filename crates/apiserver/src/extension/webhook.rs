//! Calls of webhooks in the middle of a request, for admission and for conversion.
//!
//! A verb calls a webhook like a function, through [`Calls`]. The first time, the call is noted and
//! the verb returns early. The machine hands the call to the driver. Then it runs the verb again
//! with the same view, time and generator, and the verb finds the answer. So a verb has no state
//! between calls, and it must make the same calls in the same order each time.

mod script;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::{Response, Status};
use coracle_base::Rng;
use coracle_kinds::client_config::ClientConfig;
use serde_json::Value;

pub use self::script::WebhookScript;

/// How many bytes of answers one run of a request keeps.
const ANSWERS_BYTES_MAX: usize = 128 << 20;
/// How many bytes of reviews are under way for one request. Further calls wait for the next turn.
const REVIEWS_BYTES_MAX: usize = 32 << 20;
/// How many calls are under way for one request.
const CALLS_AT_ONCE_MAX: usize = 64;
/// How many calls one run of a request makes. Each turn repeats the work of the turns before it.
const CALLS_MAX: usize = 256;
/// How much of a failed answer's body an error shows, in characters.
const SHOWN_MAX: usize = 512;

/// One POST of JSON to a webhook, over TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookCall {
    /// The name of the webhook; for a conversion, the name of the CustomResourceDefinition.
    pub name: String,
    /// Where the webhook is, and which authorities vouch for it.
    pub client: Arc<ClientConfig>,
    /// The time for the whole call, in whole seconds. After it the outcome is
    /// [`WebhookCall::TIMED_OUT`].
    pub timeout: Duration,
    /// The AdmissionReview or ConversionReview, as JSON.
    pub body: Bytes,
    /// The driver fails the call when the body of the answer has more bytes.
    pub answer_bytes_max: usize,
}

/// The answer of a webhook with any status code, or the reason why the driver got none.
pub type WebhookOutcome = Result<Response, String>;

impl WebhookCall {
    /// The reason of a call that took too long, in Go's words: clients look for them.
    pub const TIMED_OUT: &str = "context deadline exceeded";

    /// The path and query of the request. The query tells the webhook how much time it has.
    pub fn path_and_query(&self) -> String {
        format!("{}?timeout={}s", self.client.path, self.timeout.as_secs())
    }

    /// The URL, as errors show it.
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
    /// The JSON of a successful answer, or the error of Kubernetes' client, as in
    /// `Post "https://...": ...`.
    pub(crate) body: Result<Value, String>,
}

/// The calls of one run of a request, in the order in which the verb makes them.
#[derive(Debug)]
pub(crate) struct Calls {
    /// Gives the uids of reviews.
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

    /// The reply to the call that `make` builds around a fresh uid. `make` runs only while the
    /// reply is missing.
    ///
    /// A verb that makes several calls before it returns the first error has them carried out in
    /// parallel.
    ///
    /// # Errors
    ///
    /// While the reply is missing. The verb returns the error, and the client never sees it. 500
    /// beyond [`CALLS_MAX`].
    pub(crate) fn call(
        &mut self,
        make: impl FnOnce(&str) -> WebhookCall,
    ) -> Result<Arc<Reply>, Status> {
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

    /// Takes the outcomes of [`Self::wanted`], in their order. The verb starts over after this.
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

    /// Drops all calls and replies: the next run is about another view or another object.
    pub(crate) fn forget(&mut self) {
        *self = Self::new(self.rng.clone());
    }
}

/// The JSON of an answer, or the error in the words of Kubernetes' client.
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
