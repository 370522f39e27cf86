//! The result of one rule: a cause, and where its evidence is.

use coracle_api::typed::AnyObject;
use serde_json::Value;

use crate::value::{line, target};
use crate::{Advice, Log, Verdict};

#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) verdict: Verdict,
    pub(crate) cause: String,
    pub(crate) details: Vec<String>,
    pub(crate) advice: Vec<Advice>,
    /// Whether the advice lists all ways out of a loss of data, the safest first. The explanation
    /// then neither shortens nor extends it.
    pub(crate) is_advice_complete: bool,
    /// The other objects on the way to the cause. Their history belongs to the explanation.
    pub(crate) involved: Vec<Value>,
    /// The logs that hold evidence, without lines.
    pub(crate) logs: Vec<Log>,
    pub(crate) weight: Weight,
}

/// Which of several pods explains their workload: the heaviest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Weight {
    /// The pod ends as it should.
    Leaving,
    /// The pod is on its way.
    Coming,
    /// The pod waits for room, which another pod in trouble may hold.
    Crowded,
    /// The pod has just got its room. A crash in the next seconds would explain the wait of the
    /// others.
    Starting,
    /// The pod holds its room after its stop signal.
    Lingering,
    Broken,
}

impl Finding {
    fn new(verdict: Verdict, weight: Weight, cause: &str) -> Self {
        let (details, advice, involved, logs) = Default::default();
        Self {
            verdict,
            cause: line(cause),
            details,
            advice,
            is_advice_complete: false,
            involved,
            logs,
            weight,
        }
    }

    pub(crate) fn healthy(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Healthy, Weight::Leaving, cause.as_ref())
    }

    pub(crate) fn waiting(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Waiting, Weight::Coming, cause.as_ref())
    }

    pub(crate) fn failing(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Failing, Weight::Broken, cause.as_ref())
    }

    /// `seen` is the symptom, as the second half of a sentence.
    pub(crate) fn unknown(seen: impl AsRef<str>) -> Self {
        Self::new(
            Verdict::Unknown,
            Weight::Broken,
            &format!("The cause is unknown: {}.", seen.as_ref()),
        )
    }

    /// The finalizers that hold a deleted object.
    pub(crate) fn of_finalizers(object: &Value) -> Option<Self> {
        let metadata = AnyObject(object).metadata();
        let finalizers: Vec<&str> = metadata.finalizers().collect();
        (metadata.deletion_timestamp().is_some() && !finalizers.is_empty()).then(|| {
            Self::waiting(format!(
                "The deletion waits for the finalizers {}.",
                finalizers.join(", ")
            ))
            .run(
                "Remove a finalizer only if its controller is gone for good.",
                format!("kubectl edit {}", target(object)),
            )
            .weighs(Weight::Leaving)
        })
    }

    pub(crate) fn detail(mut self, sentence: impl AsRef<str>) -> Self {
        self.details.push(line(sentence.as_ref()));
        self
    }

    pub(crate) fn advise(mut self, text: impl AsRef<str>) -> Self {
        self.advice.push(Advice {
            text: line(text.as_ref()),
            command: None,
        });
        self
    }

    /// Advice with a command, whose names must have passed [`crate::value::word`].
    pub(crate) fn run(mut self, text: impl AsRef<str>, command: impl Into<String>) -> Self {
        self.advice.push(Advice {
            text: line(text.as_ref()),
            command: Some(command.into()),
        });
        self
    }

    pub(crate) fn involving(mut self, object: Value) -> Self {
        self.involved.push(object);
        self
    }

    pub(crate) fn weighs(self, weight: Weight) -> Self {
        Self { weight, ..self }
    }
}
