//! Manifests: objects read from strings, files and typed values, each with its source location.
//!
//! The library and the server's routes apply and delete manifests with the same code. Start with
//! [`Manifest`], then read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `options`, `report` | the input and the result of a run |
//! | `run`, `pass`, `item`, `caller` | one apply or delete, and its requests to the API server |
//! | `apply_set`, `prune` | deleting objects that are no longer in a manifest |
//! | `wait`, `condition` | waiting for readiness and other conditions |
//! | `route` | serving a run over HTTP |

use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::codec::yaml::{self, Outline, Position, Source};
use coracle_api::json::text;
use coracle_api::name::path_segment_name;
use coracle_api::{GroupVersion, Registry, Status};
use coracle_member_handle::{Error, ErrorKind, Location};
use coracle_os::input;
use serde::Serialize;
use serde_json::Value;

mod apply_set;
pub mod caller;
mod changes;
pub mod condition;
mod item;
pub mod options;
mod pass;
mod prune;
mod refusal;
pub mod report;
pub mod route;
pub mod run;
mod served;
pub mod wait;

/// The maximum number of objects in a manifest.
const OBJECTS_MAX: usize = 10_000;
/// The maximum length of an object's name, namespace, kind or `apiVersion`, in bytes. Each line of
/// a response repeats them.
const NAME_BYTES_MAX: usize = 512;

/// Objects to apply or delete together.
///
/// `Cluster::apply` accepts strings, paths and typed objects directly. Build a manifest to combine
/// them, or to find mistakes before a cluster starts. A `List` is expanded into its items.
/// `metadata.managedFields` is dropped, so that an exported object can be applied again.
///
/// ```
/// use coracle::Manifest;
/// use serde_json::json;
///
/// let manifest = Manifest::parse("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}")?
///     .and(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prices", "namespace": "shop"}}))?;
/// assert_eq!(manifest.len(), 2);
/// # Ok::<(), coracle::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Manifest {
    #[doc(hidden)]
    pub entries: Vec<Entry>,
}

/// One object of a manifest.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "the object may be a Secret")]
pub struct Entry {
    pub version: GroupVersion,
    pub kind: String,
    /// Empty if the object does not specify one.
    pub namespace: String,
    pub name: String,
    /// The serialized object. A parsed value would take many times as much memory.
    pub json: Bytes,
    /// For a CustomResourceDefinition, the group and the kind that it defines.
    pub(crate) defines: Option<(String, String)>,
    /// Whether the object states a `uid` or a `resourceVersion`, as an exported one does.
    has_precondition: bool,
    /// Whether Helm would create the object only for a deletion, a rollback or a test.
    pub is_later_hook: bool,
    pub warnings: Vec<String>,
    origin: Option<Origin>,
}

/// The hooks that Helm runs during neither an installation nor an upgrade.
const LATER_HOOKS: [&str; 7] = [
    "pre-delete",
    "post-delete",
    "pre-rollback",
    "post-rollback",
    "test",
    "test-success",
    "test-failure",
];

/// The location of an object in its source text.
#[derive(Clone)]
struct Origin {
    start: Location,
    source: Source,
    /// The path from the document to the object: empty, or like `.items[2]`.
    path: String,
}

impl fmt::Debug for Manifest {
    /// Omits the contents, which may be Secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(
                self.entries
                    .iter()
                    .map(|entry| format!("{}/{}", entry.kind, entry.name)),
            )
            .finish()
    }
}

impl Manifest {
    /// Reads YAML documents or a sequence of JSON objects, as kubectl does.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] with an [`Error::location`] if the text is not YAML, exceeds
    /// a limit, or contains an object without `apiVersion`, `kind` or a name.
    pub fn parse(text: impl AsRef<[u8]>) -> Result<Self, Error> {
        let mut manifest = Self::default();
        manifest.add_text(text.as_ref(), None)?;
        Ok(manifest)
    }

