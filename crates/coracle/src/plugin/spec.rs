//! Turns a plugin's settings and version into a Deployment, and reads them back from its template.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use coracle_api::annotations::calls::{self, CallSettings, InstanceReuse};
use coracle_api::annotations::capabilities::{Capability, DENIED_CAPABILITIES, ENFORCEMENT_LABEL};
use coracle_api::annotations::interfaces::{self, LABEL_PREFIX};
use coracle_api::annotations::outgoing::{ALLOWED_HOSTS, AllowedHosts};
use coracle_api::annotations::{PLUGIN_GRANTS, PLUGIN_INITIALIZED};
use coracle_api::canonical_json;
use coracle_api::name::env_name;
use coracle_api::typed::{Container, Pod, Workload};
use coracle_api::well_known::{HOSTNAME_LABEL, PLUGIN_LABEL, POD_TEMPLATE_HASH_LABEL};
use coracle_api::workload::pod::escape_references;
use serde_json::{Value, json};

use super::error::PluginError;
use super::name::{PluginName, hash};

/// The memory limit of one instance, unless the host sets another.
const MEMORY_DEFAULT: u64 = 64 << 20;
/// The time limit of one call, unless the host sets another.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The valid memory limits, in bytes. The lowest is one WebAssembly page.
const MEMORY_RANGE: RangeInclusive<u64> = (64 << 10)..=(64 << 30);
/// The most calls that a replica runs at once. By default, a node gives it no more instances.
const CONCURRENCY_MAX: u32 = 500;
/// The size of all variables, with their names. They must fit into the Deployment and its pods.
const ENV_BYTES_MAX: usize = 256 << 10;
/// The disk limit of a plugin whose only files are in directories of the host.
const BYTES_WITHOUT_DISK: u64 = 2 << 20;
/// More fuel than any call can use within the longest timeout.
const FUEL_UNLIMITED: u64 = 10_u64.pow(18);

/// What a plugin may do in a [directory](super::PluginBuilder::directory) of its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileAccess {
    /// It can list and read files.
    ReadOnly,
    /// It can also create, change and delete them, without a limit on their size.
    ReadWrite,
}

#[derive(Clone)]
pub(super) struct Directory {
    pub(super) on_host: PathBuf,
    pub(super) access: FileAccess,
}

/// Everything about a plugin except for its component.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) memory: u64,
    pub(super) timeout: Duration,
    /// `None` if fuel is not counted.
    pub(super) fuel: Option<u64>,
    pub(super) instances: InstanceReuse,
    pub(super) replicas: u32,
    pub(super) concurrency: u32,
    pub(super) env: BTreeMap<String, String>,
    /// The names of interfaces, without their versions.
    pub(super) grants: BTreeSet<String>,
    pub(super) hosts: BTreeSet<String>,
    pub(super) disk: Option<u64>,
    /// By the path at which the plugin sees them.
    pub(super) directories: BTreeMap<String, Directory>,
    pub(super) has_key_value: bool,
    pub(super) is_initialized: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            memory: MEMORY_DEFAULT,
            timeout: TIMEOUT_DEFAULT,
            fuel: None,
            instances: InstanceReuse::Fresh,
            replicas: 1,
            concurrency: CONCURRENCY_MAX,
            env: BTreeMap::new(),
            grants: BTreeSet::new(),
            hosts: BTreeSet::new(),
            disk: None,
            directories: BTreeMap::new(),
            has_key_value: false,
            is_initialized: false,
        }
    }
}

