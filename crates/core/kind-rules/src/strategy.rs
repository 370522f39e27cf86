//! Hooks for a kind's custom logic. Its declarative rules are in [`crate::rules::Rules`].
//!
//! A strategy does no I/O: it reads values and a view, and modifies only the object that it is
//! given.

use std::fmt;
use std::net::Ipv4Addr;

use coracle_api::json::restore;
use coracle_api::{Attributes, Request, Status};
use coracle_base::{Now, Rng};
use coracle_store::{DeferredOp, View};
use serde_json::Value;

use crate::authorize::Access;
use crate::plugins::{Plugin, Plugins};
use crate::rules::Row;
use crate::validation::field::Causes;

/// The ranges from which Services and nodes get their addresses and ports.
#[derive(Clone, Copy, Debug)]
pub struct Ranges {
    /// The first address of the service range.
    pub service_network: Ipv4Addr,
    pub service_prefix: u8,
    /// The first address of the pod range. Each node gets a /24, unless it asks for more.
    pub pod_network: Ipv4Addr,
    pub pod_prefix: u8,
    /// The lowest and highest node port.
    pub node_ports: (u16, u16),
}

impl Default for Ranges {
    fn default() -> Self {
        Self {
            service_network: Ipv4Addr::new(10, 43, 0, 0),
            service_prefix: 16,
            pod_network: Ipv4Addr::new(10, 42, 0, 0),
            pod_prefix: 16,
            node_ports: (30_000, 32_767),
        }
    }
}

/// The components that a test's API server may choose. A real cluster has the default ones.
#[derive(Clone, Copy, Debug)]
pub struct Components {
    /// The equivalents of kube-controller-manager and kube-scheduler. Without them, the cluster
    /// does only what kube-apiserver does.
    pub controllers: bool,
    pub plugins: Plugins,
}

impl Components {
    /// Whether an admission plugin is on.
    pub fn runs(self, plugin: Plugin) -> bool {
        self.plugins.contains(plugin)
    }
}

impl Default for Components {
    fn default() -> Self {
        Self {
            controllers: true,
            plugins: Plugins::default(),
        }
    }
}

/// An error from the driver's X.509 library.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct X509Error(Box<dyn std::error::Error + Send + Sync>);

impl X509Error {
    /// Wraps the driver's error, keeping its message.
    pub fn new(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(error.into())
    }
}

/// Pure functions that parse DER. The driver supplies them, because the library that implements
/// them links in a source of randomness.
#[derive(Clone, Copy, Debug)]
pub struct X509Parser {
    /// Verifies the signature of a certificate request, and returns whether its subject names this
    /// organization.
    pub csr_has_organization: fn(&[u8], &str) -> Result<bool, X509Error>,
    /// Checks that the bytes are a certificate.
    pub check_certificate: fn(&[u8]) -> Result<(), X509Error>,
}

/// The inputs of a strategy.
#[derive(Debug)]
pub struct StrategyContext<'a> {
    pub view: &'a View,
    pub now: Now,
    /// For generated names.
    pub rng: &'a mut Rng,
    /// The ranges to allocate from.
    pub ranges: &'a Ranges,
    pub components: Components,
    /// The driver's X.509 parser, if it has one.
    pub x509: Option<X509Parser>,
    /// The permissions in the view.
    pub access: Access<'a>,
    pub request: &'a Request,
    /// The subresource of the request: empty for the object itself, or `status`, `scale`, ...
    pub subresource: &'a str,
    /// Collects the messages for `Warning` headers.
    pub warnings: &'a mut Vec<String>,
}

/// The custom logic of a kind. Values are whole objects with `kind` and `apiVersion`, in the
/// storage version.
pub trait Strategy: fmt::Debug + Send + Sync {
    /// Fills in omitted fields, on every write; it must be idempotent.
    fn default(&self, object: &mut Value) {
        let _ = object;
    }

    /// [`Self::default`] for the result of a server-side apply.
    fn default_applied(&self, object: &mut Value) {
        self.default(object);
    }

    /// Kubernetes' own mutating admission of a new object. It runs before and after mutating
    /// webhooks, so it must be idempotent.
    fn admit(&self, context: &mut StrategyContext<'_>, object: &mut Value) -> Result<(), Status> {
        let _ = (context, object);
        Ok(())
    }

    /// Prepares a new object after admission: drops server-owned fields, and sets the initial
    /// status.
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        let _ = (context, object);
        Ok(())
    }

    /// Prepares an update: restores the fields that this (sub)resource may not change.
    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        let _ = (context, object, old);
        Ok(())
    }

    /// Decides whether an object may be deleted. This is the last admission check before a deletion
    /// begins.
    fn validate_delete(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        let _ = (context, object);
        Ok(())
    }

    /// Validates a new object (`old` is `None`) or an update, with the same errors in the same
    /// order as Kubernetes. [`crate::validation::meta`] has already checked the metadata.
    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        subresource: &str,
        causes: &mut Causes,
    ) {
        let _ = (object, old, subresource, causes);
    }

    /// Returns the allocations and releases that a write needs. The object's `Put` is the first
    /// write in its transaction.
    fn deferred_ops(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<DeferredOp> {
        let _ = (context, object, old);
        Vec::new()
    }

    /// Returns the selectable fields whose values are computed rather than read from a path.
    fn attributes(&self, object: &Value) -> Attributes {
        let _ = object;
        Attributes::new()
    }

    /// Computes the whole row, for a kind whose cells depend on each other. If the row has no
    /// cells, each column computes its own.
    fn row(&self, object: &Value, now: Now) -> Row {
        let _ = (object, now);
        Row::default()
    }
}

/// Restores the metadata that clients can edit. Permission to write a subresource must not allow
/// changing labels or owners.
pub(crate) fn restore_metadata(object: &mut Value, old: &Value) {
    for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
        restore(&mut object["metadata"], &old["metadata"], field);
    }
}
