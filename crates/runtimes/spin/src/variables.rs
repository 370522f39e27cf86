//! Spin's variables and the draft of `wasi:config`. Both read the container's environment, or a
//! component's own variables.

use coracle_runtime_wasm::{ContainerHandle, Getter, Guest};
use wasmtime::component::{ComponentType, Linker, Lower};

use crate::{Concurrent, Single};

pub(crate) const V2: &str = "fermyon:spin/variables@2.0.0";
pub(crate) const V3: &str = "spin:variables/variables@3.0.0";
pub(crate) const WASI: &str = "wasi:config/store@0.2.0-draft-2024-09-27";

/// The prefix under which Spin and SpinKube put variables in the environment.
pub(crate) const PREFIX: &str = "SPIN_VARIABLE_";

type Environment = [(String, String)];

#[derive(ComponentType, Lower, Debug, PartialEq)]
#[component(variant)]
enum Error {
    #[component(name = "invalid-name")]
    InvalidName(String),
    #[component(name = "undefined")]
    Undefined(String),
    #[expect(dead_code, reason = "the interface has it")]
    #[component(name = "provider")]
    Provider(String),
    #[expect(dead_code, reason = "the interface has it")]
    #[component(name = "other")]
    Other(String),
}

#[derive(ComponentType, Lower)]
#[component(variant)]
#[expect(
    dead_code,
    reason = "the interface has it, but the environment is in memory"
)]
enum ConfigError {
    #[component(name = "upstream")]
    Upstream(String),
    #[component(name = "io")]
    Io(String),
}

/// Looks up a variable by its exact name, and then by its prefixed Spin name.
fn find(environment: &Environment, name: &str) -> Option<String> {
    let last = |name: &str| {
        environment
            .iter()
            .rev()
            .find(|(own, _)| own == name)
            .map(|(_, value)| value.clone())
    };
    last(name).or_else(|| last(&format!("{PREFIX}{}", name.to_ascii_uppercase())))
}

fn variable_of(container: &ContainerHandle, name: &str) -> Result<String, Error> {
    variable(container.env(), name).map_err(|error| match (error, container.component()) {
        (Error::Undefined(_), Some(component)) => {
            Error::Undefined(format!("the component {component} has no variable {name}"))
        }
        (error, _) => error,
    })
}

fn variable(environment: &Environment, name: &str) -> Result<String, Error> {
    let is_word = |word: &str| {
        !word.is_empty()
            && word
                .bytes()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
    };
    if !name.starts_with(|c: char| c.is_ascii_lowercase()) || !name.split('_').all(is_word) {
        return Err(Error::InvalidName(
            "a name must have lowercase letters and digits with single underscores between them, and begin with a letter"
                .into(),
        ));
    }
    let undefined = || {
        format!(
            "the container's environment has no {PREFIX}{}",
            name.to_ascii_uppercase()
        )
    };
    find(environment, name).ok_or_else(|| Error::Undefined(undefined()))
}

/// Returns the environment, followed by Spin's variables under their unprefixed names.
fn all(environment: &Environment) -> Vec<(String, String)> {
    let spin_variables = environment.iter().filter_map(|(name, value)| {
        Some((
            name.strip_prefix(PREFIX)?.to_ascii_lowercase(),
            value.clone(),
        ))
    });
    let spin_variables =
        spin_variables.filter(|(name, _)| environment.iter().all(|(own, _)| own != name));
    environment.iter().cloned().chain(spin_variables).collect()
}

pub(crate) fn link_single(
    linker: &mut Linker<Guest>,
    caller: Getter<Single>,
) -> wasmtime::Result<()> {
    linker
        .instance(V2)?
        .func_wrap("get", move |mut guest, (name,): (String,)| {
            Ok((variable_of(caller(guest.data_mut()).container, &name),))
        })?;
    let mut config = linker.instance(WASI)?;
    config.func_wrap("get", move |mut guest, (name,): (String,)| {
        Ok((Ok::<_, ConfigError>(find(
            caller(guest.data_mut()).container.env(),
            &name,
        )),))
    })?;
    config.func_wrap("get-all", move |mut guest, (): ()| {
        Ok((Ok::<_, ConfigError>(all(caller(guest.data_mut())
            .container
            .env())),))
    })
}

pub(crate) fn link_concurrent(
    linker: &mut Linker<Guest>,
    caller: Getter<Concurrent>,
) -> wasmtime::Result<()> {
    linker
        .instance(V3)?
        .func_wrap_concurrent("get", move |accessor, (name,): (String,)| {
            let value =
                accessor.with(|mut guest| variable_of(caller(guest.data_mut()).container, &name));
            Box::pin(std::future::ready(Ok((value,))))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_has_a_lowercase_name_and_its_exact_name_comes_before_the_prefixed_one() {
        let pairs = [
            ("SPIN_VARIABLE_A", "1"),
            ("a", "2"),
            ("SPIN_VARIABLE_DB_URL", "3"),
        ];
        let environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(
            ["a", "db_url"].map(|name| variable(&environment, name)),
            [Ok("2".into()), Ok("3".into())]
        );
        assert_eq!(all(&environment)[3..], [("db_url".into(), "3".into())]);
        for name in ["", "A", "1a", "a_", "a__b", "a-b"] {
            assert!(
                matches!(variable(&environment, name), Err(Error::InvalidName(_))),
                "{name}"
            );
        }
    }
}
