//! Faults in words, such as `partition db-0 from db-1`. What `Display` writes, `FromStr` reads.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use coracle_base::{exact_duration, parse_duration};

use super::{FaultTarget, Link, WorkloadFault};

const DEFAULT_NAMESPACE: &str = "default";
const WORKLOAD_KINDS: [&str; 7] = [
    "cronjob",
    "daemonset",
    "deployment",
    "job",
    "replicaset",
    "replicationcontroller",
    "statefulset",
];

/// Words that don't describe a [`WorkloadFault`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {expected}, but found {found:?}")]
pub struct ParseFaultError {
    expected: &'static str,
    found: String,
}

impl ParseFaultError {
    fn new(expected: &'static str, found: &[&str]) -> Self {
        Self {
            expected,
            found: found.join(" "),
        }
    }
}

impl FaultTarget {
    /// Creates the target for a pod in the namespace `default`.
    pub fn pod(name: impl Into<String>) -> Self {
        Self::pod_in(DEFAULT_NAMESPACE, name)
    }

    /// Creates the target for a pod in any namespace.
    pub fn pod_in(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self::Pod {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Creates the target for a node and its pods.
    pub fn node(name: impl Into<String>) -> Self {
        Self::Node(name.into())
    }

    /// Creates the target for one pod of a workload. `kind` is in lower case, such as `cronjob`.
    /// Returns `None` if that is not a kind of workload.
    pub fn workload(namespace: &str, kind: &str, name: &str) -> Option<Self> {
        let name = match namespace {
            DEFAULT_NAMESPACE => format!("{kind}/{name}"),
            _ => format!("{namespace}/{kind}/{name}"),
        };
        WORKLOAD_KINDS
            .contains(&kind)
            .then_some(Self::Workload(name))
    }

    /// Returns the name of the workload, or `None` for a pod or a node.
    #[doc(hidden)]
    pub fn workload_name(&self) -> Option<&str> {
        match self {
            Self::Workload(name) | Self::AllPods(name) => Some(name),
            Self::Pod { .. } | Self::Node(_) => None,
        }
    }

    /// Turns one pod of a workload into all of them, and leaves any other target as it is.
    #[must_use]
    pub fn all_pods(self) -> Self {
        match self {
            Self::Workload(name) => Self::AllPods(name),
            other => other,
        }
    }
}

impl Link {
    /// Creates the link for the traffic between two targets, in both directions.
    pub fn between(first: FaultTarget, second: FaultTarget) -> Self {
        Self {
            from: first,
            to: Some(second),
            is_one_way: false,
        }
    }

    /// Creates the link for the traffic that one target sends to another.
    pub fn one_way(from: FaultTarget, to: FaultTarget) -> Self {
        Self {
            from,
            to: Some(to),
            is_one_way: true,
        }
    }

    /// Creates the link for all traffic that enters or leaves a target.
    pub fn around(target: FaultTarget) -> Self {
        Self {
            from: target,
            to: None,
            is_one_way: false,
        }
    }

    fn receiver(&self) -> String {
        self.to
            .as_ref()
            .map_or_else(|| "all others".to_owned(), ToString::to_string)
    }
}

/// Formats as `db-0` in the namespace `default`, as `shop/pod/db-0` in another, as `node/NAME`,
/// as `deployment/web`, or as `deployment/web/*`.
impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod { namespace, name } if namespace == DEFAULT_NAMESPACE => f.write_str(name),
            Self::Pod { namespace, name } => write!(f, "{namespace}/pod/{name}"),
            Self::Node(name) => write!(f, "node/{name}"),
            Self::Workload(name) => f.write_str(name),
            Self::AllPods(name) => write!(f, "{name}/*"),
        }
    }
}

impl FromStr for FaultTarget {
    type Err = ParseFaultError;

