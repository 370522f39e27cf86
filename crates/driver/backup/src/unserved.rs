//! The objects of a backup that this version would not serve.
//!
//! An earlier version may still serve them. Its owner learns of them before an upgrade, when the
//! new binary inspects a backup. So whatever makes a version refuse stored objects belongs here.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api::resources::PODS;
use coracle_api::typed::{Container, Pod};
use coracle_store::View;

/// How the IDs of WebAssembly containers begin.
const GUEST_ID_PREFIX: &str = "wasmtime://";

/// Collects the reasons while a backup is read.
pub(crate) struct Unserved {
    reasons: BTreeSet<String>,
    /// Those that no file has been found in yet.
    covered: Vec<CoveredDirectory>,
}

/// A directory of a claim at which a guest mounts another volume. WASI cannot hide its files, so
/// the guest does not start if it has any.
struct CoveredDirectory {
    /// `NAMESPACE/NAME`.
    claim: String,
    path: PathBuf,
    reason: String,
}

impl Unserved {
    pub(crate) fn of(view: &View) -> Self {
        let ingresses = coracle_network::ingress::unserved(view).map(|fault| {
            let key = &fault.ingress;
            format!("ingress {}/{}: {}", key.namespace, key.name, fault.message)
        });
        let mut unserved = Self {
            reasons: ingresses.collect(),
            covered: Vec::new(),
        };
        for object in view.list(&PODS, None) {
            let value = object.value(None);
            let pod = Pod(&value);
            let mut statuses = pod.status().init_and_main_statuses();
            if statuses.any(|status| status.container_id().starts_with(GUEST_ID_PREFIX)) {
                let workload = view.workload_of(object).key();
                let name = format!("{}/{}", workload.namespace, workload.name);
                for container in pod.spec().init_and_main_containers() {
                    unserved.find_covered(&name, pod, container);
                }
            }
        }
        unserved
    }

    fn find_covered(&mut self, workload: &str, pod: Pod<'_>, container: Container<'_>) {
        for outer in container.volume_mounts() {
            let mut volumes = pod.spec().volumes();
            let volume = volumes.find(|volume| volume.name() == outer.name());
            let Some(claim) = volume.and_then(|it| it.persistent_volume_claim().present()) else {
                continue;
            };
            for inner in container.volume_mounts() {
                let Ok(rest) = Path::new(inner.mount_path()).strip_prefix(outer.mount_path())
                else {
                    continue;
                };
                let path = Path::new(outer.sub_path()).join(rest);
                let covers_itself =
                    inner.name() == outer.name() && path == Path::new(inner.sub_path());
                if covers_itself || outer.mount_path() == "/" || rest.as_os_str().is_empty() {
                    continue;
                }
                let reason = format!(
                    "the pods of {workload}: WebAssembly cannot start while the mount at {} covers \
                     files of the claim {}; move them out of that directory",
                    inner.mount_path(),
                    claim.claim_name()
                );
                self.covered.push(CoveredDirectory {
                    claim: format!("{}/{}", pod.metadata().namespace(), claim.claim_name()),
                    path,
                    reason,
                });
            }
        }
    }

    /// Takes note of a file of the claim `NAMESPACE/NAME`.
    pub(crate) fn add_file(&mut self, claim: &str, file: &Path) {
        let has_it = |it: &mut CoveredDirectory| {
            it.claim == claim && file.parent().is_some_and(|up| up.starts_with(&it.path))
        };
        let found = self.covered.extract_if(.., has_it);
        self.reasons.extend(found.map(|directory| directory.reason));
    }

    pub(crate) fn into_reasons(self) -> Vec<String> {
        self.reasons.into_iter().collect()
    }
}
