//! Builds a program's objects from the command line's options.

use coracle_api::annotations::calls::INSTANCES;
use coracle_api::annotations::initialize::INITIALIZE;
use coracle_api::annotations::outgoing::{KEY_VALUE_SCOPE, KEY_VALUE_SERVER};
use coracle_api::storage::REPLICATED_CLASS;
use coracle_api::typed::{self, EnvFromSource, PersistentVolumeClaim};
use coracle_api::workload::pod::{FUEL, escape_references};
use coracle_compose::image_volumes::fill;
use coracle_compose::main_container;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::images::is_in;
use super::workload::{CLAIM, Existing, MANAGED_BY, Manager, Workload};

/// How many earlier versions `kubectl rollout undo` can reach. Each keeps its image.
const REVISION_HISTORY_LIMIT: u32 = 2;
/// The size that a new claim requests without `--volume-size`.
const VOLUME_SIZE: &str = "1Gi";
pub(super) const PORT_NAME: &str = "main";
/// Precedes the position of `--secret NAME:DIR` among the Secrets in the name of its volume.
pub(super) const SECRET_VOLUME_PREFIX: &str = "secret-";
/// How long a finished Job stays, in seconds, if the command was killed before it could delete it.
pub(crate) const JOB_TTL_SECONDS: u32 = 3600;

