//! Limits on the expansion of a pod's spec. References multiply, so a one-kilobyte spec can expand
//! to gigabytes.

use std::cell::Cell;

/// The size limit of a container's variables and arguments, which is twice Linux's default.
const CONTAINER_BYTES_MAX: usize = 4 << 20;
/// The same limit for a whole pod, split equally among its containers.
const POD_BYTES_MAX: usize = 32 << 20;
/// The size limit of the files that the node writes into a pod's volumes.
const VOLUMES_BYTES_MAX: usize = 64 << 20;
/// The maximum depth of a path in a volume. Runtimes create and remove directories recursively.
const PATH_LEVELS_MAX: usize = 64;

/// A pod's spec expands beyond one of the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitError {
    #[error("{subject} take more than {limit} bytes")]
    TooLarge { subject: &'static str, limit: usize },
    #[error("a path in a volume must have at most {PATH_LEVELS_MAX} levels")]
    PathTooDeep,
}

/// A byte budget that callers charge before they allocate.
#[derive(Debug)]
pub(crate) struct SizeLimit {
    subject: &'static str,
    limit: usize,
    spent: Cell<usize>,
}

impl SizeLimit {
    /// Creates the budget for one container's variables and arguments, in a pod with this many
    /// containers.
    pub(crate) fn of_container(containers: usize) -> Self {
        let limit = CONTAINER_BYTES_MAX.min(POD_BYTES_MAX / containers.max(1));
        Self {
            subject: "the container's variables and arguments",
            limit,
            spent: Cell::new(0),
        }
    }

    /// Creates the budget for all volumes of a pod.
    pub(crate) fn of_volumes() -> Self {
        Self {
            subject: "the files of the pod's volumes",
            limit: VOLUMES_BYTES_MAX,
            spent: Cell::new(0),
        }
    }

    /// Charges `bytes` to the budget. After the first error, every call fails.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), LimitError> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        if self.spent.get() > self.limit {
            return Err(LimitError::TooLarge {
                subject: self.subject,
                limit: self.limit,
            });
        }
        Ok(())
    }
}

/// Returns the depth of a path in a volume, or an error if it is too deep.
pub(crate) fn levels(path: &str) -> Result<usize, LimitError> {
    let levels = path.split('/').count();
    if levels > PATH_LEVELS_MAX {
        return Err(LimitError::PathTooDeep);
    }
    Ok(levels)
}
