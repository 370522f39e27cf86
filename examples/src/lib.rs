//! Programs that use Coracle as a library, one file each beside this package's manifest:
//!
//! - `embed.rs`: a cluster in memory that runs a Deployment of WebAssembly pods, through a
//!   `kube::Client` in the process.
//! - `shop/`: an axum shop whose pricing rules are components in Rust and Python.
//! - `controller_test.rs`: a kube-rs controller tested against a cluster under virtual time.
//! - `operator_test.rs`, `search_test.rs`: a test of the operator in `operator.rs`, and the search
//!   for its planted bugs.
//!
//! `web/` holds the manifests that `coracle up -f examples/web` applies, `guests/` the programs of
//! their pods.
