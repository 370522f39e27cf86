//! What `status` and `down` predict for a machine is what happens to its random workloads.
//!
//! Each seed starts workloads on one of three machines, and goes through one occasion for moving
//! them. `CORACLE_SWARM_SEED=7` runs that seed alone; `CORACLE_SWARM_SEEDS=1000` runs that many.

use std::collections::BTreeSet;

use coracle_api::ObjectKey;
use coracle_api::typed::Pod;
use coracle_swarm::{MemberId, Propagation, Rng, Script, TestCluster};
use coracle_why::{
    AuthorizedView, ClusterAddress, Members, Observations, WorkloadRisk, overview, risks_of_stop,
};
use serde_json::{Value, json};

use crate::seeds::seeds;
use crate::{mins, ready_pods, secs};

const WORKLOADS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Deployment,
    RecreatedDeployment,
    ReplicaSet,
    StatefulSet,
    Job,
    JobWithoutRetry,
    /// With a `podFailurePolicy` that has this action for a disruption.
    JobWithPolicy(&'static str),
    Pod,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Data {
    Nowhere,
    EmptyDir,
    HostPath,
    /// A PersistentVolume that is a path, with this access mode.
    OwnVolume(&'static str),
    Replicated,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Quirk {
    Nothing,
    /// Tolerates a lost node for this many seconds, or for ever.
    Toleration(Option<u64>),
    ToleratesCordon,
    Pinned,
    Secret,
    DeletedSecret,
    Budget,
}

#[derive(Debug)]
struct Workload {
    name: String,
    kind: Kind,
    data: Data,
    quirk: Quirk,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Workload {
    /// Half of the draws are the plain choice, or hardly any workload could move.
    fn drawn(rng: &mut Rng, name: String) -> Self {
        let action = pick(rng, &["Ignore", "Count", "FailJob"]);
        let kinds = [
            Kind::RecreatedDeployment,
            Kind::ReplicaSet,
            Kind::StatefulSet,
            Kind::Job,
            Kind::JobWithoutRetry,
            Kind::JobWithPolicy(action),
            Kind::Pod,
        ];
        let access_mode = pick(rng, &["ReadWriteOnce", "ReadWriteMany"]);
        let places = [
            Data::EmptyDir,
            Data::HostPath,
            Data::OwnVolume(access_mode),
            Data::Replicated,
            Data::Replicated,
        ];
        let kind = pick(rng, &kinds);
        // A brief toleration asks for an eviction, even of a pod that nothing replaces. The
        // simulator's invariant knows only the evictions that the cluster decides.
        let seconds = match kind {
            Kind::Pod | Kind::StatefulSet => pick(rng, &[Some(86_400), None]),
            _ => pick(rng, &[Some(5), Some(86_400), None]),
        };
        let quirks = [
            Quirk::Toleration(seconds),
            Quirk::Toleration(seconds),
            Quirk::ToleratesCordon,
            Quirk::Pinned,
            Quirk::Secret,
            Quirk::DeletedSecret,
            Quirk::Budget,
        ];
        let data = pick(rng, &places);
        let quirk = pick(rng, &quirks);
        Self {
            name,
            kind: pick(rng, &[kind, kind, Kind::Deployment]),
            data: pick(rng, &[data, Data::Nowhere]),
            quirk: pick(rng, &[quirk, Quirk::Nothing]),
        }
    }

    fn pods(&self) -> usize {
        let has_replicas = matches!(
            self.kind,
            Kind::Deployment | Kind::RecreatedDeployment | Kind::ReplicaSet | Kind::StatefulSet
        );
        // The simulated program of a replicated claim expects to be its only writer.
        if has_replicas && self.data != Data::Replicated {
            2
        } else {
            1
        }
    }

    fn has_unfenced_data(&self) -> bool {
        matches!(self.data, Data::HostPath | Data::OwnVolume(_))
    }

    fn may_be_spread(&self) -> bool {
        self.kind == Kind::Deployment
            && self.data == Data::Nowhere
            && !matches!(
                self.quirk,
                Quirk::Pinned | Quirk::DeletedSecret | Quirk::Budget
            )
    }

    /// Creates the workload, after the objects that it needs.
    fn create(&self, c: &mut TestCluster, node: &str) {
        let mut pod = json!({"containers": [{"name": "c", "image": "v1"}]});
        if let Some(mut volume) = self.create_volume(c) {
            volume["name"] = "data".into();
            pod["volumes"] = json!([volume]);
            pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        }
        self.add_quirk(c, &mut pod, node);
        c.apply(&self.manifest(pod).to_string());
    }

    fn create_volume(&self, c: &mut TestCluster) -> Option<Value> {
        let name = &self.name;
        let claim = format!("pvc/{name} spec.resources.requests.storage=1Mi");
        match self.data {
            Data::Nowhere => return None,
            Data::EmptyDir => return Some(json!({"emptyDir": {}})),
            Data::HostPath => return Some(json!({"hostPath": {"path": "/srv/data"}})),
            Data::OwnVolume(mode) => {
                let both = format!(r#"spec.accessModes=["{mode}"] spec.storageClassName="""#);
                c.apply(&format!(
                    "pv/{name} {both} spec.capacity.storage=1Mi spec.hostPath.path=/srv/{name}
                     {claim} {both} spec.volumeName={name}"
                ));
            }
            Data::Replicated => c.apply(&format!(
                r#"{claim} spec.accessModes=["ReadWriteOnce"] spec.storageClassName=replicated"#
            )),
        }
        Some(json!({"persistentVolumeClaim": {"claimName": name}}))
    }

    fn add_quirk(&self, c: &mut TestCluster, pod: &mut Value, node: &str) {
        let name = &self.name;
        match self.quirk {
            Quirk::Nothing => {}
            Quirk::Toleration(seconds) => {
                pod["tolerations"] = json!([{"operator": "Exists", "effect": "NoExecute"}]);
                if let Some(seconds) = seconds {
                    pod["tolerations"][0]["tolerationSeconds"] = seconds.into();
                }
            }
            Quirk::ToleratesCordon => {
                let key = "node.kubernetes.io/unschedulable";
                pod["tolerations"] =
                    json!([{"key": key, "operator": "Exists", "effect": "NoSchedule"}]);
            }
            Quirk::Pinned => pod["nodeSelector"] = json!({"kubernetes.io/hostname": node}),
            Quirk::Secret | Quirk::DeletedSecret => {
                c.apply(&format!("secret/{name} stringData.password=x"));
                pod["containers"][0]["envFrom"] = json!([{"secretRef": {"name": name}}]);
            }
            Quirk::Budget => c.apply(&format!(
                "pdb/{name} spec.minAvailable=2 spec.selector.matchLabels.app={name}"
            )),
        }
    }

    fn manifest(&self, mut pod: Value) -> Value {
        let labels = json!({"app": self.name});
        let (version, kind) = match self.kind {
            Kind::Deployment | Kind::RecreatedDeployment => ("apps/v1", "Deployment"),
            Kind::ReplicaSet => ("apps/v1", "ReplicaSet"),
            Kind::StatefulSet => ("apps/v1", "StatefulSet"),
            Kind::Job | Kind::JobWithoutRetry | Kind::JobWithPolicy(_) => ("batch/v1", "Job"),
            Kind::Pod => ("v1", "Pod"),
        };
        if kind == "Job" {
            pod["restartPolicy"] = "Never".into();
        }
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let mut spec = match kind {
            "Pod" => pod,
            "Job" => json!({"template": template}),
            _ => {
                json!({"replicas": self.pods(), "selector": {"matchLabels": labels}, "template": template})
            }
        };
        match self.kind {
            Kind::RecreatedDeployment => spec["strategy"] = json!({"type": "Recreate"}),
            Kind::JobWithoutRetry => spec["backoffLimit"] = 0.into(),
            Kind::JobWithPolicy(action) => {
                let rule =
                    json!({"action": action, "onPodConditions": [{"type": "DisruptionTarget"}]});
                spec["podFailurePolicy"] = json!({"rules": [rule]});
            }
            _ => {}
        }
        json!({
            "apiVersion": version, "kind": kind, "spec": spec,
            "metadata": {"name": self.name, "labels": labels},
        })
    }
}

/// Three machines, one of which runs all workloads.
struct Run {
    c: TestCluster,
    member: MemberId,
    node: String,
    workloads: Vec<Workload>,
}

impl Run {
    fn begin(seed: u64) -> Self {
        let mut c = TestCluster::members(3).seed(seed).build();
        // Without a script, the pod of a Job would complete.
        c.script("v1", Script::runs());
        c.install_machines_with_copies();
        // The machines have just joined, which would spread the replicas.
        c.run_for(secs(40));
        let mut rng = c.rng();
        let member = pick(&mut rng, &c.member_ids());
        let mut run = Self {
            node: c.node_of(member),
            c,
            member,
            workloads: (0..WORKLOADS)
                .map(|number| Workload::drawn(&mut rng, format!("w{number}")))
                .collect(),
        };
        // Unlike a cordon, a taint lets the other nodes get copies of the claims.
        run.change_others(r#"spec.taints=[{"key":"later","effect":"NoSchedule"}]"#);
        for workload in &run.workloads {
            workload.create(&mut run.c, &run.node);
        }
        let pods: usize = run.workloads.iter().map(Workload::pods).sum();
        run.c.run_for(secs(15));
        assert_eq!(ready_pods(&run.c), pods, "{}", run.describe());
        run.change_others("spec.taints=null");
        for name in run.names(|workload| workload.quirk == Quirk::DeletedSecret) {
            run.c
                .delete(&format!("secret/{name}"), Propagation::Background);
        }
        run.c.run_for(secs(10));
        run
    }

    fn describe(&self) -> String {
        let workloads = self
            .workloads
            .iter()
            .map(|workload| format!("{workload:?}"));
        let lines: Vec<String> = workloads.chain([self.c.show("pods")]).collect();
        format!("on {}:\n{}", self.node, lines.join("\n"))
    }

    fn change_others(&mut self, fields: &str) {
        for member in self.c.member_ids() {
            if member != self.member {
                let node = self.c.node_of(member);
                self.c.apply(&format!("node/{node} {fields}"));
            }
        }
    }

    fn names(&self, is_wanted: impl Fn(&Workload) -> bool) -> BTreeSet<String> {
        let wanted = self.workloads.iter().filter(|workload| is_wanted(workload));
        wanted.map(|workload| workload.name.clone()).collect()
    }

    /// Returns the workloads that a prediction for an administrator names for the machine.
    fn predicted(
        &self,
        predict: impl Fn(&AuthorizedView<'_>) -> Vec<WorkloadRisk>,
    ) -> BTreeSet<String> {
        let members = self.c.member_ids().into_iter().map(|id| {
            let member =
                json!({"id": id.0, "name": self.c.node_of(id), "role": "Follower", "votes": true});
            serde_json::from_value(member).unwrap()
        });
        let members = Members::new(1, members.collect());
        let may_read = |_: &ObjectKey| true;
        let state = self.c.view();
        let view = AuthorizedView::new(state, state.time(), &may_read, Some(&members), &[]);
        let risks = predict(&view).into_iter();
        risks
            .filter(|risk| risk.node == self.node)
            .flat_map(|risk| risk.subjects)
            .map(|subject| subject.split_once('/').unwrap().1.to_owned())
            .collect()
    }

    /// Whether a workload has a pod on another machine for which `holds` is true.
    fn is_elsewhere(&self, workload: &Workload, holds: fn(Pod<'_>) -> bool) -> bool {
        self.c.list("pods").iter().map(Pod).any(|pod| {
            pod.metadata().labels().get("app") == Some(&workload.name)
                && pod.spec().node_name() != self.node
                && holds(pod)
        })
    }

    /// Waits for every failover, and checks which workloads have ended with the machine.
    fn check_ended(&mut self, predicted: &BTreeSet<String>) {
        self.c.run_for(mins(1));
        let ended = self.names(|workload| !self.is_elsewhere(workload, is_ready));
        assert_eq!(&ended, predicted, "{}", self.describe());
        let has_left_data =
            |it: &Workload| it.has_unfenced_data() && self.is_elsewhere(it, |_| true);
        assert_eq!(
            self.names(has_left_data),
            BTreeSet::new(),
            "{}",
            self.describe()
        );
    }
}

fn is_ready(pod: Pod<'_>) -> bool {
    pod.is_ready()
}

fn risks_in_status(view: &AuthorizedView<'_>) -> Vec<WorkloadRisk> {
    let observed = Observations {
        address: ClusterAddress::default(),
        machine: None,
        volumes: None,
        backups: None,
        failed_reads: Vec::new(),
    };
    overview(view, "", observed).workload_risks
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_lost_machine_ends_exactly_the_workloads_that_status_has_named() {
    for seed in seeds() {
        let mut run = Run::begin(seed);
        let predicted = run.predicted(risks_in_status);
        run.c.power_off(run.member);
        run.check_ended(&predicted);
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_stopped_machine_ends_exactly_the_workloads_that_down_has_named() {
    for seed in seeds() {
        let mut run = Run::begin(seed);
        let predicted = run.predicted(|view| risks_of_stop(view, &run.node).unwrap());
        run.c.shut_down(run.member);
        run.check_ended(&predicted);
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn returning_machines_get_exactly_the_pods_that_lose_nothing_by_moving() {
    for seed in seeds() {
        let mut run = Run::begin(seed);
        run.change_others("spec.unschedulable=true");
        run.c.run_for(secs(1));
        run.change_others("spec.unschedulable=false");
        run.c.run_for(mins(1));
        let moved = run.names(|workload| run.is_elsewhere(workload, |_| true));
        assert_eq!(
            moved,
            run.names(Workload::may_be_spread),
            "{}",
            run.describe()
        );
    }
}
