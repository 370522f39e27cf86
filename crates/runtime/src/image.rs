//! The image types of the runtime port: pull policies, credentials and results.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::RuntimeKind;

/// Which pull an answer belongs to; chosen by the agent, never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PullId(pub u64);

/// `imagePullPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PullPolicy {
    /// Ask the registry whether there is a newer one.
    Always,
    /// Fetch only a missing image.
    IfNotPresent,
    /// Never fetch.
    Never,
}

impl PullPolicy {
    /// Reads a policy, with the API server's default for the image where it is absent.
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

/// A user of a registry.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Login {
    /// The name.
    pub username: String,
    /// The password, or a token that stands for one.
    pub password: String,
}

impl Login {
    /// Docker's user name for a login with an identity token instead of a password.
    pub const TOKEN_USER: &str = "<token>";

    /// A user with an identity token.
    pub fn of_token(token: String) -> Self {
        Self {
            username: Self::TOKEN_USER.to_owned(),
            password: token,
        }
    }

    /// The identity token, if the login has one.
    pub fn identity_token(&self) -> Option<&str> {
        (self.username == Self::TOKEN_USER).then_some(self.password.as_str())
    }
}

/// Commands may be logged; passwords may not.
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
    /// The name and digest, as `status.containerStatuses[].imageID` shows it.
    pub id: String,
    /// Its size in bytes.
    pub size: u64,
    /// Whether it was there already.
    pub present: bool,
    /// How long fetching took, in milliseconds; zero when it was there.
    pub pull_millis: u64,
    /// How long it took with waiting for other pulls to end, in milliseconds; zero when it was
    /// there.
    #[serde(default)]
    pub waited_millis: u64,
    /// The image's runtime, which applies if the pod names none.
    pub runtime: RuntimeKind,
    /// The user that it runs as where the pod says none, as the image names it (`1000`, `web:web`);
    /// empty: root.
    #[serde(default)]
    pub user: String,
}

impl ImageInfo {
    /// A WebAssembly image that was there already.
    pub fn present(id: impl Into<String>, size: u64) -> Self {
        Self {
            id: id.into(),
            size,
            present: true,
            pull_millis: 0,
            waited_millis: 0,
            runtime: RuntimeKind::Wasm,
            user: String::new(),
        }
    }
}

/// Why a pull failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageError {
    /// The name is no image reference: `InvalidImageName`.
    InvalidName(String),
    /// The image is absent and may not be fetched: `ErrImageNeverPull`.
    NeverPull,
    /// It could not be fetched: `ErrImagePull`, then `ImagePullBackOff`.
    Pull(String),
    /// The image exists but needs another runtime. If no runtime is left to ask, this counts as
    /// [`Self::Pull`].
    OtherKind(RuntimeKind, String),
}

impl ImageError {
    /// The failure as a sentence about an image.
    pub fn sentence(self, image: &str) -> String {
        match self {
            Self::NeverPull => format!("image {image:?} is not present with pull policy of Never"),
            Self::InvalidName(why) | Self::Pull(why) | Self::OtherKind(_, why) => {
                format!("failed to pull image {image:?}: {why}")
            }
        }
    }

    /// The error for a WebAssembly image that is not in the node's store, where nothing fetches it.
    pub fn not_stored(image: &str, policy: PullPolicy) -> Self {
        match policy {
            PullPolicy::Never => Self::NeverPull,
            PullPolicy::Always | PullPolicy::IfNotPresent => Self::Pull(format!(
                "image {image:?} is not in the node's image store; import it with `coracle image import {image} FILE`"
            )),
        }
    }
}

/// An image that a node holds, for image collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    /// The id, as in [`ImageInfo::id`] and [`super::RuntimeCommand::RemoveImage`].
    pub id: String,
    /// The bytes that its removal frees.
    pub size: u64,
}

/// The capacity and free space of the file system that holds a node's images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUse {
    /// The size of the file system, in bytes.
    pub capacity: u64,
    /// The free bytes.
    pub available: u64,
}
