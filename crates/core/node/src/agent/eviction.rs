//! Node-pressure eviction. Measurements of the machine determine the Node's conditions and which
//! pod to evict.
//!
//! When a resource runs short, the node measures the pods' usage and removes unused images. If the
//! shortage persists, it evicts one pod, waits for its cleanup, and starts over.
//!
//! The ranking and messages come from the kubelet's eviction manager. Unlike the kubelet, the node
//! spares pods whose eviction would not help.

mod files;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::Uid;
use coracle_api::workload::pod;
use coracle_base::Instant;
use coracle_runtime::budget::Unit;
use coracle_runtime::{ClaimsUsage, RuntimeCommand, StorageUsage, Usage};

use self::files::PodFiles;
use super::pods::Pods;
use crate::context::Context;
use crate::eviction::image_gc::ImageCollector;
use crate::spec::pod_spec::PodView;
use crate::volume::claim;
use crate::{Measurements, Signal, node_status, reasons};

/// How long a shortage must last to count. This ignores the brief spike from a guest that the
/// runtime kills for exceeding its memory.
const SHORTAGE_MIN: Duration = Duration::from_secs(1);
/// How long a condition stays after the last shortage (`evictionPressureTransitionPeriod`), so that
/// it does not flap.
const TRANSITION_PERIOD: Duration = Duration::from_mins(5);
/// The longest wait for the pods' disk usage, and for the cleanup of an evicted pod.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after a round that found no pod to evict. Rounds are expensive, because they scan all
/// pods' directories.
const PAUSE: Duration = Duration::from_secs(10);

/// A signal below its threshold.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    signal: Signal,
    threshold: u64,
    available: u64,
}

impl Shortage {
    fn describe(self) -> String {
        let unit = if self.signal.is_counted() {
            Unit::Count
        } else {
            Unit::Bytes
        };
        format!(
            "{} fell to {}, below its threshold of {}",
            self.signal.name(),
            unit.format(self.available),
            unit.format(self.threshold)
        )
    }
}

/// Which of a pod's files a measurement covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Files {
    /// The files that are deleted with the pod.
    Ephemeral,
    /// The files in the pod's PersistentVolumeClaims, which outlive it.
    Claims,
}

/// The phase of the current eviction round for one signal.
#[derive(Debug)]
enum EvictionRound {
    /// The node has asked for the pods' usage.
    Measuring {
        since: Instant,
        awaited: BTreeSet<(Uid, Files)>,
    },
    /// The node waits for the cleanup of an evicted pod.
    Evicting { since: Instant, pod: Uid },
    /// No pod's eviction would help.
    Pausing { since: Instant },
}

/// The eviction state of one signal for the duration of a shortage.
#[derive(Debug)]
struct Reclaim {
    round: EvictionRound,
    is_first_round: bool,
    files: PodFiles,
}

/// The eviction manager. It is driven only by measurements, so it needs no timer.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The signals that were below their threshold at the last measurement.
    reclaims: BTreeMap<Signal, Reclaim>,
    /// When each Node condition last had a sustained shortage.
    last_shortage: BTreeMap<&'static str, Instant>,
}

impl Eviction {
    /// Handles a measurement, updates the node's pressure conditions, and evicts at most one pod.
    pub(super) fn measured(
        &mut self,
        measurements: &Measurements,
        pods: &mut Pods,
        images: &mut ImageCollector,
        usage: &BTreeMap<String, Usage>,
        context: &mut Context<'_>,
    ) {
        // A round that started before the pods were adopted would miss them and then pause.
        if !pods.has_begun() {
            return;
        }
        let now = context.now.mono;
        let thresholds = &context.shared.config.eviction;
        let shortages = measurements.iter().map(|(&signal, availability)| Shortage {
            signal,
            threshold: thresholds.of(signal, availability.capacity),
            available: availability.available,
        });
        let shortages: Vec<Shortage> = shortages
            .filter(|found| found.available < found.threshold)
            .collect();
        self.reclaims
            .retain(|signal, _| shortages.iter().any(|shortage| shortage.signal == *signal));
        let mut is_evicting = false;
        for shortage in shortages {
            let signal = shortage.signal;
            let Some(Reclaim {
                mut round,
                mut is_first_round,
                files,
            }) = self.reclaims.remove(&signal)
            else {
                let round = begin(signal, pods, images, context);
                self.reclaims.insert(
                    signal,
                    Reclaim {
                        round,
                        is_first_round: true,
                        files: PodFiles::new(signal),
                    },
                );
                continue;
            };
            if !matches!(round, EvictionRound::Measuring { since, .. } if now < since + SHORTAGE_MIN)
            {
                self.last_shortage.insert(signal.condition(), now);
                // Keep the amounts from the start of the shortage. They are part of the condition's
                // message, so updating them would write the Node's status after each measurement.
                let cause = context.shared.pressure.entry(signal.condition());
                cause.or_insert_with(|| shortage.describe());
                round = match round {
                    // Decide once all measurements are in and image cleanup is done, or after the
                    // timeout.
                    EvictionRound::Measuring { since, awaited }
                        if !is_evicting
                            && (now >= since + WAIT_MAX
                                || (awaited.is_empty() && !images.is_reclaiming())) =>
                    {
                        // A second measurement is needed to see which pod is filling a claim or
                        // keeps creating files.
                        let needs_growth = files.has_claims() || signal == Signal::Inodes;
                        if std::mem::take(&mut is_first_round) && needs_growth {
                            begin(signal, pods, images, context)
                        } else {
                            evict(
                                shortage,
                                pods,
                                &eviction_candidates(shortage, pods, &files, usage),
                                context,
                            )
                        }
                    }
                    EvictionRound::Evicting { since, pod }
                        if now >= since + WAIT_MAX || pods.is_cleaned_up(&pod) =>
                    {
                        begin(signal, pods, images, context)
                    }
                    EvictionRound::Pausing { since } if now >= since + PAUSE => {
                        begin(signal, pods, images, context)
                    }
                    unchanged => unchanged,
                };
            }
            is_evicting |= matches!(round, EvictionRound::Evicting { .. });
            self.reclaims.insert(
                signal,
                Reclaim {
                    round,
                    is_first_round,
                    files,
                },
            );
        }
        // An eviction round decodes the pods. Free that memory again, since the node is already
        // short of resources.
        if !self.reclaims.is_empty() {
            pods.rest_all();
        }
        self.last_shortage
            .retain(|_, last| now < *last + TRANSITION_PERIOD);
        let pressure = &mut context.shared.pressure;
        pressure.retain(|condition, _| self.last_shortage.contains_key(condition));
    }

