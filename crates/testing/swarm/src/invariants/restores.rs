//! The restore of a namespace changes all or nothing, and nothing after its end.
//!
//! While one runs, and afterward, no test writes to the namespace's ConfigMaps and keys.

use std::collections::BTreeMap;

use coracle_api::ObjectKey;
use coracle_api::resources::{
    CONFIG_MAPS, DEPLOYMENTS, KEY_VALUES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES,
    STATEFUL_SETS,
};
use coracle_api::storage::{STAGING_NAMESPACE, attribute};
use coracle_api::typed::PersistentVolume;
use coracle_engine::recovery::namespace::hold::mark_of;
use coracle_engine::recovery::namespace::items::Item;
use coracle_engine::recovery::namespace::record::{Phase, Restore};
use coracle_store::View;
use serde_json::Value;

use super::{Broken, Checked};

const NAMESPACE: &str = "default";
const PROPERTY: &str = "a restore changes all or nothing";

#[derive(Debug, Default)]
pub(super) enum Restores {
    #[default]
    None,
    Running {
        id: String,
        before: State,
        saved: Data,
    },
    Ended(Data),
}

/// The data of ConfigMaps and keys, by name.
type Data = BTreeMap<String, Value>;

#[derive(Debug, PartialEq)]
pub(super) struct State {
    data: Data,
    /// By claim.
    volumes: BTreeMap<String, String>,
    /// The number of replicas of each workload, and whether it is marked.
    workloads: BTreeMap<String, (Value, bool)>,
}

impl Restores {
    pub(super) fn changed(&mut self, view: &View) -> Checked {
        let Some(restore) = Restore::find(view, NAMESPACE) else {
            return Ok(());
        };
        match self {
            Self::Running { id, before, saved } if *id == restore.id => {
                if restore.phase >= Phase::Cleaning {
                    let after = State::of(view);
                    check_end(view, &restore, before, saved, &after)?;
                    *self = Self::Ended(after.data);
                }
            }
            _ if restore.phase == Phase::Uploading => {
                *self = Self::Running {
                    before: State::of(view),
                    saved: saved_data(view, &restore),
                    id: restore.id,
                };
            }
            Self::Ended(data) => {
                let now = data_of(view);
                require(*data == now, || {
                    format!("{data:?} has become {now:?} later")
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}

fn check_end(
    view: &View,
    restore: &Restore,
    before: &State,
    saved: &Data,
    after: &State,
) -> Checked {
    let staged = view.count(&PERSISTENT_VOLUME_CLAIMS, Some(STAGING_NAMESPACE));
    require(staged == 0, || format!("{staged} staging claims are left"))?;
    for (claim, volume) in &after.volumes {
        let volume = view.typed::<Value>(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume));
        let is_open = volume.is_some_and(|it| !PersistentVolume(&it).awaits_restore());
        require(is_open, || format!("no pod can mount {claim} any more"))?;
    }
    if let Some(failure) = &restore.failure {
        return require(before == after, || {
            format!("after {failure:?}, {before:?} has become {after:?}")
        });
    }
    let mut volumes = after.volumes.iter();
    let is_restored = after.data == *saved
        && after.workloads == before.workloads
        && volumes.all(|(claim, volume)| before.volumes.get(claim) != Some(volume));
    require(is_restored, || {
        format!("{before:?} has become {after:?}, although the backup has {saved:?}")
    })
}

fn require(holds: bool, violation: impl FnOnce() -> String) -> Checked {
    holds.then_some(()).ok_or_else(|| Broken {
        property: PROPERTY,
        violation: violation(),
    })
}

impl State {
    fn of(view: &View) -> Self {
        let claims = view.list(&PERSISTENT_VOLUME_CLAIMS, Some(NAMESPACE));
        let volumes = claims.map(|claim| {
            let volume = claim.attribute(attribute::VOLUME).to_owned();
            (claim.key().name.to_string(), volume)
        });
        let kinds = [DEPLOYMENTS, STATEFUL_SETS].into_iter();
        let workloads = kinds.flat_map(|kind| view.list(&kind, Some(NAMESPACE)));
        let workloads = workloads.map(|workload| {
            let value = workload.value(None);
            let state = (value["spec"]["replicas"].clone(), mark_of(&value).is_some());
            (workload.key().to_string(), state)
        });
        Self {
            data: data_of(view),
            volumes: volumes.collect(),
            workloads: workloads.collect(),
        }
    }
}

fn data_of(view: &View) -> Data {
    let mut data = Data::new();
    for (resource, field) in [(CONFIG_MAPS, "data"), (KEY_VALUES, "value")] {
        for object in view.list(&resource, Some(NAMESPACE)) {
            let name = object.key().name.to_string();
            data.insert(name, object.value(None)[field].take());
        }
    }
    data.remove("kube-root-ca.crt");
    data
}

fn saved_data(view: &View, restore: &Restore) -> Data {
    let mut data = Data::new();
    for (_, item) in restore.items(view, "") {
        match item {
            Item::Object(map) if map.resource == CONFIG_MAPS => {
                let name = map.value["metadata"]["name"].as_str().unwrap_or_default();
                data.insert(name.to_owned(), map.value["data"].clone());
            }
            Item::Rows(rows) => {
                let values = rows.rows.into_iter();
                data.extend(values.map(|(name, mut body)| (name, body["value"].take())));
            }
            _ => {}
        }
    }
    data
}
