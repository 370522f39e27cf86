//! Pod annotations that configure how the pod's components are called. A call is a function call to
//! a library, an HTTP request to a service, or a message for a trigger's handler.

use std::time::Duration;

use crate::quantity::Quantity;

/// Selects the instance that handles a call: `fresh`, `pooled` or `shared` ([`InstanceReuse`]).
pub const INSTANCES: &str = "coracle.dev/instances";
/// The time limit for one call to a library, or for a request that makes no progress, such as
/// `500ms`. It ranges from one millisecond to one hour.
pub const TIMEOUT: &str = "coracle.dev/handler-timeout";
/// The maximum number of instructions in one call to a library, as a quantity such as `50M`.
pub const FUEL: &str = "coracle.dev/call-fuel";
/// The memory limit of one instance of a library, as a quantity such as `32Mi`.
pub const MEMORY: &str = "coracle.dev/call-memory";

/// How component instances are reused between calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum InstanceReuse {
    /// Each call gets a new instance, so it never sees state from another call.
    #[default]
    Fresh,
    /// Each call gets an idle instance from a pool.
    Pooled,
    /// All calls share a single instance and run one at a time.
    Shared,
}

impl InstanceReuse {
    /// Returns the value of the annotation `coracle.dev/instances`.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Fresh => "fresh",
            Self::Pooled => "pooled",
            Self::Shared => "shared",
        }
    }
}

/// The value of a call annotation is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallSettingError {
    /// The value of [`INSTANCES`].
    #[error("must be fresh, pooled or shared")]
    InstanceReuse,
    /// The value of [`TIMEOUT`].
    #[error("must be a duration from 1ms to 1h, such as 500ms")]
    Timeout,
    /// The value of [`FUEL`] or [`MEMORY`].
    #[error("must be a positive quantity, such as 50M or 32Mi")]
    Quantity,
}

/// The settings of a pod's calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallSettings {
    /// The value of [`INSTANCES`]. The default depends on the kind of program.
    pub reuse: Option<InstanceReuse>,
    /// The value of [`TIMEOUT`]. The default depends on the kind of program.
    pub timeout: Option<Duration>,
    /// The value of [`FUEL`]. If `None`, only the container's limits apply.
    pub fuel: Option<u64>,
    /// The value of [`MEMORY`] in bytes. If `None`, only the container's limit applies.
    pub memory: Option<u64>,
}

impl CallSettings {
    /// Applies the value of an annotation. Annotations from other modules are ignored.
    ///
    /// # Errors
    ///
    /// Fails if the value is invalid.
    pub fn set(&mut self, annotation: &str, value: &str) -> Result<(), CallSettingError> {
        let amount = || {
            let units = value
                .parse::<Quantity>()
                .ok()
                .and_then(|amount| u64::try_from(amount.units()).ok());
            units
                .filter(|units| *units > 0)
                .ok_or(CallSettingError::Quantity)
        };
        match annotation {
            INSTANCES => {
                let all = [
                    InstanceReuse::Fresh,
                    InstanceReuse::Pooled,
                    InstanceReuse::Shared,
                ];
                let named = all.into_iter().find(|reuse| reuse.as_str() == value);
                self.reuse = Some(named.ok_or(CallSettingError::InstanceReuse)?);
            }
            TIMEOUT => {
                let time = value
                    .parse::<jiff::SignedDuration>()
                    .ok()
                    .and_then(|time| Duration::try_from(time).ok());
                let time = time.filter(|time| {
                    (Duration::from_millis(1)..=Duration::from_hours(1)).contains(time)
                });
                self.timeout = Some(time.ok_or(CallSettingError::Timeout)?);
            }
            FUEL => self.fuel = Some(amount()?),
            MEMORY => self.memory = Some(amount()?),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_annotation_accepts_only_its_valid_values() {
        let mut settings = CallSettings::default();
        for (annotation, good, bad) in [
            (INSTANCES, "shared", "one"),
            (TIMEOUT, "1.5s", "2h"),
            (FUEL, "5M", "0"),
            (MEMORY, "1Mi", "-1"),
        ] {
            assert_eq!(settings.set(annotation, good), Ok(()));
            assert!(
                settings.set(annotation, bad).is_err() && settings.set(annotation, "").is_err(),
                "{annotation}"
            );
        }
        let timeout = Some(Duration::from_millis(1_500));
        let fuel = Some(5_000_000);
        let memory = Some(1 << 20);
        assert_eq!(
            settings,
            CallSettings {
                reuse: Some(InstanceReuse::Shared),
                timeout,
                fuel,
                memory
            }
        );
    }
}