    /// Records a pod's ephemeral storage usage.
    pub(super) fn storage_measured(&mut self, pod: &Uid, used: &StorageUsage) {
        self.awaiting(pod, Files::Ephemeral)
            .for_each(|files| files.set_ephemeral(pod, used));
    }

    /// Records the disk usage of a pod's claims.
    pub(super) fn claims_measured(&mut self, pod: &Uid, used: &ClaimsUsage) {
        self.awaiting(pod, Files::Claims)
            .for_each(|files| files.set_claims(pod, used));
    }

    /// Marks a measurement as received, and returns the records of the rounds that were waiting for
    /// it.
    fn awaiting(&mut self, pod: &Uid, files: Files) -> impl Iterator<Item = &mut PodFiles> {
        let measurement = (pod.clone(), files);
        self.reclaims.values_mut().filter_map(move |relief| {
            let EvictionRound::Measuring { awaited, .. } = &mut relief.round else {
                return None;
            };
            awaited.remove(&measurement).then_some(&mut relief.files)
        })
    }
}

/// Starts a round. It requests the pods' usage, and the removal of core dumps and unused images if
/// that could free the scarce resource.
fn begin(
    signal: Signal,
    pods: &Pods,
    images: &mut ImageCollector,
    context: &mut Context<'_>,
) -> EvictionRound {
    let mut awaited = BTreeSet::new();
    match signal {
        Signal::Memory | Signal::Pids => context.command(RuntimeCommand::Stats),
        Signal::NodeDisk | Signal::ImageDisk | Signal::Inodes => {
            if signal != Signal::ImageDisk {
                context.command(RuntimeCommand::RemoveCoreDumps);
                context.command(images.reclaim());
            }
            for pod in pods.evictable() {
                context.command(RuntimeCommand::MeasureStorage(pod.uid.clone()));
                awaited.insert((pod.uid.clone(), Files::Ephemeral));
                let directories = claim::local_directories(pod, &context.shared.objects);
                if signal != Signal::ImageDisk && !directories.is_empty() {
                    context.command(RuntimeCommand::MeasureClaims {
                        pod: pod.uid.clone(),
                        directories,
                    });
                    awaited.insert((pod.uid.clone(), Files::Claims));
                }
            }
        }
    }
    EvictionRound::Measuring {
        since: context.now.mono,
        awaited,
    }
}

/// Returns the pods whose eviction may free the resource or stop its consumption, with each pod's
/// usage.
fn eviction_candidates(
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
        return files.eviction_candidates(&evictable, threshold - available);
    }
    let mut used = BTreeMap::<Uid, u64>::new();
    for (container, usage) in usage {
        // The part of the key before the slash is the pod's UID.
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

/// Evicts the top-ranked pod. Pods that exceed their request come first, then those with the lowest
/// priority, then those with the largest excess.
fn evict(
    shortage: Shortage,
    pods: &mut Pods,
    eviction_candidates: &BTreeMap<Uid, u64>,
    context: &mut Context<'_>,
) -> EvictionRound {
    let Shortage {
        signal,
        threshold,
        available,
    } = shortage;
    let since = context.now.mono;
    let resource = signal.resource();
    let candidates = pods.evictable().filter_map(|pod| {
        let used = *eviction_candidates.get(&pod.uid)?;
        let request = pod::requests(pod.spec().json())
            .get(resource)
            .map_or(0, |request| request.units());
        let is_spared = pod.is_critical() || pod.is_immune_to(signal.condition());
        (!is_spared).then_some((pod, used, u64::try_from(request).unwrap_or(0)))
    });
    let first = candidates.min_by_key(|&(pod, used, request)| {
        (
            used <= request,
            pod.spec().priority().unwrap_or(0),
            Reverse(i128::from(used) - i128::from(request)),
        )
    });
    let Some((pod, used, request)) = first else {
        return EvictionRound::Pausing { since };
    };
    let is_counted = signal.is_counted();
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
    EvictionRound::Evicting { since, pod }
}
