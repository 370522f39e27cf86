//! An application: its manifest, its client, and the rows that it has acknowledged.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::failure::{Kind, Result};
use super::step::Storage;
use crate::harness::http_get;

pub(super) const IMAGE: &str = "localhost:1/ledger:1";
/// The names of the Deployment. A rename changes from one to the other.
const NAMES: [&str; 2] = ["red", "blue"];
pub(super) const SERVICE: &str = "ledger";
const FIRST_NODE_PORT: u16 = 31_700;

/// A row is a number that is unique in its sequence.
pub(super) type Rows = BTreeSet<u32>;

/// An application's response.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) rows: Rows,
    /// Those of the rows that are only in memory.
    pub(super) unsaved: Rows,
}

#[derive(Clone, Debug)]
pub(super) struct Application {
    pub(super) storage: Storage,
    pub(super) name: &'static str,
    /// The rows that must be served, or that a command must bring back.
    pub(super) acknowledged: Rows,
    /// Those that must be served, because no command has deleted or replaced their claim.
    pub(super) expected: Rows,
    /// Those that were served after the last step, even from a claim that is being deleted.
    pub(super) served: Rows,
    /// Those that were only in memory when they were last served.
    pub(super) unsaved: Rows,
}

impl Application {
    pub(super) fn new(storage: Storage) -> Self {
        Self {
            storage,
            name: NAMES[0],
            acknowledged: Rows::new(),
            expected: Rows::new(),
            served: Rows::new(),
            unsaved: Rows::new(),
        }
    }

    pub(super) fn claim(&self) -> String {
        match self.storage {
            Storage::Database => format!("sqlite.default.deployment.{}.default", self.name),
            _ => self.name.to_owned(),
        }
    }

    /// Changes to the other name, and so to another claim.
    pub(super) fn rename(&mut self) {
        self.name = NAMES[usize::from(self.name == NAMES[0])];
        self.expected.clear();
    }

    /// Accepts the loss of the rows in memory, which nothing can save from a kill.
    pub(super) fn forget_unsaved(&mut self) {
        self.acknowledged = &self.acknowledged - &self.unsaved;
        self.expected = &self.expected - &self.unsaved;
    }

    /// Returns the application as a backup that is saved now must restore it.
    pub(super) fn saved(&self) -> Self {
        let rows = &(&self.expected | &self.served) - &self.unsaved;
        Self {
            name: self.name,
            acknowledged: rows.clone(),
            expected: rows,
            ..Self::new(self.storage)
        }
    }

    /// Records that the claim has been restored from a backup.
    pub(super) fn restore(&mut self, saved: &Self) {
        self.acknowledged.extend(&saved.expected);
        self.expected.clone_from(&saved.expected);
    }

    /// The command that fills its claim with files of the claim `original`, without their source.
    pub(super) fn restore_line(&self, original: &str) -> String {
        let line = format!("coracle volume restore {original} -n {}", self.storage);
        if original == self.claim() {
            line
        } else {
            format!("{line} --as {}", self.claim())
        }
    }

    fn node_port(&self) -> u16 {
        FIRST_NODE_PORT + self.storage as u16
    }

    /// Lists the rows through a machine's node port.
    pub(super) fn list(&self, machine: Ipv4Addr) -> Result<Listing> {
        self.request(machine, "/")
    }

    /// Stores rows through a machine's node port.
    pub(super) fn add(&mut self, machine: Ipv4Addr, rows: &Rows) -> Result<Listing> {
        let texts: Vec<String> = rows.iter().map(u32::to_string).collect();
        let listing = self.request(machine, &format!("/add/{}", texts.join(",")))?;
        self.acknowledged.extend(rows);
        self.unsaved = &(&self.unsaved - &listing.rows) | &listing.unsaved;
        Ok(listing)
    }

    fn request(&self, machine: Ipv4Addr, path: &str) -> Result<Listing> {
        let address = format!("{machine}:{}", self.node_port());
        let subject = format!("{} at {address}{path}", self.storage);
        let response = http_get(&address, path)
            .map_err(|error| Kind::Stuck.because(format!("{subject} fails: {error:?}")))?;
        let damaged = || Kind::LostRows.because(format!("{subject} answers {response:?}"));
        let (_, body) = response.split_once("\r\n\r\n").ok_or_else(damaged)?;
        let mut listing = Listing::default();
        for line in body.lines() {
            let unsaved = line.strip_suffix(" unsaved");
            let row = unsaved.unwrap_or(line).parse().map_err(|_| damaged())?;
            listing.rows.insert(row);
            if unsaved.is_some() {
                listing.unsaved.insert(row);
            }
        }
        Ok(listing)
    }

    pub(super) fn manifest(&self) -> Value {
        let name = self.name;
        let labels = json!({"app": name});
        let mut container = json!({"name": "main", "image": IMAGE, "args": ["file"]});
        let mut class = Some("replicated");
        match self.storage {
            Storage::Local => class = Some("local"),
            Storage::Replicated => {}
            Storage::Database => {
                container["args"] = json!(["database"]);
                class = None;
            }
            Storage::Memory => {
                container["args"] = json!(["memory"]);
                container["lifecycle"]["preStop"]["httpGet"] =
                    json!({"port": 8080, "path": "/save"});
            }
        }
        let mut pod = json!({"containers": [container]});
        let mut items = Vec::new();
        if let Some(class) = class {
            pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
            pod["volumes"] =
                json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
            items.push(json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
                "spec": {
                    "storageClassName": class,
                    "accessModes": ["ReadWriteOnce"],
                    "resources": {"requests": {"storage": "16Mi"}},
                },
            }));
        }
        items.push(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {
                "replicas": 1,
                "strategy": {"type": "Recreate"},
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        }));
        items.push(json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": SERVICE},
            "spec": {
                "type": "NodePort",
                "selector": labels,
                "ports": [{"port": 8080, "nodePort": self.node_port()}],
            },
        }));
        json!({"apiVersion": "v1", "kind": "List", "items": items})
    }
}