impl Workload<'_> {
    /// Returns the objects that serve an image.
    pub(crate) fn objects(&self, image: &str, existing: &Existing) -> Vec<Value> {
        let mut objects = self.claims(existing);
        objects.push(self.deployment(image, existing));
        if !self.options.no_service {
            objects.push(self.service(existing));
        }
        let host = self.options.host.as_deref();
        objects.extend(host.map(|host| self.ingress(host, existing)));
        objects
    }

    /// Returns the objects that run an image once. The Job comes last.
    pub(crate) fn job_objects(&self, image: &str, existing: &Existing) -> Vec<Value> {
        let mut pod = self.pod_spec(image, existing);
        pod["restartPolicy"] = "Never".into();
        // The pod has no `app` label, so that a Service with the same name does not select it.
        let mut template = json!({"spec": pod});
        let scope = format!("deployment.{}", self.name);
        share_data(&mut template, existing.get("Deployment"), &scope);
        let spec = json!({"backoffLimit": 0, "ttlSecondsAfterFinished": JOB_TTL_SECONDS, "template": template});
        let mut objects = self.claims(existing);
        objects.push(self.object("batch/v1", "Job", spec));
        objects
    }

    fn deployment(&self, image: &str, existing: &Existing) -> Value {
        let options = self.options;
        let mut pod = self.pod_spec(image, existing);
        if !options.no_service {
            let container = &mut pod["containers"][0];
            container["ports"] = json!([{"name": PORT_NAME, "containerPort": self.port}]);
            container["readinessProbe"] =
                json!({"tcpSocket": {"port": self.port}, "periodSeconds": 2});
            if self.is_built_container {
                // The node cannot see whether a container waits for connections, so give one that
                // crashes just after `bind` the time to do so.
                container["readinessProbe"]["initialDelaySeconds"] = 1.into();
            }
        }
        // Leaving the field out would reset it to 1, because this command owns it.
        let replicas = self.replicas(existing);
        // Two versions must not write the same files. Without a volume, no pod goes before its
        // replacement is ready. Both values of `rollingUpdate` are set because a default would
        // remain after a change to `Recreate`, which forbids it.
        let has_claims = !self.claim_mounts(existing).is_empty();
        let strategy = if has_claims {
            json!({"type": "Recreate"})
        } else {
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": 0}})
        };
        let labels = self.labels();
        let mut template = json!({"metadata": {"labels": labels}, "spec": pod});
        if let Some(digest) = &self.digest {
            template["metadata"]["annotations"] = json!({"checksum/image": digest});
        }
        if let Some(function) = &options.initialize {
            template["metadata"]["annotations"][INITIALIZE] = function.as_str().into();
        }
        if let Some(reuse) = &options.instances {
            template["metadata"]["annotations"][INSTANCES] = reuse.as_str().into();
        }
        let mut spec = json!({"replicas": replicas, "selector": {"matchLabels": labels}, "strategy": strategy, "template": template});
        if is_in(&self.repository(), image) {
            spec["revisionHistoryLimit"] = match self.manager {
                Manager::Run => REVISION_HISTORY_LIMIT.into(),
                Manager::Dev => 0.into(),
            };
        }
        self.object("apps/v1", "Deployment", spec)
    }

    pub(crate) fn replicas(&self, existing: &Existing) -> u64 {
        let current = existing.replicas();
        self.options
            .replicas
            .map(u64::from)
            .or(current)
            .unwrap_or(1)
    }

    pub(crate) fn service(&self, existing: &Existing) -> Value {
        let is_published = self.is_published(existing);
        // Target the port by name, so that old pods keep serving while a new port rolls out.
        let mut port = json!({"port": self.port, "targetPort": PORT_NAME});
        if let Some(node_port) = self.node_port
            && is_published
        {
            port["nodePort"] = node_port.into();
        }
        let kind = if is_published {
            "NodePort"
        } else {
            "ClusterIP"
        };
        let spec = json!({"type": kind, "selector": self.labels(), "ports": [port]});
        self.object("v1", "Service", spec)
    }

    fn ingress(&self, host: &str, existing: &Existing) -> Value {
        let service = json!({"name": self.name, "port": {"number": self.port}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": service}});
        // An apply replaces the whole list, including the rules that the user has added.
        let added = ingress_rules(existing.get("Ingress")).into_iter().skip(1);
        let mut rules = vec![json!({"host": host, "http": {"paths": [path]}})];
        rules.extend(added.map(|rule| json!(rule)));
        let spec = json!({"rules": rules});
        self.object("networking.k8s.io/v1", "Ingress", spec)
    }

    fn claims(&self, existing: &Existing) -> Vec<Value> {
        let mounts = self.claim_mounts(existing).into_iter();
        mounts
            .map(|mount| self.claim(&mount.claim, existing))
            .collect()
    }

    /// A claim can neither shrink nor change its class, so both default to what it has.
    fn claim(&self, name: &str, existing: &Existing) -> Value {
        let options = self.options;
        let current = PersistentVolumeClaim(existing.claim(name));
        let size = options.volume_size.as_deref().or(current.requested_size());
        let requests = json!({"storage": size.unwrap_or(VOLUME_SIZE)});
        let mut spec =
            json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": requests}});
        let default_class = if current.spec().exists() {
            current.spec().storage_class_name()
        } else {
            Some(REPLICATED_CLASS)
        };
        if let Some(class) = options.volume_class.as_deref().or(default_class) {
            spec["storageClassName"] = class.into();
        }
        let mut claim = self.object("v1", CLAIM, spec);
        claim["metadata"]["name"] = name.into();
        claim
    }

    fn pod_spec(&self, image: &str, existing: &Existing) -> Value {
        let options = self.options;
        let mut sources = Vec::new();
        let mut mounts = Vec::new();
        let mut volumes = Vec::new();
        for (index, secret) in options.secret.iter().enumerate() {
            let Some((secret, directory)) = secret.split_once(':') else {
                sources.push(json!({"secretRef": {"name": secret}}));
                continue;
            };
            let name = format!("{SECRET_VOLUME_PREFIX}{index}");
            mounts.push(json!({"name": name, "mountPath": directory, "readOnly": true}));
            volumes.push(json!({"name": name, "secret": {"secretName": secret}}));
        }

        if !self.is_job {
            sources = with_added_sources(sources, existing);
        }

        let mut container = json!({"name": self.name, "image": image});
        if is_in(&self.repository(), image) {
            container["imagePullPolicy"] = "Never".into();
        } else if image.contains('@') {
            // With the tag `latest`, each start would ask the registry about what cannot change.
            container["imagePullPolicy"] = "IfNotPresent".into();
        }
        let mut pod = json!({});
        for (index, mount) in self.claim_mounts(existing).iter().enumerate() {
            let name = match index {
                0 => "data".to_owned(),
                _ => format!("data-{index}"),
            };
            mounts.push(json!({"name": name, "mountPath": mount.directory}));
            volumes
                .push(json!({"name": name, "persistentVolumeClaim": {"claimName": mount.claim}}));
            if mount.is_filled {
                fill(&mut pod, &container, &name, &mount.directory);
            }
        }
        if let Some(memory) = &options.memory {
            container["resources"]["limits"]["memory"] = json!(memory);
        }
        if let Some(cpu) = &options.cpu {
            container["resources"]["limits"]["cpu"] = json!(cpu);
        }
        if let Some(fuel) = &options.fuel {
            container["resources"]["limits"][FUEL] = json!(fuel);
        }
        let arguments: Vec<_> = options
            .arguments
            .iter()
            .map(|word| escape_references(word))
            .collect();
        let variables: Vec<_> = options
            .env
            .iter()
            .map(|it| json!({"name": it.name, "value": escape_references(&it.value)}))
            .collect();
        set_list(&mut container, "args", &arguments);
        set_list(&mut container, "env", &variables);
        set_list(&mut container, "envFrom", &sources);
        set_list(&mut container, "volumeMounts", &mounts);
        pod["containers"] = json!([container]);
        set_list(&mut pod, "volumes", &volumes);
        pod
    }

    fn labels(&self) -> Value {
        json!({"app": self.name, MANAGED_BY: self.manager.label()})
    }

    fn object(&self, api_version: &str, kind: &str, spec: Value) -> Value {
        let metadata =
            json!({"name": self.name, "namespace": self.namespace, "labels": self.labels()});
        let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        object["spec"] = spec;
        object
    }
}

/// Gives a Job's pod template the databases and keys of a workload, which may be null. The Job
/// would otherwise get empty ones, after its generated name. `default_scope` is the workload's
/// `KIND.NAME`.
pub(crate) fn share_data(template: &mut Value, workload: &Value, default_scope: &str) {
    let source = typed::Workload(workload).spec().template();
    let annotations = source.metadata().annotations();
    let account = source.spec().service_account_name();
    let mut scope = annotations.get(KEY_VALUE_SCOPE);
    if matches!(account, "" | "default") {
        scope = scope.or(Some(default_scope));
    } else {
        // The pods of a ServiceAccount that someone has chosen share their data already.
        template["spec"]["serviceAccountName"] = account.into();
    }
    let server = annotations.get(KEY_VALUE_SERVER);
    for (name, value) in [(KEY_VALUE_SCOPE, scope), (KEY_VALUE_SERVER, server)] {
        if let Some(value) = value {
            template["metadata"]["annotations"][name] = value.into();
        }
    }
}

/// Returns the Secret of an entry of `envFrom`, if `--secret NAME` would write that entry.
pub(super) fn whole_secret(source: EnvFromSource<'_>) -> Option<&str> {
    let name = source.secret_ref().name();
    (*source.json() == json!({"secretRef": {"name": name}})).then_some(name)
}

/// Adds the entries of `envFrom` that the user has written, because an apply replaces the list.
fn with_added_sources(secrets: Vec<Value>, existing: &Existing) -> Vec<Value> {
    let current = main_container(existing.get("Deployment")).env_from().json();
    let mut sources = current.to_vec();
    sources.retain(|it| whole_secret(EnvFromSource(it)).is_none() || secrets.contains(it));
    sources.extend(secrets.into_iter().filter(|it| !current.contains(it)));
    sources
}

#[derive(Deserialize, Serialize)]
pub(super) struct IngressRule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host: Option<String>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Returns the rules of an Ingress, which may be null.
pub(super) fn ingress_rules(ingress: &Value) -> Vec<IngressRule> {
    #[derive(Deserialize)]
    struct Ingress {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        rules: Vec<IngressRule>,
    }
    Ingress::deserialize(ingress).map_or_default(|ingress| ingress.spec.rules)
}

/// Sets a field to a list, unless the list is empty.
fn set_list(object: &mut Value, field: &str, list: &[impl Serialize]) {
    if !list.is_empty() {
        object[field] = json!(list);
    }
}
