//! The parent of an ApplySet, which records the kinds and namespaces in which the set has members.
//!
//! The labels and annotations are those of KEP-3659, as kubectl writes them.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_api::json::{self, text};
use coracle_api::manifest::{ASSUME_NAMESPACE, REPORT_STAGE};
use coracle_api::name::path_segment_name;
use coracle_api::resources::{CONFIG_MAPS, SECRETS};
use coracle_api::{Registry, Resource, Status};
use http::Method;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::Entry;
use super::caller::Caller;
use super::item::{Action, Item};
use super::options::ApplyOptions;
use super::refusal::invalid_field;
use super::report::ApplyOutcome;

/// The label that holds the set's ID on a member.
const PART_OF: &str = "applyset.kubernetes.io/part-of";
/// The label that holds the set's ID on the parent.
const ID: &str = "applyset.kubernetes.io/id";
/// The label of a CRD whose objects may be parents.
const IS_PARENT_TYPE: &str = "applyset.kubernetes.io/is-parent-type";
const TOOLING: &str = "applyset.kubernetes.io/tooling";
const KINDS: &str = "applyset.kubernetes.io/contains-group-kinds";
/// The annotation that kubectl 1.27 wrote instead of [`KINDS`].
const RESOURCES: &str = "applyset.kubernetes.io/contains-group-resources";
const NAMESPACES: &str = "applyset.kubernetes.io/additional-namespaces";

/// kubectl rejects sets that belong to any other tool, but ignores the version. A set that both can
/// manage must therefore carry kubectl's name.
const TOOL: &str = "kubectl";
const TOOL_VERSION: &str = concat!("v1.36.0+coracle.", env!("CARGO_PKG_VERSION"));
/// kubectl warns of a conflict if another manager owns the parent's fields.
const FIELD_MANAGER: &str = "kubectl-applyset";

/// A set that this call may change.
pub(super) struct ApplySet {
    pub(super) parent: Parent,
    id: String,
    /// The scope recorded at the start of the call. Members to prune can only be there.
    pub(super) earlier: Scope,
    /// The scope that covers both the earlier members and those of this call.
    widened: Scope,
    /// The scope currently stored in the cluster, or `None` while the parent does not exist.
    stored: Option<Scope>,
}

/// The object that represents a set.
pub(super) struct Parent {
    pub(super) resource: Resource,
    /// Empty for a cluster-scoped parent.
    pub(super) namespace: String,
    pub(super) name: String,
    /// Empty if the parent did not exist at the start of the call.
    pub(super) uid: String,
}

/// The kinds and namespaces in which a set may have members.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Scope {
    /// Kinds such as `ConfigMap` and `Deployment.apps`.
    pub(super) kinds: BTreeSet<String>,
    /// The namespaces other than the parent's own.
    pub(super) namespaces: BTreeSet<String>,
}

impl ApplySet {
    /// Reads the parent that `reference` names as `[RESOURCE[.GROUP]/]NAME`. A missing Secret or
    /// ConfigMap is an empty set.
    pub(super) async fn open(
        caller: &Caller,
        reference: &str,
        namespace: Option<&str>,
    ) -> Result<Self, Status> {
        let mut parent = Parent::named(&caller.view().registry(), reference, namespace)?;
        let id = parent.id();
        let refuse =
            |reason: String| Status::bad_request(format!("the parent {reference:?} {reason}"));
        let stored = match caller.find(&parent.path()).await? {
            Some(object) => {
                text(&object["metadata"], "uid").clone_into(&mut parent.uid);
                let scope = Scope::recorded(&caller.view().registry(), &object["metadata"], &id);
                Some(scope.map_err(|error| refuse(error.to_string()))?)
            }
            None if parent.resource.type_id.is_custom() => {
                return Err(refuse(
                    "does not exist, and only a Secret or a ConfigMap is created on demand".into(),
                ));
            }
            None => None,
        };
        let earlier = stored.clone().unwrap_or_default();
        Ok(Self {
            parent,
            id,
            widened: earlier.clone(),
            earlier,
            stored,
        })
    }

