//! The annotations of other Ingress controllers. Coracle honors a few, and ignores those that are
//! known to be harmless. Any other may decide who sees what, so its Ingress is not served.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api::ingress::address_range;

use crate::dialer::is_within;

/// The prefixes of ingress-nginx's annotations. Other controllers use the second one with the same
/// meaning.
const NGINX: [&str; 2] = ["nginx.ingress.kubernetes.io", "ingress.kubernetes.io"];
/// An annotation belongs to an Ingress controller if its prefix contains one of these words.
const CONTROLLERS: [&str; 18] = [
    "ingress",
    "nginx",
    "traefik",
    "haproxy",
    "konghq",
    "contour",
    "apisix",
    "ambassador",
    "zalando",
    "higress",
    "ngrok",
    "cilium",
    "gke.io",
    "appscode",
    "citrix",
    "f5.com",
    "bunkerweb",
    "tailscale",
];
/// The names of annotations that only tune a controller, or add to what it sends. Without them,
/// no visitor reaches anything that the rules would otherwise keep from them.
const HARMLESS: [&str; 78] = [
    // Timeouts of connections and requests. That of a login or a session is a protection.
    "proxy-connect-timeout",
    "proxy-read-timeout",
    "proxy-send-timeout",
    "proxy-next-upstream-timeout",
    "timeout-connect",
    "timeout-server",
    "timeout-client",
    "timeout-tunnel",
    "timeout-queue",
    "timeout-check",
    "timeout-keep-alive",
    "timeout-http-keep-alive",
    "connect-timeout",
    "read-timeout",
    "write-timeout",
    "request-timeout",
    "response-timeout",
    "upstream-connect-timeout",
    "upstream-read-timeout",
    "upstream-send-timeout",
    "connection-draining-timeout",
    "healthcheck-timeout-seconds",
    "fail-timeout",
    // Sizes and buffers
    "proxy-body-size",
    "client-max-body-size",
    "client-body-buffer-size",
    "proxy-buffering",
    "proxy-buffers",
    "proxy-buffers-number",
    "proxy-buffer-size",
    "proxy-busy-buffers-size",
    "proxy-max-temp-file-size",
    "proxy-request-buffering",
    // Connections to backends
    "proxy-http-version",
    "proxy-next-upstream",
    "proxy-next-upstream-tries",
    "connection-proxy-header",
    "service-upstream",
    "keepalive",
    "websocket-services",
    "websocket-routes",
    "preserve-host",
    // The choice among the pods of one Service
    "load-balance",
    "lb-method",
    "upstream-hash-by",
    "affinity",
    "affinity-mode",
    "session-cookie-name",
    "session-cookie-path",
    "session-cookie-expires",
    "session-cookie-max-age",
    "session-cookie-samesite",
    "session-cookie-secure",
    "session-cookie-hash",
    "session-cookie-change-on-failure",
    // Without CORS, browsers allow less.
    "enable-cors",
    "cors-allow-origin",
    "cors-allow-methods",
    "cors-allow-headers",
    "cors-allow-credentials",
    "cors-expose-headers",
    "cors-max-age",
    // Logs and traces
    "enable-access-log",
    "enable-rewrite-log",
    "enable-opentelemetry",
    "enable-opentracing",
    // A path that is an expression has an Event of its own.
    "use-regex",
    "preserve-trailing-slash",
    "http2-push-preload",
    // What cloud controllers set up, and the state that they record
    "target-type",
    "certificate-arn",
    "healthcheck-path",
    "backends",
    "forwarding-rule",
    "https-forwarding-rule",
    "target-proxy",
    "https-target-proxy",
    "url-map",
];
/// The names of annotations that send requests elsewhere, and are known to protect nothing else.
const REROUTING: [&str; 5] = [
    "rewrite-target",
    "app-root",
    "permanent-redirect",
    "temporal-redirect",
    "upstream-vhost",
];
/// The security annotations that apply to a whole host, including its other Ingresses.
const PROTECTING_HOST: [&str; 6] = [
    "auth-tls",
    "server-snippet",
    "mtls",
    "client-ca",
    "verify-client",
    "tls.options",
];
/// The reasons of the Events that say that an Ingress gets no requests.
pub(super) const CLOSING_REASONS: [&str; 4] = [
    "AnnotationInvalid",
    "AnnotationNotSupported",
    "BackendNotSupported",
    "ProtectionNotSupported",
];
/// The maximum number of address ranges in one annotation.
const RANGES_MAX: usize = 1000;
/// The maximum number of annotations that one Event lists.
const NAMED_MAX: usize = 10;

