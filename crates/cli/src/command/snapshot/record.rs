//! What each member with a backup schedule last reported. The records are in a ConfigMap, as in k3s,
//! so that `coracle status` shows them on any member, even while their own is switched off.

use std::time::Duration;

use anyhow::Result;
use coracle_base::Timestamp;
use coracle_why::{Members, relative};
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::connection::{self, Connection};
use crate::terminal::{Tone, paint};

const CONFIG_MAP: &str = "/api/v1/namespaces/kube-system/configmaps/coracle-backups";
/// How long `status` waits for the records. It is needed most when the cluster has no leader.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    pub(super) directory: String,
    pub(super) every_seconds: u64,
    /// When the newest complete backup in the directory was started.
    pub(super) last_complete: Option<Timestamp>,
    /// Why the last attempt gave no complete backup, or did not remove the old ones.
    pub(super) problem: Option<String>,
    pub(super) key_file: Option<String>,
    pub(super) left_out: Option<String>,
}

impl Record {
    pub(super) async fn read(connection: &Connection, member: &str) -> Option<Self> {
        let map = connection.get(CONFIG_MAP).await.ok()?;
        serde_json::from_str(map["data"][member].as_str()?).ok()
    }

    pub(super) async fn publish(&self, connection: &Connection, member: &str) -> Result<()> {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "coracle-backups"},
            "data": {member: serde_json::to_string(self)?},
        });
        // Each member is a field manager, so it leaves the records of the others alone.
        let path = format!("{CONFIG_MAP}?fieldManager={member:.128}&force=true");
        connection
            .json(Method::PATCH, &path, "application/apply-patch+yaml", &map)
            .await?;
        Ok(())
    }

    pub(super) async fn withdraw(connection: &Connection, member: &str) -> Result<()> {
        let patch = json!({"data": {member: null}}).to_string();
        let kind = Some("application/merge-patch+json");
        match connection
            .send(Method::PATCH, CONFIG_MAP, kind, patch.into())
            .await?
        {
            (404, _) => Ok(()),
            (code, body) => connection::parse_json(code, &body).map(drop),
        }
    }

    /// A backup takes time, so it is overdue only once a whole interval is missed.
    fn is_overdue(&self, now: Timestamp) -> bool {
        self.last_complete
            .is_none_or(|time| now.saturating_since(time).as_secs() / 2 > self.every_seconds)
    }

    fn lines(&self, member: &str, now: Timestamp) -> Vec<String> {
        let place = format!("in {} on {member}", self.directory);
        let mut lines = vec![match self.last_complete {
            None => paint(Tone::Bad, &format!("no complete one {place}")),
            Some(time) => {
                let age = relative(&time.rfc3339(), &now.rfc3339());
                let line = format!("last complete one {age}, {place}");
                if self.is_overdue(now) {
                    paint(Tone::Bad, &format!("{line}: the next is overdue"))
                } else {
                    line
                }
            }
        }];
        lines.extend(self.problem.iter().map(|it| paint(Tone::Bad, it)));
        lines.extend(
            self.left_out
                .iter()
                .map(|it| format!("they leave out {it}")),
        );
        lines.extend(
            self.key_file
                .iter()
                .map(|it| format!("keep a copy of their key, {it}")),
        );
        lines
    }
}

/// What `status` says about the schedules.
#[derive(Default)]
pub(crate) struct Summary {
    pub(crate) lines: Vec<String>,
    pub(crate) needs_attention: bool,
}

/// Describes the schedules of the current members, for a caller who may read both.
pub(crate) async fn summary(
    connection: &Connection,
    members: Option<&Members>,
    now: &str,
) -> Summary {
    let (Some(members), Ok(now)) = (members, Timestamp::parse(now)) else {
        return Summary::default();
    };
    let path = format!("{CONFIG_MAP}?resourceVersion=0");
    let Ok(Ok(map)) = tokio::time::timeout(READ_TIMEOUT, connection.get(&path)).await else {
        return Summary::default();
    };
    let mut summary = Summary::default();
    for member in &members.items {
        let text = map["data"][&member.name].as_str().unwrap_or_default();
        if let Ok(record) = serde_json::from_str::<Record>(text) {
            summary.lines.extend(record.lines(&member.name, now));
            summary.needs_attention |= record.problem.is_some() || record.is_overdue(now);
        }
    }
    summary
}
