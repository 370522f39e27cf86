//! The client side of a call, which tries the target's pods until one starts the call.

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
use super::remote::{Query, Reply, library, send_query};

/// Why the target of a [`ComponentClient`] is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidTarget {
    #[error("{0:?} is not KIND/NAME or NAMESPACE/KIND/NAME")]
    Syntax(String),
    #[error(
        "cannot call a {0:?}: name a Service, Pod, Deployment, StatefulSet, DaemonSet or ReplicaSet"
    )]
    Kind(String),
}

/// The handles that a member needs to call pods.
#[derive(Clone, Debug)]
pub struct CallContext {
    pub plane: Arc<DataPlane>,
    pub libraries: Arc<Libraries>,
}

/// A client for the functions exported by the components of a Service, workload or pod. It is cheap
/// to clone, and calls may run concurrently.
///
/// Each call goes to one ready pod on any member. If that pod rejects the call before starting it,
/// the client tries the next pod. A call that has started is never retried. Dropping the future
/// cancels a call that is still waiting, but a running call continues to completion.
///
/// See [the module](super) for an example.
#[derive(Clone)]
pub struct ComponentClient {
    context: Arc<dyn Fn() -> CallContext + Send + Sync>,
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
    /// Creates a client for `[NAMESPACE/]KIND/NAME`. `context` supplies the member to use for each
    /// call.
    #[doc(hidden)]
    pub fn new(
        target: &str,
        context: impl Fn() -> CallContext + Send + Sync + 'static,
    ) -> Result<Self, InvalidTarget> {
        let (namespace, kind, name) = match target.split('/').collect::<Vec<_>>()[..] {
            [kind, name] => ("default", kind, name),
            [namespace, kind, name] => (namespace, kind, name),
            _ => ("", "", ""),
        };
        if namespace.is_empty() || name.is_empty() {
            return Err(InvalidTarget::Syntax(target.to_owned()));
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
        let resource = resource.ok_or_else(|| InvalidTarget::Kind(kind.to_owned()))?;
        Ok(Self {
            context: Arc::new(context),
            target: ObjectKey::new(resource, namespace, name),
            container: None,
        })
    }

    pub(crate) fn target(&self) -> &ObjectKey {
        &self.target
    }

    /// Selects the container to call. This is only needed if a pod has several components that
    /// export functions.
    #[must_use]
    pub fn container(mut self, name: impl Into<String>) -> Self {
        self.container = Some(name.into());
        self
    }

    /// Runs `closure` with an instance of the component, for use with the bindings from `bindgen!`.
    ///
    /// The closure should call one function and return its error. The pod's time, fuel and memory
    /// limits apply to the whole closure. If the pod is on the caller's own member, the closure may
    /// also call several functions and use resources, streams and futures. If the pod is on another
    /// member, those are errors, and the arguments and the result are each limited to 1 MiB.
    ///
    /// # Errors
    ///
    /// [`CallErrorKind`] lists the causes, and says for each whether the call had started.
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

    /// Calls a function with wasmtime's dynamic values, and returns its result if it has one. The
    /// arguments and the result are each limited to 1 MiB, and cannot contain resources.
    ///
    /// `function` is a name such as `quote`. If several interfaces have a function with that name,
    /// use the full name: `acme:shop/pricing.quote@1.0.0`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::call`]. The error for an unknown name lists the available
    /// functions, and the error for a wrong argument shows the parameters.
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

    /// Like [`Self::call_dynamic`], but in wasmtime's WAVE notation, as used by `coracle call`. For
    /// example, `quote("A7", 3)` might return `{cents: 450}`. The call is limited to 64 KiB.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::call_dynamic`].
    pub async fn call_wave(&self, call: &str) -> Result<Option<String>, CallError> {
        match self.dynamic(Invocation::Wave(call.to_owned())).await? {
            Some(Value::String(text)) => Ok(Some(text)),
            _ => Ok(None),
        }
    }

    fn typed(&self, mut job: Job) -> BoxFuture<'_, Result<Output, CallError>> {
        Box::pin(async move {
            let context = (self.context)();
            let callee = Callee::new(self.target.clone(), &context.plane.node);
            let mut pods = callee.pods(&context.plane);
            loop {
                let pod = self.next(&context, &mut pods).await?;
                let refusal = if pod.node == context.plane.node {
                    match library(&context, &pod, self.container.as_deref()) {
                        Ok(library) => match library.call(job).await {
                            Attempt::Ended(result) => return result.inspect(|_| pods.taken()),
                            Attempt::Refused(back, reason) => {
                                job = back;
                                Attempt::Refused((), reason)
                            }
                        },
                        Err(attempt) => attempt,
                    }
                } else {
                    match Box::pin(self.stub(&context, &pod)).await {
                        Ok(stub) => {
                            return Box::pin(self.through(&stub, job, &context, pod, pods)).await;
                        }
                        Err(attempt) => attempt,
                    }
                };
                match refusal {
                    Attempt::Ended(result) => return result,
                    Attempt::Refused((), reason) => pods.refused(reason),
                }
            }
        })
    }

