//! Node-pressure eviction: from measurements of the machine to the Node's conditions, and to the
//! pod that has to go.
//!
//! At a shortage the node asks for the pods' usage and collects unused images. If the shortage
//! lasts, it evicts one pod, waits for its cleanup, and begins again.
//!
//! Source of the ranking and the texts: the kubelet's eviction manager. Unlike a kubelet, the node
//! spares a pod whose end cannot help.

mod files;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::Uid;
use coracle_api::workload::pod;
use coracle_base::Instant;
use coracle_runtime::{ClaimsUse, RuntimeCommand, StorageUse, Usage};

use self::files::PodFiles;
use super::pods::Pods;
use crate::context::Context;
use crate::eviction::image_gc::ImageCollector;
use crate::spec::pod_spec::PodView;
use crate::volume::claim;
use crate::{Signal, Supplies, node_status, reasons};

/// How long a shortage must last to count. A guest that the runtime kills for its memory causes a
/// shorter one.
const SHORTAGE_MIN: Duration = Duration::from_secs(1);
/// How long a condition stays after the last shortage (`evictionPressureTransitionPeriod`), so that
/// it does not flap.
const TRANSITION_PERIOD: Duration = Duration::from_mins(5);
/// The longest wait for the pods' disk usage, and for the cleanup of an evicted pod.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after a round without a pod to evict, because each round reads all the pods' folders.
const PAUSE: Duration = Duration::from_secs(10);

/// A signal below its threshold.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    signal: Signal,
    threshold: u64,
    available: u64,
}

/// The subject of a measurement of a pod's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Files {
    /// The files that go with the pod.
    Ephemeral,
    /// The files of its claims, which stay.
    Claims,
}

/// The state of the relief of one signal.
#[derive(Debug)]
enum Round {
    /// The node has asked for the pods' usage.
    Measuring {
        since: Instant,
        awaited: BTreeSet<(Uid, Files)>,
    },
    /// The node waits for the cleanup of an evicted pod.
    Evicting { since: Instant, pod: Uid },
    /// No pod could help.
    Pausing { since: Instant },
}

/// The relief of one signal, from the start of its shortage to the end.
#[derive(Debug)]
struct Relief {
    round: Round,
    is_first_round: bool,
    files: PodFiles,
}

/// The eviction manager. Measurements alone drive it, so it needs no timer.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The signals that were short at the last measurement.
    reliefs: BTreeMap<Signal, Relief>,
    /// When each condition of the Node last had a lasting shortage.
    last_short: BTreeMap<&'static str, Instant>,
}

impl Eviction {
    /// Takes a measurement, updates the node's pressure, and evicts at most one pod.
    pub(super) fn measured(
        &mut self,
        supplies: &Supplies,
        (pods, images, usage): (&mut Pods, &mut ImageCollector, &BTreeMap<String, Usage>),
        context: &mut Context<'_>,
    ) {
        // A round before the takeover of the pods would miss them, and then pause.
        if !pods.has_begun() {
            return;
        }
        let now = context.now.mono;
        let thresholds = &context.shared.config.eviction;
        let shortages = supplies.iter().map(|(&signal, supply)| Shortage {
            signal,
            threshold: thresholds.of(signal, supply.capacity),
            available: supply.available,
        });
        let shortages: Vec<Shortage> = shortages
            .filter(|found| found.available < found.threshold)
            .collect();
        self.reliefs
            .retain(|signal, _| shortages.iter().any(|shortage| shortage.signal == *signal));
        let mut is_evicting = false;
        for shortage in shortages {
            let signal = shortage.signal;
            let Some(Relief {
                mut round,
                mut is_first_round,
                files,
            }) = self.reliefs.remove(&signal)
            else {
                let round = begin(signal, pods, images, context);
                self.reliefs.insert(
                    signal,
                    Relief {
                        round,
                        is_first_round: true,
                        files: PodFiles::new(signal),
                    },
                );
                continue;
            };
            if !matches!(round, Round::Measuring { since, .. } if now < since + SHORTAGE_MIN) {
                self.last_short.insert(signal.condition(), now);
                round = match round {
                    Round::Measuring { since, awaited }
                        if !is_evicting
                            && (now >= since + WAIT_MAX
                                || (awaited.is_empty() && !images.is_reclaiming())) =>
                    {
                        // It takes a second measurement to see which pod fills a claim, or keeps
                        // creating files.
                        let needs_growth = files.has_claims() || signal == Signal::Inodes;
                        if std::mem::take(&mut is_first_round) && needs_growth {
                            begin(signal, pods, images, context)
                        } else {
                            evict(
                                shortage,
                                pods,
                                &suspects(shortage, pods, &files, usage),
                                context,
                            )
                        }
                    }
                    Round::Evicting { since, pod }
                        if now >= since + WAIT_MAX || pods.is_cleaned_up(&pod) =>
                    {
                        begin(signal, pods, images, context)
                    }
                    Round::Pausing { since } if now >= since + PAUSE => {
                        begin(signal, pods, images, context)
                    }
                    unchanged => unchanged,
                };
            }
            is_evicting |= matches!(round, Round::Evicting { .. });
            self.reliefs.insert(
                signal,
                Relief {
                    round,
                    is_first_round,
                    files,
                },
            );
        }
        self.last_short
            .retain(|_, last| now < *last + TRANSITION_PERIOD);
        context.shared.pressure = self.last_short.keys().copied().collect();
    }

