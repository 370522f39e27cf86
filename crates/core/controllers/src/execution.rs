//! Orders a list of actions on their way to the API server. Each action waits only for the actions
//! that it depends on.
//!
//! Both the leader and the controllers' test harness use this module. It sends nothing itself.

use std::collections::BTreeMap;

use coracle_api::{ObjectKey, Status};

use crate::{Action, Verb};

/// The result of an action; `None` if it was not sent, because a write that it depends on did not
/// succeed.
pub type ActionResult = Option<Result<(), Status>>;

/// The in-progress actions of one reconcile or scheduling decision.
///
/// An [`Action::After`] is sent once its prerequisites have succeeded. Writes to the same object
/// are sent one at a time, even if one is rejected. All other actions are sent immediately.
#[derive(Debug)]
pub struct Execution {
    steps: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    verb: Verb,
    /// The index of the previous write to the same object.
    previous: Option<usize>,
    /// The indexes of the writes that must succeed first.
    prerequisites: Vec<usize>,
    /// The action, until it is sent.
    action: Option<Action>,
    is_finished: bool,
    result: ActionResult,
}

impl Execution {
    /// An execution that has sent nothing yet.
    pub fn new(actions: Vec<Action>) -> Self {
        let mut writes: BTreeMap<ObjectKey, Vec<usize>> = BTreeMap::new();
        let steps = actions.into_iter().enumerate().map(|(index, action)| {
            let (objects, action) = action.into_parts();
            let prerequisites = objects
                .iter()
                .filter_map(|object| writes.get(object))
                .flatten()
                .copied()
                .collect();
            let verb = action.verb();
            let mut previous = None;
            if verb.is_write() {
                let earlier = writes.entry(action.target().clone()).or_default();
                previous = earlier.last().copied();
                earlier.push(index);
            }
            Step {
                verb,
                previous,
                prerequisites,
                action: Some(action),
                is_finished: false,
                result: None,
            }
        });
        Self {
            steps: steps.collect(),
        }
    }

    /// Takes the first action that can be sent now, with its index. It is never an
    /// [`Action::After`].
    pub fn next_ready(&mut self) -> Option<(usize, Action)> {
        for index in 0..self.steps.len() {
            let step = &self.steps[index];
            let mut awaited = step.prerequisites.iter().chain(&step.previous);
            if step.action.is_none() || awaited.any(|other| !self.steps[*other].is_finished) {
                continue;
            }
            let prerequisites_succeeded = step
                .prerequisites
                .iter()
                .all(|other| self.steps[*other].result == Some(Ok(())));
            let step = &mut self.steps[index];
            let action = step.action.take();
            if prerequisites_succeeded {
                return action.map(|action| (index, action));
            }
            // A prerequisite failed, so the action is dropped. Its dependents come later in the
            // list, so this same pass reaches them.
            step.is_finished = true;
        }
        None
    }

    /// Records the result of the action at `index`. Deleting an object that no longer exists counts
    /// as a success.
    pub fn record_result(&mut self, index: usize, result: Result<(), Status>) {
        let step = &mut self.steps[index];
        let is_gone =
            step.verb == Verb::Delete && result.as_ref().is_err_and(|status| status.code == 404);
        step.is_finished = true;
        step.result = Some(if is_gone { Ok(()) } else { result });
    }

    /// Whether every action has completed or been dropped. Call this after [`Self::next_ready`] has
    /// returned `None`.
    pub fn is_finished(&self) -> bool {
        self.steps.iter().all(|step| step.is_finished)
    }

    /// The results, in the order of the actions.
    pub fn into_results(self) -> Vec<ActionResult> {
        self.steps.into_iter().map(|step| step.result).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::key_of;

    fn delete(name: &str) -> Action {
        Action::Delete {
            key: key_of(name),
            uid: None,
            revision: None,
            propagation: None,
            grace_period: None,
        }
    }

    fn ready(execution: &mut Execution) -> Vec<usize> {
        std::iter::from_fn(|| execution.next_ready())
            .map(|(index, _)| index)
            .collect()
    }

    #[test]
    fn an_action_waits_only_for_its_prerequisites_and_for_earlier_writes_to_its_object() {
        let after = |name, first| delete(name).after([key_of(first)]);
        let mut execution = Execution::new(vec![
            delete("cm/refused"),
            after("cm/dropped", "cm/refused"),
            after("cm/dropped-too", "cm/dropped"),
            delete("cm/refused"),
            delete("cm/gone"),
            after("cm/follows", "cm/gone"),
            after("cm/free", "cm/not-written"),
        ]);
        assert_eq!(ready(&mut execution), [0, 4, 6]);
        execution.record_result(4, Err(Status::failure(404, None, "gone")));
        assert_eq!(ready(&mut execution), [5]);
        execution.record_result(0, Err(Status::failure(403, None, "no")));
        assert_eq!(ready(&mut execution), [3]);
        for index in [3, 5, 6] {
            assert!(!execution.is_finished());
            execution.record_result(index, Ok(()));
        }
        assert!(execution.is_finished());
        assert_eq!(execution.into_results()[1..3], [None, None]);
    }
}
