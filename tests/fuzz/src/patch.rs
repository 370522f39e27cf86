//! Patches of every type, applied to an object of a known kind or to arbitrary JSON.

use std::sync::OnceLock;

use coracle_api::patch::{COPIED_BYTES_MAX, json_patch, merge_patch, strategic_merge};
use coracle_api::{DEPTH_MAX, Registry, is_deeper_than};
use serde_json::Value;

fn registry() -> &'static Registry {
    static REGISTRY: OnceLock<Registry> = OnceLock::new();
    REGISTRY.get_or_init(Registry::builtin)
}

/// The maximum number of bytes that one byte of text takes in JSON, as in `\u0001`.
const ESCAPED: usize = 6;

/// The bytes are two JSON texts with a zero between them: the target, and the patch.
pub fn run(bytes: &[u8]) {
    let Some(middle) = bytes.iter().position(|byte| *byte == 0) else {
        return;
    };
    let value = &bytes[..middle];
    let patch = &bytes[middle + 1..];
    let (Ok(value), Ok(patch)) = (
        serde_json::from_slice::<Value>(value),
        serde_json::from_slice::<Value>(patch),
    ) else {
        return;
    };
    if let Ok(patched) = json_patch(&value, &patch) {
        let text = patched.to_string();
        let size_max = bytes.len() * ESCAPED + COPIED_BYTES_MAX * ESCAPED;
        assert!(
            text.len() <= size_max,
            "{} bytes came of {}",
            text.len(),
            bytes.len()
        );
        assert!(
            !is_deeper_than(&patched, DEPTH_MAX) || is_deeper_than(&value, DEPTH_MAX),
            "a patch made it too deep"
        );
        if !is_deeper_than(&patched, DEPTH_MAX) {
            assert_eq!(
                serde_json::from_str::<Value>(&text).ok(),
                Some(patched),
                "what is stored is read again as it was"
            );
        }
    }
    if let Ok(merged) = merge_patch(&value, &patch) {
        assert_eq!(
            merge_patch(&merged, &patch).as_ref().ok(),
            Some(&merged),
            "merging twice is merging once"
        );
    }
    let deployment = registry()
        .by_gvk("apps", "v1", "Deployment")
        .expect("there are Deployments")
        .type_id;
    let _ = strategic_merge(registry().schema(), deployment, &value, &patch);
}

/// A Deployment's template, with a patch of each kind.
pub fn seeds() -> Vec<Vec<u8>> {
    let object = r#"{"metadata":{"name":"a","labels":{"x":"y"}},"spec":{"template":{"spec":{"containers":[{"name":"c","image":"i","ports":[{"containerPort":80}]}]}}}}"#;
    let patches = [
        r#"[{"op":"test","path":"/metadata/name","value":"a"},{"op":"add","path":"/spec/template/spec/containers/-","value":{}},{"op":"move","from":"/metadata/labels","path":"/x"},{"op":"remove","path":"/x"}]"#,
        r#"[{"op":"copy","from":"/metadata","path":"/metadata/labels"},{"op":"copy","from":"/metadata","path":"/metadata/labels"},{"op":"move","from":"/spec","path":"/metadata/labels/labels/x"}]"#,
        r#"{"metadata":{"labels":{"x":null,"z":"1"}}}"#,
        r#"{"spec":{"template":{"spec":{"containers":[{"name":"c","$patch":"delete"},{"name":"d","image":"j"}],"$setElementOrder/containers":[{"name":"d"}]}}}}"#,
        r#"{"$patch":"replace","spec":{"$retainKeys":["template"],"template":{"$deleteFromPrimitiveList/x":["a"]}}}"#,
    ];
    patches
        .map(|patch| [object.as_bytes(), b"\0", patch.as_bytes()].concat())
        .to_vec()
}
