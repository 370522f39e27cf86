//! The translation of a project. It reads the mounted files, and changes nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use coracle_api::typed::AnyObject;
use serde_json::{Value, json};

use super::images::{Image, Request};
use super::key::{Key, Remark};
use super::pod::Draft;
use super::project::Project;
use super::{SHARED_PATHS, binds, devices, mounts, network, pod, pre_start, variables, workload};
use crate::docker::Build;
use crate::docker::files::Source;

/// What the translation needs to know besides the project.
#[derive(Debug, Default)]
pub(crate) struct Target {
    pub(crate) namespace: String,
    /// The node on this machine, if there is one.
    pub(crate) node: Option<String>,
    /// The first address of that node's pod range.
    pub(crate) pod_network: Option<Ipv4Addr>,
    /// The same for all nodes.
    pub(crate) pod_networks: Vec<Ipv4Addr>,
    /// The services whose pods already have the service's name as their host name, and a volume.
    pub(crate) plain_host_names: BTreeSet<String>,
    /// The paths that the project already mounts from a machine.
    pub(crate) host_paths: BTreeSet<String>,
    /// The claims that the namespace has.
    pub(crate) claims: BTreeSet<String>,
    /// The real paths of the directories that the user wants to import.
    pub(crate) imports: Vec<PathBuf>,
    /// The volumes of this machine's Engine.
    pub(crate) docker_volumes: BTreeSet<String>,
    /// The image that each service runs so far.
    pub(crate) deployed: BTreeMap<String, String>,
    /// The images that nodes get from the cluster by name, and not from a registry.
    pub(crate) stored: BTreeSet<String>,
    /// The images by service. A first translation without them says which are needed.
    pub(crate) images: BTreeMap<String, Image>,
}

impl Target {
    pub(super) fn deployed_image(&self, service: &str) -> &str {
        self.deployed.get(service).map_or("", String::as_str)
    }
}

/// The objects of a project.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The Namespace and the claims, which are created once and never changed or deleted.
    pub(crate) permanent: Vec<Value>,
    /// The claims of `external` volumes.
    pub(crate) external_claims: BTreeSet<String>,
    /// Where Docker Compose would keep the files of each claim, except for anonymous volumes.
    pub(crate) sources: BTreeMap<String, Source>,
    /// The directories that pin a service, and could be imported instead.
    pub(crate) importable: BTreeSet<PathBuf>,
    /// The machine's paths to which others may write too. They may be relative to the project.
    pub(crate) shared_paths: Vec<String>,
    /// Each service comes after those that it depends on.
    pub(crate) services: Vec<Service>,
    /// What works differently than under Docker Compose, with the line of each key.
    pub(crate) notes: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    pub(super) image: Request,
    /// The files whose contents are part of the objects.
    pub(crate) copied: Vec<PathBuf>,
    /// Its Secrets, Services and NetworkPolicy.
    pub(crate) supporting: Vec<Value>,
    /// A Deployment, a DaemonSet or a Job.
    pub(crate) workload: Value,
    /// A hash of the pod template.
    pub(crate) revision: String,
    pub(crate) dependencies: Vec<Dependency>,
    /// The names of the services that it depends on, directly or through others.
    pub(super) needed: BTreeSet<String>,
    /// The state from which its name leads to it.
    pub(super) reachable: State,
    /// The state that `--wait` waits for.
    pub(crate) settled: State,
    /// The health check's `start_period`, which extends a wait.
    pub(crate) start_seconds: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Dependency {
    /// An index into [`Plan::services`].
    pub(crate) service: usize,
    pub(crate) state: State,
    pub(crate) is_required: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// A pod of the current revision has started.
    Started,
    /// All pods are ready, or the Job has completed.
    Ready,
}

/// The keys that cannot be honored, each with its line and the reason.
#[derive(Debug, thiserror::Error)]
#[error("the Compose project cannot run as it is; nothing was changed\n{}", .0.join("\n"))]
pub(crate) struct Refusals(pub(super) Vec<String>);

