//! Why a PersistentVolumeClaim has no volume, or does not go away.

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES};
use coracle_api::storage;
use serde_json::Value;

use crate::Sight;
use crate::finding::Finding;
use crate::value::{is_deleted, message, name, namespace, scope, text, word};

pub(crate) fn find(sight: &Sight<'_>, claim: &Value) -> Finding {
    let (name, volume) = (name(claim), text(&claim["spec"]["volumeName"]));
    if is_deleted(claim)
        && let Some(user) = user(sight, claim)
    {
        return Finding::waiting(format!("The deletion of claim {name} waits for pod {user}, which uses it."))
            .run("Delete the pod, if its data may go.", format!("kubectl delete pod/{}{}", word(&user), scope(claim)));
    }
    Finding::of_finalizers(claim).unwrap_or_else(|| match text(&claim["status"]["phase"]) {
        "Bound" => Finding::healthy(format!("Claim {name} is bound to the volume {volume}.")),
        "Lost" => Finding::failing(format!("Claim {name} has lost its volume {volume}."))
            .advise("Restore the PersistentVolume, or create the claim anew."),
        _ if !volume.is_empty() && matches!(sight.object(PERSISTENT_VOLUMES, "", volume), Ok(None)) => {
            Finding::failing(format!("Claim {name} needs the PersistentVolume {volume}, which does not exist."))
                .run("Create the volume, or name an existing one.", "kubectl get pv")
        }
        _ => pending(sight, claim),
    })
}

fn pending(sight: &Sight<'_>, claim: &Value) -> Finding {
    let (name, class_name) = (name(claim), text(&claim["spec"]["storageClassName"]));
    match (sight.object(STORAGE_CLASSES, "", class_name), sight.warning(claim)) {
        (Ok(None), _) if !class_name.is_empty() => Finding::failing(format!(
            "Claim {name} needs the StorageClass {class_name}, which does not exist."
        ))
        .run("Create the claim anew with an existing class, or with none for the default.", "kubectl get storageclass"),
        (_, Some(event)) => Finding::failing(format!("Claim {name} gets no volume: {}.", message(&event))),
        (Ok(None), None) => {
            Finding::failing(format!("Claim {name} has no StorageClass, and no PersistentVolume fits it."))
                .run("Create a volume of its size and access modes, or name a class.", "kubectl get pv,storageclass")
        }
        (Ok(Some(class)), None) => {
            let has_node = claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_string();
            if class["volumeBindingMode"] != "WaitForFirstConsumer" || has_node {
                return Finding::waiting(format!(
                    "Claim {name} waits for the provisioner {}.",
                    text(&class["provisioner"])
                ))
                .advise("Check that this provisioner runs in the cluster.");
            }
            let finding =
                Finding::waiting(format!("Claim {name} gets its volume when the scheduler places a pod that uses it."));
            match user(sight, claim) {
                Some(user) => {
                    finding.run("Ask about that pod.", format!("coracle why pod/{}{}", word(&user), scope(claim)))
                }
                None => finding,
            }
        }
        (Err(_), None) => Finding::unknown(format!("claim {name} is pending, and you may not read its StorageClass")),
    }
}

/// The name of a pod that mounts the claim.
fn user(sight: &Sight<'_>, claim: &Value) -> Option<String> {
    let pods = sight.list(PODS, namespace(claim)).ok()?;
    let user = pods.iter().find(|pod| storage::claims_of(pod).any(|used| *used.name == *name(claim)))?;
    Some(user.key().name.to_string())
}
