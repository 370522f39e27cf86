//! Converts between the cluster's timestamps and the `SystemTime` of the library's API.
//! Times before 1970 become the epoch.

use std::time::SystemTime;

use coracle_base::Timestamp;

pub fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + time.saturating_since(Timestamp::EPOCH)
}

pub fn rfc3339(time: SystemTime) -> String {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    (Timestamp::EPOCH + since_epoch.unwrap_or_default()).rfc3339()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_survives_both_conversions() {
        let text = "2026-03-04T05:06:07Z";
        assert_eq!(rfc3339(system_time(Timestamp::parse(text).unwrap())), text);
    }
}
