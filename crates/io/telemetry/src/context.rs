//! The headers of W3C Trace Context. This module only carries them, and the tracer parses them.

use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// The longest header that is passed on, in bytes. The specification asks for this much of
/// `tracestate`.
const HEADER_BYTES_MAX: usize = 512;

/// Identifies a span, so that other spans can name it as their parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    traceparent: String,
    tracestate: Option<String>,
}

impl TraceContext {
    /// Wraps the value of a `traceparent` header. Returns `None` if it is too long.
    pub fn new(traceparent: &str) -> Option<Self> {
        Some(Self {
            traceparent: bounded(traceparent)?,
            tracestate: None,
        })
    }

    /// Reads the context of a request, if it has one.
    pub fn read(headers: &HeaderMap) -> Option<Self> {
        let traceparent = headers.get(TRACEPARENT)?.to_str().ok()?;
        Some(Self {
            traceparent: bounded(traceparent)?,
            tracestate: state_in(headers),
        })
    }

    /// Replaces the context of a request.
    pub fn write(&self, headers: &mut HeaderMap) {
        let mut set = |name: HeaderName, text: Option<&str>| {
            headers.remove(&name);
            if let Some(value) = text.and_then(|text| HeaderValue::from_str(text).ok()) {
                // A guest can fill the map, and its request then leaves without a context.
                let _ = headers.try_insert(name, value);
            }
        };
        set(TRACEPARENT, Some(&self.traceparent));
        set(TRACESTATE, self.tracestate.as_deref());
    }

    /// The value of the `traceparent` header.
    pub fn traceparent(&self) -> &str {
        &self.traceparent
    }
}

/// Joins the `tracestate` headers, because a sender may split the list among several.
fn state_in(headers: &HeaderMap) -> Option<String> {
    let values = headers.get_all(TRACESTATE).into_iter();
    let parts: Option<Vec<&str>> = values.map(|value| value.to_str().ok()).collect();
    bounded(&parts?.join(","))
}

fn bounded(text: &str) -> Option<String> {
    let is_valid = (1..=HEADER_BYTES_MAX).contains(&text.len());
    is_valid.then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_context_replaces_both_headers() {
        let mut headers = HeaderMap::new();
        headers.insert(TRACEPARENT, HeaderValue::from_static("old"));
        headers.insert(TRACESTATE, HeaderValue::from_static("vendor=old"));
        let context = TraceContext::new("new").unwrap();
        context.write(&mut headers);
        assert_eq!(headers.len(), 1);
        assert_eq!(TraceContext::read(&headers), Some(context));
    }

    #[test]
    fn an_overlong_header_is_not_passed_on() {
        assert_eq!(TraceContext::new(&"0".repeat(HEADER_BYTES_MAX + 1)), None);
    }

    #[test]
    fn a_state_in_several_headers_is_passed_on_whole() {
        let mut headers = HeaderMap::new();
        headers.insert(TRACEPARENT, HeaderValue::from_static("parent"));
        headers.append(TRACESTATE, HeaderValue::from_static("one=1"));
        headers.append(TRACESTATE, HeaderValue::from_static("two=2"));
        let context = TraceContext::read(&headers).unwrap();
        context.write(&mut headers);
        assert_eq!(headers[TRACESTATE], "one=1,two=2");
    }
}
