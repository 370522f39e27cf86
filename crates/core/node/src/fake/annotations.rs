//! The default behavior of a container on a fake node, derived from its pod's spec and annotations.
//!
//! The annotations for run time and usage are kwok's, so manifests written for kwok nodes work here
//! (<https://kwok.sigs.k8s.io/docs/user/resource-usage-configuration/>).

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::Quantity;
use coracle_api::annotations::EXIT_CODE;
use coracle_base::parse_duration;
use coracle_runtime::RunMode;

use super::Script;

/// How long a pod's containers run, as a Go duration such as `90s` or `1h30m`.
const DELAY: &str = "pod-complete.stage.kwok.x-k8s.io/delay";
/// The usage of each container, as quantities: `250m`, `64Mi`.
const CPU: &str = "kwok.x-k8s.io/usage-cpu";
const MEMORY: &str = "kwok.x-k8s.io/usage-memory";
/// The prefix of the usage annotations.
pub(super) const USAGE: &str = "kwok.x-k8s.io/usage-";

/// The run time of a container that is meant to complete.
const COMPLETES_AFTER: Duration = Duration::from_secs(1);

/// A container's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    /// CPU in millicores.
    pub(super) cpu_millis: u64,
    /// Memory in bytes.
    pub(super) memory: u64,
}

/// An annotation whose value cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("annotation {name}: {value:?} is not a valid {expected}")]
pub(super) struct InvalidAnnotation {
    name: &'static str,
    value: String,
    expected: &'static str,
}

/// Builds a container's default script.
pub(super) fn script(
    run_mode: RunMode,
    annotations: &BTreeMap<String, String>,
) -> Result<Script, InvalidAnnotation> {
    let delay = read(annotations, DELAY, "duration", parse_duration)?;
    let code = read(annotations, EXIT_CODE, "exit code", |text| {
        text.parse::<u8>().ok()
    })?;
    let is_annotated = delay.is_some() || code.is_some();
    let exits = Script::exits(
        delay.unwrap_or(COMPLETES_AFTER),
        code.unwrap_or_default().into(),
    );
    Ok(match run_mode {
        RunMode::Init => Script::exits(Duration::ZERO, 0),
        RunMode::LongRunning if !is_annotated => Script::runs(),
        RunMode::Sidecar => Script::runs(),
        RunMode::LongRunning => exits,
        // Make it ready immediately. Otherwise the node would never report a one-second run as
        // running.
        RunMode::ToCompletion => Script {
            ready_after: Duration::ZERO,
            ..exits
        },
    })
}

/// Returns the usage of each container according to its pod's annotations, or `None` if there are
/// none.
pub(super) fn load(
    annotations: &BTreeMap<String, String>,
) -> Result<Option<Load>, InvalidAnnotation> {
    let amount = |text: &str| {
        text.parse::<Quantity>()
            .ok()
            .filter(|amount| *amount >= Quantity::ZERO)
    };
    let cpu = read(annotations, CPU, "quantity", amount)?;
    let memory = read(annotations, MEMORY, "quantity", amount)?;
    let unsigned = |number: i64| u64::try_from(number).unwrap_or_default();
    let load = Load {
        cpu_millis: cpu.map_or(0, |cpu| unsigned(cpu.millis())),
        memory: memory.map_or(0, |memory| unsigned(memory.units())),
    };
    Ok((cpu.is_some() || memory.is_some()).then_some(load))
}

fn read<T>(
    annotations: &BTreeMap<String, String>,
    name: &'static str,
    expected: &'static str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, InvalidAnnotation> {
    let Some(text) = annotations.get(name) else {
        return Ok(None);
    };
    parse(text).map(Some).ok_or_else(|| InvalidAnnotation {
        name,
        value: text.clone(),
        expected,
    })
}
