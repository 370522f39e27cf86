//! Decides whether a refused write runs again.

use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::Instant;
use coracle_store::Refused;

/// How long other writes of its object may overtake a write. One concurrent writer wins each round,
/// so no small count suffices.
const OVERTAKEN_MAX: Duration = Duration::from_secs(30);
/// How often a write runs again after other conflicts. Such a conflict does not prove that another
/// writer has advanced.
const RETRIES_MAX: u32 = 5;
/// How often another generated name is tried.
const NAME_RETRIES_MAX: u32 = 8;

/// The refusals of one write so far.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// When another write of the object first overtook this one.
    overtaken_since: Option<Instant>,
    others: u32,
}

impl Retries {
    /// Counts the refusal of a write of `key`, and says whether the write may run again.
    pub(super) fn allow(
        &mut self,
        now: Instant,
        key: &ObjectKey,
        generated_name: bool,
        refused: &Refused,
    ) -> bool {
        if matches!(refused, Refused::Modified(modified) if modified == key) {
            return now.saturating_since(*self.overtaken_since.get_or_insert(now)) < OVERTAKEN_MAX;
        }
        self.others += 1;
        refused.moved_on()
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

    /// How often a write that is refused once a second runs again.
    fn runs(key: &ObjectKey, refused: &Refused) -> usize {
        let mut retries = Retries::default();
        let seconds = (0..100).map(|second| Instant::from_nanos(1) + Duration::from_secs(second));
        seconds
            .take_while(|now| retries.allow(*now, key, false, refused))
            .count()
    }

    #[test]
    fn an_overtaken_write_runs_again_for_thirty_seconds_and_another_conflict_five_times() {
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
