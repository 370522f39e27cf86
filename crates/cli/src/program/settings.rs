//! Carries a program's settings over from one run to the next.
//!
//! They are read back from its objects instead of from a record, so they also follow a rollback or
//! an edit with kubectl.

use anyhow::{Result, ensure};
use coracle_api::annotations::calls::INSTANCES;
use coracle_api::annotations::initialize::INITIALIZE;
use coracle_api::typed::{self, PodSpec, StringMap};
use coracle_api::workload::pod::{FUEL, escape_references};
use coracle_compose::{main_container, pod_of};
use serde_json::Value;

use super::objects::{PORT_NAME, SECRET_VOLUME_PREFIX, ingress_rules, whole_secret};
use super::volumes::current_mounts;
use super::workload::{Existing, Manager};
use crate::args::{Removals, Setting, Variable, WorkloadOptions};

impl Removals {
    pub(crate) fn keep_mounts(&self) -> bool {
        !self.reset && !self.unset.contains(&Setting::Volume)
    }

    /// Adds to the given options the current ones that they neither replace nor remove.
    pub(crate) fn complete(
        &self,
        given: &WorkloadOptions,
        existing: &Existing,
    ) -> Result<WorkloadOptions> {
        if self.reset {
            return Ok(WorkloadOptions {
                replicas: given.replicas.or(Some(1)),
                ..given.clone()
            });
        }
        let mut kept = current(existing);
        for setting in &self.unset {
            let was_set = remove(&mut kept, setting);
            match setting {
                Setting::Env(Some(name)) => ensure!(
                    was_set,
                    "the program has no variable {name}; nothing was changed"
                ),
                Setting::Secret(Some(name)) => ensure!(
                    was_set,
                    "the program has no Secret {name}; nothing was changed"
                ),
                _ => {}
            }
        }
        Ok(merge(kept, given.clone()))
    }

    /// Fails if the applied objects still have a setting that `options` lack on purpose. An apply
    /// leaves the fields that another client has written too.
    pub(crate) fn check_done(&self, options: &WorkloadOptions, applied: &Existing) -> Result<()> {
        let remains = |setting: &Setting| {
            remove(&mut current(applied), setting) && !remove(&mut options.clone(), setting)
        };
        // A program has a port in any case, and its image may have a volume.
        let checked = self.unset.iter();
        let mut checked = checked.filter(|it| !matches!(it, Setting::Port | Setting::Volume));
        ensure!(
            !checked.any(remains),
            "a setting of --unset stays, because it was changed with another tool; remove it from the object with that tool"
        );
        Ok(())
    }
}

/// Returns the options that would give a program its current objects.
fn current(existing: &Existing) -> WorkloadOptions {
    let own = |kind| Some(existing.get(kind)).filter(|it| Manager::of(it) == Some(Manager::Run));
    let Some(deployment) = own("Deployment") else {
        return WorkloadOptions::default();
    };
    let workload = typed::Workload(deployment);
    let annotations = workload.spec().template().metadata().annotations();
    let annotation = |name| annotations.get(name).map(str::to_owned);
    let container = main_container(deployment);
    let limits = StringMap(container.resources().limits().json());
    let limit = |name| limits.get(name).map(str::to_owned);
    let port = container.ports().find(|port| port.name() == PORT_NAME);
    let arguments = container.args().map(literal);
    let variables = container.env().filter(|it| !it.value_from().exists());
    let variables = variables.filter_map(|variable| {
        Some(Variable {
            name: variable.name().to_owned(),
            value: literal(variable.value())?,
        })
    });
    let rule = own("Ingress").and_then(|ingress| ingress_rules(ingress).into_iter().next());
    let mut mounts = current_mounts(existing).into_iter();
    let volume = mounts.find(|mount| mount.claim == workload.metadata().name());
    WorkloadOptions {
        arguments: arguments.collect::<Option<_>>().unwrap_or_default(),
        port: port.and_then(|port| port.container_port().try_into().ok()),
        no_service: port.is_none() && existing.get("Service").is_null(),
        host: rule.and_then(|rule| rule.host),
        env: variables.collect(),
        secret: secrets(deployment),
        memory: limit("memory"),
        cpu: limit("cpu"),
        fuel: limit(FUEL),
        initialize: annotation(INITIALIZE),
        instances: annotation(INSTANCES),
        volume: volume.map(|mount| mount.directory),
        ..WorkloadOptions::default()
    }
}

