//! Finds the members of an ApplySet that are no longer in its manifest. Every list request runs
//! with the caller's permissions.

use std::collections::BTreeSet;

use coracle_api::codec::percent;
use coracle_api::json::{self, text};
use coracle_api::name::dns_label;
use coracle_api::typed::AnyObject;
use coracle_api::well_known::ENDPOINTS_MANAGED_BY_LABEL;
use coracle_api::{Reason, Registry, Status};
use serde_json::{Value, json};

use super::apply_set::{ApplySet, Parent};
use super::caller::Caller;
use super::item::{self, Action, Identity, Item};
use super::options::ApplyOptions;
use super::served::{Discovery, Served};
use super::{Entry, OBJECTS_MAX};

/// The number of members per page. Each member's annotations may take 256 KiB, and the response
/// size is limited.
const PAGE_SIZE: usize = 50;
/// The maximum number of lookups and pages per search. A parent could record thousands of kinds in
/// thousands of namespaces.
const LISTS_MAX: usize = 10_000;

/// The members of a set that are no longer in its manifest.
#[derive(Default)]
pub(super) struct Leftovers {
    members: Vec<Leftover>,
}

struct Leftover {
    entry: Entry,
    uid: String,
    /// Why the object must stay.
    spared: Option<&'static str>,
}

/// One search for leftovers.
struct Search<'a> {
    caller: &'a Caller,
    set: &'a ApplySet,
    retained: Retained<'a>,
    requests: usize,
    found: Leftovers,
}

/// The objects of the manifest.
#[derive(Default)]
struct Retained<'a> {
    identities: BTreeSet<Identity<'a>>,
    /// Objects are also matched by UID, because an Event is served in two API groups.
    uids: BTreeSet<&'a str>,
    namespaces: BTreeSet<&'a str>,
    /// Groups and kinds.
    kinds: BTreeSet<(&'a str, &'a str)>,
}

impl Leftovers {
    /// Lists the members in every kind and namespace that the parent had recorded, and leaves out
    /// the `applied` ones.
    pub(super) async fn find(
        caller: &Caller,
        set: &ApplySet,
        applied: &[Item<'_>],
    ) -> Result<Self, Status> {
        let retained = Retained::new(&set.parent, applied);
        let mut search = Search {
            caller,
            set,
            retained,
            requests: 0,
            found: Self::default(),
        };
        let namespaces = namespaces(set);
        let mut discovery = Discovery::default();
        for recorded in &set.earlier.kinds {
            let (kind, group) = recorded.split_once('.').unwrap_or((recorded.as_str(), ""));
            search.count_request()?;
            // If the CRD was deleted, so were its objects.
            let Some(served) = discovery.any_version(caller, group, kind).await? else {
                continue;
            };
            if served.is_namespaced {
                for namespace in &namespaces {
                    search.list(&served, kind, Some(namespace)).await?;
                }
            } else {
                search.list(&served, kind, None).await?;
            }
        }
        Ok(search.found)
    }

    /// Returns the items to delete, in order. Their indexes start at `first`.
    pub(super) fn pruned(&self, first: usize, options: &ApplyOptions) -> Vec<Item<'_>> {
        let members = self
            .members
            .iter()
            .zip(first..)
            .filter(|(member, _)| member.spared.is_none());
        let mut items: Vec<Item<'_>> = members
            .map(|(member, index)| member.item(index, options))
            .collect();
        item::sort(&mut items);
        items
    }

    /// Returns the members that are not pruned, each with the reason as a warning.
    pub(super) fn spared(&self, first: usize, options: &ApplyOptions) -> Vec<Item<'_>> {
        let mut items = Vec::new();
        for (member, index) in self.members.iter().zip(first..) {
            if let Some(reason) = member.spared {
                let mut item = member.item(index, options);
                item.warn(&format!("not pruned, because {reason}"));
                items.push(item);
            }
        }
        items
    }

    /// Returns an error if the search stopped at its limit.
    pub(super) fn overflow(&self) -> Option<Status> {
        self.is_full().then(|| {
            too_large(format!(
                "one call prunes {OBJECTS_MAX} objects, so apply the file again"
            ))
        })
    }

    fn is_full(&self) -> bool {
        self.members.len() >= OBJECTS_MAX
    }
}

impl Leftover {
    fn item(&self, index: usize, options: &ApplyOptions) -> Item<'_> {
        Item::new(
            index,
            &self.entry,
            Action::Prune { uid: &self.uid },
            options,
        )
    }
}

