//! Recognizes Docker Engine's errors by their text.
//!
//! The Engine reports these causes under generic status codes, or passes on a registry's own words.

/// Whether a registry refused access to an image.
pub(crate) fn is_refusal(error: &str) -> bool {
    says_denied(error)
        || [
            "unauthorized",
            "no basic auth credentials",
            "authentication required",
        ]
        .iter()
        .any(|words| error.contains(words))
}

/// Whether a refusal says so plainly. Others only name the missing HTTP credentials.
pub(crate) fn says_denied(error: &str) -> bool {
    error.contains("denied")
}

/// Whether a registry may not have an image. Registries also refuse access to unknown names.
pub(crate) fn is_unknown_image(error: &str) -> bool {
    is_refusal(error)
        || ["not found", "manifest unknown", "name unknown"]
            .iter()
            .any(|words| error.contains(words))
}

/// Whether an image exists, but not for this machine's platform.
pub(crate) fn is_other_platform(error: &str) -> bool {
    error.contains("no matching manifest") || error.contains("no match for platform")
}

/// Whether a new network's address range overlaps that of an existing one.
pub(crate) fn is_overlapping_range(error: &str) -> bool {
    error.contains("overlap")
}

/// Whether another request is already removing a container.
pub(crate) fn is_being_removed(error: &str) -> bool {
    error.contains("is already in progress")
}
