//! The pod annotation that withholds from WebAssembly guests what a pod normally has.

/// A comma-separated list of the [`Capability`] names that the pod's guests do not get.
pub const DENIED_CAPABILITIES: &str = "coracle.dev/denied-capabilities";

/// The label of a Node that runs WebAssembly and enforces [`DENIED_CAPABILITIES`].
///
/// Other nodes cannot run a pod with that annotation, so a plugin's pods select this label. It
/// shares the prefix of the labels for interfaces, because workers may set labels with that prefix,
/// and nodes remove the stale ones.
pub const ENFORCEMENT_LABEL: &str = "interfaces.coracle.dev/denied-capabilities";

/// Something that a pod's guests have unless [`DENIED_CAPABILITIES`] names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// SQLite databases.
    Databases,
    /// Running as a command, an HTTP service or an application. Without it, a container must be a
    /// library, which runs only while it is called.
    EntryPoints,
    /// A file system, even an empty one.
    Files,
    /// Mounting a `hostPath` whose path leads through a symbolic link. Whoever may write to the
    /// directory that holds such a link decides what the guest gets.
    HostLinks,
    /// The key-value store.
    KeyValue,
    /// Accepting connections and datagrams on sockets. Replies to the guest's own datagrams still
    /// arrive.
    Listening,
    /// Starting with imports that the node does not offer, and that trap when they are called.
    MissingImports,
    /// The environment variables of Services. Unlike with `enableServiceLinks`, this includes those
    /// of the API server.
    ServiceVariables,
}

/// An entry of [`DENIED_CAPABILITIES`] that names no capability.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {0:?} must be one of {names}",
    names = Capability::ALL.map(Capability::name).join(", ")
)]
pub struct UnknownCapability(String);

impl Capability {
    /// All capabilities.
    pub const ALL: [Self; 8] = [
        Self::Databases,
        Self::EntryPoints,
        Self::Files,
        Self::HostLinks,
        Self::KeyValue,
        Self::Listening,
        Self::MissingImports,
        Self::ServiceVariables,
    ];

    /// Returns the capability's entry in the annotation.
    pub fn name(self) -> &'static str {
        match self {
            Self::Databases => "databases",
            Self::EntryPoints => "entry-points",
            Self::Files => "files",
            Self::HostLinks => "host-links",
            Self::KeyValue => "key-value",
            Self::Listening => "listening",
            Self::MissingImports => "missing-imports",
            Self::ServiceVariables => "service-variables",
        }
    }

    /// Returns whether the annotation's value names this capability. `None` stands for a pod
    /// without the annotation.
    pub fn is_denied_by(self, annotation: Option<impl AsRef<str>>) -> bool {
        annotation.is_some_and(|list| entries(list.as_ref()).any(|entry| entry == self.name()))
    }
}

/// Validates the value of an annotation. Annotations from other modules always pass.
///
/// # Errors
///
/// Fails if an entry names no capability.
pub fn check(annotation: &str, value: &str) -> Result<(), UnknownCapability> {
    if annotation != DENIED_CAPABILITIES {
        return Ok(());
    }
    let known = Capability::ALL.map(Capability::name);
    match entries(value).find(|entry| !known.contains(entry)) {
        Some(entry) => Err(UnknownCapability(entry.to_owned())),
        None => Ok(()),
    }
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_capabilities_are_denied() {
        let list = Some("files, listening");
        let denied = Capability::ALL.map(|capability| capability.is_denied_by(list));
        assert_eq!(
            denied,
            [false, false, true, false, false, true, false, false]
        );
        assert!(!Capability::Files.is_denied_by(None::<&str>));
    }

    #[test]
    fn the_error_names_an_unknown_entry_and_the_known_ones() {
        assert_eq!(check(DENIED_CAPABILITIES, ""), Ok(()));
        assert_eq!(check("other", "file"), Ok(()));
        let error = check(DENIED_CAPABILITIES, "listening,file").unwrap_err();
        assert_eq!(
            error.to_string(),
            "entry \"file\" must be one of databases, entry-points, files, host-links, \
             key-value, listening, missing-imports, service-variables"
        );
    }

    #[test]
    fn the_label_has_the_prefix_of_interfaces() {
        assert!(ENFORCEMENT_LABEL.starts_with(crate::annotations::interfaces::LABEL_PREFIX));
    }
}