    /// Returns the label selector that matches the set's members.
    pub(super) fn selector(&self) -> String {
        format!("{PART_OF}={}", self.id)
    }

    /// Adds the membership label to an object's metadata.
    pub(super) fn label(&self, metadata: &mut Value) -> Result<(), Status> {
        let Some(labels) = json::object_mut(metadata, "labels") else {
            return Ok(());
        };
        if labels.get(PART_OF).is_some() {
            let message = format!(
                "the object has the label {PART_OF}, which only pruning may set; remove it"
            );
            return Err(invalid_field(
                &format!("metadata.labels.{PART_OF}"),
                message,
            ));
        }
        json::set(labels, PART_OF, self.id.as_str());
        Ok(())
    }

    /// Records an object's kind and namespace before the object is written, so that an interrupted
    /// call loses no member.
    ///
    /// A kind is only recorded once the cluster serves it, because kubectl rejects a parent that
    /// names an unknown kind.
    pub(super) async fn include(
        &mut self,
        caller: &Caller,
        entry: &Entry,
        namespace: Option<&str>,
    ) -> Result<(), Status> {
        self.widened.add(&self.parent, entry, namespace);
        // A new parent cannot be created before its namespace. The next write of the parent records
        // that Namespace too.
        let is_too_early = self.stored.is_none() && self.parent.is_in_namespace(entry);
        if is_too_early || self.stored.as_ref() == Some(&self.widened) {
            return Ok(());
        }
        self.store(caller, &self.widened, "").await?;
        self.stored = Some(self.widened.clone());
        Ok(())
    }

    /// Narrows the recorded scope to the items that were applied or spared from pruning.
    pub(super) async fn narrow(
        &self,
        caller: &Caller,
        items: &[Item<'_>],
        options: &ApplyOptions,
    ) -> Result<(), Status> {
        let mut scope = Scope::default();
        for item in items {
            if item.action == Action::Apply || item.applied.outcome == ApplyOutcome::Skipped {
                scope.add(&self.parent, item.entry, item.applied.namespace.as_deref());
            }
        }
        if self.stored.as_ref() == Some(&scope) {
            return Ok(());
        }
        let query = if options.dry_run {
            let has_namespace = items
                .iter()
                .any(|item| self.parent.is_in_namespace(item.entry));
            format!("&dryRun=All&{ASSUME_NAMESPACE}={has_namespace}")
        } else {
            String::new()
        };
        self.store(caller, &scope, &query).await
    }

    async fn store(&self, caller: &Caller, scope: &Scope, more_query: &str) -> Result<(), Status> {
        let gvk = &self.parent.resource.gvk;
        let annotations = json!({
            TOOLING: format!("{TOOL}/{TOOL_VERSION}"),
            KINDS: joined(&scope.kinds),
            NAMESPACES: joined(&scope.namespaces),
        });
        let metadata =
            json!({"name": self.parent.name, "labels": {ID: self.id}, "annotations": annotations});
        let object =
            json!({"apiVersion": gvk.api_version(), "kind": gvk.kind, "metadata": metadata});
        let query =
            format!("fieldManager={FIELD_MANAGER}&force=true&{REPORT_STAGE}=true{more_query}");
        match caller
            .send(
                Method::PATCH,
                &self.parent.path(),
                &query,
                object.to_string().into(),
            )
            .await
        {
            Ok(_) => Ok(()),
            Err(status) => {
                let message = format!(
                    "cannot write the parent of the ApplySet: {}",
                    status.message
                );
                Err(Status { message, ..status })
            }
        }
    }
}

impl Parent {
    fn named(
        registry: &Registry,
        reference: &str,
        namespace: Option<&str>,
    ) -> Result<Self, Status> {
        let (kind, name) = reference.split_once('/').unwrap_or(("secrets", reference));
        if name.is_empty() || !path_segment_name(name).is_empty() {
            return Err(Status::bad_request(format!(
                "{name:?} cannot be the name of an ApplySet's parent"
            )));
        }
        let may_be_parent = |resource: &&Resource| match registry.crd(&resource.group_resource) {
            Some(crd) => crd.object.metadata().labels.contains_key(IS_PARENT_TYPE),
            None => resource.group_resource == SECRETS || resource.group_resource == CONFIG_MAPS,
        };
        let Some(resource) = registry.by_name(kind).filter(may_be_parent) else {
            return Err(Status::bad_request(format!(
                "an object of {kind:?} cannot be the parent of an ApplySet; use a Secret, a ConfigMap, \
                 or a custom kind whose CRD has the label {IS_PARENT_TYPE}"
            )));
        };
        let namespace = match namespace {
            _ if !resource.namespaced => "",
            Some(namespace) => namespace,
            // A default could silently pick another set of the same name.
            None => {
                return Err(Status::bad_request(
                    "pruning needs the namespace of the ApplySet's parent",
                ));
            }
        };
        Ok(Self {
            resource: resource.clone(),
            namespace: namespace.into(),
            name: name.into(),
            uid: String::new(),
        })
    }

