//! The key-value calls of a node's pods. Each pod has a scope, and uses either the replicated store
//! or an external server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Uid;
use coracle_api::annotations::outgoing::KEY_VALUE_SERVER;
use coracle_engine::worker::Call;
use coracle_key_value::{Bucket, Owner};
use coracle_network::DataPlane;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_store::View;
use parking_lot::Mutex;
use tokio::time::Instant;

#[cfg(feature = "redis")]
use super::server::Server;
use super::{Caller, KeyValues};

/// The minimum interval between a pod's Events about its server, because a guest may call in a
/// loop.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The pods of a node that have used the key-value store.
#[derive(Debug)]
pub struct Pods {
    store: Arc<KeyValues>,
    known: Mutex<BTreeMap<Uid, Arc<Pod>>>,
    /// The member's runtime drives the connections, because a guest's thread may block or exit.
    #[cfg(feature = "redis")]
    io: tokio::runtime::Handle,
}

#[derive(Debug)]
struct Pod {
    owner: Owner,
    /// The name of the server's Secret, or `None` if the pod uses the replicated store.
    secret: Option<String>,
    #[cfg(feature = "redis")]
    server: Server,
    warned: Mutex<Option<Instant>>,
}

impl Pods {
    pub fn new(store: Arc<KeyValues>) -> Self {
        Self {
            store,
            known: Mutex::default(),
            #[cfg(feature = "redis")]
            io: tokio::runtime::Handle::current(),
        }
    }

    /// Closes the connections of a pod that has terminated.
    pub(crate) fn forget(&self, uid: &Uid) {
        self.known.lock().remove(uid);
    }

    fn pod(&self, view: &View, uid: &Uid) -> Result<Arc<Pod>, KeyValueError> {
        let mut pods = self.known.lock();
        if let Some(pod) = pods.get(uid) {
            return Ok(Arc::clone(pod));
        }
        // A late call may re-add a pod after `forget`, so drop deleted pods here too.
        pods.retain(|uid, _| view.by_uid(uid).is_some());
        let object = view.by_uid(uid).ok_or(KeyValueError::AccessDenied)?;
        let pod = Pod {
            owner: Owner::of_pod(view, object),
            secret: object.value(None)["metadata"]["annotations"][KEY_VALUE_SERVER]
                .as_str()
                .map(str::to_owned),
            #[cfg(feature = "redis")]
            server: Server::new(self.io.clone()),
            warned: Mutex::default(),
        };
        Ok(Arc::clone(pods.entry(uid.clone()).or_insert(Arc::new(pod))))
    }

    fn bucket(&self, view: &View, uid: &Uid, name: &str) -> Result<Bucket, KeyValueError> {
        Ok(Bucket::of_pod(view, uid, name)?.of_owner(&self.pod(view, uid)?.owner))
    }

    /// Serves a pod's call from the replicated store.
    pub async fn call_store_backend(
        &self,
        uid: &Uid,
        name: &str,
        call: &KeyValueCall,
        barrier: Barrier,
    ) -> Result<KeyValueResponse, KeyValueError> {
        // A worker does not hold the store, so it validates the call and forwards it. The next call
        // may reach another member, so it shares no barrier.
        if self.store.replica.is_worker {
            coracle_key_value::check(call, coracle_key_value::VALUE_BYTES_MAX)?;
            let call = Call::KeyValue(uid.clone(), name.to_owned(), call.clone());
            return self
                .store
                .replica
                .call(call)
                .await
                .map_err(super::unanswered)?;
        }
        let find = |view: &View| {
            let bucket = self.bucket(view, uid, name)?;
            // Another bucket may have got its first key since the guest opened this one.
            if matches!(call, KeyValueCall::Open) || call.is_write() {
                bucket.check_may_open(view, &self.pod(view, uid)?.owner)?;
            }
            Ok::<_, KeyValueError>(bucket)
        };
        super::answer(&self.store, Caller::Pod, &find, call, barrier).await
    }

    /// Serves a pod's call. If the pod's server fails, `warn` is called with a message for an
    /// Event.
    pub(crate) async fn answer(
        &self,
        plane: &Arc<DataPlane>,
        uid: &Uid,
        name: &str,
        call: &KeyValueCall,
        barrier: Barrier,
        warn: impl FnOnce(String),
    ) -> Result<KeyValueResponse, KeyValueError> {
        let bucket = super::bucket_of(&self.store, &|view| self.bucket(view, uid, name)).await?;
        let pod = self.pod(&self.store.replica.view(), uid)?;
        let Some(secret) = &pod.secret else {
            return self.call_store_backend(uid, name, call, barrier).await;
        };
        #[cfg(feature = "redis")]
        let result = pod
            .server
            .answer(plane, uid, secret, &bucket, call)
            .await
            .map_err(|error| error.truncated());
        #[cfg(not(feature = "redis"))]
        let result = {
            let _ = (plane, bucket);
            Err("coracle was built without the feature `redis` of the crate coracle")
        };
        result.unwrap_or_else(|cause| {
            let message =
                format!("the key-value server of Secret {secret:?} cannot be used: {cause}");
            let mut warned = pod.warned.lock();
            if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *warned = Some(Instant::now());
                warn(message.clone());
            }
            Err(KeyValueError::Other(message))
        })
    }
}
