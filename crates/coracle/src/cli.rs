//! Internals that only the `coracle` binary needs. This module is not part of the library's API,
//! and may change without notice.

use bytes::Bytes;
use coracle_api::Registry;
pub use coracle_apiserver::{Components, Plugin, Plugins};
pub use coracle_backup as backup;
pub use coracle_backup::schedule::check_directory as check_backup_directory;
pub use coracle_backup::{claim_in_backup, restore};
pub use coracle_engine::FEATURE_LEVEL;
use coracle_routes::types::{ApplyParameters, ScheduleChange};

use crate::{ApplyOptions, Cluster, ClusterBuilder, Error, ErrorKind, Manifest};
pub use coracle_credentials::tls::{CertificateRequest, Expiry};
pub use coracle_manifest::is_compose_document;
pub use coracle_manifest::options::WAIT_MAX;
pub use coracle_manifest::report::{Report, State, Update};
pub use coracle_manifest::route::UPDATES;
pub use coracle_manifest::run::Verb;
#[cfg(feature = "docker")]
pub use coracle_member::data_plane::help_host_network;
pub use coracle_member::envtest::Substitute;
#[cfg(feature = "docker")]
pub use coracle_member::is_local_image;
pub use coracle_member::recovery::Recovery;
#[cfg(feature = "docker")]
pub use coracle_member::recovery::delete_container_files;
pub use coracle_member_handle::clock::Clock;
pub use coracle_member_handle::member_file::{holds_worker, last_address, last_members, last_name};
pub use coracle_node_driver::claims::{LocalVolume, local_volumes, shell_word};
pub use coracle_node_driver::images::{
    ARCHIVE_BYTES_MAX, ARCHIVE_HEAD_BYTES, IMAGE_BYTES_MAX, Image, ImageDirectory, is_archive,
};
#[cfg(feature = "registry")]
pub use coracle_node_driver::registries::{push_image, wasm_digest};
pub use coracle_node_driver::volumes::{
    Repacked, check_archive, pack_directory, repack, save_archive,
};
pub use coracle_runtime::image_volumes::{UNMOUNTED_VOLUME, mount_path, unmounted_volumes};
pub use coracle_runtime::{PORTS_UNREACHABLE, canonical_image_name, repository_of};
#[cfg(feature = "wasm")]
pub use coracle_runtime_wasm::compile_if_child;

/// Returns whether other machines can join. That requires a data directory, a listener, and a
/// single member in this process.
pub fn accepts_joins(cluster: &Cluster) -> bool {
    cluster.accepts_joins()
}

/// Whether this process's member is a worker, which serves no API.
pub fn is_worker(cluster: &Cluster) -> bool {
    cluster.server().replica.is_worker
}

/// Makes the schedule that an early version has kept in a member's options that of the cluster.
pub async fn adopt_backup_schedule(cluster: &Cluster, change: ScheduleChange) -> Result<(), Error> {
    cluster.server().adopt_backup_schedule(change).await?;
    Ok(())
}

/// Returns the members as this process's connections show them, without contacting any. Only
/// [`Cluster::status`] says which losses they survive.
pub fn connected_members(cluster: &Cluster) -> coracle_why::Members {
    cluster.server().connected_members()
}

/// Like [`Cluster::shutdown`], but returns a message for everything that could not be saved. If
/// a client has stopped the cluster, that client gets the messages instead.
pub async fn shut_down(cluster: Cluster) -> Vec<String> {
    let unsaved = cluster.members.shutdown().await;
    unsaved.iter().map(ToString::to_string).collect()
}

/// Waits until [`Cluster::token`] differs from `known`. [`Cluster::ca_certificate`] changes with
/// it.
pub async fn until_keys_change(cluster: &Cluster, known: &str) {
    let mut trust = cluster.server().api.keyring().subscribe();
    // This cannot fail, because the cluster holds the sender.
    let _ = trust.wait_for(|trust| trust.identity.token != known).await;
}

/// Returns one line of advice for the owner of a removed member: how to rejoin, and which claims
/// that would destroy.
pub fn advice_for_removed(cluster: &Cluster) -> String {
    cluster.members.advice_for_removed()
}

