//! `coracle settings`: shows and changes the cluster-wide settings.

use std::time::Duration;

use anyhow::Result;
use coracle_routes::table::{ChangeSettings, GetSettings};
use coracle_routes::types::SettingsChange;
use indicatif::HumanBytes;

use super::snapshot::schedule;
use super::volume::kept::confirm_retention;
use crate::args::Settings;
use crate::connection;
use crate::terminal::{note, print_line};

/// The note shown when the pod toleration changes.
pub(super) const TOLERATION_NOTE: &str = "existing pods keep the toleration of any earlier --pod-toleration; `kubectl rollout restart` replaces them";

pub(crate) async fn run(args: Settings) -> Result<()> {
    let connection = connection::connect(&args.selector).await?;
    if let Some(seconds) = args.volume_retention.filter(|_| !args.yes) {
        confirm_retention(&connection, Duration::from_secs(seconds)).await?;
    }
    let change = SettingsChange {
        node_grace_seconds: args.node_grace,
        pod_toleration_seconds: args.pod_toleration,
        voter_silence_seconds: args.voter_silence,
        deny_service_external_ips: args.deny_service_external_ips,
        pod_security: args.pod_security,
        store_quota_bytes: args.store_quota,
        volume_retention_seconds: args.volume_retention,
        trusted_proxies: args.trusted_proxies.map(|proxies| {
            if proxies == ["none"] {
                Vec::new()
            } else {
                proxies
            }
        }),
        address: args.address.map(|address| {
            if address == "none" {
                String::new()
            } else {
                address
            }
        }),
    };
    schedule::apply(&connection, &args.backups).await?;
    let settings = if change == SettingsChange::default() {
        if args.backups.are_given() {
            return Ok(());
        }
        connection.call(GetSettings, &(), &()).await?
    } else {
        connection.call(ChangeSettings, &(), &change).await?
    };
    let show = |name: &str, value: &str| print_line(&format!("{name:<27}{value}"));
    let show_seconds = |name, seconds: u64| show(name, &format!("{seconds}s"));
    show_seconds("node-grace", settings.member_grace().as_secs());
    show_seconds("pod-toleration", settings.member_toleration().as_secs());
    show_seconds("voter-silence", settings.voter_silence_seconds);
    show(
        "deny-service-external-ips",
        &settings.deny_service_external_ips.to_string(),
    );
    show("pod-security", settings.pod_security.as_str());
    show_seconds("volume-retention", settings.volume_retention_seconds);
    match settings.trusted_proxies.as_slice() {
        [] => show("trusted-proxies", "none"),
        proxies => show("trusted-proxies", &proxies.join(",")),
    }
    match settings.address.as_str() {
        "" => show("address", "none"),
        address => show("address", address),
    }
    match settings.store_quota_bytes {
        0 => show("store-quota", "auto"),
        bytes => show("store-quota", &HumanBytes(bytes).to_string()),
    }
    if args.pod_toleration.is_some() {
        note(TOLERATION_NOTE);
    }
    Ok(())
}
