//! Determines the origin of an image in Docker's store. The runtime only contacts a registry for
//! images that came from one.

use bollard::ClientVersion;
use bollard::models::ImageInspect;
use coracle_api::well_known::{BUILT_IMAGE_HOST, DEV_IMAGE_HOST};
use coracle_runtime::{canonical_image_name, image_id, repository_of};

/// The first API version in which the containerd image store reports an image's origin.
const IDENTITY_API: (usize, usize) = (1, 53);

/// The relation of an image to the registry in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The image was built, loaded or tagged on this machine, and is unrelated to that registry.
    Machine,
    /// The image was pulled from that registry or pushed to it.
    Registry,
    /// The Engine does not report the origin.
    Unknown,
}

/// Returns the origin of the image that Docker has under `name`.
pub(super) fn of(name: &str, found: &ImageInspect, version: &ClientVersion) -> Origin {
    let Some(repository) = repository(name) else {
        return Origin::Unknown;
    };
    // No registry has these hosts. Podman and the containerd store give their images digests too.
    if matches!(
        repository.split_once('/'),
        Some((BUILT_IMAGE_HOST | DEV_IMAGE_HOST, _))
    ) {
        return Origin::Machine;
    }
    let is_from_registry = if is_in_containerd(found) {
        if (version.major_version, version.minor_version) < IDENTITY_API {
            return Origin::Unknown;
        }
        let pulled = found
            .identity
            .iter()
            .filter_map(|identity| identity.pull.as_ref())
            .flatten();
        let mut from = pulled.filter_map(|pull| pull.repository.as_deref());
        from.any(|from| remembered(from) == remembered(&repository))
    } else {
        // The classic store only has a repository digest after a pull or a push.
        found
            .repo_digests
            .iter()
            .flatten()
            .any(|digest| self::repository(digest).as_ref() == Some(&repository))
    };
    if is_from_registry {
        Origin::Registry
    } else {
        Origin::Machine
    }
}

/// Returns whether an image is in the containerd image store. That store reports the image's own ID
/// as the digest for each of its names.
fn is_in_containerd(found: &ImageInspect) -> bool {
    let digests = || {
        found
            .repo_digests
            .iter()
            .flatten()
            .filter_map(|digest| digest.split_once('@'))
    };
    found.descriptor.is_some() || digests().any(|(_, digest)| Some(digest) == found.id.as_deref())
}

/// Returns the canonical repository of a name, such as `docker.io/library/web`.
pub(super) fn repository(name: &str) -> Option<String> {
    Some(repository_of(&canonical_image_name(name).ok()?).to_owned())
}

/// Returns a canonical name with either a tag or a digest, because Docker ignores the tag if a name
/// has both. An invalid name stays as it is.
pub(super) fn reference(name: &str) -> String {
    let canonical = canonical_image_name(name).unwrap_or_else(|_| name.to_owned());
    match canonical.split_once('@') {
        Some((_, digest)) => image_id(&canonical, digest),
        None => canonical,
    }
}

/// Returns each name of an image as a [`reference()`].
pub(super) fn references(found: &ImageInspect) -> Vec<String> {
    let names = found.repo_tags.iter().chain(&found.repo_digests).flatten();
    names.map(|name| reference(name)).collect()
}

/// Returns whether this is one of the image's names. Docker also finds an image by its ID.
pub(super) fn is_named(name: &str, found: &ImageInspect) -> bool {
    references(found).contains(&reference(name))
}

/// Normalizes a repository as the containerd image store records it. The registry loses its port,
/// and a registry without a dot is mistaken for a Docker Hub user.
fn remembered(repository: &str) -> String {
    let repository = repository.strip_prefix("docker.io/").unwrap_or(repository);
    match repository.split_once('/') {
        Some((registry, path)) => {
            format!("{}/{path}", registry.split(':').next().unwrap_or(registry))
        }
        None => repository.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const CLASSIC: ClientVersion = ClientVersion {
        major_version: 1,
        minor_version: 41,
    };
    const SILENT: ClientVersion = ClientVersion {
        major_version: 1,
        minor_version: 52,
    };
    const TELLING: ClientVersion = ClientVersion {
        major_version: 1,
        minor_version: 53,
    };

    fn origin(name: &str, version: ClientVersion, found: Value) -> Origin {
        of(name, &serde_json::from_value(found).unwrap(), &version)
    }

    fn digest(digit: char) -> String {
        format!("sha256:{}", String::from(digit).repeat(64))
    }

    #[test]
    fn in_the_classic_store_only_a_registry_gives_digests_and_each_for_its_own_name() {
        let built = json!({"Id": digest('a'), "RepoTags": ["web:latest"], "RepoDigests": []});
        assert_eq!(origin("web", CLASSIC, built), Origin::Machine);
        let from = |name: &str| json!({"Id": digest('a'), "RepoDigests": [format!("{name}@{}", digest('b'))]});
        assert_eq!(origin("web:v1", CLASSIC, from("web")), Origin::Registry);
        assert_eq!(
            origin("docker.io/library/web", CLASSIC, from("web")),
            Origin::Registry
        );
        assert_eq!(
            origin("localhost:5000/web", CLASSIC, from("localhost:5000/web")),
            Origin::Registry
        );
        assert_eq!(
            origin("web", CLASSIC, from("alpine")),
            Origin::Machine,
            "`docker tag alpine web`"
        );
    }

    #[test]
    fn in_the_containerd_store_every_image_has_a_digest_and_its_identity_says_where_it_came_from() {
        let image = |name: &str, identity: Value| {
            let id = digest('a');
            json!({"Id": &id, "RepoDigests": [format!("{name}@{id}")], "Identity": identity})
        };
        let pulled = |from: &str| json!({"Pull": [{"Repository": from}]});
        let built = json!({"Build": [{"Ref": "builder/builder/ref"}]});
        assert_eq!(
            origin("web", SILENT, image("web", Value::Null)),
            Origin::Unknown
        );
        assert_eq!(origin("web", TELLING, image("web", built)), Origin::Machine);
        assert_eq!(
            origin("web", TELLING, image("web", Value::Null)),
            Origin::Machine,
            "`docker load`"
        );
        assert_eq!(
            origin(
                "web",
                TELLING,
                image("web", pulled("docker.io/library/web"))
            ),
            Origin::Registry
        );
        assert_eq!(
            origin(
                "web",
                TELLING,
                image("web", pulled("docker.io/library/alpine"))
            ),
            Origin::Machine
        );
        let private = image(
            "registry:5000/team/web",
            pulled("docker.io/registry/team/web"),
        );
        assert_eq!(
            origin("registry:5000/team/web", TELLING, private),
            Origin::Registry
        );
    }
}
