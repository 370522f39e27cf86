//! No acknowledged write is lost: everything that was visible before a crash is still there,
//! unchanged, after the restart.

use coracle_api::Object;
use coracle_store::View;

use super::{Broken, Checked};

/// `before` is the state at the time of the crash, which contains every acknowledged write.
pub(super) fn check(before: &View, now: &View) -> Checked {
    let broken = |violation| {
        Err(Broken {
            property: "no acknowledged write is lost",
            violation,
        })
    };
    if now.revision() < before.revision() {
        return broken(format!(
            "it was at revision {} and is at {}",
            before.revision(),
            now.revision()
        ));
    }
    match now.at(before.revision()) {
        Ok(then) if then.digest() != before.digest() => {
            let what = difference(before, &then);
            broken(format!(
                "the state of revision {} differs from that before the crash: {what}",
                before.revision()
            ))
        }
        Ok(_) => Ok(()),
        // After a snapshot, the history may not reach back that far. Compare the objects' revisions
        // instead.
        Err(_) => objects(before, now),
    }
}

fn objects(before: &View, now: &View) -> Checked {
    for resource in before.resources() {
        for object in before.list(&resource, None) {
            let found = now.object(object.key());
            if let Some(found) = found.filter(|found| found.revision() < object.revision()) {
                let violation = format!(
                    "{} fell from revision {} to {}",
                    object.key(),
                    object.revision(),
                    found.revision()
                );
                return Err(Broken {
                    property: "no acknowledged write is lost",
                    violation,
                });
            }
        }
    }
    Ok(())
}

/// Describes a difference between two states at the same revision.
fn difference(before: &View, now: &View) -> String {
    let mut found = Vec::new();
    for resource in before.resources().into_iter().chain(now.resources()) {
        for object in before
            .list(&resource, None)
            .chain(now.list(&resource, None))
        {
            let old = before.object(object.key());
            let new = now.object(object.key());
            if old != new {
                let text = |object: Option<&std::sync::Arc<Object>>| {
                    object.map_or("nothing".into(), |object| {
                        String::from_utf8_lossy(object.body()).into_owned()
                    })
                };
                found.push(format!(
                    "{}: {} became {}",
                    object.key(),
                    text(old),
                    text(new)
                ));
            }
        }
    }
    found
        .pop()
        .unwrap_or_else(|| "the objects are equal, but the allocations differ".into())
}
