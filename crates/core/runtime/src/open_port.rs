//! A handle that keeps a port open.

use std::fmt::Debug;

/// A guard that keeps a port open until it is dropped.
#[derive(Debug)]
pub struct OpenPort {
    port: u16,
    _guard: Box<dyn Debug + Send + Sync>,
}

impl OpenPort {
    /// Wraps a port that closes when `guard` is dropped.
    pub fn new(port: u16, guard: impl Debug + Send + Sync + 'static) -> Self {
        Self {
            port,
            _guard: Box::new(guard),
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}
