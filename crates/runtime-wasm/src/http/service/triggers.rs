//! Runs the triggers of an application's components, and the instances that they call.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use wasmtime::Store;
use wasmtime::component::InstancePre;

use super::{Phase, Service};
use crate::compiler::program::{Code, Handler, Linked};
use crate::container::exit;
use crate::container::guest::{Guest, finish_run};
use crate::cpu::slices::Sliced;
use crate::cpu::wakes::PollOnWake;
use crate::http::trigger::{InstanceCall, Trigger, TriggerHost};
use crate::wasi::connector::Connector;

/// The host of one trigger.
struct Host {
    application: Arc<Service>,
    component: Arc<Service>,
}

impl Service {
    /// Starts the triggers of the container's application, if it has one.
    pub(super) fn start_triggers(self: &Arc<Self>) {
        let Some(application) = &self.container.application else {
            return;
        };
        for (component, triggers) in self.components.iter().zip(&application.triggers) {
            for trigger in triggers {
                let host = Arc::new(Host {
                    application: Arc::clone(self),
                    component: Arc::clone(component),
                });
                self.shared.services.spawn(host.run(Arc::clone(trigger)));
            }
        }
    }
}

impl Host {
    async fn run(self: Arc<Self>, trigger: Arc<dyn Trigger>) {
        let service = &self.application;
        let delivering = trigger.run(Arc::clone(&self) as Arc<dyn TriggerHost>);
        let stopped = tokio::select! {
            biased;
            () = service.reached(Phase::Draining) => return,
            stopped = delivering => stopped,
        };
        let Err(error) = stopped;
        let message = exit::bounded(&error.to_string());
        service.container.stderr().line(&message);
        service.fatal.send_replace(Some(exit::failed(&message)));
    }

    async fn call_instance(&self, call: InstanceCall) {
        let service = &self.component;
        // The call counts as a connection, so that a terminating service waits for it.
        let Ok(_connection) = service.connections.acquire().await else {
            return;
        };
        let Some(permit) = service.instances.acquire().await else {
            return;
        };
        let container = &service.container;
        let new_instance = async {
            let code = service.shared.compiler.load(container.program()).await?;
            let store = container.store(&code, &service.shared)?;
            wasmtime::Result::<_>::Ok(enter(store, code, call))
        };
        let guest = match new_instance.await {
            Ok(guest) => Arc::clone(service).run_and_record(guest, permit),
            Err(error) => {
                service.broken(error);
                return;
            }
        };
        let account = Arc::clone(&container.account);
        Sliced::new(guest, account, service.shared.slicing.clone()).await;
    }
}

impl TriggerHost for Host {
    fn connector(&self) -> Option<Connector> {
        let container = &self.application.container;
        container
            .environment
            .network(&container.account, &self.application.shared)
            .map(Connector)
    }

    fn report(&self, error: &dyn std::error::Error) {
        let container = &self.application.container;
        let message = exit::bounded(&error.to_string());
        container.stderr().line(&message);
        container.report_trap(&wasmtime::Error::msg(message));
    }

    fn call(self: Arc<Self>, call: InstanceCall) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.application.shared);
        let task = shared.services.spawn(async move {
            tokio::select! {
                biased;
                () = PollOnWake::new(self.application.reached(Phase::Closed)) => {}
                () = self.call_instance(call) => {}
            }
        });
        Box::pin(async move { drop(task.await) })
    }
}

/// Creates an instance, and makes the call.
async fn enter(
    mut store: Store<Guest>,
    code: Arc<Code>,
    call: InstanceCall,
) -> wasmtime::Result<()> {
    let Some(pre) = instance_pre(&code) else {
        wasmtime::bail!("the program is neither a service nor a library")
    };
    let result = match pre.instantiate_async(&mut store).await {
        Ok(instance) => call(&mut store, instance).await,
        Err(error) => Err(error),
    };
    finish_run(&mut store, result).await
}

fn instance_pre(code: &Code) -> Option<&InstancePre<Guest>> {
    match code.linked.as_ref().ok()? {
        Linked::Library(pre) => Some(pre),
        Linked::Service { handler, .. } => Some(match handler {
            Handler::Wasi2(pre) => pre.instance_pre(),
            Handler::Wasi3(pre) => pre.instance_pre(),
        }),
        Linked::Module(_) | Linked::Command(_) => None,
    }
}