    /// Takes the disk usage of a pod.
    pub(super) fn storage_measured(&mut self, pod: &Uid, used: &StorageUse) {
        self.awaiting(pod, Files::Ephemeral)
            .for_each(|files| files.set_ephemeral(pod, used));
    }

    /// Takes the disk usage of a pod's claims.
    pub(super) fn claims_measured(&mut self, pod: &Uid, used: &ClaimsUse) {
        self.awaiting(pod, Files::Claims)
            .for_each(|files| files.set_claims(pod, used));
    }

    /// The records of the rounds that have waited for this measurement. They wait no longer.
    fn awaiting(&mut self, pod: &Uid, files: Files) -> impl Iterator<Item = &mut PodFiles> {
        let measurement = (pod.clone(), files);
        self.reliefs.values_mut().filter_map(move |relief| {
            let Round::Measuring { awaited, .. } = &mut relief.round else {
                return None;
            };
            awaited.remove(&measurement).then_some(&mut relief.files)
        })
    }
}

/// Asks for the pods' usage, and for the removal of unused images where they take the short
/// resource.
fn begin(
    signal: Signal,
    pods: &Pods,
    images: &mut ImageCollector,
    context: &mut Context<'_>,
) -> Round {
    let mut awaited = BTreeSet::new();
    match signal {
        Signal::Memory | Signal::Pids => context.command(RuntimeCommand::Stats),
        Signal::NodeDisk | Signal::ImageDisk | Signal::Inodes => {
            if signal != Signal::ImageDisk {
                context.command(images.reclaim());
            }
            for pod in pods.evictable() {
                context.command(RuntimeCommand::MeasureStorage(pod.uid.clone()));
                awaited.insert((pod.uid.clone(), Files::Ephemeral));
                let folders = claim::local_folders(pod, &context.shared.objects);
                if signal != Signal::ImageDisk && !folders.is_empty() {
                    context.command(RuntimeCommand::MeasureClaims {
                        pod: pod.uid.clone(),
                        folders,
                    });
                    awaited.insert((pod.uid.clone(), Files::Claims));
                }
            }
        }
    }
    Round::Measuring {
        since: context.now.mono,
        awaited,
    }
}

/// The pods whose end may free a signal's resource or stop its consumption, each with its use of
/// the resource.
fn suspects(
    shortage: Shortage,
    pods: &Pods,
    files: &PodFiles,
    usage: &BTreeMap<String, Usage>,
) -> BTreeMap<Uid, u64> {
    let Shortage {
        signal,
        threshold,
        available,
    } = shortage;
    if !matches!(signal, Signal::Memory | Signal::Pids) {
        let evictable: Vec<&PodView> = pods.evictable().filter(|pod| !pod.is_critical()).collect();
        return files.suspects(&evictable, threshold - available);
    }
    let mut used = BTreeMap::<Uid, u64>::new();
    for (container, usage) in usage {
        let sum = used
            .entry(container.split('/').next().unwrap_or_default().into())
            .or_default();
        *sum = sum.saturating_add(if signal == Signal::Memory {
            usage.memory_bytes
        } else {
            usage.processes
        });
    }
    used.retain(|_, amount| *amount > 0);
    used
}

/// Evicts the first pod of the ranking: pods above their request, then by lowest priority, then by
/// largest excess.
fn evict(
    shortage: Shortage,
    pods: &mut Pods,
    suspects: &BTreeMap<Uid, u64>,
    context: &mut Context<'_>,
) -> Round {
    let Shortage {
        signal,
        threshold,
        available,
    } = shortage;
    let since = context.now.mono;
    let resource = signal.resource();
    let candidates = pods.evictable().filter_map(|pod| {
        let used = *suspects.get(&pod.uid)?;
        let request = pod::requests(pod.spec().json())
            .get(resource)
            .map_or(0, |request| request.units());
        (!pod.is_critical()).then_some((pod, used, u64::try_from(request).unwrap_or(0)))
    });
    let first = candidates.min_by_key(|&(pod, used, request)| {
        (
            used <= request,
            pod.spec().priority().unwrap_or(0),
            Reverse(i128::from(used) - i128::from(request)),
        )
    });
    let Some((pod, used, request)) = first else {
        return Round::Pausing { since };
    };
    let is_counted = matches!(signal, Signal::Inodes | Signal::Pids);
    let amount = |amount: u64| {
        if is_counted {
            amount.to_string()
        } else {
            format!("{}Ki", amount >> 10)
        }
    };
    let share = if is_counted {
        String::new()
    } else {
        format!(
            "The pod was using {}, request is {}. ",
            amount(used),
            amount(request)
        )
    };
    let pod = pod.uid.clone();
    let threshold = amount(threshold);
    let available = amount(available);
    let message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. {share}"
    );
    node_status::warn(
        context,
        reasons::EVICTION_THRESHOLD_MET,
        format!("Attempting to reclaim {resource}"),
    );
    pods.with(&pod, |worker| worker.evict(message, true, context));
    Round::Evicting { since, pod }
}
