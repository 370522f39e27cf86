//! The same files go through `kubectl apply` in one cluster and through `POST /coracle/v1/apply` in
//! another. The stored objects must agree.

use coracle_api::json::items;
use serde_json::Value;

use crate::harness::{Embedded, User};
use crate::tests;

tests! {
    posted_files_end_where_kubectl_apply_ends: [CurrentKubectl],
    posted_exports_end_where_kubectl_apply_ends: [CurrentKubectl],
    kubectl_and_coracle_prune_each_others_objects: [CurrentKubectl],
}

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

const FIRST: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: web, labels: {app: web, tier: front}, annotations: {note: first}}
data: {kept: '1', changed: '1', dropped: '1', nulled: '1', never: null}
---
{apiVersion: v1, kind: Secret, metadata: {name: web, labels: {app: web}}, data: {kept: MQ==, dropped: MQ==}}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {app: web}}
spec: {selector: {app: web, track: old}, ports: [{name: http, port: 80}, {name: admin, port: 81}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}, creationTimestamp: null}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      volumes: [{name: data}]
      containers:
      - {name: main, image: 'web:1', env: [{name: A, value: a}, {name: B, value: b}], livenessProbe: {tcpSocket: {port: 80}}}
      - {name: sidecar, image: 'sidecar:1'}
status: {}
";

/// Changes values, drops keys, list items and whole structs, and switches between alternatives.
const SECOND: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: web, labels: {app: web}}
data: {kept: '1', changed: '2', nulled: null}
---
{apiVersion: v1, kind: Secret, metadata: {name: web, labels: {app: web}}, data: {kept: MQ==}}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {app: web}}
spec: {selector: {app: web, track: new}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}}
spec:
  replicas: 3
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      volumes: [{name: data, configMap: {name: web}}]
      containers: [{name: main, image: 'web:2', env: [{name: B, value: c}]}]