/// What happens to a request without TLS. Of several annotations, the last variant wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PlainHttp {
    #[default]
    RedirectedIfCertified,
    Served,
    Redirected,
}

/// The effect of an Ingress's annotations on its requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// The Ingress requires something that Coracle cannot provide, so it must not be served.
    pub(crate) is_closed: bool,
    /// What closes it may be a protection, whose paths must not fall to other rules either.
    may_protect: bool,
    /// The other Ingresses of the same hosts must not be served either.
    pub(crate) closes_hosts: bool,
    /// A client must be in a range of each list.
    allowed: Vec<Vec<String>>,
    denied: Vec<String>,
    pub(crate) plain_http: PlainHttp,
    /// The Ingress is meant for only some of the visitors of another one, so it gets none.
    pub(super) is_canary: bool,
    /// The Ingress restricts access, and ingress-nginx would match its paths as case-insensitive
    /// regular expressions that may end anywhere.
    pub(super) protects_expressions: bool,
    /// The backends speak HTTP/2.
    pub(crate) is_http2: bool,
}

impl Options {
    /// Reads the annotations of an Ingress with these paths. Also returns the reason and the message
    /// of each Event.
    pub(super) fn of(
        annotations: &BTreeMap<String, String>,
        has_tls: bool,
        paths: &[&str],
    ) -> (Self, Vec<(&'static str, String)>) {
        let mut options = Self::default();
        let mut faults = Vec::new();
        let mut unknown = Vec::new();
        let mut rerouting = Vec::new();
        let mut ignored = Vec::new();
        for (key, value) in annotations {
            let lower = key.to_lowercase();
            let value = value.trim();
            let Some((prefix, name)) = lower.split_once('/') else {
                continue;
            };
            let is = |word: &str| value.eq_ignore_ascii_case(word);
            let is_nginx = NGINX.contains(&prefix);
            let known = if is_nginx { name } else { &lower };
            options.protects_expressions |=
                name == "rewrite-target" || name == "use-regex" && is("true");
            if let Some(plain_http) = plain_http(known, value, has_tls) {
                options.plain_http = options.plain_http.max(plain_http);
                continue;
            }
            match known {
                "whitelist-source-range" | "allowlist-source-range" | "denylist-source-range"
                    if !value.is_empty() =>
                {
                    match ranges(value) {
                        Ok(ranges) if name.starts_with("deny") => options.denied.extend(ranges),
                        Ok(ranges) => options.allowed.push(ranges),
                        Err(cause) => {
                            // Fail closed, because ignoring a malformed list could expose the site.
                            options.is_closed = true;
                            options.may_protect = true;
                            faults.push((
                                "AnnotationInvalid",
                                format!("annotation {key}: {cause}; requests get 503"),
                            ));
                        }
                    }
                }
                "backend-protocol" if is("HTTP") || is("GRPC") => options.is_http2 |= is("GRPC"),
                "backend-protocol" => {
                    options.is_closed = true;
                    let cause = "Coracle speaks only HTTP and GRPC to backends, without TLS; requests get 503";
                    faults.push(("BackendNotSupported", format!("annotation {key}: {cause}")));
                }
                "canary" if !is("false") => options.is_canary = true,
                // ingress-nginx does not rewrite a path that equals the target.
                "rewrite-target" if paths.iter().all(|path| *path == value) => {}
                _ if !CONTROLLERS.iter().any(|word| prefix.contains(word)) => {}
                // With other controllers, `false` can be a restriction too.
                _ if is_nginx
                    && (value.is_empty() || is("false") || name.starts_with("canary-")) =>
                {
                    ignored.push(key.as_str());
                }
                // Pomerium asks for a login by default.
                _ if HARMLESS.contains(&name) && !prefix.contains("pomerium") => ignored.push(key),
                _ if is_nginx && REROUTING.contains(&name) => rerouting.push(key.as_str()),
                _ => {
                    options.closes_hosts |= PROTECTING_HOST.iter().any(|it| name.contains(it));
                    unknown.push(key.as_str());
                }
            }
        }
        if options.is_canary {
            let message = "a canary gets no requests, because Coracle cannot choose its visitors; \
                 the other Ingress of its host gets them all";
            return (options, vec![("AnnotationNotSupported", message.into())]);
        }
        options.may_protect |= !unknown.is_empty();
        options.is_closed |= options.may_protect || !rerouting.is_empty();
        options.protects_expressions &= options.protects();
        faults.extend(reports(&unknown, &rerouting, &ignored));
        (options, faults)
    }

    /// Returns options that reject every client.
    pub(super) fn closed() -> Self {
        Self {
            is_closed: true,
            may_protect: true,
            ..Self::default()
        }
    }

    /// Whether these options restrict access at all, or may be meant to.
    pub(super) fn protects(&self) -> bool {
        self.may_protect || !self.allowed.is_empty() || !self.denied.is_empty()
    }

    /// Whether the address ranges allow a client.
    pub(super) fn admits(&self, client: IpAddr) -> bool {
        let is_in = |ranges: &Vec<String>| ranges.iter().any(|range| is_within(range, client));
        self.allowed.iter().all(is_in) && !is_in(&self.denied)
    }
}

/// Reads an annotation about requests without TLS. `key` lacks ingress-nginx's prefix. Returns
/// `None` for any other annotation.
fn plain_http(key: &str, value: &str, has_tls: bool) -> Option<PlainHttp> {
    Some(match (key, &*value.to_lowercase()) {
        // Traefik's public listeners. One with another name may be private.
        (
            "traefik.ingress.kubernetes.io/router.entrypoints",
            "web" | "web,websecure" | "web, websecure" | "websecure,web" | "websecure, web",
        )
        | ("ssl-redirect", "false") => PlainHttp::Served,
        ("ssl-redirect", "true") if has_tls => PlainHttp::Redirected,
        ("ssl-redirect" | "kubernetes.io/ingress.allow-http", "true")
        | ("force-ssl-redirect", "false") => PlainHttp::RedirectedIfCertified,
        ("force-ssl-redirect" | "traefik.ingress.kubernetes.io/router.tls", "true")
        | ("allow-http" | "kubernetes.io/ingress.allow-http", "false")
        | ("konghq.com/protocols", "https")
        | ("ingress.cilium.io/force-https", "enabled" | "true")
        | ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure") => {
            PlainHttp::Redirected
        }
        _ => return None,
    })
}

