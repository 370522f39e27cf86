//! Decides whether to retry a rejected write.

use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::Instant;
use coracle_store::Refused;

/// How long a write keeps retrying while it loses to other writes of the same object.
///
/// Only one of the concurrent writers wins each round, so a write may need as many attempts as it
/// has rivals. The limit is therefore a duration instead of a count.
const RACE_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of retries after other conflicts. Such a conflict does not prove that another
/// writer has made progress.
const RETRIES_MAX: u32 = 5;
/// The maximum number of retries with another generated name.
const NAME_RETRIES_MAX: u32 = 8;

/// The rejections of one write so far.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// When this write first lost to another write of the same object.
    first_lost_race: Option<Instant>,
    others: u32,
}

impl Retries {
    /// Records a rejected write of `key`, and returns whether it may be retried.
    pub(super) fn allow(
        &mut self,
        now: Instant,
        key: &ObjectKey,
        generated_name: bool,
        refused: &Refused,
    ) -> bool {
        if matches!(refused, Refused::Modified(modified) if modified == key) {
            return now.saturating_since(*self.first_lost_race.get_or_insert(now))
                < RACE_RETRY_TIMEOUT;
        }
        self.others += 1;
        refused.is_conflict()
            && self.others
                <= if generated_name {
                    NAME_RETRIES_MAX
                } else {
                    RETRIES_MAX
                }
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::{CONFIG_MAPS, POD_DISRUPTION_BUDGETS};

    use super::*;

    /// Counts the retries of a write that is rejected once per second.
    fn runs(key: &ObjectKey, refused: &Refused) -> usize {
        let mut retries = Retries::default();
        let seconds = (0..100).map(|second| Instant::from_nanos(1) + Duration::from_secs(second));
        seconds
            .take_while(|now| retries.allow(*now, key, false, refused))
            .count()
    }

    #[test]
    fn a_lost_race_is_retried_for_thirty_seconds_and_another_conflict_five_times() {
        let key = ObjectKey::new(CONFIG_MAPS, "default", "a");
        assert_eq!(runs(&key, &Refused::Modified(key.clone())), 30);
        assert_eq!(
            runs(
                &key,
                &Refused::Modified(ObjectKey::new(POD_DISRUPTION_BUDGETS, "default", "a"))
            ),
            5
        );
        assert_eq!(runs(&key, &Refused::Exists(key.clone())), 5);
        assert_eq!(runs(&key, &Refused::Terminating(key.clone())), 0);
    }
}