";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A file that kubectl applies in one cluster, and that is posted to the other.
    Apply(&'static str),
    /// The arguments of a kubectl that runs in both.
    Kubectl(&'static str),
    /// Saves these objects as `export.yaml`, with every field. Several become a `List`.
    Export(&'static str),
    /// Like `Apply`, but the server rejects an object.
    Refused(&'static str),
}

use Step::{Apply, Export, Kubectl, Refused};

struct Pair {
    applied: Embedded,
    posted: Embedded,
}

impl Pair {
    fn new() -> Self {
        let pair = Self {
            applied: Embedded::without_nodes(),
            posted: Embedded::without_nodes(),
        };
        for cluster in pair.both() {
            cluster.write("first.yaml", FIRST);
            cluster.write("second.yaml", SECOND);
        }
        pair
    }

    fn both(&self) -> [&Embedded; 2] {
        [&self.applied, &self.posted]
    }

    /// Takes the steps in a new namespace, and compares the clusters after each file.
    fn compare(&self, namespace: &str, steps: &[Step]) {
        for cluster in self.both() {
            cluster.apply(&format!(
                "{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}"
            ));
        }
        for (number, step) in steps.iter().enumerate() {
            self.take(namespace, *step);
            if matches!(step, Apply(_) | Refused(_)) {
                let posted = stored(&self.posted, namespace);
                assert_eq!(
                    posted,
                    stored(&self.applied, namespace),
                    "{namespace}: step {number}, {step:?}"
                );
            }
        }
    }

    fn take(&self, namespace: &str, step: Step) {
        match step {
            Apply(file) | Refused(file) => {
                let succeeds = matches!(step, Apply(_));
                let applied = self.applied.run(&["apply", "-n", namespace, "-f", file]);
                assert_eq!(applied.code == Some(0), succeeds, "{applied:?}");
                let path = format!("/coracle/v1/apply?namespace={namespace}");
                let body = std::fs::read(self.posted.path(file)).expect("the file exists");
                let response = self
                    .posted
                    .http()
                    .send("POST", &path, "application/yaml", body)
                    .expect("it answers");
                assert_eq!(
                    response.code == 200,
                    succeeds,
                    "{namespace}: {}",
                    response.text
                );
            }
            Kubectl(arguments) => {
                for cluster in self.both() {
                    cluster.kubectl(&format!("-n {namespace} {arguments}"));
                }
            }
            Export(objects) => {
                for cluster in self.both() {
                    let arguments =
                        format!("-n {namespace} get {objects} -o yaml --show-managed-fields");
                    cluster.write("export.yaml", &cluster.kubectl(&arguments));
                }
            }
        }
    }
}

/// The objects with the label `app=web`, without the fields that differ between any two clusters.
fn stored(cluster: &User, namespace: &str) -> Vec<Value> {
    let mut objects = Vec::new();
    for (root, plural) in [
        ("api/v1", "configmaps"),
        ("api/v1", "secrets"),
        ("api/v1", "services"),
        ("apis/apps/v1", "deployments"),
    ] {
        let list = cluster.get(&format!(
            "/{root}/namespaces/{namespace}/{plural}?labelSelector=app%3Dweb"
        ));
        objects.extend(items(&list, "items").iter().cloned());
    }
    for object in &mut objects {
        remove(object, "", &["status"]);
        remove(object, "/spec", &["clusterIP", "clusterIPs"]);
        remove(
            object,
            "/metadata",
            &[
                "uid",
                "resourceVersion",
                "creationTimestamp",
                "generation",
                "managedFields",
            ],
        );
        remove(
            object,
            "/metadata/annotations",
            &[LAST_APPLIED, "deployment.kubernetes.io/revision"],
        );
        if object["metadata"]["annotations"]
            .as_object()
            .is_some_and(serde_json::Map::is_empty)
        {
            remove(object, "/metadata", &["annotations"]);
        }
    }
    objects
}

fn remove(object: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(fields) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

fn posted_files_end_where_kubectl_apply_ends() {
    let pair = Pair::new();
    let first = Apply("first.yaml");
    let second = Apply("second.yaml");
    pair.compare("new", &[first, second, first]);
    pair.compare("applied", &[Kubectl("apply -f first.yaml"), second, first]);
    // Without a record of an earlier file, kubectl removes nothing at first.
    pair.compare("created", &[Kubectl("create -f first.yaml"), second]);
    pair.compare("adopted", &[Kubectl("create -f first.yaml"), first, second]);
    pair.compare(
        "returned",
        &[
            Kubectl("apply -f second.yaml"),
            first,
            Kubectl("apply -f second.yaml"),
            second,
        ],
    );
    let edits = [
        Kubectl("scale deployment web --replicas 5"),
        Kubectl("set image deployment/web main=web:9"),
        Kubectl("annotate configmap web by=hand"),
        Kubectl("label configmap web by=hand"),
    ];
    pair.compare("edited", &[&[first][..], &edits, &[second]].concat());

    // kubectl's record is identical byte for byte, so switching tools changes no object.
    pair.posted.kubectl("apply -f first.yaml");
    assert_eq!(pair.posted.apply(FIRST).matches(" unchanged\n").count(), 4);
    pair.posted.apply(SECOND);
    pair.applied.kubectl("apply -f second.yaml");
    let record = |cluster: &User| {
        cluster.read("deployment/web").json()["metadata"]["annotations"][LAST_APPLIED].take()
    };
    assert_eq!(record(&pair.posted), record(&pair.applied));
}

fn posted_exports_end_where_kubectl_apply_ends() {
    let pair = Pair::new();
    let installed = Kubectl("apply -f first.yaml");
    let export = Apply("export.yaml");
    let all = "configmap/web secret/web service/web deployment/web";
    pair.compare(
        "restored",
        &[
            installed,
            Export(all),
            Kubectl("delete -f first.yaml"),
            export,
            Apply("second.yaml"),
        ],
    );
    pair.compare("current", &[installed, Export("configmap/web"), export]);
    // An outdated export must not undo a later change, and must not keep the other objects from
    // coming back.
    let outdated = [
        Kubectl("label configmap web later=yes"),
        Kubectl("delete secret web"),
        Refused("export.yaml"),
    ];
    pair.compare(
        "outdated",
        &[
            &[installed, Export("configmap/web secret/web")][..],
            &outdated,
        ]
        .concat(),
    );
}

fn kubectl_and_coracle_prune_each_others_objects() {
    let cluster = Embedded::without_nodes();
    let object = |kind: &str, name: &str| {
        format!("---\n{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}\n")
    };
    let arguments = [
        "apply",
        "-n",
        "default",
        "--prune",
        "--applyset",
        "shop",
        "-f",
        "shop.yaml",
    ];
    let with_kubectl = |file: String| {
        cluster.write("shop.yaml", &file);
        let ran = cluster.run_with(&arguments, &[("KUBECTL_APPLYSET", "true")], None);
        assert!(!ran.stderr.contains("ApplySet"), "{ran:?}");
        ran.ok()
    };
    let with_coracle = |file: String| {
        cluster.write("shop.yaml", &file);
        cluster.coracle(&arguments).ok()
    };
    let kept = object("ConfigMap", "kept");

    with_coracle(kept.clone() + &object("ServiceAccount", "first"));
    let printed = with_kubectl(kept.clone() + &object("Secret", "second"));
    assert!(
        printed.ends_with("serviceaccount/first pruned\n"),
        "{printed}"
    );
    let printed = with_coracle(kept.clone() + &object("ServiceAccount", "third"));
    assert_eq!(
        printed,
        "configmap/kept unchanged\nserviceaccount/third created\nsecret/second pruned\n"
    );
    assert_eq!(
        with_kubectl(kept),
        "configmap/kept unchanged\nserviceaccount/third pruned\n"
    );
}
