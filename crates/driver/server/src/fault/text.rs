//! The wording for each [`Effect`] in a search report. These functions live in the enum's own crate
//! so that their matches stay exhaustive.

use super::{Effect, Fault, Subject, without_group};

/// Describes, as a clause, what happens to the controller when `fault` hits `subject`.
pub fn describe(fault: &Fault, subject: &Subject) -> String {
    let watch = format!("its watch of {}", without_group(&subject.resource));
    let until = match fault.steps {
        Some(0) => "the end of the step".into(),
        Some(1) => "the end of the next step".into(),
        Some(steps) => format!("{steps} more steps are over"),
        None => format!("{:?} later", fault.duration()),
    };
    let outage = match fault.steps {
        None | Some(0) => format!("for {:?} from `{subject}` on", fault.duration()),
        Some(_) => format!(
            "for {:?} from `{subject}` on, while the scenario continues",
            fault.duration()
        ),
    };
    match fault.effect() {
        Effect::Error => format!("the server refuses `{subject}` with {}", fault.code()),
        Effect::ErrorAfterWrite => {
            format!("the server executes `{subject}` but reports an error")
        }
        Effect::LostAnswer => format!("the answer to `{subject}` is lost"),
        Effect::Conflict => format!("another client changes the object just before `{subject}`"),
        Effect::Delay => format!("`{subject}` takes {:?}", fault.duration()),
        Effect::Crash => format!("it crashes after `{subject}`"),
        Effect::Lag => format!("{watch} lags from `{subject}` until {until}"),
        Effect::Relist => format!("{watch} misses the events from `{subject}` until {until}"),
        Effect::OlderView => format!("{watch} goes back to the state of `{subject}`, at {until}"),
        Effect::CrashBefore => format!("it crashes just before `{subject}`"),
        Effect::ControllerOutage => format!("it is down {outage}"),
        Effect::ApiOutage => format!("it cannot use the API {outage}"),
        Effect::WebhookOutage => format!("the webhooks are down {outage}"),
        Effect::Restart => "it restarts while the cluster is quiet".into(),
    }
}

/// Suggests where to look for the bug that an effect at `subject` has exposed.
pub fn hint(effect: Effect, subject: &Subject) -> &'static str {
    match effect {
        Effect::Error if !subject.is_write() => {
            "A failed read says nothing about the object. Look for code that takes an error for absence, that does not retry,\n\
             or that uses a cache before it is filled."
        }
        Effect::Delay if !subject.is_write() => {
            "A read can be slow. Look for code that uses a cache before it is filled, or that takes a timeout for absence."
        }
        Effect::Crash => {
            "After the restart, the controller must finish what it began. Look for code that takes this write as proof of a later one,\n\
             that fails when it repeats this write, or that keeps its progress only in memory."
        }
        Effect::Error | Effect::Delay => {
            "The controller must repeat a failed write. Look for an error that it drops, or an earlier write that makes the retry skip this one."
        }
        Effect::ErrorAfterWrite | Effect::LostAnswer => {
            "The write has happened, but the controller saw an error. Its retry must expect the write's result, such as AlreadyExists or NotFound,\n\
             and must not create a second object."
        }
        Effect::Conflict => {
            "After a conflict, the controller must read the object again and repeat the write."
        }
        Effect::Lag => {
            "A cache may lack recent changes, even the controller's own, and then get several at once. Look for a decision that trusts the cache,\n\
             or that needs to see each state. Give objects fixed names, and read from the server before a deletion."
        }
        Effect::Relist => {
            "A new list shows only the last state, and no deletions. Look for work that only one event or one passing state triggers.\n\
             Derive the work from the current state, and clean up with a finalizer or an owner reference."
        }
        Effect::OlderView => {
            "A list with resourceVersion=0 may show an older state than the controller has seen. Read from the server before a deletion,\n\
             or list without that resourceVersion."
        }
        Effect::CrashBefore => {
            "The controller has lost what it was about to write. Look for work in another system that only this write records.\n\
             Give that work a name or a key by which the next reconcile can find it."
        }
        Effect::ControllerOutage => {
            "After its start, the controller sees only the current state. Look for work that only an event triggers,\n\
             and for a replica that takes over with what it read before it became the leader."
        }
        Effect::ApiOutage => {
            "The controller must outlast an outage. Look for a limit on retries, a watch that is not started again or has no backoff,\n\
             and a replica that keeps working after it has lost its Lease."
        }
        Effect::WebhookOutage => {
            "A webhook may be down for a long time. Look for code that takes its errors as final,\n\
             and for an object that a webhook with `failurePolicy: Ignore` has not mutated."
        }
        Effect::Restart => {
            "A restart should change nothing. Look for a value that the controller generates or remembers instead of reading it from the cluster."
        }
    }
}

/// The note beside the affected request or event in a timeline.
pub fn mark(effect: Effect) -> &'static str {
    match effect {
        Effect::Crash => "the controller crashes",
        Effect::CrashBefore => "not sent, because the controller crashes",
        Effect::ControllerOutage => "the controller goes down before this",
        Effect::ApiOutage => "the API goes down",
        Effect::WebhookOutage => "the webhooks go down",
        Effect::Restart => "the controller is stopped",
        Effect::Error => "not executed",
        Effect::ErrorAfterWrite => "executed",
        Effect::LostAnswer => "executed, but the connection breaks",
        Effect::Conflict => "another client was first",
        Effect::Delay => "delayed",
        Effect::Lag => "this and later events wait",
        Effect::Relist => "this and later events are lost",
        Effect::OlderView => "another server stops here",
    }
}
