//! The library's one type for a time is [`SystemTime`]. In JSON it is RFC 3339 text, in seconds.

use std::time::SystemTime;

use coracle_base::{Timestamp, human_duration};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

/// Converts a time in whole seconds, so that it is the same after a trip through JSON.
pub fn in_seconds(time: Timestamp) -> SystemTime {
    time.truncate_to_secs().into()
}

/// Formats a time as `2026-11-22T10:31:34Z`.
pub fn rfc3339(time: SystemTime) -> String {
    Timestamp::from(time).rfc3339()
}

/// Formats `time` relative to `now`, as in `5m ago` or `in 364d`.
pub fn relative(time: SystemTime, now: SystemTime) -> String {
    match now.duration_since(time) {
        Ok(age) => format!("{} ago", human_duration(age)),
        Err(ahead) => format!("in {}", human_duration(ahead.duration())),
    }
}

pub fn serialize<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    rfc3339(*time).serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
    let parsed = Timestamp::parse(&String::deserialize(deserializer)?);
    parsed.map(SystemTime::from).map_err(D::Error::custom)
}

/// The same format for a time that may be null.
pub mod optional {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    #[derive(Deserialize)]
    struct Present(#[serde(with = "super")] SystemTime);

    pub fn serialize<S: Serializer>(
        time: &Option<SystemTime>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        time.map(super::rfc3339).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        Ok(Option::<Present>::deserialize(deserializer)?.map(|present| present.0))
    }
}
