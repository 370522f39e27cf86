//! The input and output of every verb.

use std::sync::Arc;

use coracle_api::schema::Schema;
use coracle_api::settings::{ClusterSettings, SettingsObject};
use coracle_api::{Object, ObjectKey, Registry, Request, Resource, Response, Revision, Status};
use coracle_base::{Now, Rng};
use coracle_store::{Transaction, View};
use serde_json::Value;

use crate::answer::{ListMeta, Presenter};
use crate::authorize::{Access, Attributes, ResourceAttributes};
use crate::callout::{Asked, Callout};
use crate::custom::Custom;
use crate::machine::TunnelSpec;
use crate::request::ResourcePath;
use crate::request::negotiate::Encoding;
use crate::rules::Rules;
use crate::strategy::StrategyContext;
use crate::watcher::Watcher;
use crate::webhook::Calls;
use crate::{Heartbeats, ServerOptions};

/// The audit annotations of a request, by key.
pub(crate) type Annotations = Vec<(std::borrow::Cow<'static, str>, String)>;

/// A request on a resource, authorized, with everything that its verb may look at.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    /// The server's settings.
    pub(crate) options: &'a ServerOptions,
    /// The served resources.
    pub(crate) registry: &'a Registry,
    /// The request.
    pub(crate) request: &'a Request,
    /// The state.
    pub(crate) view: &'a View,
    /// The time of each node's last heartbeat.
    pub(crate) heartbeats: &'a Heartbeats,
    /// The time.
    pub(crate) now: Now,
    /// For uids, generated names and timeouts.
    pub(crate) rng: &'a mut Rng,
    /// Texts for `Warning` headers.
    pub(crate) warnings: &'a mut Vec<String>,
    /// The audit annotations, by name.
    pub(crate) annotations: &'a mut Annotations,
    /// The calls of webhooks.
    pub(crate) calls: &'a mut Calls,
    /// The resource.
    pub(crate) resource: &'a Resource,
    /// The rules of its kind.
    pub(crate) strategy: &'a Arc<Rules>,
    /// Its definition, where it is a custom resource.
    pub(crate) custom: Option<&'a Custom>,
    /// The parts of the path.
    pub(crate) path: &'a ResourcePath,
    /// How the answer is written.
    pub(crate) encoding: Encoding,
    /// Whether waiting for a later revision was tried and did not help.
    pub(crate) waited: bool,
}

impl<'a> Context<'a> {
    /// The key of the object that the path names.
    pub(crate) fn key(&self) -> ObjectKey {
        self.key_of(&self.path.name)
    }

    /// The key of an object of this name in the path's namespace.
    pub(crate) fn key_of(&self, name: &str) -> ObjectKey {
        ObjectKey::new(self.resource.group_resource.clone(), &self.path.namespace, name)
    }

    /// The object of a key, in the version of the request.
    pub(crate) fn object(&mut self, key: &ObjectKey) -> Result<Option<Arc<Object>>, Status> {
        let mut found = self.view.object(key).cloned();
        self.present(found.as_mut_slice())?;
        Ok(found)
    }

    /// Turns stored objects into the version of the request. Only custom objects change.
    pub(crate) fn present(&mut self, objects: &mut [Arc<Object>]) -> Result<(), Status> {
        self.custom.map_or(Ok(()), |custom| custom.present(self.calls, &mut Vec::from_iter(objects)))
    }

    /// The schema table that has the type of a resource: each version of a custom resource has its own.
    pub(crate) fn schema_of(&self, resource: &Resource) -> Arc<Schema> {
        let custom = Custom::of(self.registry, resource);
        Arc::clone(custom.as_ref().map_or(self.registry.schema(), |custom| &custom.version().schema))
    }

    /// The context for a strategy.
    pub(crate) fn for_strategy(&mut self) -> StrategyContext<'_> {
        StrategyContext {
            view: self.view,
            now: self.now,
            rng: self.rng,
            options: self.options,
            request: self.request,
            subresource: &self.path.subresource,
            warnings: self.warnings,
        }
    }

    /// The presenter of this resource's answers.
    pub(crate) fn presenter(&self) -> Presenter<'a> {
        Presenter {
            resource: self.resource,
            strategy: self.strategy,
            custom: self.custom,
            encoding: self.encoding,
            now: self.now,
        }
    }

    /// Whether the user has one of these verbs on a subresource of the request's object by a role for the whole cluster.
    ///
    /// A RoleBinding does not count: it can grant every verb in its namespace, and on the Namespace itself.
    pub(crate) fn may_cluster_wide(&self, verbs: &[&str], subresource: &str) -> bool {
        let (of, name) = (&self.resource.group_resource, self.path.name.as_str());
        let asked =
            ResourceAttributes { group: &of.group, resource: &of.resource, subresource, name, ..Default::default() };
        let access = Access::of(self.options, self.view);
        let mut questions = verbs.iter().map(|verb| Attributes::Resource(ResourceAttributes { verb, ..asked }));
        questions.any(|question| access.decide(&self.request.user, &question).allowed)
    }

    /// Whether the resource is this one of the core group.
    pub(crate) fn is_core(&self, plural: &str) -> bool {
        self.resource.group_resource.group.is_empty() && self.resource.group_resource.resource == plural
    }
}

/// The cluster's settings in a view.
pub(crate) fn settings(view: &View) -> ClusterSettings {
    view.typed::<SettingsObject>(&ClusterSettings::key()).map_or_else(ClusterSettings::default, |object| object.spec)
}

/// How an object is shown in an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// As it is.
    Object,
    /// As `autoscaling/v1` Scale.
    Scale,
}

/// The answer to give once a transaction is settled.
#[derive(Debug)]
pub(crate) enum Finish {
    /// The object of one of its writes.
    Written {
        /// The HTTP status code.
        code: u16,
        /// The index of the write.
        write: usize,
        /// How it is shown.
        shape: Shape,
    },
    /// The written object, converted from the storage version before the write.
    Converted { code: u16, object: Arc<Object>, shape: Shape },
    /// The last state of an object that is gone, at the revision that took it away.
    Removed(Box<Value>),
    /// This one.
    Answer(Response),
}

/// A transaction, and the way to finish its request.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The transaction.
    pub(crate) transaction: Transaction,
    /// The object that it is about.
    pub(crate) key: ObjectKey,
    /// The answer.
    pub(crate) finish: Finish,
    /// The name was made up by the server: another may be tried when it is taken.
    pub(crate) generated_name: bool,
}

/// The result of a verb.
#[derive(Debug)]
pub(crate) enum Step {
    /// Answer.
    Respond(Response),
    /// Propose, then answer.
    Propose(Box<Proposal>),
    /// Delete each of these for itself, then answer.
    DeleteAll(Vec<ObjectKey>, Response),
    /// Answer with a list.
    List(ListMeta, Vec<Arc<Object>>),
    /// Ask the world, then answer.
    Call(Callout, Box<Asked>),
    /// Stream.
    Watch(Box<Watcher>),
    /// Join to a byte stream.
    Tunnel(TunnelSpec),
    /// Look again at a later revision.
    WaitFor(Revision),
}
