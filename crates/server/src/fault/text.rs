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
    }
}

/// Suggests where to look for the bug that an effect has exposed.
pub fn hint(effect: Effect) -> &'static str {
    match effect {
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
    }
}

/// The note beside the affected request or event in a timeline.
pub fn mark(effect: Effect) -> &'static str {
    match effect {
        Effect::Crash => "the controller crashes",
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
