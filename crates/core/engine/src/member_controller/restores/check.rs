//! Finds what would make a restore fail, before it has stopped anything.

use coracle_api::resources::PODS;
use coracle_api::{Method, Request, Status};
use coracle_store::{Transaction, View};

use super::{Decision, Next, Run, commit, fail, objects, request};
use crate::member_controller::{Context, Requeue, Step};
use crate::recovery::namespace::objects::{Stage, stage, title};
use crate::recovery::namespace::planner::{Action, Draft, ObjectStep, Planner};
use crate::recovery::namespace::record::{Failure, Phase, Restore, Subject};

/// A check in progress. It starts over if its member does.
struct Check {
    restore: Restore,
    /// The transaction that accepts the plan. A refusal has the same precondition.
    accept: Transaction,
    /// In reverse order.
    steps: Vec<ObjectStep>,
    obstacles: Vec<String>,
}

/// Makes the plan, and tries each of its writes as a dry run.
pub(super) fn check(run: Run<'_>) -> Next {
    let Draft {
        plan,
        mut steps,
        obstacles,
    } = match Planner::draft(run.view, run.restore) {
        Ok(draft) => draft,
        Err(failure) => return commit(run.save(|it| it.fail(failure))),
    };
    // Nothing can be tried in a namespace that does not exist yet.
    let is_new = |it: &ObjectStep| !it.saved.resource.namespaced && it.action == Action::Create;
    if steps.iter().any(is_new) {
        steps.clear();
    }
    steps.retain(|step| step.action != Action::Recreate);
    steps.reverse();
    let next = match run.restore.subject {
        Subject::Namespace { .. } => Phase::Uploading,
        Subject::Claim { .. } => Phase::Staging,
    };
    let check = Check {
        restore: run.restore.clone(),
        accept: run.enter_with(next, &plan),
        steps,
        obstacles,
    };
    check.try_next(run.view)
}

/// Makes the plan again, because the uploads and the new volumes may have taken long.
pub(super) fn confirm(run: Run<'_>) -> Decision {
    let mut plan = match Planner::draft(run.view, run.restore) {
        Ok(draft) if draft.obstacles.is_empty() => draft.plan,
        Ok(draft) => return Decision::Fail(Failure::Obstacles(draft.obstacles)),
        Err(failure) => return Decision::Fail(failure),
    };
    let staged = &run.plan.claims;
    let names = staged.iter().map(|it| &it.claim);
    if names.ne(plan.claims.iter().map(|it| &it.claim)) {
        return fail("the namespace's claims have changed meanwhile");
    }
    for (filling, staged) in plan.claims.iter_mut().zip(staged) {
        filling.node.clone_from(&staged.node);
    }
    Decision::Commit(run.enter_with(Phase::Holding, &plan))
}

impl Check {
    fn try_next(mut self, view: &View) -> Next {
        if !self.accept.preconditions.iter().all(|it| it.holds_in(view)) {
            return Step::end(Requeue::OnChange);
        }
        let Some(step) = self.steps.pop() else {
            if self.obstacles.is_empty() {
                return commit(self.accept);
            }
            let failure = Failure::Obstacles(self.obstacles);
            return commit(self.restore.save(view, |it| it.fail(failure)));
        };
        let tried = dry_run(&self.restore.namespace, &step);
        Step::request(tried, move |_, Context { view, .. }, response| {
            let refusal = response.failure();
            self.obstacles
                .extend(refusal.and_then(|status| obstacle(&step, &status)));
            self.try_next(view)
        })
    }
}

fn dry_run(namespace: &str, step: &ObjectStep) -> Request {
    let ObjectStep { saved, desired, .. } = step;
    let request = match &step.present {
        None => request(Method::Post, saved.resource.path(namespace, "")).json(desired.clone()),
        Some(present) => objects::replacement(namespace, saved, desired.clone(), present),
    };
    request.query("dryRun", "All")
}

fn obstacle(step: &ObjectStep, status: &Status) -> Option<String> {
    let resource = &step.saved.resource.group_resource;
    // These may be forbidden only because a ServiceAccount or an operator is not back yet.
    let depends = *resource == PODS || stage(resource) == Stage::CustomResources;
    let advice = match (status.code, step.action) {
        (422, Action::Replace) => "; delete it first, and the restore creates it again",
        (422, _) => "",
        (403, _) if !depends => "",
        _ => return None,
    };
    let name = title(&step.saved.value);
    Some(format!("{name}: {}{advice}", status.message))
}
