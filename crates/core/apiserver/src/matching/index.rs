//! The webhooks and bound policies of a view, indexed by the resources that their rules name.
//!
//! Every request consults the index first. If nothing can match, the request skips the chain and no
//! object is copied.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::GroupResource;
use coracle_api::json::{items, text};
use coracle_base::Collect as _;
use coracle_store::{Derived, View};

use crate::matching::{Matcher, Operation, Target};

/// The resources that configure one chain: policies, policy bindings and webhook configurations.
pub(crate) type Sources = [&'static GroupResource; 3];

/// The indexes of both chains, cached between requests.
#[derive(Debug, Default)]
pub struct AdmissionIndex {
    pub(crate) mutating: Derived<Index, 3>,
    pub(crate) validating: Derived<Index, 3>,
}

/// The matcher of a webhook, or the matchers of a policy and one of its bindings. A request must
/// match all of them.
type Entry = Arc<[Arc<Matcher>]>;

/// The entries of one chain, keyed by a resource's plural name or by `*`.
#[derive(Debug, Default)]
pub(crate) struct Index(BTreeMap<String, Vec<Entry>>);

impl Index {
    pub(crate) fn of(view: &View, [policies, bindings, webhooks]: Sources) -> Self {
        let mut index = Self::default();
        let all = |resource| {
            view.list(resource, None)
                .map(|object| (&*object.key().name, object.value(None)))
        };
        let policies = all(policies)
            .map(|(name, policy)| {
                (
                    name,
                    Arc::new(Matcher::of_match_resources(
                        &policy["spec"]["matchConstraints"],
                    )),
                )
            })
            .collect_map();
        for (_, binding) in all(bindings) {
            if let Some(policy) = policies.get(text(&binding["spec"], "policyName")) {
                let own = Matcher::of_match_resources(&binding["spec"]["matchResources"]);
                index.add([Arc::clone(policy), Arc::new(own)].into());
            }
        }
        for (_, configuration) in all(webhooks) {
            for webhook in items(&configuration, "webhooks") {
                index.add([Arc::new(Matcher::of_webhook(webhook))].into());
            }
        }
        index
    }

    fn add(&mut self, entry: Entry) {
        // A request must match every matcher, so indexing by the first one is enough.
        for plural in entry[0].plurals() {
            self.0
                .entry(plural.to_owned())
                .or_default()
                .push(Arc::clone(&entry));
        }
    }

    /// The entries whose rules name a resource of this plural name, in any group.
    pub(crate) fn entries(&self, plural: &str) -> impl Iterator<Item = &Entry> {
        let named = [plural, "*"].map(|plural| self.0.get(plural));
        named.into_iter().flatten().flatten()
    }

    /// Whether [`Matcher::may_match`] holds for a webhook, or for a policy and its binding.
    pub(crate) fn may_match(&self, target: Target<'_>, operation: Operation) -> bool {
        self.entries(&target.path.resource).any(|entry| {
            entry
                .iter()
                .all(|matcher| matcher.may_match(target, operation))
        })
    }
}
