//! `coracle:pod/lifecycle`: a guest learns that it is to end, says whether it is ready, and reads its pod's metadata.
//!
//! `wit/lifecycle.wit` describes it to guests of WASI 0.2, `wit/lifecycle-0.3.wit` to those of 0.3, where waiting is a function that takes its time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::RuntimeEvent;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use wasmtime::StoreContextMut;
use wasmtime::component::{Accessor, ComponentType, Linker, LinkerInstance, Lower};
use wasmtime_wasi::WasiView as _;
use wasmtime_wasi::p2::{Pollable, subscribe};

use super::{Platform, Pod};
use crate::ending::Ending;
use crate::guest::Guest;

/// The interface without its version.
pub(crate) const INTERFACE: &str = "coracle:pod/lifecycle@";
/// The function whose import says that a program ends by itself when it is asked to.
pub(crate) const TERMINATION: &str = "termination";

/// The least between two changes of readiness: each is written into the pod's status. A guest that changes its mind faster waits.
const READINESS_INTERVAL: Duration = Duration::from_millis(100);

/// A guest's last readiness report and its time. A guest counts as ready before its first report.
#[derive(Debug)]
pub(crate) struct Readiness(Mutex<(bool, Option<Instant>)>);

impl Default for Readiness {
    fn default() -> Self {
        Self(Mutex::new((true, None)))
    }
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct Metadata {
    #[component(name = "name")]
    name: String,
    #[component(name = "namespace")]
    namespace: String,
    #[component(name = "uid")]
    uid: String,
    #[component(name = "node-name")]
    node_name: String,
    #[component(name = "ip")]
    ip: String,
    #[component(name = "labels")]
    labels: Vec<(String, String)>,
    #[component(name = "annotations")]
    annotations: Vec<(String, String)>,
}

/// Ready once the container is asked to end.
struct Termination(watch::Receiver<Ending>);

impl Termination {
    async fn asked(&mut self) {
        // Without a sender there is no container any more.
        let _ = self.0.wait_for(|ending| *ending >= Ending::Interrupt).await;
    }
}

impl Pollable for Termination {
    fn ready<'life, 'future>(&'life mut self) -> Pin<Box<dyn Future<Output = ()> + Send + 'future>>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(self.asked())
    }
}

impl Platform {
    async fn set_ready(&self, ready: bool) {
        let mut said = self.readiness.0.lock().await;
        if said.0 == ready {
            return;
        }
        if let Some(at) = said.1 {
            tokio::time::sleep_until(at + READINESS_INTERVAL).await;
        }
        *said = (ready, Some(Instant::now()));
        self.host.event(RuntimeEvent::ReadinessSaid { id: self.container.clone(), ready });
    }
}

pub(super) fn link(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    let mut lifecycle = linker.instance("coracle:pod/lifecycle@0.1.0")?;
    lifecycle.func_wrap(TERMINATION, |mut guest: StoreContextMut<'_, Guest>, (): ()| {
        let termination = Termination(guest.data().platform.ending.subscribe());
        let table = guest.data_mut().ctx().table;
        let termination = table.push(termination)?;
        Ok((subscribe(table, termination)?,))
    })?;
    link_words(&mut lifecycle)?;
    lifecycle.func_wrap_async("set-ready", |guest: StoreContextMut<'_, Guest>, (ready,): (bool,)| {
        Box::new(async move {
            guest.data().platform.set_ready(ready).await;
            Ok(())
        })
    })
}

/// Links the functions that both versions share.
fn link_words(lifecycle: &mut LinkerInstance<'_, Guest>) -> wasmtime::Result<()> {
    lifecycle
        .func_wrap("terminating", |guest, (): ()| Ok((*guest.data().platform.ending.borrow() >= Ending::Interrupt,)))?;
    lifecycle.func_wrap("pod", |guest, (): ()| Ok((Metadata::from(&guest.data().platform.pod),)))
}

/// The same for guests of WASI 0.3, which do other things while they wait.
pub(super) fn link_concurrent(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    let mut lifecycle = linker.instance("coracle:pod/lifecycle@0.3.0")?;
    link_words(&mut lifecycle)?;
    let platform = |accessor: &Accessor<Guest>| accessor.with(|mut access| Arc::clone(&access.data_mut().platform));
    lifecycle.func_wrap_concurrent(TERMINATION, move |accessor, (): ()| {
        let mut termination = Termination(platform(accessor).ending.subscribe());
        Box::pin(async move {
            termination.asked().await;
            Ok(())
        })
    })?;
    lifecycle.func_wrap_concurrent("set-ready", move |accessor, (ready,): (bool,)| {
        let platform = platform(accessor);
        Box::pin(async move {
            platform.set_ready(ready).await;
            Ok(())
        })
    })
}

impl From<&Pod> for Metadata {
    fn from(pod: &Pod) -> Self {
        let Pod { name, namespace, uid, node, address, labels, annotations } = pod.clone();
        Self {
            name,
            namespace,
            uid,
            node_name: node,
            ip: address,
            labels: labels.into_iter().collect(),
            annotations: annotations.into_iter().collect(),
        }
    }
}
