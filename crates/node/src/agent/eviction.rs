//! Node-pressure eviction: from measurements of the machine to the Node's conditions, and to the pod that has to go.
//!
//! At a shortage the node asks for the pods' usage and collects unused images. If the shortage lasts, it evicts
//! one pod, waits for its cleanup, and begins again.
//!
//! Source of the ranking and the texts: the kubelet's eviction manager. Unlike a kubelet, the node spares a pod whose end cannot help.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::{Uid, pod};
use coracle_base::Instant;
use coracle_runtime::{RuntimeCommand, StorageUse, Usage};

use super::pods::Pods;
use crate::context::Context;
use crate::image_gc::ImageCollector;
use crate::pod_spec::PodView;
use crate::volume::claim;
use crate::{Signal, Supplies, node_status, reasons};

/// How long a shortage must last to count. A guest that the runtime kills for its memory causes a shorter one.
const SHORTAGE_MIN: Duration = Duration::from_secs(1);
/// How long a condition stays after the last shortage (`evictionPressureTransitionPeriod`), so that it does not flap.
const TRANSITION_PERIOD: Duration = Duration::from_mins(5);
/// The longest wait for the pods' disk usage, and for the cleanup of an evicted pod.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after a round without a pod to evict, because each round reads all the pods' folders.
const PAUSE: Duration = Duration::from_secs(10);
/// The disk usage below which a pod's eviction frees nothing of note.
const DISK_BYTES_MIN: u64 = 1 << 20;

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
    Measuring { since: Instant, awaited: BTreeSet<(Uid, Files)>, disk_bytes: BTreeMap<Uid, u64> },
    /// The node waits for the cleanup of an evicted pod.
    Evicting { since: Instant, pod: Uid },
    /// No pod could help.
    Pausing { since: Instant },
}

/// The eviction manager. Measurements alone drive it, so it needs no timer.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The signals that were short at the last measurement.
    rounds: BTreeMap<Signal, Round>,
    /// When each condition of the Node last had a lasting shortage.
    last_short: BTreeMap<&'static str, Instant>,
    /// The least size of each pod's claims during the current shortage. An eviction frees none of it, so only growth counts.
    claim_bytes: BTreeMap<Uid, u64>,
    /// Whether the round has measured a claim for the first time. The next round then follows without a pause, to see it grow.
    has_new_claims: bool,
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
        let (now, thresholds) = (context.now.mono, &context.shared.config.eviction);
        let shortages = supplies.iter().map(|(&signal, supply)| Shortage {
            signal,
            threshold: thresholds.of(signal, supply.capacity),
            available: supply.available,
        });
        let shortages: Vec<Shortage> = shortages.filter(|found| found.available < found.threshold).collect();
        self.rounds.retain(|signal, _| shortages.iter().any(|shortage| shortage.signal == *signal));
        if !self.rounds.contains_key(&Signal::NodeDisk) {
            self.claim_bytes.clear();
        }
        let mut is_evicting = false;
        for shortage in shortages {
            let signal = shortage.signal;
            let Some(mut round) = self.rounds.remove(&signal) else {
                self.rounds.insert(signal, begin(signal, pods, images, context));
                continue;
            };
            if !matches!(round, Round::Measuring { since, .. } if now < since + SHORTAGE_MIN) {
                self.last_short.insert(signal.condition(), now);
                round = match round {
                    Round::Measuring { since, awaited, disk_bytes }
                        if !is_evicting
                            && (now >= since + WAIT_MAX || (awaited.is_empty() && !images.is_reclaiming())) =>
                    {
                        let is_hurried = signal == Signal::NodeDisk && std::mem::take(&mut self.has_new_claims);
                        match evict(shortage, pods, &used(signal, disk_bytes, usage), context) {
                            Round::Pausing { .. } if is_hurried => begin(signal, pods, images, context),
                            round => round,
                        }
                    }
                    Round::Evicting { since, pod } if now >= since + WAIT_MAX || pods.is_cleaned_up(&pod) => {
                        begin(signal, pods, images, context)
                    }
                    Round::Pausing { since } if now >= since + PAUSE => begin(signal, pods, images, context),
                    unchanged => unchanged,
                };
            }
            is_evicting |= matches!(round, Round::Evicting { .. });
            self.rounds.insert(signal, round);
        }
        self.last_short.retain(|_, last| now < *last + TRANSITION_PERIOD);
        context.shared.pressure = self.last_short.keys().copied().collect();
    }

    /// Takes the disk usage of a pod.
    pub(super) fn storage_measured(&mut self, pod: &Uid, used: &StorageUse) {
        self.count(pod, Files::Ephemeral, used.total());
    }

    /// Takes the size of a pod's claims.
    pub(super) fn claims_measured(&mut self, pod: &Uid, bytes: u64) {
        self.has_new_claims |= !self.claim_bytes.contains_key(pod);
        let least = self.claim_bytes.entry(pod.clone()).or_insert(bytes);
        *least = bytes.min(*least);
        let growth = bytes - *least;
        self.count(pod, Files::Claims, growth);
    }

    fn count(&mut self, pod: &Uid, files: Files, bytes: u64) {
        for round in self.rounds.values_mut() {
            if let Round::Measuring { awaited, disk_bytes, .. } = round
                && awaited.remove(&(pod.clone(), files))
            {
                let sum = disk_bytes.entry(pod.clone()).or_default();
                *sum = sum.saturating_add(bytes);
            }
        }
    }
}

