//! `wasi:config/store`: the container's environment, by its names and in its order.
//!
//! Its functions cannot fail here: the environment, ConfigMaps and Secrets by `envFrom` included,
//! was made before the container was.

use wasmtime::component::{ComponentType, Linker, Lower};

use crate::container::guest::Guest;
use crate::wasi::interface::{Getter, Interface};

const NAME: &str = "wasi:config/store@0.2.0-rc.1";

/// The interface has no state.
struct Config;

/// The interface's error.
#[derive(ComponentType, Lower)]
#[component(variant)]
enum Error {
    #[expect(dead_code, reason = "the interface has it")]
    #[component(name = "upstream")]
    Upstream(String),
    #[expect(dead_code, reason = "the interface has it")]
    #[component(name = "io")]
    Io(String),
}

pub(super) fn interface() -> Interface {
    Interface::new([NAME], link, |_| Config)
}

fn link(linker: &mut Linker<Guest>, caller: Getter<Config>) -> wasmtime::Result<()> {
    let mut store = linker.instance(NAME)?;
    store.func_wrap("get", move |mut guest, (key,): (String,)| {
        let env = caller(guest.data_mut()).container.env();
        let value = env
            .iter()
            .rev()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| value.clone());
        Ok((Ok::<_, Error>(value),))
    })?;
    store.func_wrap("get-all", move |mut guest, (): ()| {
        Ok((Ok::<_, Error>(
            caller(guest.data_mut()).container.env().to_vec(),
        ),))
    })
}