/// Returns the Events for the annotations that Coracle does not honor.
fn reports(unknown: &[&str], rerouting: &[&str], ignored: &[&str]) -> Vec<(&'static str, String)> {
    let mut reports = Vec::new();
    if !unknown.is_empty() {
        let message = format!(
            "requests get 503, because Coracle cannot enforce annotations that may protect the site: {}; \
             remove them to serve it without that protection",
            list(unknown)
        );
        reports.push(("ProtectionNotSupported", message));
    }
    if !rerouting.is_empty() {
        let message = format!(
            "requests get 503, because Coracle cannot send them where these annotations say: {}; \
             without them, a client reaches every path of the backend that the rules match",
            list(rerouting)
        );
        reports.push(("AnnotationNotSupported", message));
    }
    if !ignored.is_empty() {
        let message = format!("Coracle ignores these annotations: {}", list(ignored));
        reports.push(("AnnotationIgnored", message));
    }
    reports
}

/// Why a list of address ranges is invalid.
#[derive(Debug, thiserror::Error)]
enum RangesError {
    #[error("it has more than {RANGES_MAX} ranges")]
    TooMany,
    #[error("\"{0:.50}\" is not an address or CIDR range")]
    Invalid(String),
}

/// Parses a comma-separated list of addresses and CIDR ranges.
fn ranges(text: &str) -> Result<Vec<String>, RangesError> {
    if text.split(',').count() > RANGES_MAX {
        return Err(RangesError::TooMany);
    }
    let entries = text
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    entries
        .map(|entry| address_range(entry).ok_or_else(|| RangesError::Invalid(entry.to_owned())))
        .collect()
}