/// Returns the text that was escaped into a value. One with a reference such as `$(NAME)` has none:
/// another tool has written it, and an apply leaves it alone.
fn literal(escaped: &str) -> Option<String> {
    let text = escaped.replace("$$", "$");
    (escape_references(&text) == escaped).then_some(text)
}

/// Returns the values of `--secret`. The volume of a mounted Secret is named after its position.
fn secrets(deployment: &Value) -> Vec<String> {
    let container = main_container(deployment);
    let whole = container.env_from().filter_map(whole_secret);
    let mut secrets: Vec<String> = whole.map(Into::into).collect();
    for volume in PodSpec(pod_of(deployment)).volumes() {
        let position = volume.name().strip_prefix(SECRET_VOLUME_PREFIX);
        let position = position.and_then(|position| position.parse::<usize>().ok());
        let mut mounts = container.volume_mounts();
        if let Some(position) = position
            && volume.secret().exists()
            && let Some(mount) = mounts.find(|mount| mount.name() == volume.name())
        {
            let option = format!("{}:{}", volume.secret().secret_name(), mount.mount_path());
            secrets.insert(position.min(secrets.len()), option);
        }
    }
    secrets
}

/// Removes a setting, and returns whether it was there.
fn remove(options: &mut WorkloadOptions, setting: &Setting) -> bool {
    let before = options.clone();
    let is_other = |only: &Option<String>, name: &str| only.as_ref().is_some_and(|it| it != name);
    match setting {
        Setting::Arguments => options.arguments.clear(),
        Setting::Env(only) => options.env.retain(|it| is_other(only, &it.name)),
        Setting::Secret(only) => options.secret.retain(|secret| {
            let name = secret.split_once(':').map_or(&**secret, |(name, _)| name);
            is_other(only, name) && is_other(only, secret)
        }),
        Setting::Volume => options.volume = None,
        Setting::Host => options.host = None,
        Setting::Port => options.port = None,
        Setting::NoService => options.no_service = false,
        Setting::Memory => options.memory = None,
        Setting::Cpu => options.cpu = None,
        Setting::Fuel => options.fuel = None,
        Setting::Initialize => options.initialize = None,
        Setting::Instances => options.instances = None,
    }
    *options != before
}

fn merge(mut kept: WorkloadOptions, given: WorkloadOptions) -> WorkloadOptions {
    if given.no_service {
        kept.port = None;
        kept.host = None;
    }
    let names_service =
        given.port.is_some() || given.host.is_some() || given.internal || given.publish;
    let is_same_place = |old: &str, new: &str| match (old.split_once(':'), new.split_once(':')) {
        (Some((_, old)), Some((_, new))) => old == new,
        _ => old == new,
    };
    WorkloadOptions {
        arguments: if given.arguments.is_empty() {
            kept.arguments
        } else {
            given.arguments
        },
        port: given.port.or(kept.port),
        no_service: given.no_service || (kept.no_service && !names_service),
        host: given.host.or(kept.host),
        env: update(kept.env, given.env, |old, new| old.name == new.name),
        secret: update(kept.secret, given.secret, |old, new| {
            is_same_place(old, new)
        }),
        memory: given.memory.or(kept.memory),
        cpu: given.cpu.or(kept.cpu),
        fuel: given.fuel.or(kept.fuel),
        initialize: given.initialize.or(kept.initialize),
        instances: given.instances.or(kept.instances),
        volume: given.volume.or(kept.volume),
        ..given
    }
}

/// Replaces entries in place, because another order would roll the program out again.
fn update<T>(mut list: Vec<T>, given: Vec<T>, replaces: impl Fn(&T, &T) -> bool) -> Vec<T> {
    for new in given {
        match list.iter_mut().find(|old| replaces(old, &new)) {
            Some(old) => *old = new,
            None => list.push(new),
        }
    }
    list
}