impl Search<'_> {
    fn count_request(&mut self) -> Result<(), Status> {
        self.requests += 1;
        if self.requests > LISTS_MAX {
            return Err(too_large(format!(
                "finding the members of the ApplySet takes more than {LISTS_MAX} requests"
            )));
        }
        Ok(())
    }

    async fn list(
        &mut self,
        served: &Served,
        kind: &str,
        namespace: Option<&str>,
    ) -> Result<(), Status> {
        let path = served.path(namespace, "");
        let first = format!(
            "labelSelector={}&limit={PAGE_SIZE}",
            percent::encode(self.set.selector(), "-._")
        );
        let mut query = first.clone();
        while !self.found.is_full() {
            self.count_request()?;
            let page = match self.caller.list_metadata(&path, &query).await {
                // The kind's CRD has just been deleted.
                Err(status) if status.code == 404 => break,
                page => page?,
            };
            for member in json::items(&page, "items") {
                self.consider(served, kind, member)?;
            }
            match text(&page["metadata"], "continue") {
                "" => break,
                token => query = format!("{first}&continue={}", percent::encode(token, "-._")),
            }
        }
        Ok(())
    }

    fn consider(&mut self, served: &Served, kind: &str, member: &Value) -> Result<(), Status> {
        let metadata = &member["metadata"];
        let names = json!({"name": metadata["name"], "namespace": metadata["namespace"]});
        let object =
            json!({"apiVersion": served.version.to_string(), "kind": kind, "metadata": names});
        let entry = Entry::new(&object, None).map_err(Status::internal)?;
        let uid = text(metadata, "uid");
        let is_retained = self.retained.uids.contains(uid)
            || self
                .retained
                .identities
                .contains(&Identity::new(&entry, &entry.namespace));
        if !is_retained && !self.found.is_full() {
            let spared = self.reason_to_keep(&entry, member);
            self.found.members.push(Leftover {
                entry,
                uid: uid.to_owned(),
                spared,
            });
        }
        Ok(())
    }

    /// Returns why a member must not be pruned. kubectl would delete these members, in some cases
    /// along with the objects that it has just applied.
    fn reason_to_keep(&self, entry: &Entry, member: &Value) -> Option<&'static str> {
        let parent = &self.set.parent;
        let metadata = AnyObject(member).metadata();
        let mut owners = metadata.owner_references();
        if metadata.uid() == parent.uid {
            Some("it is the parent of the ApplySet")
        } else if entry.is_namespace() && self.retained.namespaces.contains(entry.name.as_str()) {
            Some("the ApplySet has objects in this namespace")
        } else if entry.defines.is_some()
            && self
                .retained
                .needs_crd(&self.caller.view().registry(), &entry.name)
        {
            Some("the ApplySet has objects of this CRD")
        } else if owners.any(|owner| owner.controller() == Some(true) && owner.uid() != parent.uid)
            || metadata.labels().get(ENDPOINTS_MANAGED_BY_LABEL).is_some()
        {
            // Controllers copy labels, for example from a Service to its EndpointSlices.
            Some("a controller owns it")
        } else {
            None
        }
    }
}

impl<'a> Retained<'a> {
    fn new(parent: &'a Parent, applied: &'a [Item<'_>]) -> Self {
        let mut retained = Self::default();
        let gvk = &parent.resource.gvk;
        retained.namespaces.insert(&parent.namespace);
        retained
            .kinds
            .insert((&*gvk.group_version.group, &*gvk.kind));
        for item in applied {
            let identity = Identity::new(
                item.entry,
                item.applied.namespace.as_deref().unwrap_or_default(),
            );
            retained.identities.insert(identity);
            retained.namespaces.insert(identity.namespace);
            retained.kinds.insert((identity.group, identity.kind));
            retained
                .uids
                .extend(item.written.as_ref().map(|written| written.uid.as_str()));
        }
        retained
    }

    fn needs_crd(&self, registry: &Registry, name: &str) -> bool {
        let Some(crd) = registry.crd_named(name) else {
            return false;
        };
        let group = &*crd.group_resource.group;
        let kind = text(&crd.names, "kind");
        self.kinds
            .iter()
            .any(|retained| retained.0 == group && retained.1 == kind)
    }
}

/// Returns the namespaces in which a set had members. Invalid names are dropped, because they could
/// redirect a request to another path.
fn namespaces(set: &ApplySet) -> BTreeSet<String> {
    let recorded = set.earlier.namespaces.iter().chain([&set.parent.namespace]);
    recorded
        .filter(|namespace| dns_label(namespace).is_empty())
        .cloned()
        .collect()
}

fn too_large(message: String) -> Status {
    Status::failure(413, Some(Reason::RequestEntityTooLarge), message)
}