    fn from_str(text: &str) -> Result<Self, ParseFaultError> {
        let target = match text.split('/').collect::<Vec<_>>()[..] {
            [name] | ["pod", name] => Some(Self::pod(name)),
            [kind, name, "*"] => Self::workload(DEFAULT_NAMESPACE, kind, name).map(Self::all_pods),
            [namespace, kind, name, "*"] => {
                Self::workload(namespace, kind, name).map(Self::all_pods)
            }
            [namespace, "pod", name] => Some(Self::pod_in(namespace, name)),
            ["node", name] => Some(Self::node(name)),
            [kind, name] => Self::workload(DEFAULT_NAMESPACE, kind, name),
            [namespace, kind, name] => Self::workload(namespace, kind, name),
            _ => None,
        };
        let expected = "POD, NAMESPACE/pod/POD, node/NODE or a workload such as deployment/NAME";
        target.ok_or_else(|| ParseFaultError::new(expected, &[text]))
    }
}

/// Formats as `between a and b`, or as `from a to b` for one direction.
impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_one_way {
            write!(f, "from {} to {}", self.from, self.receiver())
        } else {
            write!(f, "between {} and {}", self.from, self.receiver())
        }
    }
}

/// Formats as a command, such as `partition db-0 from db-1` or `crash node/coracle-2`.
impl fmt::Display for WorkloadFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(link) if link.is_one_way => write!(f, "block traffic {link}"),
            Self::Partition(link) => write!(f, "partition {} from {}", link.from, link.receiver()),
            Self::Latency {
                link,
                delay,
                jitter,
            } => {
                write!(f, "delay traffic {link} by {}", exact_duration(*delay))?;
                if jitter.is_zero() {
                    return Ok(());
                }
                write!(f, " to {}", exact_duration(delay.saturating_add(*jitter)))
            }
            Self::DatagramLoss { link, percent } => {
                write!(f, "lose {percent}% of the datagrams {link}")
            }
            Self::DatagramDuplication { link, percent } => {
                write!(f, "duplicate {percent}% of the datagrams {link}")
            }
            Self::DatagramReordering { link, percent } => {
                write!(f, "reorder {percent}% of the datagrams {link}")
            }
            Self::SplitSegments { link, percent } => {
                write!(f, "split {percent}% of the segments {link}")
            }
            Self::Reset(link) => write!(f, "reset connections {link}"),
            Self::Silence(link) => write!(f, "silence connections {link}"),
            Self::Crash(target) => write!(f, "crash {target}"),
            Self::Pause(target) => write!(f, "pause {target}"),
            Self::ClockSkew { target, millis } => {
                let direction = if *millis < 0 { "back" } else { "ahead" };
                let skew = exact_duration(Duration::from_millis(millis.unsigned_abs()));
                write!(f, "set the clock of {target} {direction} by {skew}")
            }
            Self::DiskErrors { target, percent } => {
                write!(f, "fail {percent}% of the writes of {target}")
            }
            Self::DiskFull(target) => write!(f, "fill the disk of {target}"),
            Self::SyncErrors { target, percent } => {
                write!(f, "fail {percent}% of the syncs of {target}")
            }
            Self::ShortWrites { target, percent } => {
                write!(f, "shorten {percent}% of the writes of {target}")
            }
            Self::TornAppends(target) => write!(f, "let crashes tear the appends of {target}"),
            Self::LostNames(target) => write!(f, "let crashes lose the names of {target}"),
            Self::StoreErrors { target, percent } => {
                write!(f, "fail {percent}% of the store calls of {target}")
            }
            Self::LostReplies { target, percent } => {
                write!(f, "lose {percent}% of the store replies to {target}")
            }
            Self::StoreLatency { target, jitter } => {
                let longest = exact_duration(*jitter);
                write!(f, "delay the stores of {target} by up to {longest}")
            }
        }
    }
}

/// Reads the words that `Display` writes. This does not [validate](WorkloadFault::validate) them.
impl FromStr for WorkloadFault {
    type Err = ParseFaultError;