    /// Returns the stub for a pod on another member. Fetching the signature runs no guest code, so
    /// a lost response counts as a rejection and another pod can be tried.
    async fn stub(
        &self,
        context: &CallContext,
        pod: &CalleePod,
    ) -> Result<Arc<Stub>, Attempt<Output>> {
        let stubs = &context.libraries.stubs;
        let key = (pod.pod.clone(), self.container.clone());
        if let Some(stub) = stubs.find(&key) {
            return Ok(stub);
        }
        match send_query(context, pod, self.container.as_deref(), Query::Signature).await {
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
            Reply::Refused(reason) => Err(Attempt::Refused((), reason)),
        }
    }

    async fn through(
        &self,
        stub: &Stub,
        job: Job,
        context: &CallContext,
        pod: CalleePod,
        pods: Callees<'_>,
    ) -> Result<Output, CallError> {
        let key = (pod.pod.clone(), self.container.clone());
        let result = stub
            .run(job, |invocation| {
                self.invoke(context, pod, pods, invocation)
            })
            .await;
        // The cached signature may be the cause, so fetch it again for the next call.
        if result
            .as_ref()
            .is_err_and(|error| error.kind() == CallErrorKind::Invalid)
        {
            context.libraries.stubs.forget(&key);
        }
        result
    }

    fn dynamic(&self, invocation: Invocation) -> BoxFuture<'_, Result<Option<Value>, CallError>> {
        Box::pin(async move {
            let context = (self.context)();
            let callee = Callee::new(self.target.clone(), &context.plane.node);
            let mut pods = callee.pods(&context.plane);
            let first = self.next(&context, &mut pods).await?;
            self.invoke(&context, first, pods, invocation).await
        })
    }

    /// Sends a dynamic call to `pod`, and moves on to the next pod for as long as the call is
    /// rejected.
    async fn invoke(
        &self,
        context: &CallContext,
        mut pod: CalleePod,
        mut pods: Callees<'_>,
        invocation: Invocation,
    ) -> Result<Option<Value>, CallError> {
        loop {
            match send_query(
                context,
                &pod,
                self.container.as_deref(),
                Query::Call(invocation.clone()),
            )
            .await
            {
                Reply::Ended(result) => return result.inspect(|_| pods.taken()),
                Reply::Signature(_) => {
                    return Err(CallError::unknown(
                        "the pod's member sent an unexpected reply",
                    ));
                }
                Reply::Refused(reason) => pods.refused(reason),
            }
            pod = self.next(context, &mut pods).await?;
        }
    }

    async fn next(
        &self,
        context: &CallContext,
        pods: &mut Callees<'_>,
    ) -> Result<CalleePod, CallError> {
        let ObjectKey {
            resource,
            namespace,
            name,
        } = &self.target;
        if context.plane.shutdown.is_cancelled() {
            return Err(CallError::new(
                CallErrorKind::Unavailable,
                "the cluster has stopped",
            ));
        }
        pods.next().await.map_err(|reason| {
            match context.plane.views.borrow().object(&self.target) {
                Some(_) => CallError::new(
                    CallErrorKind::Unavailable,
                    format!("no pod took the call of {resource} {name:?}: {reason}"),
                ),
                None => CallError::new(
                    CallErrorKind::NotFound,
                    format!("{resource} {name:?} not found in namespace {namespace:?}"),
                ),
            }
        })
    }
}