    /// Reads a file, or a directory's `*.yaml`, `*.yml` and `*.json` files in name order.
    /// Subdirectories are not searched.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::parse`], and if a file is unreadable or a directory
    /// contains no objects.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let mut manifest = Self::default();
        let unreadable =
            |path: &Path, error| invalid(format!("cannot read {}", path.display())).because(error);
        let mut files = vec![path.to_owned()];
        if path.is_dir() {
            let listed = std::fs::read_dir(path)
                .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
            files = listed.map_err(|error| unreadable(path, error))?;
            files.retain(|file| {
                file.extension()
                    .is_some_and(|end| end == "yaml" || end == "yml" || end == "json")
            });
            files.sort();
        }
        for file in files {
            let bytes = input::read(&file, input::TEXT_BYTES_MAX)
                .map_err(|error| unreadable(&file, error))?;
            manifest.add_text(&bytes, Some(file.into()))?;
        }
        if path.is_dir() && manifest.is_empty() {
            return Err(invalid(format!(
                "{} has no *.yaml, *.yml or *.json with an object in it",
                path.display()
            )));
        }
        Ok(manifest)
    }

    /// Creates a manifest from values that serialize as objects, such as the types of
    /// `k8s-openapi`.
    ///
    /// # Errors
    ///
    /// Fails if a value is not an object with `apiVersion`, `kind` and a name.
    pub fn from_objects(objects: impl IntoIterator<Item = impl Serialize>) -> Result<Self, Error> {
        let mut manifest = Self::default();
        for object in objects {
            let value = serde_json::to_value(object).map_err(|error| {
                invalid("an object cannot be serialized as JSON").because(error)
            })?;
            manifest.add(value, None, None)?;
        }
        Ok(manifest)
    }

    /// Appends the objects from a string, a path, a typed object or another manifest.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::read`] and [`Self::from_objects`].
    pub fn and<M>(mut self, more: impl IntoManifest<M>) -> Result<Self, Error> {
        more.into_manifest()?
            .entries
            .into_iter()
            .try_for_each(|entry| self.push(entry))?;
        Ok(self)
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the manifest contains no objects.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn add_text(&mut self, bytes: &[u8], file: Option<Arc<Path>>) -> Result<(), Error> {
        let at = |document, position| Location::new(file.clone(), document, position);
        let documents = yaml::documents(bytes).map_err(|error| {
            invalid(error.problem.to_string()).at(Some(at(
                error.document,
                Position {
                    line: error.line,
                    column: error.column,
                },
            )))
        })?;
        for (document, number) in documents.into_iter().zip(1..) {
            let first = self.len();
            let source = document.source;
            let outline = is_list(&document.value).then(|| source.outline());
            let origin = Origin {
                start: at(number, source.start),
                source,
                path: String::new(),
            };
            self.add(document.value, Some(origin), outline.as_ref())?;
            // A document may be a list, so attach each warning to the last object that starts at or
            // above the duplicate key.
            for (key, position) in document.duplicates {
                let is_above = |entry: &&mut Entry| {
                    entry
                        .start()
                        .is_some_and(|start| start.line <= position.line)
                };
                if let Some(entry) = self.entries[first..].iter_mut().rfind(is_above) {
                    let key = report::one_line(&key);
                    entry.warnings.push(format!(
                        "{}: the key {key:?} replaces an earlier one",
                        at(number, position)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Adds an object, or the items of a list. `outline` holds the source positions within `value`.
    fn add(
        &mut self,
        mut value: Value,
        origin: Option<Origin>,
        outline: Option<&Outline>,
    ) -> Result<(), Error> {
        if !is_list(&value) {
            if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.remove("managedFields");
            }
            return self.push(Entry::new(&value, origin)?);
        }
        let Value::Array(items) = value["items"].take() else {
            return Ok(());
        };
        let outline = outline.map(|outline| outline.find("items"));
        for (index, mut item) in items.into_iter().enumerate() {
            // The items of a typed list such as `PodList` omit their kind.
            if item.is_object() && item["kind"].is_null() && item["apiVersion"].is_null() {
                item["kind"] = text(&value, "kind").strip_suffix("List").into();
                item["apiVersion"] = value["apiVersion"].clone();
            }
            let outline = outline.map(|items| items.find(&format!("[{index}]")));
            let origin = origin.as_ref().zip(outline).map(|(list, outline)| Origin {
                start: list.start.moved_to(outline.position),
                source: list.source.clone(),
                path: format!("{}.items[{index}]", list.path),
            });
            self.add(item, origin, outline)?;
        }
        Ok(())
    }

    fn push(&mut self, entry: Entry) -> Result<(), Error> {
        if self.len() == OBJECTS_MAX {
            return Err(
                invalid(format!("the manifest has more than {OBJECTS_MAX} objects"))
                    .at(entry.start()),
            );
        }
        self.entries.push(entry);
        Ok(())
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

/// Returns whether a value is a list. A custom kind may also end in `List`, but its objects have
/// names.
fn is_list(value: &Value) -> bool {
    text(value, "kind").ends_with("List")
        && value
            .get("items")
            .is_some_and(|items| items.is_array() || items.is_null())
        && (value["kind"] == "List" || value["metadata"]["name"].is_null())
}

/// Returns whether a document is a Compose file instead of an object.
pub fn is_compose_document(document: &Value) -> bool {
    const SECTIONS: [&str; 6] = [
        "services", "include", "volumes", "networks", "secrets", "configs",
    ];
    document["kind"].is_null() && SECTIONS.iter().any(|key| document.get(key).is_some())
}

impl Origin {
    fn locate(&self, field: &str) -> Location {
        self.start
            .moved_to(self.source.outline().find(&self.path).find(field).position)
    }
}

impl Entry {
    fn new(object: &Value, origin: Option<Origin>) -> Result<Self, Error> {
        let refuse = |field: &str, reason: String| {
            invalid(reason).at(origin.as_ref().map(|origin| origin.locate(field)))
        };
        if !object.is_object() {
            return Err(refuse(
                "",
                "expected an object with apiVersion, kind and metadata".into(),
            ));
        }
        if object["apiVersion"].is_null() && is_compose_document(object) {
            let reason = "this is a Compose file, not a manifest; `coracle apply -f FILE` applies it, and with `-o yaml` prints its manifests";
            return Err(refuse("", reason.into()));
        }
        let read = |field: &str, is_required: bool| match coracle_api::json::at(object, field) {
            Value::String(text) if text.len() > NAME_BYTES_MAX => Err(refuse(
                field,
                format!("{field} has more than {NAME_BYTES_MAX} bytes"),
            )),
            Value::String(text) if !text.is_empty() => Ok(text.clone()),
            Value::String(_) | Value::Null if is_required => {
                Err(refuse(field, format!("the object has no {field}")))
            }
            Value::String(_) | Value::Null => Ok(String::new()),
            _ => Err(refuse(
                field,
                format!("{field} must be a string; put it in quotes"),
            )),
        };
        // These become path segments, and must not be able to address another resource.
        let segment = |field: &str, text: &str| match path_segment_name(text).first() {
            Some(reason) => Err(refuse(field, format!("{field} {text:?} {reason}"))),
            None => Ok(()),
        };
        let version = read("apiVersion", true)?;
        let kind = read("kind", true)?;
        let version = GroupVersion::parse(&version).ok_or_else(|| {
            refuse(
                "apiVersion",
                format!("apiVersion {version:?} is not GROUP/VERSION or VERSION"),
            )
        })?;
        let namespace = read("metadata.namespace", false)?;
        let name = read("metadata.name", true)?;
        segment("apiVersion", &version.group)
            .and_then(|()| segment("apiVersion", &version.version))?;
        segment("metadata.namespace", &namespace).and_then(|()| segment("metadata.name", &name))?;
        let spec = &object["spec"];
        let defines = (version.group == "apiextensions.k8s.io"
            && kind == "CustomResourceDefinition")
            .then(|| {
                (
                    text(spec, "group").to_owned(),
                    text(&spec["names"], "kind").to_owned(),
                )
            });
        let hooks = text(&object["metadata"]["annotations"], "helm.sh/hook");
        let is_later_hook = hooks.split(',').all(|it| LATER_HOOKS.contains(&it.trim()));
        let is_stated = |field| !object["metadata"][field].is_null();
        let has_precondition = is_stated("uid") || is_stated("resourceVersion");
        let json = object.to_string().into();
        Ok(Self {
            version,
            kind,
            namespace,
            name,
            json,
            defines,
            has_precondition,
            is_later_hook,
            warnings: Vec::new(),
            origin,
        })
    }

    /// Parses the object, whose `metadata` is always a map. This can fail, because a typed object
    /// may nest deeper than the JSON parser allows.
    fn value(&self) -> Result<Value, Status> {
        serde_json::from_slice(&self.json)
            .map_err(|error| Status::bad_request(format!("cannot read the object: {error}")))
    }

    fn is_namespace(&self) -> bool {
        self.version.group.is_empty() && self.kind == "Namespace"
    }

    /// Returns where the object starts, or `None` if it did not come from text.
    pub fn start(&self) -> Option<Location> {
        self.origin.as_ref().map(|origin| origin.start.clone())
    }

    /// Returns the location of the field that a rejection names, or else of the object. This parses
    /// the document again.
    pub fn locate(&self, status: &Status) -> Option<Location> {
        let causes = status.details.iter().flat_map(|details| &details.causes);
        match causes
            .map(|cause| cause.field.as_str())
            .find(|field| !field.is_empty())
        {
            Some(field) => Some(self.origin.as_ref()?.locate(field)),
            None => self.start(),
        }
    }

    /// Returns the error for an object whose kind the cluster does not serve.
    pub fn unserved(&self, registry: &Registry) -> Status {
        let Self { version, kind, .. } = self;
        let advice = if registry.is_valid_crd_group(&version.group) {
            "install its CustomResourceDefinition first".to_owned()
        } else {
            registry
                .unserved_reason(kind)
                .unwrap_or_else(|| format!("Coracle does not serve {kind}"))
        };
        refusal::invalid_field(
            "kind",
            format!("no matches for kind {kind:?} in version \"{version}\"; {advice}"),
        )
    }
}

/// A value that `Cluster::apply` accepts as a manifest.
///
/// | argument | meaning |
/// | --- | --- |
/// | `&str`, `String` | YAML or JSON text, never a file name |
/// | `&Path`, `PathBuf` | a file or a directory |
/// | `&serde_json::Value` | an object or a `List` |
/// | `&Pod`, or any other `kube::Resource` | a typed object; requires the `client` feature |
/// | [`Manifest`] | any number of these |
///
/// `Marker` only keeps the implementations from overlapping, and the compiler infers it. The trait
/// is sealed, so that a later release can accept more types.
///
/// ```
/// use coracle::IntoManifest as _;
///
/// let list = "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Secret, metadata: {name: a}}]}";
/// assert_eq!(list.into_manifest()?.len(), 1);
/// # Ok::<(), coracle::Error>(())
/// ```
pub trait IntoManifest<Marker>: sealed::Sealed<Marker> {
    /// Converts the value into a manifest.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Manifest::read`] and [`Manifest::from_objects`].
    fn into_manifest(self) -> Result<Manifest, Error>;
}

mod sealed {
    use std::borrow::Borrow;
    use std::marker::PhantomData;
    use std::path::{Path, PathBuf};

    use serde_json::Value;

    use crate::{AcceptsTyped, Manifest};

    #[doc(hidden)]
    pub trait Sealed<Marker> {}

    impl<T: AsRef<str>> Sealed<String> for T {}
    impl<T: Borrow<Value>> Sealed<Value> for T {}
    impl<Marker, K> Sealed<PhantomData<Marker>> for &K where Manifest: AcceptsTyped<Marker, K> {}
    impl Sealed<PathBuf> for &Path {}
    impl<T: Borrow<PathBuf>> Sealed<&Path> for T {}
    impl Sealed<Manifest> for Manifest {}
    impl Sealed<Manifest> for &Manifest {}
}

impl<T: AsRef<str>> IntoManifest<String> for T {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Manifest::parse(self.as_ref())
    }
}

impl<T: std::borrow::Borrow<Value>> IntoManifest<Value> for T {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Manifest::from_objects([self.borrow()])
    }
}

/// Lets another crate declare that `K` is a typed object, with a `Marker` of its own.
///
/// The crate `coracle` does so for `kube::Resource`. A feature of this crate for that would make
/// cargo build the server and the member again for the tests.
#[doc(hidden)]
pub trait AcceptsTyped<Marker, K> {}

impl<Marker, K: Serialize> IntoManifest<PhantomData<Marker>> for &K
where
    Manifest: AcceptsTyped<Marker, K>,
{
    fn into_manifest(self) -> Result<Manifest, Error> {
        Manifest::from_objects([self])
    }
}

impl IntoManifest<PathBuf> for &Path {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Manifest::read(self)
    }
}

impl<T: std::borrow::Borrow<PathBuf>> IntoManifest<&Path> for T {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Manifest::read(self.borrow())
    }
}

impl IntoManifest<Manifest> for Manifest {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Ok(self)
    }
}

impl IntoManifest<Manifest> for &Manifest {
    fn into_manifest(self) -> Result<Manifest, Error> {
        Ok(self.clone())
    }
}
