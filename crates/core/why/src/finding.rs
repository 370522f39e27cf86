//! The result of one rule: a cause, and where its evidence is.

use coracle_api::annotations::restore::{RUNNING, release_patch};
use coracle_api::typed::AnyObject;
use serde_json::Value;

use crate::value::{line, shell_safe, target, title};
use crate::{Advice, Log, Verdict};

#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) verdict: Verdict,
    pub(crate) cause: String,
    pub(crate) details: Vec<String>,
    pub(crate) advice: Vec<Advice>,
    /// Whether the advice lists all options for recovering data, safest first. If so, the
    /// explanation neither shortens nor extends it.
    pub(crate) is_advice_complete: bool,
    /// The other objects that led to the cause. The explanation includes their history.
    pub(crate) involved: Vec<Value>,
    /// The logs that hold evidence. Their lines have not been read yet.
    pub(crate) logs: Vec<Log>,
    pub(crate) relevance: Relevance,
}

/// How relevant a pod's finding is to its workload. The highest weight explains the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relevance {
    /// The pod is terminating normally.
    Terminating,
    /// The pod is making progress toward being ready.
    Progressing,
    /// The pod is waiting for resources, which another unhealthy pod may be holding.
    Unschedulable,
    /// The pod has only just started. If it crashes in the next few seconds, that explains why the
    /// others are waiting.
    Starting,
    /// The pod is still holding its resources after receiving its stop signal.
    Lingering,
    Failing,
}

impl Finding {
    fn new(verdict: Verdict, relevance: Relevance, cause: &str) -> Self {
        Self {
            verdict,
            cause: line(cause),
            details: Vec::new(),
            advice: Vec::new(),
            is_advice_complete: false,
            involved: Vec::new(),
            logs: Vec::new(),
            relevance,
        }
    }

    pub(crate) fn healthy(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Healthy, Relevance::Terminating, cause.as_ref())
    }

    pub(crate) fn waiting(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Waiting, Relevance::Progressing, cause.as_ref())
    }

    pub(crate) fn failing(cause: impl AsRef<str>) -> Self {
        Self::new(Verdict::Failing, Relevance::Failing, cause.as_ref())
    }

    /// Reports a symptom with no known cause. `seen` completes the sentence "The cause is unknown:
    /// ...".
    pub(crate) fn unknown(seen: impl AsRef<str>) -> Self {
        Self::new(
            Verdict::Unknown,
            Relevance::Failing,
            &format!("The cause is unknown: {}.", seen.as_ref()),
        )
    }

    /// Explains a deletion that is waiting for finalizers.
    pub(crate) fn of_finalizers(object: &Value) -> Option<Self> {
        let metadata = AnyObject(object).metadata();
        let finalizers: Vec<&str> = metadata.finalizers().collect();
        (metadata.is_terminating() && !finalizers.is_empty()).then(|| {
            Self::waiting(format!(
                "The deletion is waiting for the finalizers {}.",
                finalizers.join(", ")
            ))
            .run(
                "Remove a finalizer only if its controller is permanently gone.",
                format!("kubectl edit {}", target(object)),
            )
            .with_relevance(Relevance::Terminating)
        })
    }

    /// Explains a workload or a claim that a restore is replacing, or has left half replaced.
    pub(crate) fn of_unfinished_restore(object: &Value) -> Option<Self> {
        let metadata = AnyObject(object).metadata();
        let saved_at = metadata.unfinished_restore()?;
        let namespace = shell_safe(metadata.namespace());
        if saved_at == RUNNING {
            let finding = Self::waiting(format!("{} waits for a restore.", title(object)));
            return Some(finding.run(
                "The cluster finishes it by itself. To bring the old state back instead, cancel it.",
                format!("coracle snapshot cancel -n {namespace}"),
            ));
        }
        let repeat = format!("coracle snapshot restore FILE -n {namespace} --existing replace");
        // Inside JSON, a quote can be written so that the shell does not see it.
        let release = release_patch(object)?.to_string().replace('\'', "\\u0027");
        // Repeat the command in the cause, because a summary shows only the cause and not the
        // advice.
        let finding = Self::failing(format!(
            "The restore of {} has not finished; run `{repeat}`.",
            title(object)
        ))
        .run(format!("Repeat it with the backup of {saved_at}."), repeat)
        .run(
            "To give up the restore and go on with the data as it is now, release the object.",
            format!(
                "kubectl patch {} --type merge -p '{release}'",
                target(object)
            ),
        );
        Some(finding)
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

    /// Adds advice with a command. Any names in the command must have gone through
    /// [`crate::value::shell_safe`].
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

    pub(crate) fn with_relevance(self, relevance: Relevance) -> Self {
        Self { relevance, ..self }
    }
}
