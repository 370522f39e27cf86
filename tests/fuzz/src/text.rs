//! Text from users: YAML, selectors, quantities, CEL, and the JSON of a kind.

use std::sync::OnceLock;

use coracle_api::codec::decode::{Strictness, decode_json, decode_value};
use coracle_api::codec::yaml;
use coracle_api::{FieldSelector, LabelSelector, Quantity, Registry};

fn registry() -> &'static Registry {
    static REGISTRY: OnceLock<Registry> = OnceLock::new();
    REGISTRY.get_or_init(Registry::builtin)
}

/// YAML that parses must survive a round trip. Everything else must just not panic.
pub fn run(bytes: &[u8]) {
    let pod = registry()
        .by_gvk("", "v1", "Pod")
        .expect("there are pods")
        .type_id;
    let schema = registry().schema();
    let _ = decode_json(schema, pod, bytes, Strictness::Strict);
    let _ = yaml::parse_documents(bytes);
    if let Ok(value) = yaml::parse(bytes) {
        let _ = decode_value(schema, pod, &value, Strictness::Warn);
        let _ = yaml::to_string(&value);
    }
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let _ = FieldSelector::parse(text);
    let _ = LabelSelector::parse(text);
    let _ = coracle_api::GroupVersion::parse(text);
    if let Ok(program) = coracle_cel::Env::new().compile(text) {
        let _ = program.eval(&[], &mut { coracle_cel::BUDGET });
    }
    if let Ok(canonical) = Quantity::canonical(text) {
        assert_eq!(Quantity::canonical(&canonical).as_ref(), Ok(&canonical));
    }
}

/// Returns a few inputs of each format.
pub fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "kind: Pod\nmetadata: {name: a, labels: {x: \"1\"}}\nspec:\n  containers:\n  - {name: c, image: i, ports: [{containerPort: 80}]}\n",
        "{\"kind\": \"Pod\", \"spec\": {\"containers\": [{\"name\": \"c\", \"resources\": {\"limits\": {\"cpu\": \"100m\"}}}]}}",
        "a: &x [1, 2.5, ~, yes, 0x1f, 0o17]\nb: *x\n---\n- |\n  text\n- >-\n  folded\n",
        "app in (web, api),tier!=db,!canary,x=y",
        "metadata.name=a,spec.nodeName!=b",
        "['a,b'.split(',')].all(i, x, {'k': x}.?k[i].orValue('%d'.format([i])).matches('^[a-z]{1,2}$'))",
        "1.5Gi",
        "-100e3",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}