    fn from_str(text: &str) -> Result<Self, ParseFaultError> {
        let words: Vec<&str> = text.split_whitespace().collect();
        Ok(match words.as_slice() {
            ["partition", from, "from", to @ ..] => Self::Partition(Link {
                from: from.parse()?,
                to: parse_receiver(to)?,
                is_one_way: false,
            }),
            ["block", "traffic", link @ ..] => Self::Partition(parse_link(link)?),
            ["delay", "traffic", link @ .., "by", shortest, "to", longest] => {
                let delay = parse_time(shortest)?;
                let jitter = parse_time(longest)?.checked_sub(delay);
                let reversed = || ParseFaultError::new("the shorter delay first", &words);
                Self::Latency {
                    link: parse_link(link)?,
                    delay,
                    jitter: jitter.ok_or_else(reversed)?,
                }
            }
            ["delay", "traffic", link @ .., "by", delay] => Self::Latency {
                link: parse_link(link)?,
                delay: parse_time(delay)?,
                jitter: Duration::ZERO,
            },
            ["lose", percent, "of", "the", "datagrams", link @ ..] => Self::DatagramLoss {
                link: parse_link(link)?,
                percent: parse_percent(percent)?,
            },
            ["duplicate", percent, "of", "the", "datagrams", link @ ..] => {
                Self::DatagramDuplication {
                    link: parse_link(link)?,
                    percent: parse_percent(percent)?,
                }
            }
            ["reorder", percent, "of", "the", "datagrams", link @ ..] => Self::DatagramReordering {
                link: parse_link(link)?,
                percent: parse_percent(percent)?,
            },
            ["split", percent, "of", "the", "segments", link @ ..] => Self::SplitSegments {
                link: parse_link(link)?,
                percent: parse_percent(percent)?,
            },
            ["reset", "connections", link @ ..] => Self::Reset(parse_link(link)?),
            ["silence", "connections", link @ ..] => Self::Silence(parse_link(link)?),
            ["crash", target] => Self::Crash(target.parse()?),
            ["pause", target] => Self::Pause(target.parse()?),
            ["set", "the", "clock", "of", target, "ahead", "by", skew] => Self::ClockSkew {
                target: target.parse()?,
                millis: parse_millis(skew)?,
            },
            ["set", "the", "clock", "of", target, "back", "by", skew] => Self::ClockSkew {
                target: target.parse()?,
                millis: -parse_millis(skew)?,
            },
            ["fail", percent, "of", "the", "writes", "of", target] => Self::DiskErrors {
                target: target.parse()?,
                percent: parse_percent(percent)?,
            },
            ["fill", "the", "disk", "of", target] => Self::DiskFull(target.parse()?),
            ["fail", percent, "of", "the", "syncs", "of", target] => Self::SyncErrors {
                target: target.parse()?,
                percent: parse_percent(percent)?,
            },
            ["shorten", percent, "of", "the", "writes", "of", target] => Self::ShortWrites {
                target: target.parse()?,
                percent: parse_percent(percent)?,
            },
            ["let", "crashes", "tear", "the", "appends", "of", target] => {
                Self::TornAppends(target.parse()?)
            }
            ["let", "crashes", "lose", "the", "names", "of", target] => {
                Self::LostNames(target.parse()?)
            }
            ["fail", percent, "of", "the", "store", "calls", "of", target] => Self::StoreErrors {
                target: target.parse()?,
                percent: parse_percent(percent)?,
            },
            [
                "lose",
                percent,
                "of",
                "the",
                "store",
                "replies",
                "to",
                target,
            ] => Self::LostReplies {
                target: target.parse()?,
                percent: parse_percent(percent)?,
            },
            [
                "delay",
                "the",
                "stores",
                "of",
                target,
                "by",
                "up",
                "to",
                longest,
            ] => Self::StoreLatency {
                target: target.parse()?,
                jitter: parse_time(longest)?,
            },
            _ => {
                let expected = "a fault such as `crash db-0` or `partition db-0 from db-1`";
                return Err(ParseFaultError::new(expected, &words));
            }
        })
    }
}

