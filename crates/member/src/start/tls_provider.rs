//! Keeps Coracle's choice of ring from breaking the embedder's own use of rustls.
//!
//! rustls picks its default provider from its Cargo features, and panics if two are enabled. That
//! happens as soon as a host uses the default features of rustls or reqwest. rustls 0.24 moves the
//! providers into crates of their own, which will make this module needless.

use rustls::crypto::CryptoProvider;

/// Stands in for the module of rustls in a build without aws-lc.
mod aws_lc_rs {
    #[allow(dead_code, reason = "this depends on the embedder's features")]
    pub(super) fn default_provider() -> Option<super::CryptoProvider> {
        None
    }
}

/// Makes aws-lc the default provider if the embedder has enabled it, and has installed no other.
#[allow(
    unused_imports,
    clippy::useless_conversion,
    clippy::wildcard_imports,
    reason = "these depend on the embedder's features"
)]
pub(super) fn restore_default() {
    // `cfg` cannot test another crate's features. But if rustls has `aws_lc_rs`, this import
    // shadows the module above.
    use rustls::crypto::*;

    let enabled: Option<self::CryptoProvider> = aws_lc_rs::default_provider().into();
    if let Some(embedders_provider) = enabled {
        // A provider that is already installed stays.
        let _ = embedders_provider.install_default();
    }
}
