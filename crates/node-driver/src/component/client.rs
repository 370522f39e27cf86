//! The caller's side of a call: it tries the pods of its target until one begins the call.

use std::fmt;
use std::sync::Arc;

use coracle_api::resources::{
    DAEMON_SETS, DEPLOYMENTS, PODS, REPLICA_SETS, SERVICES, STATEFUL_SETS,
};
use coracle_api::{ObjectKey, Registry};
use coracle_network::DataPlane;
use coracle_network::dialer::{Callee, CalleePod, Callees};
use coracle_runtime_wasm::wasmtime::component::{Instance, Val};
use coracle_runtime_wasm::{
    Attempt, CallError, CallErrorKind, CallStore, Invocation, Job, Output, Stub, Value, wasmtime,
};
use futures_util::future::BoxFuture;

use super::Libraries;
use super::remote::{Question, Reply, ask, library};

/// What a member needs to call pods.
#[derive(Clone, Debug)]
pub struct Reach {
    pub plane: Arc<DataPlane>,
    pub libraries: Arc<Libraries>,
}

/// Calls the functions that the components of a Service, a workload or a pod export. Clones are
/// cheap, and calls may overlap.
///
/// Each call goes to one ready pod on any member. If that pod refuses before the call begins, the
/// client tries the next. It never repeats a call that has begun. Dropping a call's future
/// withdraws a waiting call; a running one goes on to its end.
///
/// [The module](super) has an example.
#[derive(Clone)]
pub struct ComponentClient {
    reach: Arc<dyn Fn() -> Reach + Send + Sync>,
    target: ObjectKey,
    container: Option<String>,
}

impl fmt::Debug for ComponentClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ComponentClient")
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

impl ComponentClient {
    /// A client of `[NAMESPACE/]KIND/NAME` through the member that `reach` gives for each call. The
    /// error is a sentence.
    #[doc(hidden)]
    pub fn new(
        target: &str,
        reach: impl Fn() -> Reach + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let (namespace, kind, name) = match target.split('/').collect::<Vec<_>>()[..] {
            [kind, name] => ("default", kind, name),
            [namespace, kind, name] => (namespace, kind, name),
            _ => ("", "", ""),
        };
        if namespace.is_empty() || name.is_empty() {
            return Err(format!(
                "{target:?} is not KIND/NAME or NAMESPACE/KIND/NAME"
            ));
        }
        let resource = Registry::builtin()
            .by_name(kind)
            .map(|resource| resource.group_resource.clone());
        let resource = resource.filter(|one| {
            [
                SERVICES,
                PODS,
                DEPLOYMENTS,
                STATEFUL_SETS,
                DAEMON_SETS,
                REPLICA_SETS,
            ]
            .contains(one)
        });
        let resource = resource.ok_or_else(|| {
            format!("cannot call a {kind:?}: name a Service, Pod, Deployment, StatefulSet, DaemonSet or ReplicaSet")
        })?;
        Ok(Self {
            reach: Arc::new(reach),
            target: ObjectKey::new(resource, namespace, name),
            container: None,
        })
    }

    pub(crate) fn target(&self) -> &ObjectKey {
        &self.target
    }

    /// Chooses the container, which only a pod with several such components needs.
    #[must_use]
    pub fn container(mut self, name: impl Into<String>) -> Self {
        self.container = Some(name.into());
        self
    }

    /// Runs `closure` with an instance of the component, for the bindings of `bindgen!`.
    ///
    /// The closure should call one function and return its error. The pod's bounds of time, fuel
    /// and memory cover the whole closure. For a pod on the caller's own member, it may also call
    /// several functions and use resources, streams and futures. For a pod on another member those
    /// are errors, and the arguments and the result may each have 1 MiB.
    ///
    /// # Errors
    ///
    /// [`CallErrorKind`] lists the causes, and says for each whether the call has begun.
    pub async fn call<R, F>(
        &self,
        closure: impl FnOnce(CallStore, Instance) -> F + Send + 'static,
    ) -> Result<R, CallError>
    where
        F: Future<Output = wasmtime::Result<R>> + Send + 'static,
        R: Send + 'static,
    {
        Ok(*self
            .typed(Job::new(closure))
            .await?
            .downcast()
            .expect("the job returns the closure's type"))
    }

    /// Calls a function with wasmtime's values, and returns its result if it has one. Both may have
    /// 1 MiB, and no resources.
    ///
    /// `function` is a name such as `quote`. If several interfaces have that name, give the full
    /// one: `acme:shop/pricing.quote@1.0.0`.
    ///
    /// # Errors
    ///
    /// As for [`Self::call`]. The error for a wrong name lists the functions, and that for a wrong
    /// argument shows the parameters.
    pub async fn call_dynamic(
        &self,
        function: &str,
        arguments: Vec<Val>,
    ) -> Result<Option<Val>, CallError> {
        let values = arguments
            .into_iter()
            .map(Value::try_from)
            .collect::<Result<_, _>>()?;
        Ok(self
            .dynamic(Invocation::Values(function.to_owned(), values))
            .await?
            .map(Val::from))
    }