impl Settings {
    /// Checks the settings, so that the error names a setting instead of a field of the Deployment.
    pub(super) fn check(&self) -> Result<(), PluginError> {
        let invalid = |message: String| Err(PluginError::invalid(message));
        if !MEMORY_RANGE.contains(&self.memory) {
            let bytes = self.memory;
            return invalid(format!(
                "the memory must be from 64 KiB to 64 GiB, not {bytes} bytes"
            ));
        }
        if let Err(reason) = CallSettings::default().set(calls::TIMEOUT, &self.timeout_text()) {
            return invalid(format!("the timeout {reason}"));
        }
        if !(1..=CONCURRENCY_MAX).contains(&self.concurrency) {
            return invalid(format!(
                "the concurrency must be from 1 to {CONCURRENCY_MAX}"
            ));
        }
        let amounts = [
            ("fuel", self.fuel),
            ("disk space", self.disk),
            ("number of replicas", Some(self.replicas.into())),
        ];
        if let Some((setting, _)) = amounts.iter().find(|(_, amount)| *amount == Some(0)) {
            return invalid(format!("the {setting} must not be zero"));
        }
        if i32::try_from(self.replicas).is_err() {
            let replicas = self.replicas;
            return invalid(format!("{replicas} replicas are too many"));
        }
        if let Some(name) = self.env.keys().find(|name| !env_name(name).is_empty()) {
            return invalid(format!("{name:?} is not a valid name for a variable"));
        }
        if let Some((name, _)) = self.env.iter().find(|(_, value)| value.contains('\0')) {
            return invalid(format!(
                "the variable {name} must not contain a NUL character"
            ));
        }
        let sizes = self
            .env
            .iter()
            .map(|(name, value)| name.len() + value.len());
        if sizes.sum::<usize>() > ENV_BYTES_MAX {
            return invalid(format!(
                "the variables must have at most {ENV_BYTES_MAX} bytes together"
            ));
        }
        for (path, Directory { on_host, .. }) in &self.directories {
            if !path.starts_with('/') || !on_host.is_absolute() || on_host.to_str().is_none() {
                return invalid(format!(
                    "the directory {path:?} needs two absolute paths in UTF-8"
                ));
            }
            if on_host.iter().any(|part| part == "..") {
                return invalid(format!(
                    "the directory {} must not contain `..`",
                    on_host.display()
                ));
            }
            if !on_host.is_dir() {
                return invalid(format!("{} is not a directory", on_host.display()));
            }
        }
        let is_interface = |name: &str| interfaces::label(name).is_some();
        if let Some(name) = self.grants.iter().find(|name| !is_interface(name)) {
            return invalid(format!(
                "the grant {name:?} must have the form NAMESPACE:PACKAGE/INTERFACE"
            ));
        }
        // A comma would let a name from an untrusted source allow a second host.
        let is_one_host = |host: &str| !host.trim().is_empty() && !host.contains(',');
        if let Some(host) = self.hosts.iter().find(|host| !is_one_host(host)) {
            return invalid(format!("the allowed host {host:?} must be a single host"));
        }
        if let Some(host) = self.hosts.iter().find(|host| host.starts_with("https://"))
            && let Err(error) = coracle_credentials::tls::try_provider()
        {
            return invalid(format!("the plugin cannot reach {host}, because {error}"));
        }
        match AllowedHosts::parse(&joined(&self.hosts)) {
            Ok(_) => Ok(()),
            Err(reason) => invalid(format!("the list of allowed hosts is invalid: {reason}")),
        }
    }

