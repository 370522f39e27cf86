//! A recording of a new cluster's state, after its leader and controllers have created the default
//! objects.
//!
//! That state is the same in every cluster that has the default options, this binary's feature
//! level and no listener, except for two certificates. Such a cluster can start from the recording
//! instead of creating each object with a request.
//!
//! The crate's test `prebuilt` records `prebuilt.tsv` from a real control plane. Each line is one
//! object: its group, resource, namespace and name, and then its attributes, deferred operations
//! and body as JSON.

use std::sync::LazyLock;

use bytes::Bytes;
use coracle_api::resources::CONFIG_MAPS;
use coracle_api::{GroupResource, ObjectKey};
use coracle_apiserver::ServerOptions;
use coracle_base::{Rng, Timestamp};
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};
use serde_json::Value;

/// When the prebuilt objects were created: 2026-01-01 at midnight UTC.
pub const PREBUILT_AT: Timestamp = Timestamp::from_secs(1_767_225_600);

/// The JSON strings that stand for the certificates in the table's ConfigMaps.
const CA: &str = r#""$CA""#;
const FRONT_PROXY_CA: &str = r#""$FRONT_PROXY_CA""#;

/// The text that precedes an object's UID in its body. UIDs can be replaced one by one, because no
/// object refers to another's.
const UID_KEY: &str = r#""uid":""#;

static TEXT: &str = include_str!("prebuilt.tsv");
static TABLE: LazyLock<Table> = LazyLock::new(|| Table::parse(TEXT));

/// Returns a state for [`crate::ControlPlane::starting_from`], with this server's certificates.
pub fn prebuilt_store(options: &ServerOptions) -> Store {
    let rows = TABLE.config_maps.iter();
    let transactions = rows.map(|row| row.transaction(row.body_for(options).into()));
    let mut store = TABLE.common.fork();
    apply(&mut store, PREBUILT_AT, transactions.collect());
    store
}

/// Like [`prebuilt_store`], but the objects are created at `now`, and have UIDs of their own. Tools
/// identify a cluster by the UID of `kube-system`.
pub fn unique_prebuilt_store(options: &ServerOptions, now: Timestamp, rng: &mut Rng) -> Store {
    let recorded_time = PREBUILT_AT.rfc3339();
    let time = now.rfc3339();
    let transactions = TEXT.lines().map(Row::parse).map(|row| {
        let mut body = row.body_for(options).replace(&recorded_time, &time);
        let uid = rng.uuid();
        let start = body.find(UID_KEY).expect("an object has a UID") + UID_KEY.len();
        body.replace_range(start..start + uid.len(), &uid);
        row.transaction(body.into())
    });
    let mut store = Store::new(StoreOptions::default());
    apply(&mut store, now, transactions.collect());
    store
}

struct Table {
    /// All objects but the ConfigMaps. The members of all clusters share their memory.
    common: Store,
    config_maps: Vec<Row>,
}

impl Table {
    /// Parses the table. A malformed line is a bug and panics, because the table is compiled into
    /// the binary.
    fn parse(text: &'static str) -> Self {
        let mut config_maps = Vec::new();
        let mut transactions = Vec::new();
        for row in text.lines().map(Row::parse) {
            if row.key.resource == CONFIG_MAPS {
                config_maps.push(row);
            } else {
                transactions.push(row.transaction(row.body.into()));
            }
        }
        let mut common = Store::new(StoreOptions::default());
        apply(&mut common, PREBUILT_AT, transactions);
        Self {
            common,
            config_maps,
        }
    }
}

struct Row {
    key: ObjectKey,
    attributes: &'static str,
    deferred_ops: &'static str,
    body: &'static str,
}

impl Row {
    fn parse(line: &'static str) -> Self {
        let mut cells = line.split('\t');
        let mut cell = || cells.next().expect("a line has all columns");
        let resource = GroupResource::builtin(cell(), cell());
        Self {
            key: ObjectKey::new(resource, cell(), cell()),
            attributes: cell(),
            deferred_ops: cell(),
            body: cell(),
        }
    }

    /// Returns the body with this server's certificates.
    fn body_for(&self, options: &ServerOptions) -> String {
        if self.key.resource != CONFIG_MAPS {
            return self.body.to_owned();
        }
        let ca = Value::from(options.ca_certificate.as_str()).to_string();
        let front_proxy_ca = Value::from(options.front_proxy_ca_certificate.as_str()).to_string();
        let body = self.body.replace(FRONT_PROXY_CA, &front_proxy_ca);
        body.replace(CA, &ca)
    }

    fn transaction(&self, body: Bytes) -> Transaction {
        let put = Write::Put {
            key: self.key.clone(),
            body,
            attributes: serde_json::from_str(self.attributes).expect("the table is current"),
        };
        Transaction {
            writes: vec![put],
            deferred_ops: serde_json::from_str(self.deferred_ops).expect("the table is current"),
            ..Transaction::default()
        }
    }
}

fn apply(store: &mut Store, time: Timestamp, transactions: Vec<Transaction>) {
    let entry = Entry { time, transactions };
    for result in store.apply(0, &entry) {
        result.expect("a store has accepted this transaction before");
    }
}