    /// The same in wasmtime's WAVE notation, as `coracle call` takes it: `quote("A7", 3)` may give
    /// `{cents: 450}`. The call may have 64 KiB.
    ///
    /// # Errors
    ///
    /// As for [`Self::call_dynamic`].
    pub async fn call_wave(&self, call: &str) -> Result<Option<String>, CallError> {
        match self.dynamic(Invocation::Wave(call.to_owned())).await? {
            Some(Value::String(text)) => Ok(Some(text)),
            _ => Ok(None),
        }
    }

    fn typed(&self, mut job: Job) -> BoxFuture<'_, Result<Output, CallError>> {
        Box::pin(async move {
            let reach = (self.reach)();
            let callee = Callee::new(self.target.clone(), &reach.plane.node);
            let mut pods = callee.pods(&reach.plane);
            loop {
                let pod = self.next(&reach, &mut pods).await?;
                let refusal = if pod.node == reach.plane.node {
                    match library(&reach, &pod, self.container.as_deref()) {
                        Ok(library) => match library.call(job).await {
                            Attempt::Ended(ended) => return ended.inspect(|_| pods.taken()),
                            Attempt::Refused(back, why) => {
                                job = back;
                                Attempt::Refused((), why)
                            }
                        },
                        Err(attempt) => attempt,
                    }
                } else {
                    match Box::pin(self.stub(&reach, &pod)).await {
                        Ok(stub) => {
                            return Box::pin(self.through(&stub, job, &reach, pod, pods)).await;
                        }
                        Err(attempt) => attempt,
                    }
                };
                match refusal {
                    Attempt::Ended(ended) => return ended,
                    Attempt::Refused((), why) => pods.refused(why),
                }
            }
        })
    }

    /// The stub for a pod on another member. Asking for its signature runs no guest, so a lost
    /// answer is only a refusal.
    async fn stub(&self, reach: &Reach, pod: &CalleePod) -> Result<Arc<Stub>, Attempt<Output>> {
        let stubs = &reach.libraries.stubs;
        let key = (pod.pod.clone(), self.container.clone());
        if let Some(stub) = stubs.find(&key) {
            return Ok(stub);
        }
        match ask(reach, pod, self.container.as_deref(), Question::Signature).await {
            Reply::Signature(signature) => stubs
                .add(key, signature)
                .await
                .map_err(|error| Attempt::Ended(Err(error))),
            Reply::Ended(Err(error)) if error.kind() != CallErrorKind::Unknown => {
                Err(Attempt::Ended(Err(error)))
            }
            Reply::Ended(_) => Err(Attempt::Refused(
                (),
                format!("node {:?} does not answer", pod.node),
            )),
            Reply::Refused(why) => Err(Attempt::Refused((), why)),
        }
    }

    async fn through(
        &self,
        stub: &Stub,
        job: Job,
        reach: &Reach,
        pod: CalleePod,
        pods: Callees<'_>,
    ) -> Result<Output, CallError> {
        let key = (pod.pod.clone(), self.container.clone());
        let ended = stub
            .run(job, |invocation| self.invoke(reach, pod, pods, invocation))
            .await;
        if ended
            .as_ref()
            .is_err_and(|error| error.kind() == CallErrorKind::Invalid)
        {
            reach.libraries.stubs.forget(&key);
        }
        ended
    }

    fn dynamic(&self, invocation: Invocation) -> BoxFuture<'_, Result<Option<Value>, CallError>> {
        Box::pin(async move {
            let reach = (self.reach)();
            let callee = Callee::new(self.target.clone(), &reach.plane.node);
            let mut pods = callee.pods(&reach.plane);
            let first = self.next(&reach, &mut pods).await?;
            self.invoke(&reach, first, pods, invocation).await
        })
    }

    /// Sends a dynamic call to `pod`, and to the next ones while they refuse.
    async fn invoke(
        &self,
        reach: &Reach,
        mut pod: CalleePod,
        mut pods: Callees<'_>,
        invocation: Invocation,
    ) -> Result<Option<Value>, CallError> {
        loop {
            match ask(
                reach,
                &pod,
                self.container.as_deref(),
                Question::Call(invocation.clone()),
            )
            .await
            {
                Reply::Ended(ended) => return ended.inspect(|_| pods.taken()),
                Reply::Signature(_) => {
                    return Err(CallError::unknown(
                        "the pod's member answered another question",
                    ));
                }
                Reply::Refused(why) => pods.refused(why),
            }
            pod = self.next(reach, &mut pods).await?;
        }
    }

    async fn next(&self, reach: &Reach, pods: &mut Callees<'_>) -> Result<CalleePod, CallError> {
        let ObjectKey {
            resource,
            namespace,
            name,
        } = &self.target;
        if reach.plane.shutdown.is_cancelled() {
            return Err(CallError::new(
                CallErrorKind::Unavailable,
                "the cluster has stopped",
            ));
        }
        pods.next().await.map_err(
            |why| match reach.plane.views.borrow().object(&self.target) {
                Some(_) => CallError::new(
                    CallErrorKind::Unavailable,
                    format!("no pod took the call of {resource} {name:?}: {why}"),
                ),
                None => CallError::new(
                    CallErrorKind::NotFound,
                    format!("{resource} {name:?} not found in namespace {namespace:?}"),
                ),
            },
        )
    }
}