impl Plan {
    pub(crate) fn new(project: &Project, target: &Target) -> Result<Self, Refusals> {
        let findings = RefCell::default();
        let root = Key::root(&project.model, &findings);
        for key in root.children() {
            if key.name == "name" || key.name.starts_with("x-") {
                key.accept();
            }
        }
        let shared_paths = listed_paths(&root.get(SHARED_PATHS));
        let mut drafts = Vec::new();
        for key in in_dependency_order(&root.get("services")) {
            let mut draft = Draft::new(project, target, root.clone(), key);
            pod::translate(&mut draft);
            network::configure_pod(&mut draft);
            devices::translate(&mut draft);
            mounts::translate(&mut draft);
            pre_start::translate(&mut draft);
            variables::move_to_secret(&mut draft);
            drafts.push(draft);
        }
        mounts::keep_sharers_together(&mut drafts);
        network::connect(&mut drafts);
        check_names_are_distinct(&drafts);
        binds::check_imports(&root, target, &drafts);

        let mut claims = BTreeMap::new();
        let mut external_claims = BTreeSet::new();
        let mut services = Vec::new();
        let mut sources = BTreeMap::new();
        let mut importable = BTreeSet::new();
        for draft in drafts {
            importable.extend(draft.importable.iter().cloned());
            for (name, claim) in &draft.claims {
                if let Some(source) = &claim.source {
                    sources.insert(name.clone(), source.clone());
                }
                if claim.is_external {
                    external_claims.insert(name.clone());
                } else {
                    claims.insert(name.clone(), mounts::claim_object(&draft, name));
                }
            }
            services.push(workload::finish(draft, &services));
        }
        root.report_unread();

        let findings = findings.into_inner();
        let line = |remark: &Remark| {
            let Remark { path, text } = remark;
            format!("{}: {path}: {text}", project.locate(path))
        };
        if !findings.refusals.is_empty() {
            return Err(Refusals(findings.refusals.iter().map(line).collect()));
        }
        let metadata = json!({"name": target.namespace});
        let mut permanent =
            vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})];
        permanent.extend(claims.into_values());
        Ok(Self {
            permanent,
            external_claims,
            sources,
            importable,
            shared_paths,
            services,
            notes: findings.notes.iter().map(line).collect(),
        })
    }

    /// Returns all objects except for the permanent ones.
    pub(crate) fn objects(&self) -> impl Iterator<Item = &Value> {
        let services = self.services.iter();
        services.flat_map(|service| service.supporting.iter().chain([&service.workload]))
    }

    pub(crate) fn builds(&self) -> impl Iterator<Item = &Build> {
        let services = self.services.iter();
        services.filter_map(|service| service.image.build.as_ref())
    }
}

pub(super) fn listed_paths(key: &Key<'_>) -> Vec<String> {
    let paths = serde_json::from_value(key.raw.clone());
    if key.is_set() && paths.is_err() {
        key.refuse("must be a list of paths");
    }
    paths.unwrap_or_default()
}

fn in_dependency_order<'a>(services: &Key<'a>) -> Vec<Key<'a>> {
    let mut waiting = services.children();
    if waiting.is_empty() {
        services.refuse("there is no service, or none whose profile is active");
    }
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let names: Vec<&str> = waiting.iter().map(|service| service.name).collect();
        let is_free = |service: &mut Key<'_>| {
            names
                .iter()
                .all(|name| service.raw["depends_on"][name].is_null())
        };
        ordered.extend(waiting.extract_if(.., is_free));
        if waiting.len() == names.len() {
            services.refuse("the services depend on each other in a cycle");
            break;
        }
    }
    ordered
}

/// Refuses names that Compose tells apart but objects cannot, such as `my_data` and `my-data`.
fn check_names_are_distinct(drafts: &[Draft<'_>]) {
    let mut objects = BTreeSet::new();
    let mut volumes = BTreeMap::new();
    for draft in drafts {
        for object in &draft.supporting {
            let name = format!(
                "{} {}",
                AnyObject(object).kind(),
                AnyObject(object).metadata().name()
            );
            if let Some(name) = objects.replace(name) {
                draft.key.refuse(format!(
                    "another service also needs the {name}; rename one of them"
                ));
            }
        }
        for (name, claim) in &draft.claims {
            let sharers: &mut BTreeSet<&String> = volumes.entry(name).or_default();
            sharers.extend(&claim.volumes);
            if sharers.len() > 1 {
                draft.key.get("volumes").refuse(format!(
                    "two volumes would share the claim {name}; rename one of them"
                ));
            }
        }
    }
}