fn parse_link(words: &[&str]) -> Result<Link, ParseFaultError> {
    let (["from", from, "to", to @ ..] | ["between", from, "and", to @ ..]) = words else {
        let expected = "`between A and B` or `from A to B`";
        return Err(ParseFaultError::new(expected, words));
    };
    Ok(Link {
        from: from.parse()?,
        to: parse_receiver(to)?,
        is_one_way: words[0] == "from",
    })
}

fn parse_receiver(words: &[&str]) -> Result<Option<FaultTarget>, ParseFaultError> {
    match words {
        ["all", "others"] => Ok(None),
        [target] => target.parse().map(Some),
        _ => Err(ParseFaultError::new("a target or `all others`", words)),
    }
}

fn parse_percent(word: &str) -> Result<u8, ParseFaultError> {
    let percent = word
        .strip_suffix('%')
        .and_then(|number| number.parse().ok());
    percent.ok_or_else(|| ParseFaultError::new("a percentage such as 30%", &[word]))
}

fn parse_time(word: &str) -> Result<Duration, ParseFaultError> {
    parse_duration(word).ok_or_else(|| ParseFaultError::new("a time such as 50ms or 3.2s", &[word]))
}

fn parse_millis(word: &str) -> Result<i64, ParseFaultError> {
    // Validation refuses a skew long before it reaches this maximum.
    Ok(i64::try_from(parse_time(word)?.as_millis()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_read_from_the_words_that_describe_it() {
        for words in [
            "partition db-0 from db-1",
            "partition node/coracle-1 from all others",
            "block traffic from shop/pod/db-0 to all others",
            "delay traffic between a and b by 250ms",
            "delay traffic from a to b by 0s to 1.5s",
            "lose 30% of the datagrams from a to b",
            "duplicate 1% of the datagrams between a and all others",
            "reorder 100% of the datagrams between node/a and node/a",
            "reset connections between a and b",
            "silence connections from a to b",
            "crash node",
            "pause node/a",
            "set the clock of a ahead by 3.217s",
            "set the clock of a back by 17ms",
            "fail 50% of the writes of a",
            "fill the disk of a",
            "split 50% of the segments from a to b",
            "fail 5% of the syncs of a",
            "shorten 50% of the writes of a",
            "let crashes tear the appends of a",
            "let crashes lose the names of node/a",
            "fail 5% of the store calls of cronjob/a",
            "lose 5% of the store replies to deployment/a/*",
            "delay the stores of shop/job/a/* by up to 2s",
        ] {
            let fault: WorkloadFault = words.parse().unwrap();
            assert_eq!(fault.to_string(), words);
            assert_eq!(fault.validate(), Ok(()), "{words}");
        }
    }

    #[test]
    fn the_words_give_the_direction() {
        let link = Link::one_way(FaultTarget::pod("a"), FaultTarget::node("b"));
        assert_eq!(
            "block traffic from a to node/b".parse(),
            Ok(WorkloadFault::Partition(link))
        );
        let behind = WorkloadFault::ClockSkew {
            target: FaultTarget::pod_in("shop", "a"),
            millis: -2_000,
        };
        assert_eq!("set the clock of shop/pod/a back by 2s".parse(), Ok(behind));
    }

    #[test]
    fn an_error_quotes_the_words_that_are_wrong() {
        for (words, found) in [
            ("explode db-0", "explode db-0"),
            ("crash service/db", "service/db"),
            ("reset connections of a", "of a"),
            ("partition a from b and c", "b and c"),
            ("fail half of the writes of a", "half"),
            ("delay traffic from a to b by 5", "5"),
        ] {
            let error = words.parse::<WorkloadFault>().unwrap_err();
            assert_eq!(error.found, found);
        }
    }
}
