//! Requests and responses as plain values. Drivers read requests from sockets, and also create them
//! from controllers' actions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::Status;

/// An HTTP method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are self-explanatory")]
pub enum Method {
    Get,
    Head,
    Options,
    Post,
    Put,
    Patch,
    Delete,
}

/// The identity of the user who makes a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// The user's name, as in `admin` or `system:controller:deployment-controller`.
    pub name: String,
    /// The user's UID, which is usually empty.
    pub uid: String,
    /// The groups the user is in.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// Converts the user to a `UserInfo` of `authentication.k8s.io/v1`.
    #[doc(hidden)]
    pub fn to_value(&self) -> Value {
        let mut info = json!({ "username": self.name, "groups": self.groups });
        if !self.uid.is_empty() {
            info["uid"] = self.uid.clone().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }

    /// The anonymous user.
    pub fn anonymous() -> Self {
        Self {
            name: "system:anonymous".into(),
            groups: vec!["system:unauthenticated".into()],
            ..Self::default()
        }
    }

    /// A user in `system:masters`, which may do everything.
    pub fn admin(name: &str) -> Self {
        let groups = vec!["system:masters".into(), "system:authenticated".into()];
        Self {
            name: name.into(),
            groups,
            ..Self::default()
        }
    }

    /// Whether the user is in `system:masters`, which may do everything regardless of roles.
    #[doc(hidden)]
    pub fn is_master(&self) -> bool {
        self.groups.iter().any(|group| group == "system:masters")
    }

    /// The user of a control plane controller, `system:controller:<name>`.
    #[doc(hidden)]
    pub fn controller(name: &str) -> Self {
        Self::admin(&format!("system:controller:{name}"))
    }

    /// The user of a node's agent, `system:node:<name>`.
    #[doc(hidden)]
    pub fn node(name: &str) -> Self {
        let groups = vec!["system:nodes".into(), "system:authenticated".into()];
        Self {
            name: format!("system:node:{name}"),
            groups,
            ..Self::default()
        }
    }
}

/// The body of a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Body {
    /// No body.
    #[default]
    Empty,
    /// Bytes in the request's content type.
    Bytes(Bytes),
    /// An unserialized value from an in-process request. It is treated as JSON.
    Value(Value),
}

/// A request, as plain data.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The method.
    #[doc(hidden)]
    pub method: Method,
    /// The path, percent-decoded, without the query.
    #[doc(hidden)]
    pub path: String,
    /// The decoded query parameters, in order.
    #[doc(hidden)]
    pub query: Vec<(String, String)>,
    /// The full `Content-Type` header.
    #[doc(hidden)]
    pub content_type: Option<String>,
    /// The full `Accept` header.
    #[doc(hidden)]
    pub accept: Option<String>,
    /// The full `User-Agent` header. The part before `/` is the default field manager.
    #[doc(hidden)]
    pub user_agent: Option<String>,
    /// Other headers that a handler may read, with lowercase names such as `if-none-match` or
    /// `impersonate-user`.
    #[doc(hidden)]
    pub headers: Vec<(String, String)>,
    /// The body.
    #[doc(hidden)]
    pub body: Body,
    /// The requesting user.
    #[doc(hidden)]
    pub user: UserInfo,
}

impl Request {
    /// Creates an in-process request, which uses JSON in both directions.
    pub fn new(method: Method, path: impl Into<String>, user: UserInfo) -> Self {
        Self {
            method,
            path: path.into(),
            query: Vec::new(),
            content_type: None,
            accept: None,
            user_agent: None,
            headers: Vec::new(),
            body: Body::Empty,
            user,
        }
    }

    /// Adds a query parameter.
    #[must_use]
    pub fn query(mut self, name: &str, value: impl Into<String>) -> Self {
        self.query.push((name.into(), value.into()));
        self
    }

    /// Sets the body to a value. The content type defaults to JSON.
    #[must_use]
    pub fn json(mut self, value: Value) -> Self {
        self.body = Body::Value(value);
        self.content_type
            .get_or_insert_with(|| "application/json".into());
        self
    }

    /// Sets the content type.
    #[must_use]
    pub fn content_type(mut self, content_type: &str) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// The first value of a query parameter.
    #[doc(hidden)]
    pub fn param(&self, name: &str) -> Option<&str> {
        self.query
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// The non-empty values of the query parameter `dryRun`, which may be repeated.
    #[doc(hidden)]
    pub fn dry_run_values(&self) -> impl Iterator<Item = &str> {
        self.query
            .iter()
            .filter(|(name, value)| name == "dryRun" && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    /// Whether the query asks for a dry run. The body of a deletion can ask for one too.
    #[doc(hidden)]
    pub fn is_dry_run(&self) -> bool {
        self.dry_run_values().next().is_some()
    }

    /// Returns the first value of a header. `name` must be lowercase.
    #[doc(hidden)]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }
}

/// A complete response, as plain data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// The headers, with lowercase names. They include `content-type` if there is a body.
    #[doc(hidden)]
    pub headers: Vec<(&'static str, String)>,
    /// The body in chunks, so that a list's items need not be copied into one buffer.
    #[doc(hidden)]
    pub body: Vec<Bytes>,
    /// The audit annotations, by name. Clients do not receive them.
    #[doc(hidden)]
    pub annotations: Vec<(Cow<'static, str>, String)>,
}

impl Response {
    /// Creates a response from serialized JSON.
    pub fn json(status: u16, body: impl Into<Bytes>) -> Self {
        Self {
            status,
            headers: vec![("content-type", "application/json".into())],
            body: vec![body.into()],
            ..Self::default()
        }
    }

    /// A plain text response.
    pub fn text(status: u16, body: impl Into<Bytes>) -> Self {
        let headers = vec![("content-type", "text/plain; charset=utf-8".into())];
        Self {
            status,
            headers,
            body: vec![body.into()],
            ..Self::default()
        }
    }

    /// Whether the status code is a success.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the body as one contiguous buffer.
    pub fn bytes(&self) -> Bytes {
        match self.body.as_slice() {
            [] => Bytes::new(),
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }

    /// Parses the body. Returns null if it is not JSON.
    pub fn value(&self) -> Value {
        serde_json::from_slice(&self.bytes()).unwrap_or(Value::Null)
    }

    /// Returns the body as a `Status` if the response is a failure. A body that is not a `Status`
    /// becomes the message.
    pub fn failure(&self) -> Option<Status> {
        if self.is_success() {
            return None;
        }
        let bytes = self.bytes();
        let text = || {
            Status::failure(
                self.status,
                None,
                String::from_utf8_lossy(&bytes).into_owned(),
            )
        };
        Some(serde_json::from_slice(&bytes).unwrap_or_else(|_| text()))
    }
}

impl From<Status> for Response {
    fn from(status: Status) -> Self {
        let code = if status.code == 0 { 200 } else { status.code };
        let mut response = Self::json(code, status.to_json());
        if let Some(details) = &status.details
            && details.retry_after_seconds > 0
        {
            response
                .headers
                .push(("retry-after", details.retry_after_seconds.to_string()));
        }
        response
    }
}

impl Method {
    /// The lowercase method name, which roles use as the verb for non-resource paths.
    #[doc(hidden)]
    pub fn as_verb(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Head => "head",
            Self::Options => "options",
            Self::Post => "post",
            Self::Put => "put",
            Self::Patch => "patch",
            Self::Delete => "delete",
        }
    }
}
