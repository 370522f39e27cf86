//! The image types of the runtime interface: pull policies, credentials and results.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::RuntimeKind;

/// Matches a result to its pull. The agent chooses the ID and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PullId(pub u64);

/// `imagePullPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PullPolicy {
    /// Always ask the registry for the current image.
    Always,
    /// Pull only if the image is missing.
    IfNotPresent,
    /// Never pull.
    Never,
}

impl PullPolicy {
    /// Parses a policy. If there is none, uses the API server's default for the image.
    pub fn of(text: Option<&str>, image: &str) -> Self {
        let last = image.rsplit('/').next().unwrap_or(image);
        let floats =
            !image.contains('@') && last.split_once(':').is_none_or(|(_, tag)| tag == "latest");
        match text {
            Some("Never") => Self::Never,
            Some("Always") => Self::Always,
            None if floats => Self::Always,
            _ => Self::IfNotPresent,
        }
    }
}

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Login {
    pub username: String,
    /// The password, or a token used in its place.
    pub password: String,
}

impl Login {
    /// The username that Docker uses for a login with an identity token instead of a password.
    pub const TOKEN_USER: &str = "<token>";

    /// Creates a login from an identity token.
    pub fn of_token(token: String) -> Self {
        Self {
            username: Self::TOKEN_USER.to_owned(),
            password: token,
        }
    }

    /// Returns the identity token, if the login has one.
    pub fn identity_token(&self) -> Option<&str> {
        (self.username == Self::TOKEN_USER).then_some(self.password.as_str())
    }
}

/// Omits the password, because commands may be logged.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// An image in the node's store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    /// The name and digest, as shown in `status.containerStatuses[].imageID`.
    pub id: String,
    /// The size in bytes.
    pub size: u64,
    /// Whether the image was already present.
    pub present: bool,
    /// The duration of the pull in milliseconds, or zero if the image was present.
    pub pull_millis: u64,
    /// Like `pull_millis`, but including the time spent waiting for other pulls.
    #[serde(default)]
    pub waited_millis: u64,
    /// The image's runtime, which applies if the pod names none.
    pub runtime: RuntimeKind,
    /// The image's default user, such as `1000` or `web:web`. Empty means root.
    #[serde(default)]
    pub user: String,
    /// The directories that the image declares with `VOLUME`.
    #[serde(default)]
    pub volumes: Vec<String>,
}

impl ImageInfo {
    /// Describes a WebAssembly image that was already present.
    pub fn present(id: impl Into<String>, size: u64) -> Self {
        Self {
            id: id.into(),
            size,
            present: true,
            pull_millis: 0,
            waited_millis: 0,
            runtime: RuntimeKind::Wasm,
            user: String::new(),
            volumes: Vec::new(),
        }
    }
}

/// Why a pull failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageError {
    /// The name is not a valid image reference (`InvalidImageName`).
    InvalidName(String),
    /// The image is missing and the policy forbids pulling it (`ErrImageNeverPull`).
    NeverPull,
    /// The pull failed (`ErrImagePull`, then `ImagePullBackOff`).
    Pull(String),
    /// The image exists but needs another runtime. If there is no other runtime to try, this counts
    /// as [`Self::Pull`].
    OtherKind(RuntimeKind, String),
}

impl ImageError {
    /// Formats the error as a message about `image`.
    pub fn into_message(self, image: &str) -> String {
        match self {
            Self::NeverPull => format!("image {image:?} is not present with pull policy of Never"),
            Self::InvalidName(cause) | Self::Pull(cause) | Self::OtherKind(_, cause) => {
                format!("failed to pull image {image:?}: {cause}")
            }
        }
    }

    /// Returns the error for a WebAssembly image that is missing from a node that cannot pull it.
    pub fn not_stored(image: &str, policy: PullPolicy) -> Self {
        match policy {
            PullPolicy::Never => Self::NeverPull,
            PullPolicy::Always | PullPolicy::IfNotPresent => Self::Pull(format!(
                "image {image:?} is not in the node's image store; import it with `coracle image import {image} FILE`"
            )),
        }
    }
}

/// An image on the node, as seen by image garbage collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    /// The ID, as in [`ImageInfo::id`] and [`super::RuntimeCommand::RemoveImage`].
    pub id: String,
    /// The number of bytes that removing the image frees.
    pub size: u64,
}

/// The capacity and free space of the file system that holds a node's images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// The size of the file system, in bytes.
    pub capacity: u64,
    /// The free bytes.
    pub available: u64,
}