    fn id(&self) -> String {
        let gvk = &self.resource.gvk;
        let identity = format!(
            "{}.{}.{}.{}",
            self.name, self.namespace, gvk.kind, gvk.group_version.group
        );
        format!(
            "applyset-{}-v1",
            URL_SAFE_NO_PAD.encode(Sha256::digest(identity))
        )
    }

    fn path(&self) -> String {
        self.resource.path(&self.namespace, &self.name)
    }

    /// Returns whether `entry` is the Namespace that contains this parent.
    pub(super) fn is_in_namespace(&self, entry: &Entry) -> bool {
        entry.is_namespace() && entry.name == self.namespace
    }
}

/// Why an existing object cannot serve as the parent.
#[derive(Debug, thiserror::Error)]
enum ParentError {
    #[error("exists and is not an ApplySet: it lacks the annotation {0}")]
    Missing(&'static str),
    #[error("belongs to the tool {0:?}")]
    Tool(String),
    #[error("has the ID of another object; its label {ID} must be {0}")]
    Id(String),
}

impl Scope {
    /// Reads the scope from a parent's metadata, and checks that the set has this ID.
    fn recorded(registry: &Registry, metadata: &Value, id: &str) -> Result<Self, ParentError> {
        let annotations = &metadata["annotations"];
        let tooling = annotations[TOOLING]
            .as_str()
            .ok_or(ParentError::Missing(TOOLING))?;
        let tool = tooling
            .rsplit_once('/')
            .map_or(tooling, |(tool, _version)| tool);
        if tool != TOOL {
            return Err(ParentError::Tool(tool.to_owned()));
        }
        // Otherwise a copied label would let this parent prune the members of another.
        if metadata["labels"][ID] != id {
            return Err(ParentError::Id(id.to_owned()));
        }
        let kinds = match (annotations[KINDS].as_str(), annotations[RESOURCES].as_str()) {
            (Some(kinds), _) => split(kinds),
            (None, Some(resources)) => {
                let names = split(resources);
                let served = names.iter().filter_map(|name| registry.by_name(name));
                served
                    .map(|resource| {
                        group_kind(&resource.gvk.group_version.group, &resource.gvk.kind)
                    })
                    .collect()
            }
            (None, None) => return Err(ParentError::Missing(KINDS)),
        };
        Ok(Self {
            kinds,
            namespaces: split(text(annotations, NAMESPACES)),
        })
    }

    fn add(&mut self, parent: &Parent, entry: &Entry, namespace: Option<&str>) {
        self.kinds
            .insert(group_kind(&entry.version.group, &entry.kind));
        self.namespaces.extend(
            namespace
                .filter(|namespace| *namespace != parent.namespace)
                .map(str::to_owned),
        );
    }
}

fn group_kind(group: &str, kind: &str) -> String {
    if group.is_empty() {
        kind.to_owned()
    } else {
        format!("{kind}.{group}")
    }
}

fn split(list: &str) -> BTreeSet<String> {
    list.split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

fn joined(names: &BTreeSet<String>) -> String {
    names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(",")
}
