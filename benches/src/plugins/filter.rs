//! Calls the functions of `guests/filter.wit`, and checks each result.

use std::sync::{Arc, LazyLock};

use anyhow::Result;
use coracle::plugin::{Plugin, PluginBuilder};
use coracle::wasmtime::{self, AsContextMut, Store};
use tokio::sync::Mutex;

pub(super) use self::bindings::Filter;
use self::bindings::FilterPre;
use crate::calls::bare::{State, link};
use crate::rounds::Subject;

mod bindings {
    coracle::bindgen!(Filter in "guests/filter.wit");
}

static INPUT: LazyLock<String> = LazyLock::new(|| events("maria@example.com"));
static OUTPUT: LazyLock<String> = LazyLock::new(|| events("[address removed]"));

/// Returns about a kibibyte of JSON.
fn events(address: &str) -> String {
    let message = format!("The invoice for the order was sent to {address} after two attempts");
    let event = |id| format!(r#"{{"id":{id},"level":"info","message":"{message}","paid":true}}"#);
    let events: Vec<String> = (100..108).map(event).collect();
    format!("[{}]", events.join(","))
}

/// Initializes a plugin with one call, in which it compiles its regular expression.
pub(super) fn initialized(builder: PluginBuilder<'_, Filter>) -> PluginBuilder<'_, Filter> {
    builder.initialize("v1", async |filter, store| {
        Function::Transform.call(&filter, store).await
    })
}

/// A component in bare wasmtime.
#[derive(Clone)]
pub(super) struct Bare(FilterPre<State>);

struct BareInstance {
    store: Store<State>,
    filter: Filter,
}

impl Bare {
    pub(super) fn new(component: &[u8]) -> Result<Self> {
        Ok(Self(FilterPre::new(link(component)?)?))
    }

    async fn instantiate(&self) -> Result<BareInstance> {
        let mut store = Store::new(self.0.engine(), State::default());
        let filter = self.0.instantiate_async(&mut store).await?;
        Ok(BareInstance { store, filter })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Function {
    Transform,
    Echo,
}

impl Function {
    async fn call(
        self,
        filter: &Filter,
        store: impl AsContextMut<Data: Send>,
    ) -> wasmtime::Result<()> {
        let is_right = match self {
            Self::Transform => filter.call_transform(store, &INPUT).await? == *OUTPUT,
            Self::Echo => filter.call_echo(store, &INPUT).await? == *INPUT,
        };
        wasmtime::ensure!(is_right, "the result of {self:?} is wrong");
        Ok(())
    }

    pub(super) fn of_plugin(self, plugin: &Plugin<Filter>, calls: u32) -> Subject {
        Subject::new(1, calls, plugin.clone(), move |plugin, calls| async move {
            for _ in 0..calls {
                let call = plugin.call(async move |filter, store| self.call(&filter, store).await);
                call.await?;
            }
            Ok(())
        })
    }

    pub(super) fn in_new_instances(self, bare: &Bare, calls: u32) -> Subject {
        Subject::new(1, calls, bare.clone(), move |bare, calls| async move {
            for _ in 0..calls {
                let mut instance = bare.instantiate().await?;
                self.call(&instance.filter, &mut instance.store).await?;
            }
            Ok(())
        })
    }

    pub(super) async fn in_one_instance(self, bare: &Bare, calls: u32) -> Result<Subject> {
        let instance = Arc::new(Mutex::new(bare.instantiate().await?));
        Ok(Subject::new(
            1,
            calls,
            instance,
            move |instance, calls| async move {
                let instance = &mut *instance.lock().await;
                for _ in 0..calls {
                    self.call(&instance.filter, &mut instance.store).await?;
                }
                Ok(())
            },
        ))
    }
}
