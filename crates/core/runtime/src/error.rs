//! The failure of a command, in the form that all runtimes share.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a runtime could not execute a command.
///
/// Each runtime has its own error types, which the node agent doesn't know. Like the kubelet with a
/// CRI error, the agent only copies the message into a status or an Event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[serde(transparent)]
pub struct RuntimeError {
    message: String,
}

impl RuntimeError {
    /// Keeps the message of a runtime's own error.
    pub fn new(error: impl fmt::Display) -> Self {
        Self {
            message: error.to_string(),
        }
    }

    /// Returns the message for the user.
    pub fn message(&self) -> &str {
        &self.message
    }
}
