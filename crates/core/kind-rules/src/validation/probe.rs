//! Probes and lifecycle hooks.

use coracle_api::json::{items, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};
use super::name::{port_name, port_number};

/// The kind of probe. Each kind has slightly different rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Liveness,
    Readiness,
    Startup,
}

/// Checks a probe; `grace` is the pod's `terminationGracePeriodSeconds`.
pub(crate) fn check_probe(
    probe: &Value,
    kind: Kind,
    grace: Option<i64>,
    path: &FieldPath,
    causes: &mut Causes,
) {
    if probe.is_null() {
        return;
    }
    check_handler(probe, grace, path, causes);
    for field in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        causes.nonnegative(&path.child(field), &probe[field]);
    }
    let own_grace = probe["terminationGracePeriodSeconds"].as_i64();
    let at = path.child("terminationGracePeriodSeconds");
    if let Some(seconds) = own_grace.filter(|seconds| *seconds <= 0) {
        causes.invalid(&at, seconds, "must be greater than 0");
    }
    if kind == Kind::Readiness {
        if let Some(seconds) = own_grace {
            causes.invalid(&at, seconds, "must not be set for readinessProbes");
        }
    } else if let Some(threshold) = probe["successThreshold"]
        .as_i64()
        .filter(|threshold| *threshold != 1)
    {
        causes.invalid(&path.child("successThreshold"), threshold, "must be 1");
    }
}

/// Checks `lifecycle`.
pub(crate) fn check_lifecycle(
    lifecycle: &Value,
    grace: Option<i64>,
    path: &FieldPath,
    causes: &mut Causes,
) {
    for hook in ["postStart", "preStop"] {
        if !lifecycle[hook].is_null() {
            check_handler(&lifecycle[hook], grace, &path.child(hook), causes);
        }
    }
}

/// Checks that exactly one handler is set, and validates it.
fn check_handler(handler: &Value, grace: Option<i64>, path: &FieldPath, causes: &mut Causes) {
    let mut given = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"]
        .into_iter()
        .filter(|kind| !handler[kind].is_null());
    let Some(kind) = given.next() else {
        return causes.required(path, "must specify a handler type");
    };
    let action = &handler[kind];
    let at = path.child(kind);
    match kind {
        "exec" if items(action, "command").is_empty() => causes.required(&at.child("command"), ""),
        "exec" => {}
        "httpGet" => check_http_get(action, &at, causes),
        "sleep" => check_sleep(action, grace, &at, causes),
        _ => check_port(&action["port"], &at.child("port"), causes),
    }
    given.for_each(|other| {
        causes.forbidden(
            &path.child(other),
            "may not specify more than 1 handler type",
        );
    });
}

fn check_http_get(action: &Value, path: &FieldPath, causes: &mut Causes) {
    causes.text(action, path, "path").required();
    check_port(&action["port"], &path.child("port"), causes);
    let scheme = text(action, "scheme");
    causes.supported(&path.child("scheme"), scheme, &["HTTP", "HTTPS"]);
    for header in items(action, "httpHeaders") {
        let name = text(header, "name");
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            let detail = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', \
                regex used for validation is '[-A-Za-z0-9]+')";
            causes.invalid(&path.child("httpHeaders"), name, detail);
        }
    }
}

fn check_sleep(action: &Value, grace: Option<i64>, path: &FieldPath, causes: &mut Causes) {
    let seconds = action["seconds"].as_i64().unwrap_or(0);
    if let Some(grace) = grace.filter(|grace| !(0..=*grace).contains(&seconds)) {
        let detail =
            format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
        causes.invalid(path, seconds, detail);
    }
}

/// Checks a port given by number or name.
pub(crate) fn check_port(port: &Value, path: &FieldPath, causes: &mut Causes) {
    if let Some(name) = port.as_str() {
        causes.invalid_each(path, name, port_name(name));
    } else {
        let number = port.as_i64().unwrap_or(0);
        causes.invalid_each(path, number, port_number(number));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::texts;

    fn errors(probe: &Value, kind: Kind) -> Vec<String> {
        let mut causes = Causes::new();
        check_probe(probe, kind, Some(30), &FieldPath::new("p"), &mut causes);
        texts(causes.into_vec())
    }

    #[test]
    fn a_probe_has_one_handler() {
        assert_eq!(
            errors(&json!({}), Kind::Liveness),
            ["p: Required value: must specify a handler type"]
        );
        let two = json!({"exec": {}, "tcpSocket": {"port": 1}});
        assert_eq!(
            errors(&two, Kind::Liveness),
            [
                "p.exec.command: Required value",
                "p.tcpSocket: Forbidden: may not specify more than 1 handler type"
            ]
        );
    }

    #[test]
    fn handlers_and_thresholds_are_checked() {
        let probe = json!({"httpGet": {"path": "/", "port": 70000, "scheme": "FTP", "httpHeaders": [{"name": "a b"}]},
            "periodSeconds": -1, "successThreshold": 2});
        let texts = errors(&probe, Kind::Startup);
        assert_eq!(
            texts[0],
            "p.httpGet.port: Invalid value: 70000: must be between 1 and 65535, inclusive"
        );
        assert_eq!(
            texts[1],
            "p.httpGet.scheme: Unsupported value: \"FTP\": supported values: \"HTTP\", \"HTTPS\""
        );
        assert!(texts[2].starts_with(
            "p.httpGet.httpHeaders: Invalid value: \"a b\": a valid HTTP header must consist of"
        ));
        assert_eq!(
            texts[3],
            "p.periodSeconds: Invalid value: -1: must be greater than or equal to 0"
        );
        assert_eq!(texts[4], "p.successThreshold: Invalid value: 2: must be 1");
        let ready = json!({"tcpSocket": {"port": "http"}, "terminationGracePeriodSeconds": 0, "successThreshold": 2});
        assert_eq!(
            errors(&ready, Kind::Readiness),
            [
                "p.terminationGracePeriodSeconds: Invalid value: 0: must be greater than 0",
                "p.terminationGracePeriodSeconds: Invalid value: 0: must not be set for readinessProbes",
            ]
        );
    }

    #[test]
    fn a_hook_sleeps_no_longer_than_the_grace_period() {
        let mut causes = Causes::new();
        check_lifecycle(
            &json!({"preStop": {"sleep": {"seconds": 31}}}),
            Some(30),
            &FieldPath::new("l"),
            &mut causes,
        );
        assert_eq!(
            texts(causes.into_vec()),
            [
                "l.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)"
            ]
        );
    }
}
