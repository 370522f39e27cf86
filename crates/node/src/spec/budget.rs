//! Bounds on the expansion of a pod's spec. References multiply: a spec of a kilobyte can name
//! gigabytes.

use std::cell::Cell;

/// The bytes of the variables and arguments of a container: twice Linux's default limit.
const CONTAINER_BYTES_MAX: usize = 4 << 20;
/// The same for all containers of a pod, which get equal shares.
const POD_BYTES_MAX: usize = 32 << 20;
/// The bytes of the files that the node writes into a pod's volumes.
const VOLUMES_BYTES_MAX: usize = 64 << 20;
/// The levels of a path in a volume. Runtimes make and remove folders recursively.
const PATH_LEVELS_MAX: usize = 64;

/// Bytes that a caller pays before it allocates them.
#[derive(Debug)]
pub(crate) struct Budget {
    subject: &'static str,
    limit: usize,
    spent: Cell<usize>,
}

impl Budget {
    /// For the variables and arguments of one container, in a pod with this many containers.
    pub(crate) fn of_container(containers: usize) -> Self {
        let limit = CONTAINER_BYTES_MAX.min(POD_BYTES_MAX / containers.max(1));
        Self {
            subject: "the container's variables and arguments",
            limit,
            spent: Cell::new(0),
        }
    }

    /// For all volumes of a pod.
    pub(crate) fn of_volumes() -> Self {
        Self {
            subject: "the files of the pod's volumes",
            limit: VOLUMES_BYTES_MAX,
            spent: Cell::new(0),
        }
    }

    /// Pays bytes. After the first error every call fails.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), String> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        if self.spent.get() > self.limit {
            return Err(format!(
                "{} take more than {} bytes",
                self.subject, self.limit
            ));
        }
        Ok(())
    }
}

/// The levels of a path in a volume, or an error where they are too many.
pub(crate) fn levels(path: &str) -> Result<usize, String> {
    let levels = path.split('/').count();
    if levels > PATH_LEVELS_MAX {
        return Err(format!(
            "a path in a volume must have at most {PATH_LEVELS_MAX} levels"
        ));
    }
    Ok(levels)
}
