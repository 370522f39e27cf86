//! The fuzz targets: every parser of bytes from disks, peers or users.
//!
//! Each target is a function that must not panic on any input, and whatever it parses must survive
//! a round trip. The code generates its own seeds, so no corpus is checked in. `.ci/nightly` runs
//! the targets. With cargo-fuzz, use `cargo +nightly fuzz run peer --fuzz-dir tests/fuzz`.

pub mod log;
pub mod member;
pub mod patch;
pub mod peer;
pub mod protobuf;
pub mod snapshot;
pub mod text;

/// The environment variable that names where targets write their seeds, each in its own
/// subdirectory.
const SEEDS: &str = "CORACLE_FUZZ_SEEDS";

/// Writes a target's seeds if that was requested. libFuzzer reads its corpus directories
/// afterwards.
pub fn plant(target: &str, seeds: &[Vec<u8>]) {
    let Some(directory) = std::env::var_os(SEEDS) else {
        return;
    };
    let directory = std::path::Path::new(&directory).join(target);
    std::fs::create_dir_all(&directory).expect("cannot create the seed directory");
    for (number, seed) in seeds.iter().enumerate() {
        std::fs::write(directory.join(format!("seed-{number}")), seed).expect("a seed is written");
    }
}

/// Returns a transaction in which every part is non-empty.
fn transaction(name: &str) -> coracle_store::Transaction {
    use coracle_api::resources::CONFIG_MAPS;
    use coracle_api::{Attributes, ObjectKey};
    use coracle_store::{DeferredOp, Pool, Precondition, Render, Transaction, Want, Write};
    let key = ObjectKey::new(CONFIG_MAPS, "default", name);
    let body = format!(
        r#"{{"metadata":{{"name":"{name}","namespace":"default","uid":"{name}"}},"data":{{"n":""}}}}"#
    );
    let allocate = DeferredOp::Allocate {
        pool: Pool {
            name: "numbers".into(),
            low: 1,
            high: 300,
        },
        owner: key.clone(),
        want: Want::Any,
        write: 0,
        pointers: vec!["/data/n".into()],
        render: Render::Ipv4,
        attribute: Some("n".into()),
    };
    Transaction {
        preconditions: vec![Precondition::Absent(key.clone())],
        writes: vec![Write::Put {
            key,
            body: body.into(),
            attributes: Attributes::from([("a".into(), "b".into())]),
        }],
        deferred_ops: vec![allocate],
        term: None,
    }
}

/// An entry of such transactions.
fn entry(names: &[&str]) -> coracle_store::Entry {
    let transactions = names.iter().map(|name| transaction(name)).collect();
    coracle_store::Entry {
        time: coracle_base::Timestamp::from_secs(7),
        transactions,
    }
}
