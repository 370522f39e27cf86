//! The autoscalers of each target, kept current from their changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::HORIZONTAL_POD_AUTOSCALERS;
use coracle_api::{Fields, Object};
use coracle_store::View;

use crate::cursor::Cursor;

const TARGET: Fields = Fields::Only(&[("spec", Fields::Only(&[("scaleTargetRef", Fields::All)]))]);

/// The target and the name of every autoscaler.
#[derive(Debug, Default)]
pub(super) struct Targets {
    cursor: Cursor,
    entries: BTreeSet<(String, Arc<str>)>,
}

impl Targets {
    /// Another autoscaler of the same target. The two would undo each other's changes.
    pub(super) fn rival(&mut self, view: &View, autoscaler: &Object) -> Option<String> {
        self.follow(view);
        let (target, own) = entry(autoscaler);
        let first = (target.clone(), Arc::<str>::from(""));
        let (other, name) = self.entries.range(first..).find(|(other, name)| *other != target || *name != own)?;
        (*other == target).then(|| name.to_string())
    }

    fn follow(&mut self, view: &View) {
        let Some(changes) = self.cursor.advance(view, &HORIZONTAL_POD_AUTOSCALERS) else {
            self.entries = view.list(&HORIZONTAL_POD_AUTOSCALERS, None).map(|one| entry(one)).collect();
            return;
        };
        for change in changes {
            if let Some(old) = &change.old {
                self.entries.remove(&entry(old));
            }
            self.entries.extend(change.new.as_deref().map(entry));
        }
    }
}

fn entry(autoscaler: &Object) -> (String, Arc<str>) {
    let key = autoscaler.key();
    (format!("{}/{}", key.namespace, autoscaler.fields(TARGET)), Arc::clone(&key.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, key_of};

    #[test]
    fn a_rival_comes_and_goes_with_its_target() {
        let (mut world, mut targets) = (World::new("hpa/a spec.scaleTargetRef.name=web"), Targets::default());
        for (other, target, rival) in [("other/b", "web", None), ("b", "web", Some("b")), ("b", "db", None)] {
            world.apply_line(&format!("hpa/{other} spec.scaleTargetRef.name={target}"));
            let view = world.view();
            assert_eq!(targets.rival(&view, view.object(&key_of("hpa/a")).unwrap()).as_deref(), rival);
        }
    }
}
