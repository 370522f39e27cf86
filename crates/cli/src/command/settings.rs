//! `coracle settings`: shows and changes the cluster-wide settings.

use anyhow::Result;
use coracle_routes::table::{ChangeSettings, GetSettings};
use coracle_routes::types::SettingsChange;
use indicatif::HumanBytes;

use crate::args::Settings;
use crate::connection;
use crate::terminal::{note, say};

/// The note shown when the pod toleration changes.
pub(super) const TOLERATIONS_STAY: &str = "pods that exist keep the toleration that they were created with; `kubectl rollout restart` replaces them";

pub(crate) async fn run(asked: Settings) -> Result<()> {
    let connection = connection::connect(&asked.which).await?;
    let change = SettingsChange {
        node_grace_seconds: asked.node_grace,
        pod_toleration_seconds: asked.pod_toleration,
        voter_silence_seconds: asked.voter_silence,
        deny_service_external_ips: asked.deny_service_external_ips,
        pod_security: asked.pod_security,
        store_quota_bytes: asked.store_quota,
    };
    let settings = if change == SettingsChange::default() {
        connection.call(GetSettings, &(), &()).await?
    } else {
        connection.call(ChangeSettings, &(), &change).await?
    };
    let show = |name: &str, value: &str| say(&format!("{name:<27}{value}"));
    let show_seconds = |name, seconds: u64| show(name, &format!("{seconds}s"));
    show_seconds("node-grace", settings.node_grace_seconds);
    show_seconds("pod-toleration", settings.pod_toleration_seconds);
    show_seconds("voter-silence", settings.voter_silence_seconds);
    show(
        "deny-service-external-ips",
        &settings.deny_service_external_ips.to_string(),
    );
    show("pod-security", settings.pod_security.as_str());
    match settings.store_quota_bytes {
        0 => show("store-quota", "auto"),
        bytes => show("store-quota", &HumanBytes(bytes).to_string()),
    }
    if asked.pod_toleration.is_some() {
        note(TOLERATIONS_STAY);
    }
    Ok(())
}
