//! A test server that owns a store, applies transactions immediately and runs request machines to
//! completion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use coracle_api::cluster::settings::ClusterSettings;
use coracle_api::{Attributes, Body, Method, Request, Response, UserInfo, canonical_json};
use coracle_apiserver::{
    Callout, Heartbeats, Next, Proposed, RequestMachine, Resume, ServerOptions, TunnelSpec,
    Watcher, WebhookScript,
};
use coracle_base::{Instant, Now, Rng, Timestamp};
use coracle_store::{Applied, Entry, Refused, Store, StoreOptions, Transaction, View, Write};
use serde_json::{Value, json};

/// The outcome of a request.
#[derive(Debug)]
pub(crate) enum Reply {
    Response(Response),
    Watch(Box<Watcher>),
    Tunnel(TunnelSpec),
}

/// Answers a callout like a driver without a key: tokens are not signed, and only their claims are
/// read.
fn answer(callout: Callout) -> Value {
    let base64 = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    match callout {
        Callout::SignToken { claims } => {
            format!("head.{}.signature", base64.encode(claims.to_string())).into()
        }
        Callout::CheckToken { token } => {
            let claims = token
                .split('.')
                .nth(1)
                .and_then(|claims| base64.decode(claims).ok());
            let claims = claims.and_then(|claims| serde_json::from_slice::<Value>(&claims).ok());
            claims.map_or(Value::Null, |claims| json!({ "claims": claims }))
        }
        other => panic!("nobody answers {other:?}"),
    }
}

/// A server without a driver.
#[derive(Debug)]
pub(crate) struct Server {
    store: Store,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) rng: Rng,
    pub(crate) now: Now,
    /// The usage that nodes report.
    pub(crate) usage: Value,
    /// The script of each webhook, by name. All other webhooks are unreachable.
    pub(crate) webhooks: BTreeMap<String, WebhookScript>,
    /// The name of each webhook that was called, with the review that it received.
    pub(crate) reviews: Vec<(String, Value)>,
    /// Another client's transaction, applied once between a proposal and its application.
    meanwhile: Option<Transaction>,
    /// How many transactions were applied.
    pub(crate) applied: usize,
}

