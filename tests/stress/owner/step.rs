//! The steps of a sequence, their text form, and the strategy that generates them.
//!
//! Every step is valid in every state, so that shrinking can remove any of them.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, bail};
use clap::ValueEnum;
use proptest::collection::vec;
use proptest::option;
use proptest::sample::{select, subsequence};
use proptest::strategy::{Just, Strategy};

/// The share of the commands that the generator tries to interrupt.
const INTERRUPTED: f64 = 0.3;
/// The range of a choice. It divides evenly among one, two or three candidates.
const CHOICES: usize = 6;

/// What the owner does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Action {
    /// Apply an application's manifest
    Apply,
    /// Apply it with other names, and prune
    Rename,
    /// Delete the objects of the manifest
    Delete,
    /// Delete a claim without waiting for its pods
    DeleteClaim,
    DeleteNamespace,
    /// Scale to zero, or back to one
    Scale,
    /// Replace the pod
    Rollout,
    /// Run a second Deployment beside the shop, with or without its scope
    Canary,
    /// Run a Job beside the shop, with or without its scope
    Job,
    /// Replace the shop's Deployment by one of another name, with or without its scope
    RenameShop,
    /// Repeat `coracle run` with only one option
    RunAgain,
    /// Stop one member
    Down,
    /// Stop the members one after another
    DownEach,
    /// Run `down --all`
    DownAll,
    /// Cut a member's power, for long enough that the others give it up
    PowerCut,
    /// Start a stopped member, or else restart one
    Up,
    /// Start a member before its disk is mounted
    LateDisk,
    /// Remove a member
    Remove,
    /// Add a new or a removed machine
    Join,
    /// Make the local claim a replicated one
    Convert,
    /// Move the local claim to another node
    Move,
    /// Rotate a member's data key
    RotateKey,
    /// Replace the cluster's signing keys
    ReplaceKeys,
    /// Save a backup, on a member or on another machine
    Save,
    /// Save a backup to `s3://...` or `user@host:...`
    SaveToUrl,
    /// Restart a member with a backup schedule
    Schedule,
    RestoreClaim,
    RestoreNamespace,
    /// Delete every member's data, and restore the backup
    RestoreCluster,
    /// Continue with a copy of a data directory, and delete the original or rotate its key
    CopyDirectory,
    /// Destroy the kept files of deleted and replaced claims
    Purge,
    /// Start everything, and bring back every row
    Repair,
}

impl Action {
    /// How often it is chosen. Those that others depend on are the most frequent.
    fn weight(self) -> usize {
        match self {
            Self::Apply | Self::Up | Self::Down | Self::Join | Self::Save | Self::Scale => 4,
            Self::Purge
            | Self::ReplaceKeys
            | Self::SaveToUrl
            | Self::LateDisk
            | Self::DownAll
            | Self::PowerCut => 1,
            _ => 2,
        }
    }
}

/// Where an application has its rows. There is one application for each, in a namespace of that name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Storage {
    Local,
    Replicated,
    Database,
    /// In memory, and in a replicated claim once its pod stops.
    Memory,
    /// In a container's local claim, to which a second container writes all the time.
    Container,
    /// In a container's memory, and in a bind mount some seconds after its stop signal.
    Bind,
    /// In a `hostPath` PersistentVolume that the owner has created.
    Own,
}

impl Storage {
    pub(super) const ALL: [Self; 7] = [
        Self::Local,
        Self::Replicated,
        Self::Database,
        Self::Memory,
        Self::Container,
        Self::Bind,
        Self::Own,
    ];
    /// Those whose rows are in a directory of the owner's, on one machine. Coracle neither backs
    /// them up nor moves them.
    pub(super) const OUTSIDE: [Self; 2] = [Self::Bind, Self::Own];

    pub(super) fn is_outside(self) -> bool {
        Self::OUTSIDE.contains(&self)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Disturbance {
    CtrlC,
    /// SIGKILL for the command.
    Kill,
    /// SIGKILL for a member.
    KillMember,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Interruption {
    pub(super) disturbance: Disturbance,
    /// When it happens, relative to the time that such a command last took.
    pub(super) percent: u32,
}

/// Written as `ACTION:STORAGE:MACHINE:VARIANT`, and then `:DISTURBANCE:PERCENT` if it is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) storage: Storage,
    /// Chooses among the machines on which the action is possible.
    pub(super) machine: usize,
    /// Makes the action's other choices, such as a second machine.
    pub(super) variant: usize,
    pub(super) interruption: Option<Interruption>,
}

impl Step {
    /// A step that makes the first choices, and is not interrupted.
    pub(super) fn plain(action: Action, storage: Storage) -> Self {
        Self {
            action,
            storage,
            machine: 0,
            variant: 0,
            interruption: None,
        }
    }
}

/// Returns the candidate that a choice stands for.
pub(super) fn choose<T: Copy>(candidates: &[T], choice: usize) -> Option<T> {
    candidates.iter().copied().cycle().nth(choice)
}

/// Generates up to two joins, some applications, and then up to `length` of the actions.
pub(super) fn sequences(actions: &[Action], length: usize) -> impl Strategy<Value = Vec<Step>> {
    let joins = vec(Just(Step::plain(Action::Join, Storage::Local)), 0..=2);
    let applies = Storage::ALL.map(|storage| Step::plain(Action::Apply, storage));
    let applies = subsequence(applies.to_vec(), 1..=applies.len());
    (joins, applies, vec(steps(actions), 1..=length))
        .prop_map(|(joins, applies, rest)| [joins, applies, rest].concat())
}

fn steps(actions: &[Action]) -> impl Strategy<Value = Step> {
    let weighted: Vec<Action> = actions
        .iter()
        .flat_map(|action| std::iter::repeat_n(*action, action.weight()))
        .collect();
    let storages = select(Storage::value_variants());
    let choices = (select(weighted), storages, 0..CHOICES, 0..CHOICES);
    let interruptions =
        (select(Disturbance::value_variants()), 0..100_u32).prop_map(|(disturbance, percent)| {
            Interruption {
                disturbance,
                percent,
            }
        });
    // No action or machine is simpler than another, so a step can only lose its interruption.
    let interruptions = option::weighted(INTERRUPTED, interruptions.no_shrink());
    (choices.no_shrink(), interruptions).prop_map(
        |((action, storage, machine, variant), interruption)| Step {
            action,
            storage,
            machine,
            variant,
            interruption,
        },
    )
}

fn name_of(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value().expect("no variant is skipped");
    value.get_name().to_owned()
}

fn named<T: ValueEnum>(name: &str) -> anyhow::Result<T> {
    let value = T::from_str(name, false).ok();
    value.with_context(|| format!("{name:?} is unknown"))
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&name_of(self))
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&name_of(self))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.action, self.storage)?;
        write!(f, ":{}:{}", self.machine, self.variant)?;
        match self.interruption {
            Some(it) => write!(f, ":{}:{}", name_of(&it.disturbance), it.percent),
            None => Ok(()),
        }
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let [action, storage, machine, variant, rest @ ..] = parts.as_slice() else {
            bail!("a step begins with ACTION:STORAGE:MACHINE:VARIANT");
        };
        let interruption = match rest {
            [] => None,
            [disturbance, percent] => Some(Interruption {
                disturbance: named(disturbance)?,
                percent: percent.parse()?,
            }),
            _ => bail!("an interruption is DISTURBANCE:PERCENT"),
        };
        Ok(Self {
            action: named(action)?,
            storage: named(storage)?,
            machine: machine.parse()?,
            variant: variant.parse()?,
            interruption,
        })
    }
}