    /// Returns the Deployment's `spec`, which [`Version::apply_to`] completes.
    pub(super) fn spec(&self, name: &PluginName) -> Value {
        let labels = json!({PLUGIN_LABEL: name.name});
        let mut pod = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            // A terminating pod lets its calls finish.
            "terminationGracePeriodSeconds": self.timeout.as_secs() + 2,
            "containers": [self.container()],
            "tolerations": self.tolerations(),
        });
        if self.has_key_value || !self.grants.is_empty() {
            pod["serviceAccountName"] = name.account().into();
        }
        if !self.directories.is_empty() {
            self.mount_directories(&mut pod);
        }
        let mut template = json!({
            "metadata": {"labels": labels, "annotations": self.annotations()},
            "spec": pod,
        });
        if self.is_initialized {
            template["metadata"]["annotations"][PLUGIN_INITIALIZED] = self.hash().into();
        }
        json!({
            "replicas": self.replicas,
            // An old ReplicaSet is useless, because its image is removed.
            "revisionHistoryLimit": 0,
            "strategy": {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": "100%"}},
            "selector": {"matchLabels": labels},
            "template": template,
        })
    }

    /// Hashes the settings that an initialization may depend on, for the plugin's
    /// [origin](super::origin). Defaults are left out, so that a new setting changes no hash.
    fn hash(&self) -> String {
        let mut chosen = self.by_name();
        let defaults = Self::default().by_name();
        chosen.retain(|name, value| *value != defaults[name]);
        hash(&canonical_json(&json!(chosen)))
    }

    fn by_name(&self) -> BTreeMap<&'static str, Value> {
        // A new field must be named here.
        let Self {
            memory,
            timeout,
            fuel,
            instances,
            replicas: _,
            concurrency,
            env,
            grants,
            hosts,
            disk,
            directories,
            has_key_value,
            is_initialized: _,
        } = self;
        let directories = directories.iter().map(|(path, directory)| {
            let is_writable = directory.access == FileAccess::ReadWrite;
            json!([path, directory.on_host, is_writable])
        });
        BTreeMap::from([
            ("memory", json!(memory)),
            ("timeout", json!(timeout.as_nanos().to_string())),
            ("fuel", json!(fuel)),
            ("instances", json!(instances.as_str())),
            ("concurrency", json!(concurrency)),
            ("env", json!(env)),
            ("grants", json!(grants)),
            ("hosts", json!(hosts)),
            ("disk", json!(disk)),
            ("directories", directories.collect()),
            ("key-value", json!(has_key_value)),
        ])
    }

    fn has_files(&self) -> bool {
        self.disk.is_some() || !self.directories.is_empty()
    }

    fn mount_directories(&self, pod: &mut Value) {
        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for (path, directory) in &self.directories {
            let name = format!("directory-{}", volumes.len());
            let source = json!({"path": directory.on_host, "type": "Directory"});
            let is_read_only = directory.access == FileAccess::ReadOnly;
            volumes.push(json!({"name": name, "hostPath": source}));
            mounts.push(json!({"name": name, "mountPath": path, "readOnly": is_read_only}));
        }
        pod["volumes"] = volumes.into();
        let container = &mut pod["containers"][0];
        container["volumeMounts"] = mounts.into();
        if self.disk.is_none() {
            container["securityContext"]["readOnlyRootFilesystem"] = true.into();
        }
    }

    /// Tolerates the taints of a node under pressure, so that the plugin can still be scheduled
    /// there. The exception is disk pressure, if the plugin has files.
    fn tolerations(&self) -> Value {
        let disk = (!self.has_files()).then_some("disk");
        let resources = ["memory", "pid"].into_iter().chain(disk);
        resources
            .map(|resource| format!("node.kubernetes.io/{resource}-pressure"))
            .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}))
            .collect()
    }

    fn container(&self) -> Value {
        // A container runs as many calls as fit into its memory limit, and exceeding the limit
        // would fail all of them. So the limit is one byte short of what one more call would need,
        // which leaves room to spare without admitting that call.
        let memory = self.memory * u64::from(self.concurrency + 1) - 1;
        let mut container = json!({
            "name": "plugin",
            // The name of the image looks like a registry's, but only a host may supply its code.
            "imagePullPolicy": "Never",
            // A request would default to its limit, but an idle plugin uses almost nothing.
            "resources": {"requests": {"memory": "0"}, "limits": {"memory": memory.to_string()}},
            // Every guest satisfies these, and the strictest Pod Security level demands them.
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "runAsNonRoot": true,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        });
        if self.has_files() {
            // Even with a read-only root, the file for the termination message is writable.
            let bytes = self.disk.unwrap_or(BYTES_WITHOUT_DISK);
            container["resources"]["requests"]["ephemeral-storage"] = "0".into();
            container["resources"]["limits"]["ephemeral-storage"] = bytes.to_string().into();
        }
        if !self.env.is_empty() {
            container["env"] = self
                .env
                .iter()
                .map(|(name, value)| json!({"name": name, "value": escape_references(value)}))
                .collect();
        }
        container
    }

    fn annotations(&self) -> Value {
        let is_denied = |capability: &Capability| match capability {
            Capability::Files => !self.has_files(),
            Capability::HostLinks => !self.directories.is_empty(),
            Capability::KeyValue => !self.has_key_value,
            Capability::Databases
            | Capability::EntryPoints
            | Capability::Listening
            | Capability::MissingImports
            | Capability::ServiceVariables => true,
        };
        let denied = Capability::ALL.into_iter().filter(is_denied);
        let denied: Vec<&str> = denied.map(Capability::name).collect();
        let mut annotations = json!({
            ALLOWED_HOSTS: joined(&self.hosts),
            DENIED_CAPABILITIES: denied.join(","),
        });
        annotations[calls::INSTANCES] = self.instances.as_str().into();
        annotations[calls::MEMORY] = self.memory.to_string().into();
        annotations[calls::TIMEOUT] = self.timeout_text().into();
        if let Some(fuel) = self.fuel {
            annotations[calls::FUEL] = fuel.min(FUEL_UNLIMITED).to_string().into();
        }
        if !self.grants.is_empty() {
            annotations[PLUGIN_GRANTS] = joined(&self.grants).into();
        }
        annotations
    }

    /// Writes the timeout as in `2s` or `1.5ms`.
    fn timeout_text(&self) -> String {
        format!("{:?}", self.timeout)
    }
}