impl Server {
    /// A server with the namespaces that every cluster has.
    pub(crate) fn new() -> Self {
        let wall = Timestamp::parse("2026-11-22T10:31:08Z").unwrap();
        let mut server = Self {
            store: Store::new(StoreOptions::default()),
            options: Arc::new(ServerOptions::default()),
            heartbeats: Heartbeats::default(),
            rng: Rng::seeded(7),
            now: Now {
                mono: Instant::from_nanos(1),
                wall,
            },
            usage: json!([]),
            webhooks: BTreeMap::new(),
            reviews: Vec::new(),
            meanwhile: None,
            applied: 0,
        };
        for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
            let body = json!({"metadata": {"name": name}});
            server.ok(Method::Post, "/api/v1/namespaces", body);
            let account = json!({"metadata": {"name": "default"}});
            server.ok(
                Method::Post,
                &format!("/api/v1/namespaces/{name}/serviceaccounts"),
                account,
            );
        }
        server
    }

    pub(crate) fn view(&self) -> View {
        self.store.view()
    }

    /// Advances the clock.
    pub(crate) fn advance(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
    }

    /// Applies another client's transaction between the next proposal and its application.
    pub(crate) fn meanwhile(&mut self, transaction: Transaction) {
        self.meanwhile = Some(transaction);
    }

    /// Runs a request to completion.
    pub(crate) fn run(&mut self, request: Request) -> Reply {
        let mut machine = RequestMachine::new(self.options.clone(), request, self.rng.fork());
        machine = machine.with_heartbeats(self.heartbeats.clone());
        let mut resume = Resume::Start;
        loop {
            match machine.advance(&self.store.view(), self.now, resume) {
                Next::Respond(response) => return Reply::Response(response),
                Next::List(listing) => return Reply::Response(listing.into_response()),
                Next::Watch(watcher) => return Reply::Watch(watcher),
                Next::Tunnel(tunnel) => return Reply::Tunnel(tunnel),
                Next::Propose(transaction) => {
                    if let Some(other) = self.meanwhile.take() {
                        self.apply(other).unwrap();
                    }
                    resume = Resume::Completed(self.apply(transaction));
                }
                Next::ProposeAll(transactions) => {
                    if let Some(other) = self.meanwhile.take() {
                        self.apply(other).unwrap();
                    }
                    let completed = transactions
                        .into_iter()
                        .map(|one| Proposed::Completed(self.apply(one)));
                    resume = Resume::CompletedAll(completed.collect());
                }
                Next::WaitFor(_) => resume = Resume::NotReached,
                Next::Call(Callout::Usage) => resume = Resume::Called(Ok(self.usage.clone())),
                Next::Call(Callout::Webhooks(calls)) => {
                    let played = calls.iter().map(|call| {
                        self.reviews.push((
                            call.name.clone(),
                            serde_json::from_slice(&call.body).unwrap(),
                        ));
                        self.webhooks
                            .get(&call.name)
                            .unwrap_or(&WebhookScript::unreachable())
                            .play(call)
                    });
                    let (took, outcomes): (Vec<_>, _) = played.unzip();
                    self.advance(took.into_iter().max().unwrap());
                    resume = Resume::WebhooksCalled(outcomes);
                }
                Next::Call(callout) => resume = Resume::Called(Ok(answer(callout))),
            }
        }
    }

    /// Returns a request's first proposal without applying it.
    #[track_caller]
    pub(crate) fn proposed(&mut self, request: Request) -> Transaction {
        let mut machine = RequestMachine::new(self.options.clone(), request, self.rng.fork());
        match machine.advance(&self.store.view(), self.now, Resume::Start) {
            Next::Propose(transaction) => transaction,
            other => panic!("not a proposal: {other:?}"),
        }
    }

    /// Applies a transaction as its own log entry.
    pub(crate) fn apply(&mut self, transaction: Transaction) -> Result<Applied, Refused> {
        let entry = Entry {
            transactions: vec![transaction],
            ..Entry::at(self.now.wall)
        };
        self.applied += 1;
        self.store.apply(1, &entry).remove(0)
    }

    /// Runs a request that must end in a plain response.
    #[track_caller]
    pub(crate) fn response(&mut self, request: Request) -> Response {
        match self.run(request) {
            Reply::Response(response) => response,
            other => panic!("not an answer: {other:?}"),
        }
    }

    /// Sends a request as the administrator with a value as its body, and returns the response.
    #[track_caller]
    pub(crate) fn send(&mut self, method: Method, path: &str, body: Value) -> Response {
        let mut request = request(method, path);
        if !body.is_null() {
            request = request.json(body);
        }
        self.response(request)
    }

    /// Sends a request that must succeed, and returns the response body.
    #[track_caller]
    pub(crate) fn ok(&mut self, method: Method, path: &str, body: Value) -> Value {
        let response = self.send(method, path, body);
        assert!(
            response.is_success(),
            "{path}: {}",
            String::from_utf8_lossy(&response.bytes())
        );
        response.value()
    }

    /// Sends a request that must fail, and returns the code and the message.
    #[track_caller]
    pub(crate) fn fails(&mut self, method: Method, path: &str, body: Value) -> (u16, String) {
        let response = self.send(method, path, body);
        let status = response
            .failure()
            .unwrap_or_else(|| panic!("{path} succeeded"));
        (response.status, status.message)
    }

    #[track_caller]
    pub(crate) fn get(&mut self, path: &str) -> Value {
        self.ok(Method::Get, path, Value::Null)
    }

    /// Sends a merge patch.
    #[track_caller]
    pub(crate) fn merge(&mut self, path: &str, patch: Value) -> Response {
        self.response(
            request(Method::Patch, path)
                .content_type("application/merge-patch+json")
                .json(patch),
        )
    }

    /// Sends a request with a body as the given user. A PATCH is a merge patch.
    #[track_caller]
    pub(crate) fn send_as(
        &mut self,
        user: &UserInfo,
        method: Method,
        path: &str,
        body: Value,
    ) -> Response {
        let content_type = if method == Method::Patch {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = request(method, path).content_type(content_type).json(body);
        self.response(Request {
            user: user.clone(),
            ..request
        })
    }

    /// Creates a user with these verbs on a core resource, either in one namespace or cluster-wide.
    pub(crate) fn user(
        &mut self,
        name: &str,
        verbs: &[&str],
        resource: &str,
        namespace: Option<&str>,
    ) -> UserInfo {
        let group = "rbac.authorization.k8s.io";
        let metadata = json!({"name": format!("{name}-{}", self.applied)});
        let role = json!({"metadata": metadata, "rules": [{"verbs": verbs, "apiGroups": [""], "resources": [resource]}]});
        self.ok(
            Method::Post,
            &format!("/apis/{group}/v1/clusterroles"),
            role,
        );
        let binding = json!({"metadata": metadata, "subjects": [{"kind": "User", "name": name}],
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": metadata["name"]}});
        let bindings = namespace.map_or("clusterrolebindings".into(), |name| {
            format!("namespaces/{name}/rolebindings")
        });
        self.ok(
            Method::Post,
            &format!("/apis/{group}/v1/{bindings}"),
            binding,
        );
        UserInfo {
            name: name.into(),
            ..UserInfo::default()
        }
    }

    /// Replaces the cluster's settings.
    pub(crate) fn set(&mut self, settings: ClusterSettings) {
        let body = canonical_json(&settings.body()).into();
        let put = Write::Put {
            key: ClusterSettings::key(),
            body,
            attributes: Attributes::new(),
        };
        self.apply(Transaction {
            writes: vec![put],
            ..Transaction::default()
        })
        .unwrap();
    }

    /// Starts a watch.
    #[track_caller]
    pub(crate) fn watch(&mut self, path: &str) -> Box<Watcher> {
        match self.run(request(Method::Get, path)) {
            Reply::Watch(watcher) => watcher,
            other => panic!("not a watch: {other:?}"),
        }
    }

    /// Returns a watch's new events as values, and whether it has closed.
    pub(crate) fn poll(&mut self, watcher: &mut Watcher) -> (Vec<Value>, bool) {
        let mut events = Vec::new();
        loop {
            let poll = watcher.poll(&self.store.view(), self.now);
            events.extend(
                poll.frames
                    .iter()
                    .map(|frame| serde_json::from_slice::<Value>(frame).unwrap()),
            );
            let calls = watcher.calls();
            if !calls.is_empty() {
                watcher.on_responses(
                    calls
                        .iter()
                        .map(|call| self.webhooks[&call.name].play(call).1)
                        .collect(),
                );
            } else if poll.closed || poll.wake_at != Some(self.now.mono) {
                return (events, poll.closed);
            }
        }
    }
}

/// Builds a request from the administrator. The path may include a query.
pub(crate) fn request(method: Method, path: &str) -> Request {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let mut admin = UserInfo::admin("admin");
    admin.uid = "admin".into();
    let mut request = Request::new(method, path, admin);
    request.user_agent = Some("probe/1".into());
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        request = request.query(name, decoded(value));
    }
    request
}

pub(crate) fn bytes(text: &str) -> Body {
    Body::Bytes(text.as_bytes().to_vec().into())
}

fn decoded(text: &str) -> String {
    let mut out = Vec::new();
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'%' {
            let hex: Vec<u8> = bytes.by_ref().take(2).collect();
            out.push(u8::from_str_radix(std::str::from_utf8(&hex).unwrap(), 16).unwrap());
        } else {
            out.push(byte);
        }
    }
    String::from_utf8(out).unwrap()
}

/// The ConfigMaps of the namespace that tests write to.
pub(crate) const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A ConfigMap with one value.
pub(crate) fn config_map(name: &str, value: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": value}})
}

/// Returns the names of the items in a list.
pub(crate) fn names(list: &Value) -> Vec<String> {
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap().into())
        .collect()
}
