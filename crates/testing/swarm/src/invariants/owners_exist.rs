//! At convergence, no object remains whose owners are all gone.

use coracle_store::View;

use super::{Broken, Checked};

pub(super) fn check(view: &View) -> Checked {
    for resource in view.resources() {
        for object in view.list(&resource, None) {
            let owners = &object.metadata().owner_references;
            if !owners.is_empty() && owners.iter().all(|owner| view.by_uid(&owner.uid).is_none()) {
                let violation = format!("none of the owners of {} is there", object.key());
                return Err(Broken {
                    property: "owners exist",
                    violation,
                });
            }
        }
    }
    Ok(())
}