/// Stops and starts members at the request of clients (`coracle members stop`). Never returns.
/// Without this task, the cluster rejects such requests.
pub async fn handle_member_commands(cluster: &Cluster) {
    cluster.members.handle_commands().await;
}

/// Builder options that only the binary uses.
pub trait CliOptions {
    /// Overrides [`FEATURE_LEVEL`] with a level of 1 or more, for upgrade tests. A cluster uses the
    /// lowest level among its members. A member whose level is below its cluster's stops with an
    /// error.
    #[must_use]
    fn feature_level(self, level: u32) -> Self;

    /// Adds descriptions of types and fields to the OpenAPI documents, and thereby to
    /// `kubectl explain`. The text is in the format of [`coracle_api::openapi::DescriptionTable`].
    /// The server calls the function when a client first reads such a document.
    #[must_use]
    fn descriptions(self, text: fn() -> String) -> Self;

    /// Lets an in-memory cluster stand in for a test suite's kube-apiserver.
    #[must_use]
    fn substitute(self, settings: Substitute) -> Self;

    /// Lets a helper configure the host network if this process lacks the privilege. Docker Engine
    /// runs the current binary with these arguments, as root in the host's network namespace. The
    /// binary must then do nothing but call [`help_host_network`]. The helper exits when this
    /// process does.
    #[cfg(feature = "docker")]
    #[must_use]
    fn host_network_helper(self, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self;
}

impl CliOptions for ClusterBuilder {
    fn feature_level(mut self, level: u32) -> Self {
        self.config.feature_level = Some(level.max(1));
        self
    }

    fn descriptions(mut self, text: fn() -> String) -> Self {
        self.config.descriptions = Some(text);
        self
    }

    fn substitute(mut self, settings: Substitute) -> Self {
        self.config.substitute = Some(settings);
        self
    }

    #[cfg(feature = "docker")]
    fn host_network_helper(
        mut self,
        arguments: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.config.host_network_helper = Some(arguments.into_iter().map(Into::into).collect());
        self
    }
}

/// Rejects kinds that no cluster can serve, so that the caller can fail before it starts a cluster.
pub fn check_kinds(manifest: &Manifest) -> Result<(), Error> {
    let registry = Registry::builtin();
    for entry in &manifest.entries {
        let version = &entry.version;
        if !registry.is_valid_crd_group(&version.group)
            && registry
                .by_gvk(&version.group, &version.version, &entry.kind)
                .is_none()
        {
            let status = entry.unserved(&registry);
            return Err(Error::new(ErrorKind::Invalid, &status.message).at(entry.locate(&status)));
        }
    }
    Ok(())
}

/// Returns the parameters and body of a request that applies or deletes a manifest.
pub fn request(manifest: &Manifest, options: &ApplyOptions) -> (ApplyParameters, Bytes) {
    let objects: Vec<&[u8]> = manifest.entries.iter().map(|entry| &*entry.json).collect();
    (options.to_parameters(), objects.join(&b'\n').into())
}

/// Adds the source locations and warnings of the manifest's own files to the response to a
/// [`request`].
pub fn relocate(report: &mut Report, manifest: &Manifest) {
    for object in &mut report.objects {
        if let Some(entry) = manifest.entries.get(object.index) {
            object.location = object
                .status
                .as_ref()
                .map_or_else(|| entry.start(), |status| entry.locate(status));
            object.warnings.splice(..0, entry.warnings.iter().cloned());
        }
    }
}

/// Returns the administrator's client of a cluster in this process.
pub fn client<E: From<Error>>(cluster: &Cluster) -> coracle_client::Client<E> {
    cluster.api().client()
}

/// Returns whether a waiting apply would consider this object done, for the workspace's tests.
pub fn is_ready(resource: &coracle_api::GroupResource, object: &serde_json::Value) -> bool {
    use coracle_manifest::condition::{Progress, of_applied};
    matches!(
        of_applied(resource, object),
        Progress::Met | Progress::AtRest(_)
    )
}

/// Returns the members behind a cluster, for the workspace's tests of their internals.
pub fn member_set(cluster: &Cluster) -> &coracle_member::member_set::MemberSet {
    &cluster.members
}
