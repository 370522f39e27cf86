//! `coracle settings`: shows and changes the cluster-wide settings.

use anyhow::Result;
use http::Method;
use indicatif::HumanBytes;
use serde_json::{Map, Value};

use crate::args::Settings;
use crate::connection;
use crate::terminal::{note, say};

/// The settings as the command line calls them, and as the cluster does.
const NAMES: [(&str, &str); 6] = [
    ("node-grace", "nodeGraceSeconds"),
    ("pod-toleration", "podTolerationSeconds"),
    ("voter-silence", "voterSilenceSeconds"),
    ("deny-service-external-ips", "denyServiceExternalIPs"),
    ("pod-security", "podSecurity"),
    ("store-quota", "storeQuotaBytes"),
];
/// The note for a user that changes the toleration of pods.
pub(super) const TOLERATIONS_STAY: &str = "pods that exist keep the toleration that they were created with; `kubectl rollout restart` replaces them";
/// The path of the settings.
pub(super) const PATH: &str = "/coracle/v1/settings";

pub(crate) async fn run(asked: Settings) -> Result<()> {
    let connection = connection::connect(&asked.which).await?;
    let mut changes = Map::new();
    let deny = asked.deny_service_external_ips.map(Value::from);
    let level = asked.pod_security.map(|level| Value::from(level.as_str()));
    let times = [asked.node_grace, asked.pod_toleration, asked.voter_silence]
        .map(|time| time.map(Value::from));
    for ((_, field), value) in
        NAMES.iter().zip(
            times
                .into_iter()
                .chain([deny, level, asked.store_quota.map(Value::from)]),
        )
    {
        changes.extend(value.map(|value| ((*field).to_owned(), value)));
    }
    let settings = if changes.is_empty() {
        connection.get(PATH).await?
    } else {
        connection
            .json(
                Method::PUT,
                PATH,
                "application/json",
                &Value::Object(changes),
            )
            .await?
            .1
    };
    for (name, field) in NAMES {
        let shown = match &settings[field] {
            Value::Number(bytes) if field.ends_with("Bytes") => bytes
                .as_u64()
                .filter(|bytes| *bytes > 0)
                .map_or("auto".into(), |bytes| HumanBytes(bytes).to_string()),
            Value::Number(seconds) => format!("{seconds}s"),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        say(&format!("{name:<27}{shown}"));
    }
    if asked.pod_toleration.is_some() {
        note(TOLERATIONS_STAY);
    }
    Ok(())
}
