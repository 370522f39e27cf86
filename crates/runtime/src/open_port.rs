//! A handle that keeps a port open.

use std::fmt::Debug;

/// A guard that keeps a port open until it is dropped.
#[derive(Debug)]
pub struct OpenPort {
    port: u16,
    _keeper: Box<dyn Debug + Send + Sync>,
}

impl OpenPort {
    /// Wraps a port that closes when `keeper` is dropped.
    pub fn new(port: u16, keeper: impl Debug + Send + Sync + 'static) -> Self {
        Self {
            port,
            _keeper: Box::new(keeper),
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}