fn joined(entries: &BTreeSet<String>) -> String {
    let entries: Vec<&str> = entries.iter().map(String::as_str).collect();
    entries.join(",")
}

/// A checked component, and where it should run.
pub(super) struct Version<'a> {
    pub(super) image: &'a str,
    /// The host's interfaces that the component imports.
    pub(super) imports: &'a [String],
    /// The node of the host that deploys it.
    pub(super) node: &'a str,
}

impl Version<'_> {
    /// Makes a Deployment run this version. `previous` is the template that it had before, or null.
    pub(super) fn apply_to(&self, deployment: &mut Value, previous: &Value) {
        let is_single = Workload(deployment).spec().replicas() == Some(1);
        let selector = deployment["spec"]["selector"].clone();
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["containers"][0]["image"] = self.image.into();
        self.select_nodes(&mut pod["nodeSelector"]);
        if let Some(fields) = pod.as_object_mut() {
            fields.remove("topologySpreadConstraints");
        }
        pod["affinity"] = self.affinity(previous);
        if !is_single {
            pod["topologySpreadConstraints"] = json!([{
                "topologyKey": HOSTNAME_LABEL,
                "maxSkew": 1,
                // A mere preference would lose against the affinity for the host's node.
                "whenUnsatisfiable": "DoNotSchedule",
                "nodeTaintsPolicy": "Honor",
                "labelSelector": selector,
                // The pods of the version that is being replaced must not count.
                "matchLabelKeys": [POD_TEMPLATE_HASH_LABEL],
            }]);
        }
    }

    fn select_nodes(&self, selector: &mut Value) {
        if let Some(labels) = selector.as_object_mut() {
            labels.retain(|label, _| !label.starts_with(LABEL_PREFIX));
        }
        selector[ENFORCEMENT_LABEL] = "true".into();
        for label in self
            .imports
            .iter()
            .filter_map(|name| interfaces::label(name))
        {
            selector[label] = "true".into();
        }
    }

    /// Prefers the deploying host's node, so that its calls stay local. An unchanged component
    /// keeps its node, or each host would move the plugin when it starts.
    fn affinity(&self, previous: &Value) -> Value {
        let affinity = Pod(previous).spec().affinity().present();
        if let Some(affinity) = affinity.filter(|_| image_of(previous) == self.image) {
            return affinity.json().clone();
        }
        let requirement = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": [self.node]});
        let preference = json!({"weight": 100, "preference": {"matchExpressions": [requirement]}});
        json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}})
    }
}

/// Returns the image of a pod template.
pub(super) fn image_of(template: &Value) -> &str {
    let container = Pod(template).spec().containers().next();
    container.map_or("", Container::image)
}

/// Returns the interfaces that a pod template has been granted.
pub(super) fn grants_of(template: &Value) -> impl Iterator<Item = &str> {
    let grants = Pod(template).metadata().annotations().get(PLUGIN_GRANTS);
    grants.into_iter().flat_map(|grants| grants.split(','))
}

/// Returns whether the pods of a template count fuel.
pub(super) fn counts_fuel(template: &Value) -> bool {
    let annotations = Pod(template).metadata().annotations();
    annotations.get(calls::FUEL).is_some()
}

/// Returns the name of an interface without its version.
pub(super) fn without_version(interface: &str) -> &str {
    interface.split('@').next().unwrap_or(interface)
}
