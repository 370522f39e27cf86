//! Parses absolute URLs and absolute paths like Go's `net/url`.
//!
//! The `url` crate is unsuitable because it follows the browser standard. It drops default ports,
//! rewrites hosts and paths, and rejects a bare path.

use std::collections::BTreeMap;

use coracle_api::codec::percent;

use crate::Type;
use crate::meter::{Meter, Outcome, fault};
use crate::value::Map;
use crate::value::Val::{self, Bool, Str};

/// The parts of a URL as they were written.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Url<'a> {
    /// The length of the whole URL in bytes.
    pub(crate) length: usize,
    scheme: &'a str,
    after_scheme: &'a str,
    /// The host, including the port.
    host: &'a str,
    path: &'a str,
    query: &'a str,
}

/// An invalid URL, with Go's message.
#[derive(Debug, thiserror::Error)]
#[error("parse {url:?}: {reason}")]
pub(crate) struct UrlError {
    url: String,
    reason: Reason,
}

/// The cause of a [`UrlError`].
#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("empty url")]
    Empty,
    #[error("invalid URI for request")]
    NotAbsolute,
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid port \":{0}\" after host")]
    InvalidPort(String),
    #[error("invalid character {0:?} in host name")]
    InvalidHostCharacter(String),
    #[error("net/url: invalid userinfo")]
    InvalidUserInfo,
    #[error(transparent)]
    InvalidEscape(#[from] percent::InvalidEscape),
}

functions! { m;
    "url", "(string) URL", Copy {
        [Str(text)] => {
            let url = check(text).and_then(|()| parse(text, true)).map_err(|error| fault!(m, "URL parse error during conversion from string: {error}"))?;
            Val::Url(m.alloc(Url { scheme: m.alloc_str(&url.scheme.to_ascii_lowercase())?, ..url })?)
        },
    }
    "isURL", "(string) bool", Unit { [Str(text)] => m.work(text.len() / 4).map(|()| Bool(check(text).is_ok()))? }
    "getScheme", "URL.() string", Unit { [Val::Url(url)] => Str(url.scheme) }
    "getHost", "URL.() string", Unit { [Val::Url(url)] => Str(url.host) }
    "getHostname", "URL.() string", Unit { [Val::Url(url)] => Str(split_port(url.host).0.trim_matches(['[', ']'])) }
    "getPort", "URL.() string", Unit { [Val::Url(url)] => Str(split_port(url.host).1) }
    "getEscapedPath", "URL.() string", Unit { [Val::Url(url)] => m.string(&escaped(url.path))? }
    "getQuery", "URL.() map(string, list(string))", Unit { [Val::Url(url)] => query(m, url.query)? }
}

/// Validates a URL like Go's `ParseRequestURI`, which does not recognize fragments.
pub(crate) fn check(text: &str) -> Result<(), UrlError> {
    parse(text, false).map(drop)
}

/// Parses a URL. With `is_link`, it behaves like Go's `Parse`: `#` starts a fragment, and `//`
/// starts a host even without a scheme.
fn parse(text: &str, is_link: bool) -> Result<Url<'_>, UrlError> {
    parts(text, is_link).map_err(|reason| UrlError {
        url: text.to_owned(),
        reason,
    })
}

fn is_alphanumeric_or(c: char, others: &str) -> bool {
    c.is_ascii_alphanumeric() || others.contains(c)
}

fn parts(text: &str, is_link: bool) -> Result<Url<'_>, Reason> {
    if text.contains(|c: char| c.is_ascii_control()) {
        return Err(Reason::ControlCharacter);
    }
    let is_scheme = |word: &str| {
        word.starts_with(char::is_alphabetic) && word.chars().all(|c| is_alphanumeric_or(c, "+-."))
    };
    let (scheme, after_scheme) = match text.split_once(':') {
        Some(("", _)) => return Err(Reason::MissingScheme),
        Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
        _ if text.starts_with('/') || text == "*" => ("", text),
        _ if text.is_empty() => return Err(Reason::Empty),
        _ => return Err(Reason::NotAbsolute),
    };
    let rest = after_scheme
        .split_once('#')
        .filter(|_| is_link)
        .map_or(after_scheme, |(rest, _)| rest);
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = match rest
        .strip_prefix("//")
        .filter(|_| is_link || !scheme.is_empty())
    {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => (
            "",
            if rest.starts_with('/') || scheme.is_empty() {
                rest
            } else {
                ""
            },
        ),
    };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (name, port) = split_port(host);
    if host.starts_with('[') && !name.ends_with(']') {
        return Err(Reason::UnclosedBracket);
    }
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Reason::InvalidPort(port.to_owned()));
    }
    if let Some(c) = name
        .chars()
        .find(|c| c.is_ascii() && !is_alphanumeric_or(*c, "-_.~!$&'()*+,;=:[]<>\"%"))
    {
        return Err(Reason::InvalidHostCharacter(c.to_string()));
    }
    if !user
        .chars()
        .all(|c| is_alphanumeric_or(c, "-._:~!$&'()*+,;=%@"))
    {
        return Err(Reason::InvalidUserInfo);
    }
    percent::decode(authority).and(percent::decode(path))?;
    Ok(Url {
        length: text.len(),
        scheme,
        after_scheme,
        host,
        path,
        query,
    })
}

fn split_port(host: &str) -> (&str, &str) {
    // A colon inside the brackets of an IPv6 address does not start a port.
    host.rsplit_once(':')
        .filter(|(_, port)| !port.contains(']'))
        .unwrap_or((host, ""))
}

/// Returns the path as written if it is validly encoded, and re-encodes it otherwise.
fn escaped(path: &str) -> String {
    if path
        .chars()
        .all(|c| is_alphanumeric_or(c, "-_.~$&+,/:;=@!'()*[]%"))
    {
        return path.to_owned();
    }
    percent::encode(percent::decode(path).unwrap_or_default(), "-_.~$&+,/:;=@")
}

fn query<'a>(m: &Meter<'a>, query: &str) -> Outcome<'a> {
    let mut by_key: BTreeMap<&str, Vec<Val<'a>>> = BTreeMap::new();
    // As in Go, skip pairs that contain a semicolon or an invalid escape.
    for pair in query
        .replace('+', " ")
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';'))
    {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Ok(key), Ok(value)) = (percent::decode(key), percent::decode(value)) else {
            continue;
        };
        m.reserve(4 * size_of::<Val<'_>>())?;
        by_key
            .entry(m.alloc_str(&String::from_utf8_lossy(&key))?)
            .or_default()
            .push(m.string(&String::from_utf8_lossy(&value))?);
    }
    let entries = by_key
        .into_iter()
        .map(|(key, values)| Ok((Str(key), m.list(&values)?)));
    Map::build(m, entries.collect::<Result<_, _>>()?, Type::UNTYPED).map(Val::Map)
}
