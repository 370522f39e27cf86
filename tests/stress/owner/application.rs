//! An application: its manifest, its client, and the rows that it has acknowledged.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::{Value, json};

use super::failure::{Kind, Result};
use super::step::Storage;
use crate::harness::http_get;

pub(super) const IMAGE: &str = "localhost:1/ledger:1";
/// The names of the Deployment. A rename changes from one to the other.
const NAMES: [&str; 2] = ["red", "blue"];
pub(super) const SERVICE: &str = "ledger";
const FIRST_NODE_PORT: u16 = 31_700;

/// Saves the rows later than a node kills a container that has no data, and well within its grace
/// period.
const SLOW_SAVER: &str =
    "trap 'sleep 5; wget -q -O /dev/null http://127.0.0.1:8080/save; exit' TERM
    ledger memory & wait";

/// The images of the containers, which the Engine already has.
pub(super) struct Images {
    pub(super) ledger: String,
    pub(super) tally: String,
}

/// A row is a number that is unique in its sequence.
pub(super) type Rows = BTreeSet<u32>;

/// An application's response.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) rows: Rows,
    /// Those of the rows that are only in memory.
    pub(super) unsaved: Rows,
}

impl Listing {
    /// Sends a request to a ledger, which messages call `name`.
    pub(super) fn fetch(name: impl Display, address: &str, path: &str) -> Result<Self> {
        let subject = format!("{name} at {address}{path}");
        let response = http_get(address, path)
            .map_err(|error| Kind::Stuck.because(format!("{subject} fails: {error:?}")))?;
        let damaged = || Kind::LostRows.because(format!("{subject} answers {response:?}"));
        let (_, body) = response.split_once("\r\n\r\n").ok_or_else(damaged)?;
        let mut listing = Self::default();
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
        if self.storage.is_outside() {
            return Self::new(self.storage);
        }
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
        Listing::fetch(self.storage, &address, path)
    }

    fn containers(&self, images: &Images) -> Vec<Value> {
        let mut guest = json!({"name": "main", "image": IMAGE, "args": ["file"]});
        let container = |name: &str, image: &str, script: &str| {
            // Only root could move or back up the files of another user.
            let user = json!({"runAsUser": rustix::process::geteuid().as_raw()});
            json!({"name": name, "image": image, "command": ["sh", "-c", script], "securityContext": user})
        };
        match self.storage {
            Storage::Local | Storage::Replicated => {}
            Storage::Own => {
                let node = json!({"fieldRef": {"fieldPath": "spec.nodeName"}});
                guest["env"] = json!([{"name": "NODE", "valueFrom": node}]);
            }
            Storage::Database => guest["args"] = json!(["database"]),
            Storage::Memory => {
                guest["args"] = json!(["memory"]);
                guest["lifecycle"]["preStop"]["httpGet"] = json!({"port": 8080, "path": "/save"});
            }
            Storage::Container => {
                return vec![
                    container("main", &images.ledger, "trap exit TERM; ledger file & wait"),
                    container("tally", &images.tally, "trap exit TERM; tally /data & wait"),
                ];
            }
            Storage::Bind => return vec![container("main", &images.ledger, SLOW_SAVER)],
        }
        vec![guest]
    }

    /// Returns the claim that the pod mounts, after the volume if the owner creates that too.
    fn storage_objects(&self, path: &Path) -> Vec<Value> {
        let class = match self.storage {
            Storage::Database | Storage::Bind => return Vec::new(),
            Storage::Local | Storage::Container => "local",
            Storage::Replicated | Storage::Memory => "replicated",
            Storage::Own => "",
        };
        let size = json!({"storage": "16Mi"});
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": self.name},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": size}},
        });
        if self.storage != Storage::Own {
            return vec![claim];
        }
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": self.storage.to_string()},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": {"path": path}},
        });
        vec![volume, claim]
    }

    /// Rows outside Coracle are below `outside`, in a directory for each node. A bind mount uses
    /// that of the node `host`.
    pub(super) fn manifest(&self, images: &Images, outside: &Path, host: &str) -> Value {
        let name = self.name;
        let labels = json!({"app": name});
        let mut containers = self.containers(images);
        let mut pod = json!({});
        match self.storage {
            Storage::Database => {}
            Storage::Bind => {
                let path = outside.join(host);
                pod["volumes"] = json!([{"name": "data", "hostPath": {"path": path}}]);
                pod["nodeSelector"] = json!({"kubernetes.io/hostname": host});
            }
            _ => {
                pod["volumes"] =
                    json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
            }
        }
        if self.storage != Storage::Database {
            for container in &mut containers {
                container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
            }
        }
        if self.storage == Storage::Own {
            // As on real machines, the same volume leads each node to other files.
            containers[0]["volumeMounts"][0]["subPathExpr"] = "$(NODE)".into();
        }
        pod["containers"] = containers.into();
        let mut metadata = json!({"labels": labels});
        if self.storage == Storage::Database {
            // Each name is meant to have a database of its own.
            let scope = format!("deployment.{name}");
            metadata["annotations"] = json!({"coracle.dev/key-value-scope": scope});
        }
        let mut items = self.storage_objects(outside);
        items.push(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {
                "replicas": 1,
                "strategy": {"type": "Recreate"},
                "selector": {"matchLabels": labels},
                "template": {"metadata": metadata, "spec": pod},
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