fn list(keys: &[&str]) -> String {
    match keys.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => {
            format!("{} and {} more", named.join(", "), rest.len())
        }
        _ => keys.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(annotations: &[(&str, &str)]) -> (Options, Vec<&'static str>) {
        let annotations = annotations
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        let (options, faults) = Options::of(&annotations, false, &["/"]);
        (
            options,
            faults.into_iter().map(|(reason, _)| reason).collect(),
        )
    }

    #[test]
    fn a_site_that_another_controller_keeps_private_or_encrypted_is_not_open() {
        assert!(
            read(&[("appgw.ingress.kubernetes.io/use-private-ip", "true")])
                .0
                .is_closed
        );
        assert!(
            read(&[("nginx.ingress.kubernetes.io/ssl-passthrough", "true")])
                .0
                .is_closed
        );
        let (options, _) = read(&[("konghq.com/protocols", "https")]);
        assert_eq!(options.plain_http, PlainHttp::Redirected);
    }

    #[test]
    fn a_protection_of_any_known_controller_closes_the_ingress() {
        for annotation in [
            ("nginx.ingress.kubernetes.io/auth-type", "basic"),
            (
                "nginx.ingress.kubernetes.io/auth-url",
                "https://login.example",
            ),
            (
                "nginx.ingress.kubernetes.io/configuration-snippet",
                "deny all;",
            ),
            ("nginx.org/basic-auth-secret", "passwords"),
            (
                "traefik.ingress.kubernetes.io/router.middlewares",
                "shop-login@kubernetescrd",
            ),
            ("haproxy.org/allow-list", "192.0.2.0/24"),
            ("konghq.com/plugins", "login"),
            ("alb.ingress.kubernetes.io/inbound-cidrs", "192.0.2.0/24"),
            ("alb.ingress.kubernetes.io/scheme", "internal"),
            ("ingress.pomerium.io/allowed_users", "[jane]"),
            ("nginx.ingress.kubernetes.io/limit-rps", "5"),
            ("nginx.ingress.kubernetes.io/not-invented-yet", "true"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "vpn"),
            ("tailscale.com/funnel", "false"),
            ("alb.ingress.kubernetes.io/auth-session-timeout", "600"),
            ("nginx.ingress.kubernetes.io/auth-keepalive-timeout", "60"),
        ] {
            let (options, reasons) = read(&[annotation]);
            assert!(
                options.is_closed && reasons == ["ProtectionNotSupported"],
                "{annotation:?}"
            );
        }
    }

    #[test]
    fn a_rewrite_closes_the_ingress_unless_it_changes_nothing() {
        let rewrite = |target| read(&[("nginx.ingress.kubernetes.io/rewrite-target", target)]);
        let (options, reasons) = rewrite("/public");
        assert!(options.is_closed && !options.protects());
        assert_eq!(reasons, ["AnnotationNotSupported"]);
        assert_eq!(rewrite("/"), (Options::default(), vec![]));
    }

    #[test]
    fn harmless_annotations_of_controllers_are_reported_and_those_of_tools_are_not() {
        for annotation in [
            ("nginx.ingress.kubernetes.io/proxy-body-size", "0"),
            ("nginx.org/proxy-read-timeout", "600s"),
            ("nginx.ingress.kubernetes.io/enable-modsecurity", "false"),
        ] {
            assert_eq!(
                read(&[annotation]),
                (Options::default(), vec!["AnnotationIgnored"])
            );
        }
        let tools = [
            ("example.com/author", "jane"),
            ("kubernetes.io/ingress.class", "coracle"),
            ("auth", "x"),
        ];
        assert_eq!(read(&tools), (Options::default(), vec![]));
    }

    #[test]
    fn a_client_must_be_in_an_allowed_range_and_in_no_denied_one() {
        let (options, reasons) = read(&[
            (
                "nginx.ingress.kubernetes.io/whitelist-source-range",
                "192.0.2.0/24, 2001:db8::1",
            ),
            (
                "nginx.ingress.kubernetes.io/denylist-source-range",
                "192.0.2.7",
            ),
        ]);
        assert!(reasons.is_empty() && !options.is_closed);
        let admitted = [
            "192.0.2.1",
            "2001:db8::1",
            "192.0.2.7",
            "192.0.3.1",
            "2001:db8::2",
        ]
        .map(|client| options.admits(client.parse().unwrap()));
        assert_eq!(admitted, [true, true, false, false, false]);
    }

    #[test]
    fn a_malformed_range_closes_the_ingress() {
        for ranges in [
            "192.0.2.0/33",
            "office",
            "192.0.2.1 192.0.2.2",
            &"192.0.2.1,".repeat(RANGES_MAX + 1),
        ] {
            let (options, reasons) =
                read(&[("nginx.ingress.kubernetes.io/denylist-source-range", ranges)]);
            assert!(
                options.is_closed && reasons == ["AnnotationInvalid"],
                "{ranges}"
            );
        }
    }
}
