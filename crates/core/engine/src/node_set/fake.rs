//! A fake node's runtime: scripted events wait here until they are due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Object;
use coracle_base::{DelayQueue, Instant, LookupMap, Now, OrderBy as _};
use coracle_node::NodeConfig;
use coracle_node::fake::{FakeRuntime, Script};
use coracle_runtime::{RuntimeCommand, RuntimeEvent};

/// A runtime that runs nothing, with its pending events.
#[derive(Debug, Default)]
pub(super) struct FakeNode {
    runtime: FakeRuntime,
    due: DelayQueue<u64>,
    events: LookupMap<u64, RuntimeEvent>,
    next: u64,
}

impl FakeNode {
    /// A runtime whose containers behave as the scripts of their images say.
    pub(super) fn scripted(scripts: &BTreeMap<String, Script>) -> Self {
        let mut runtime = FakeRuntime::new();
        for (image, script) in scripts {
            runtime.script(image, script.clone());
        }
        Self {
            runtime,
            ..Self::default()
        }
    }

    pub(super) fn command(&mut self, command: &RuntimeCommand, now: Now) {
        // An empty answer would wake the agent a second time for each heartbeat.
        if matches!(command, RuntimeCommand::Stats) && !self.runtime.has_had_load() {
            return;
        }
        let events = self.runtime.command(command, now);
        self.schedule(events, now);
    }

    /// Takes over the containers of a pod that ran under an earlier leader or process.
    pub(super) fn resume(&mut self, pod: &Arc<Object>, config: &NodeConfig, now: Now) {
        let events = self.runtime.resume(pod, config, now);
        self.schedule(events, now);
    }

    fn schedule(&mut self, events: Vec<(Duration, RuntimeEvent)>, now: Now) {
        for (after, event) in events {
            self.due.set(self.next, now.mono + after);
            self.events.insert(self.next, event);
            self.next += 1;
        }
    }

    /// Notes a changed pod, whose simulated usage may now differ.
    pub(super) fn pod_changed(&mut self, pod: &Object, now: Now) {
        self.runtime.pod_changed(pod, now);
    }

    /// Returns the events that are due and still apply.
    pub(super) fn due(&mut self, now: Now) -> Vec<RuntimeEvent> {
        let mut due = Vec::new();
        while let Some(number) = self.due.pop(now.mono) {
            due.extend(self.events.remove(&number));
        }
        due.retain(|event| self.runtime.is_current(event));
        // List existing containers first. An agent would drop the overdue exit of a container that
        // it does not know yet.
        due.order_by_key(|event| !matches!(event, RuntimeEvent::Existing(_)));
        due
    }

    /// How many containers run.
    pub(super) fn running(&self) -> usize {
        self.runtime.running()
    }

    /// When the next event is due.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.due.next()
    }
}
