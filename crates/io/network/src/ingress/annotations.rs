//! The annotations of other Ingress controllers. Coracle honors a few and reports the rest. It does
//! not serve an Ingress with a security annotation that it cannot enforce.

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
/// A controller's annotation may protect a site if it has one of these words. Snippets, middlewares
/// and plugins can hold any rule.
const PROTECTING: [&str; 33] = [
    "auth",
    "whitelist",
    "allowlist",
    "allow-list",
    "blacklist",
    "blocklist",
    "deny",
    "block-",
    "source-range",
    "cidr",
    "access-control",
    "acl",
    "restrict",
    "private",
    "passthrough",
    "jwt",
    "oidc",
    "saml",
    "mtls",
    "client-ca",
    "client-cert",
    "verify-client",
    "tls.options",
    "security",
    "waf",
    "protect",
    "firewall",
    "policies",
    "snippet",
    "middleware",
    "plugin",
    "filter",
    "predicate",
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
/// The maximum number of address ranges in one annotation.
const RANGES_MAX: usize = 1000;
/// The maximum number of annotations that one Event lists.
const NAMED_MAX: usize = 10;

/// The effect of an Ingress's annotations on its requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// The Ingress requires something that Coracle cannot provide, so it must not be served.
    pub(crate) is_closed: bool,
    /// The other Ingresses of the same hosts must not be served either.
    pub(crate) closes_hosts: bool,
    /// A client must be in a range of each list.
    allowed: Vec<Vec<String>>,
    denied: Vec<String>,
    pub(crate) needs_https: bool,
    /// The Ingress restricts access, and ingress-nginx would match its paths as case-insensitive
    /// regular expressions that may end anywhere.
    pub(super) protects_expressions: bool,
    /// The backends speak HTTP/2.
    pub(crate) is_http2: bool,
}

impl Options {
    /// Reads the annotations. Also returns the reason and the message of each Event.
    pub(super) fn of(
        annotations: &BTreeMap<String, String>,
        has_tls: bool,
    ) -> (Self, Vec<(&'static str, String)>) {
        let mut options = Self::default();
        let mut faults = Vec::new();
        let mut protecting = Vec::new();
        let mut ignored = Vec::new();
        for (key, value) in annotations {
            let lower = key.to_lowercase();
            let value = value.trim();
            let Some((prefix, name)) = lower.split_once('/') else {
                continue;
            };
            let is = |word: &str| value.eq_ignore_ascii_case(word);
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            // Pomerium asks for a login by default, and the value `internal` chooses a private
            // listener.
            let protects = has(&PROTECTING) && !value.is_empty() && !is("false")
                || prefix.contains("pomerium")
                || is("internal");
            options.protects_expressions |=
                name == "rewrite-target" || name == "use-regex" && is("true");
            match if NGINX.contains(&prefix) {
                name
            } else {
                &lower
            } {
                "whitelist-source-range" | "allowlist-source-range" | "denylist-source-range"
                    if !value.is_empty() =>
                {
                    match ranges(value) {
                        Ok(ranges) if name.starts_with("deny") => options.denied.extend(ranges),
                        Ok(ranges) => options.allowed.push(ranges),
                        Err(cause) => {
                            // Fail closed, because ignoring a malformed list could expose the site.
                            options.is_closed = true;
                            faults.push((
                                "AnnotationInvalid",
                                format!("annotation {key}: {cause}; requests get 503"),
                            ));
                        }
                    }
                }
                "ssl-redirect" | "force-ssl-redirect" if is("true") || is("false") => {
                    options.needs_https |= is("true") && (has_tls || name.starts_with("force"));
                }
                "kubernetes.io/ingress.allow-http" => options.needs_https |= is("false"),
                "konghq.com/protocols" if is("https") => options.needs_https = true,
                "ingress.cilium.io/force-https" if is("enabled") || is("true") => {
                    options.needs_https = true;
                }
                "traefik.ingress.kubernetes.io/router.entrypoints" if is("websecure") => {
                    options.needs_https = true;
                }
                "backend-protocol" if is("HTTP") || is("GRPC") => options.is_http2 |= is("GRPC"),
                "backend-protocol" => {
                    options.is_closed = true;
                    let cause = "Coracle speaks only HTTP and GRPC to backends, without TLS; requests get 503";
                    faults.push(("BackendNotSupported", format!("annotation {key}: {cause}")));
                }
                _ if !CONTROLLERS.iter().any(|word| prefix.contains(word)) => {}
                _ if protects => {
                    options.is_closed = true;
                    options.closes_hosts |= has(&PROTECTING_HOST);
                    protecting.push(key.as_str());
                }
                _ => ignored.push(key.as_str()),
            }
        }
        options.protects_expressions &= options.protects();
        if !protecting.is_empty() {
            let message = format!(
                "requests get 503, because Coracle cannot enforce annotations that may protect the site: {}; \
                 remove them to serve it without that protection",
                list(&protecting)
            );
            faults.push(("ProtectionNotSupported", message));
        }
        if !ignored.is_empty() {
            faults.push((
                "AnnotationIgnored",
                format!("Coracle ignores these annotations: {}", list(&ignored)),
            ));
        }
        (options, faults)
    }

    /// Returns options that reject every client.
    pub(super) fn closed() -> Self {
        Self {
            is_closed: true,
            ..Self::default()
        }
    }

    /// Whether these options restrict access at all.
    pub(super) fn protects(&self) -> bool {
        self.is_closed || !self.allowed.is_empty() || !self.denied.is_empty()
    }

    /// Whether the address ranges allow a client.
    pub(super) fn admits(&self, client: IpAddr) -> bool {
        let is_in = |ranges: &Vec<String>| ranges.iter().any(|range| is_within(range, client));
        self.allowed.iter().all(is_in) && !is_in(&self.denied)
    }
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
        let (options, faults) = Options::of(&annotations, false);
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
        assert!(read(&[("konghq.com/protocols", "https")]).0.needs_https);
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
        ] {
            let (options, reasons) = read(&[annotation]);
            assert!(
                options.is_closed && reasons == ["ProtectionNotSupported"],
                "{annotation:?}"
            );
        }
    }

    #[test]
    fn other_annotations_of_controllers_are_reported_and_those_of_tools_are_not() {
        for annotation in [
            ("nginx.ingress.kubernetes.io/rewrite-target", "/"),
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