/// Asks for the pods' usage, and for the removal of unused images where they take the short resource.
fn begin(signal: Signal, pods: &Pods, images: &mut ImageCollector, context: &mut Context<'_>) -> Round {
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
                if signal == Signal::NodeDisk && !folders.is_empty() {
                    context.command(RuntimeCommand::MeasureClaims { pod: pod.uid.clone(), folders });
                    awaited.insert((pod.uid.clone(), Files::Claims));
                }
            }
        }
    }
    Round::Measuring { since: context.now.mono, awaited, disk_bytes: BTreeMap::new() }
}

/// Each pod's use of a signal's resource. The runtimes count no inodes, so bytes stand in for them.
fn used(signal: Signal, disk_bytes: BTreeMap<Uid, u64>, usage: &BTreeMap<String, Usage>) -> BTreeMap<Uid, u64> {
    if !matches!(signal, Signal::Memory | Signal::Pids) {
        return disk_bytes;
    }
    let mut pods = BTreeMap::<Uid, u64>::new();
    for (container, usage) in usage {
        let sum = pods.entry(container.split('/').next().unwrap_or_default().into()).or_default();
        *sum = sum.saturating_add(if signal == Signal::Memory { usage.memory_bytes } else { usage.processes });
    }
    pods
}

/// Evicts the first pod of the ranking: pods above their request, then by lowest priority, then by largest excess.
fn evict(shortage: Shortage, pods: &mut Pods, used: &BTreeMap<Uid, u64>, context: &mut Context<'_>) -> Round {
    let (Shortage { signal, threshold, available }, since) = (shortage, context.now.mono);
    let resource = signal.resource();
    let candidates = pods.evictable().filter_map(|pod| {
        let used = used.get(&pod.uid).copied().unwrap_or(0);
        let request = pod::requests(pod.spec().json()).get(resource).map_or(0, |request| request.units());
        (!pod.is_critical() && may_help(signal, pod, used)).then_some((pod, used, u64::try_from(request).unwrap_or(0)))
    });
    let first = candidates.min_by_key(|&(pod, used, request)| {
        (used <= request, pod.spec().priority().unwrap_or(0), Reverse(i128::from(used) - i128::from(request)))
    });
    let Some((pod, used, request)) = first else { return Round::Pausing { since } };
    let is_counted = matches!(signal, Signal::Inodes | Signal::Pids);
    let amount = |amount: u64| if is_counted { amount.to_string() } else { format!("{}Ki", amount >> 10) };
    let share = if is_counted {
        String::new()
    } else {
        format!("The pod was using {}, request is {}. ", amount(used), amount(request))
    };
    let (pod, threshold, available) = (pod.uid.clone(), amount(threshold), amount(available));
    let message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. {share}"
    );
    node_status::warn(context, reasons::EVICTION_THRESHOLD_MET, format!("Attempting to reclaim {resource}"));
    pods.with(&pod, |worker| worker.evict(message, true, context));
    Round::Evicting { since, pod }
}

/// Whether the end of a pod may free the resource, or stop its consumption. The node does not measure host paths.
fn may_help(signal: Signal, pod: &PodView, used: u64) -> bool {
    match signal {
        Signal::Memory | Signal::Pids => used > 0,
        Signal::Inodes => true,
        Signal::NodeDisk | Signal::ImageDisk => {
            used >= DISK_BYTES_MIN || pod.spec().volumes().any(|volume| volume.host_path().exists())
        }
    }
}
