//! Recognizes Docker Engine's errors by their text.
//!
//! The Engine reports these errors with generic status codes, or passes on a registry's own
//! message.

/// Returns whether a registry denied access to an image.
pub(crate) fn is_refusal(error: &str) -> bool {
    is_denied(error)
        || [
            "unauthorized",
            "no basic auth credentials",
            "authentication required",
        ]
        .iter()
        .any(|words| error.contains(words))
}

/// Returns whether a denial says so explicitly. Other denials only mention missing HTTP
/// credentials.
pub(crate) fn is_denied(error: &str) -> bool {
    error.contains("denied")
}

/// Returns whether the registry might not have the image. Registries also deny access to unknown
/// names.
pub(crate) fn is_unknown_image(error: &str) -> bool {
    is_refusal(error)
        || ["not found", "manifest unknown", "name unknown"]
            .iter()
            .any(|words| error.contains(words))
}

/// Returns whether the image exists, but not for this machine's platform.
pub(crate) fn is_other_platform(error: &str) -> bool {
    error.contains("no matching manifest") || error.contains("no match for platform")
}

/// Returns whether a new network's address range overlaps that of an existing one.
pub(crate) fn is_overlapping_range(error: &str) -> bool {
    error.contains("overlap") || error.contains("is already used on the host")
}

/// Returns whether another request is already removing the container.
pub(crate) fn is_being_removed(error: &str) -> bool {
    error.contains("is already in progress")
}
