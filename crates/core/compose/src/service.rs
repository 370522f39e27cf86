//! The result of translating one service.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::Value;

use crate::image::Request;

#[derive(Debug)]
pub struct Service {
    pub name: String,
    pub image: Request,
    /// The files whose contents are part of the objects.
    pub copied: Vec<PathBuf>,
    /// Its Secrets, Services and NetworkPolicy.
    pub supporting: Vec<Value>,
    /// A Deployment, a DaemonSet or a Job.
    pub workload: Value,
    /// A hash of the pod template.
    pub revision: String,
    /// A hash of what the user has written for it.
    pub(crate) definition: String,
    pub dependencies: Vec<Dependency>,
    /// The services whose changes replace it too, as indexes into [`crate::Plan::services`].
    pub(crate) restarts_with: Vec<usize>,
    /// The names of the services that it depends on, directly or through others.
    pub(crate) needed: BTreeSet<String>,
    /// The state from which its name leads to it.
    pub(crate) reachable: State,
    /// The state that `--wait` waits for.
    pub settled: State,
    /// The health check's `start_period`, which extends a wait.
    pub start_seconds: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Dependency {
    /// An index into [`crate::Plan::services`].
    pub service: usize,
    pub state: State,
    pub is_required: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// A pod of the current revision has started.
    Started,
    /// All pods are ready, or the Job has completed.
    Ready,
}

/// Where Docker Compose keeps the files of a mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Volume(String),
    Directory(PathBuf),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "Docker's volume {name}"),
            Self::Directory(path) => path.display().fmt(f),
        }
    }
}
