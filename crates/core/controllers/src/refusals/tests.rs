//! Tests every controller with each of its actions rejected in turn, and keys with more rejected
//! actions than fit in one reconcile.

use std::fmt::Write as _;
use std::time::Duration;

use coracle_api::resources::{CONFIG_MAPS, JOBS, NAMESPACES};
use coracle_base::Rng;
use expect_test::expect;

use super::*;
use crate::testing::{Harness, list};

const WHY: &str = "the policy says no";
const WIDGETS: &str = r#"crd/widgets.example.com spec={"scope":"Namespaced","names":{"kind":"Widget","plural":"widgets"},"versions":[{"name":"v1","served":true,"storage":true}]}"#;
const ESTABLISHED: &str = r#"status={"acceptedNames":{"kind":"Widget"},"conditions":[{"type":"Established","status":"True"}]}"#;
const COMPLETE: &str = r#"status.conditions=[{"type":"Complete","status":"True","lastTransitionTime":"2026-11-22T10:00:00Z"}]"#;
const MEMBER: &str = r#"label=node-role.kubernetes.io/worker: status.allocatable={"pods":"9"} status.declaredFeatures=["CoracleFastFailover"]"#;
const LONG_AGO: &str = "metadata.uid=old metadata.creationTimestamp=2026-01-01T00:00:00Z";
const EVERY_MINUTE: &str = r#"spec.schedule="*\u0020*\u0020*\u0020*\u0020*""#;

/// Returns scenarios: the names of some controllers, and a fixture that makes the first one use
/// each of its kinds of action.
fn scenarios() -> Vec<(&'static str, String)> {
    let tracked = r#"metadata.finalizers=["batch.kubernetes.io/job-tracking"]"#;
    let claims = r#"spec.volumeClaimTemplates=[{"metadata":{"name":"d"},"spec":{}}]"#;
    let scaled = "spec.persistentVolumeClaimRetentionPolicy.whenScaled=Delete";
    let revision = |set| format!("revision/old owner={set} revision=1 data.spec.template.spec.x=1");
    let slice = |name, manager, port| {
        format!(
            "slice/{name} label=kubernetes.io/service-name:web addressType=IPv4 ports=[{{\"port\":{port}}}] \
             label=endpointslice.kubernetes.io/managed-by:{manager}-controller.k8s.io"
        )
    };
    let subsets = r#"subsets=[{"addresses":[{"ip":"192.0.2.1"}],"ports":[{"port":1}]}]"#;
    let hpa = |name| {
        format!(
            r#"hpa/{name} spec.maxReplicas=2 spec.scaleTargetRef={{"apiVersion":"apps/v1","kind":"Deployment","name":"{name}"}}"#
        )
    };
    let storage = r#"spec.resources.requests.storage=1Gi spec.accessModes=["ReadWriteOnce"]"#;
    vec![
        ("deployment-controller replicaset-controller", "deployment/web spec.revisionHistoryLimit=0 spec.progressDeadlineSeconds=600
            rs/old owner=deployment/web \n pod/a owner=rs/old ready=true \n rs/idle owner=deployment/web replicas=0".into()),
        ("replicaset-controller", "rs/web \n pod/a owner=rs/web ready=true \n pod/b owner=rs/web ready=true \n pod/c label=app:web ready=true".into()),
        ("replication-controller", r#"rc/web spec.selector={"app":"web"}"#.into()),
        ("statefulset-controller", format!("sts/db replicas=2 spec.revisionHistoryLimit=0 {claims} {scaled} \n {}
            pod/db-2 owner=sts/db ready=true label=statefulset.kubernetes.io/pod-name:db-2 \n pvc/d-db-2", revision("sts/db"))),
        ("daemonset-controller", format!("node/a \n ds/d spec.revisionHistoryLimit=0 \n {} label=controller-revision-hash:old \n pod/lost owner=ds/d", revision("ds/d"))),
        ("job-controller", format!("job/j spec.completions=2 \n pod/a owner=job/j phase=Succeeded {tracked}
            job/done spec.completions=1 \n pod/b owner=job/done phase=Succeeded {tracked}
            job/off spec.suspend=true \n pod/c owner=job/off {tracked}")),
        ("cronjob-controller", format!("cronjob/c {EVERY_MINUTE} spec.successfulJobsHistoryLimit=0 spec.concurrencyPolicy=Replace \n job/old owner=cronjob/c {COMPLETE}")),
        ("ttl-after-finished-controller", format!("job/j spec.ttlSecondsAfterFinished=0 {COMPLETE}")),
        ("certificate-cleaner", format!("csr/a {LONG_AGO}")),
        ("event-cleaner", format!("event/a {LONG_AGO}")),
        ("namespace-controller", "namespace/shop going=true phase=Terminating \n pod/shop/p \n cm/shop/a \n cm/shop/b \n sa/shop/c".into()),
        ("generic-garbage-collector", r#"cm/first going=true metadata.finalizers=["foregroundDeletion"] \n pod/a owner=cm/first \n pod/b owner=cm/first
            cm/last going=true metadata.finalizers=["orphan"] \n pod/c owner=cm/last \n pod/d owner=cm/last"#.replace("\\n", "\n")),
        ("crd-naming-controller", WIDGETS.into()),
        ("crd-finalizer", format!("{WIDGETS} {ESTABLISHED} going=true metadata.finalizers=[\"customresourcecleanup.apiextensions.k8s.io\"] \n widget/a \n widget/b")),
        ("endpointslice-controller", format!("service/new \n service/web \n {} \n {}", slice("a", "endpointslice", 1), slice("b", "endpointslice", 2))),
        ("endpointslicemirroring-controller", format!("service/new spec.selector=null \n endpoints/new {subsets} \n service/web spec.selector=null
            endpoints/web {subsets} \n {} \n {}", slice("a", "endpointslicemirroring", 2), slice("b", "endpointslicemirroring", 3))),
        ("endpoint-controller", "service/new \n service/web \n endpoints/web \n endpoints/left label=endpoints.kubernetes.io/managed-by:endpoint-controller".into()),
        ("service-lb-controller", r#"service/web spec.type=LoadBalancer
            node/a Ready=True status.addresses=[{"type":"InternalIP","address":"192.0.2.1"}]"#.into()),
        ("service-account-controller", "namespace/shop".into()),
        ("root-ca-certificate-publisher", "namespace/shop".into()),
        ("clusterrole-aggregation-controller", r#"clusterrole/all aggregationRule.clusterRoleSelectors=[{}]
            clusterrole/one rules=[{"verbs":["get"]}]"#.into()),
        ("validatingadmissionpolicy-status-controller", "policy/p spec.failurePolicy=Fail".into()),
        ("node-controller", "node/a Ready=False \n pod/p node=a ready=true \n pod/q node=a ready=true".into()),
        ("taint-eviction-controller", r#"node/a spec.taints=[{"key":"k","effect":"NoExecute"}]
            pod/p node=a ready=true"#.into()),
        ("pod-garbage-collector", "pod/p node=gone ready=true".into()),
        ("persistentvolume-controller", format!(r#"node/a Ready=True
            class/local provisioner=local.coracle.dev
            pvc/data spec.storageClassName=local {storage}
            pv/left spec.persistentVolumeReclaimPolicy=Delete spec.claimRef={{"namespace":"default","name":"gone","uid":"g"}} spec.csi={{"driver":"local.coracle.dev","volumeAttributes":{{"node":"a"}}}}"#)),
        ("ephemeral-volume-controller", r#"pod/p spec.volumes=[{"name":"a","ephemeral":{"volumeClaimTemplate":{}}},{"name":"b","ephemeral":{"volumeClaimTemplate":{}}}]"#.into()),
        ("volumeattributesclass-protection-controller", r#"vac/gold going=true metadata.finalizers=["kubernetes.io/vac-protection"]"#.into()),
        ("disruption-controller", "pdb/b spec.minAvailable=1".into()),
        ("resourcequota-controller", r#"quota/q spec.hard={"pods":"1"}"#.into()),
        ("horizontal-pod-autoscaler", format!(r#"deployment/big replicas=3
            {}
            deployment/web
            {} spec.metrics=[{{"type":"External","external":{{"metric":{{"name":"queue"}},"target":{{"averageValue":"1"}}}}}}]"#, hpa("big"), hpa("web"))),
        ("scale-to-zero", r#"deployment/web metadata.annotations={"coracle.dev/scale-to-zero":"1m"}
            service/web"#.into()),
        ("replicated-volume-controller", r#"node/a Ready=True label=node-role.kubernetes.io/control-plane: status.declaredFeatures=["CoracleReplicatedVolumes"]
            pv/v spec.csi={"driver":"replicated.coracle.dev","volumeHandle":"v"}"#.into()),
        ("incident-controller", "pod/p phase=Failed status.reason=Evicted".into()),
        ("handover-controller", format!(r#"node/a {MEMBER} status.conditions=[{{"type":"Ready","status":"True","reason":"NodeStopping"}}] spec.taints=[{{"key":"node.kubernetes.io/unschedulable","effect":"NoSchedule"}}]
            node/b {MEMBER} Ready=True
            rs/web replicas=2
            pod/p owner=rs/web node=a ready=true
            sts/db
            pod/q owner=sts/db node=a"#)),
        ("stand-in-controller", format!(r#"node/a {MEMBER} Ready=True spec.taints=[{{"key":"node.kubernetes.io/unreachable","effect":"NoSchedule"}}]
            node/b {MEMBER} Ready=True
            rs/web replicas=2
            pod/p owner=rs/web node=a ready=true"#)),
        ("host-path-controller", r#"node/a Ready=True label=node-role.kubernetes.io/control-plane:
            rs/web replicas=1
            pod/p owner=rs/web node=a ready=true spec.nodeSelector={"kubernetes.io/hostname":"a"} spec.volumes=[{"name":"v","hostPath":{"path":"/v"}}]"#.into()),
        ("rebalance-controller", format!("node/a {MEMBER} Ready=True spec.unschedulable=true
            node/b {MEMBER} Ready=True
            node/c {MEMBER} Ready=True
            deployment/web replicas=2 spec.strategy.rollingUpdate.maxSurge=1
            rs/web owner=deployment/web replicas=2
            pod/p owner=rs/web node=a ready=true
            pod/q owner=rs/web node=a ready=true")),
    ]
}

/// Creates a harness that rejects the actions whose summary starts with `refused`.
fn harness(controllers: &str, fixture: &str, refused: Option<&str>) -> Harness {
    let mut all = crate::all("PEM", &mut Rng::seeded(1));
    all.retain(|controller| controllers.split(' ').any(|name| name == controller.name()));
    let mut h = Harness::new(all, fixture);
    h.world.refuse = refused.map(|start| (start.to_owned(), WHY));
    h
}

fn pass(h: &mut Harness, minutes: u64) {
    for _ in 0..minutes * 2 {
        h.roll_out();
        h.advance(Duration::from_secs(30));
    }
}

/// Returns the reasons of the Events and conditions that quote the rejection.
fn reports(h: &Harness) -> String {
    let events = h
        .world
        .log
        .lines()
        .filter(|line| line.starts_with("event ") && line.contains(WHY));
    let mut reports: BTreeSet<String> = events
        .map(|line| line.split(' ').nth(3).unwrap().to_owned())
        .collect();
    let view = h.world.view();
    for object in view
        .resources()
        .iter()
        .flat_map(|resource| view.list(resource, None))
    {
        let value = object.value(None);
        let conditions = list(&value["status"]["conditions"]).iter();
        let quoting = conditions.filter(|condition| condition["message"].to_string().contains(WHY));
        reports.extend(
            quoting.map(|one| format!("{}={}", one["type"], one["reason"]).replace('"', "")),
        );
    }
    if reports.is_empty() {
        "the log".into()
    } else {
        Vec::from_iter(reports).join(" ")
    }
}

#[test]
fn every_controller_has_a_scenario() {
    let tested: BTreeSet<&str> = scenarios()
        .iter()
        .filter_map(|(names, _)| names.split(' ').next())
        .collect();
    assert_eq!(
        tested,
        crate::all("PEM", &mut Rng::seeded(1))
            .iter()
            .map(|controller| controller.name())
            .collect()
    );
}

/// Each line shows a rejected action, its reports, and the actions that wait for it. All other
/// actions of the scenario have been carried out.
#[test]
fn a_refusal_is_reported_and_holds_back_only_the_actions_that_depend_on_it() {
    let mut table = String::new();
    let mut faults = Vec::new();
    for (controllers, fixture) in scenarios() {
        let mut free = harness(controllers, &fixture, None);
        pass(&mut free, 3);
        let (events, requests): (Vec<_>, Vec<_>) = free
            .world
            .done
            .iter()
            .partition(|one| one.starts_with("event "));
        assert!(!requests.is_empty(), "{controllers} has nothing to do");
        writeln!(table, "{controllers}").unwrap();
        for refused in &requests {
            let mut h = harness(controllers, &fixture, Some(refused));
            pass(&mut h, 3);
            faults.extend(
                (h.works > free.works + 100)
                    .then(|| format!("{refused} is retried without a back-off")),
            );
            writeln!(table, "  {refused}: {}", reports(&h)).unwrap();
            let held = requests
                .iter()
                .chain(&events)
                .filter(|one| *one != refused && !h.world.done.contains(**one));
            let held: Vec<&str> = held.map(|one| one.as_str()).collect();
            if !held.is_empty() {
                writeln!(table, "    holds back {}", held.join(", ")).unwrap();
            }
            h.world.refuse = None;
            pass(&mut h, 20);
            let missing = requests.iter().filter(|one| !h.world.done.contains(**one));
            faults.extend(
                missing
                    .map(|one| format!("{one} never follows the end of the refusal of {refused}")),
            );
        }
    }
    expect![[r#"
        deployment-controller replicaset-controller
          create Pod/web-548df6b887-*: FailedCreate ReplicaFailure=FailedCreate
            holds back delete Pod/a, delete ReplicaSet/idle, delete ReplicaSet/old, event SuccessfulCreate, event SuccessfulDelete
          create ReplicaSet/web-*: Progressing=ReplicaSetCreateError ReplicaSetCreateError
            holds back create Pod/web-548df6b887-*, delete Pod/a, delete ReplicaSet/idle, delete ReplicaSet/old, status ReplicaSet/web-*, event ScalingReplicaSet, event SuccessfulCreate, event SuccessfulDelete
          delete Pod/a: FailedDelete ReplicaFailure=FailedDelete
            holds back delete ReplicaSet/idle, delete ReplicaSet/old, event SuccessfulDelete
          delete ReplicaSet/idle: FailedDelete
          delete ReplicaSet/old: FailedDelete
          patch ReplicaSet/old: FailedUpdate
            holds back delete Pod/a, delete ReplicaSet/idle, delete ReplicaSet/old, event SuccessfulDelete
          status Deployment/web: FailedUpdate
            holds back delete ReplicaSet/idle, delete ReplicaSet/old
          status ReplicaSet/idle: FailedUpdate
            holds back delete ReplicaSet/idle
          status ReplicaSet/old: FailedUpdate
            holds back delete ReplicaSet/old
          status ReplicaSet/web-*: FailedUpdate
            holds back delete Pod/a, delete ReplicaSet/idle, delete ReplicaSet/old, event SuccessfulDelete
        replicaset-controller
          delete Pod/a: FailedDelete ReplicaFailure=FailedDelete
          delete Pod/b: FailedDelete ReplicaFailure=FailedDelete
          patch Pod/c: FailedUpdate
            holds back delete Pod/a, delete Pod/b, status ReplicaSet/web, event SuccessfulDelete
          status ReplicaSet/web: FailedUpdate
        replication-controller
          create Pod/web-*: FailedCreate ReplicaFailure=FailedCreate
            holds back event SuccessfulCreate
          status ReplicationController/web: FailedUpdate
        statefulset-controller
          create ControllerRevision/db-*: FailedCreate
            holds back create PersistentVolumeClaim/d-db-0, create PersistentVolumeClaim/d-db-1, create Pod/db-0, create Pod/db-1, delete ControllerRevision/old, delete Pod/db-2, patch PersistentVolumeClaim/d-db-2, status StatefulSet/db, event SuccessfulCreate, event SuccessfulDelete
          create PersistentVolumeClaim/d-db-0: FailedCreate
            holds back create PersistentVolumeClaim/d-db-1, create Pod/db-0, create Pod/db-1, delete Pod/db-2, event SuccessfulCreate, event SuccessfulDelete
          create PersistentVolumeClaim/d-db-1: FailedCreate
            holds back create Pod/db-1, delete Pod/db-2, event SuccessfulDelete
          create Pod/db-0: FailedCreate
            holds back create PersistentVolumeClaim/d-db-1, create Pod/db-1, delete Pod/db-2, event SuccessfulCreate, event SuccessfulDelete
          create Pod/db-1: FailedCreate
            holds back delete Pod/db-2, event SuccessfulDelete
          delete ControllerRevision/old: FailedDelete
          delete Pod/db-2: FailedDelete
            holds back event SuccessfulDelete
          patch PersistentVolumeClaim/d-db-2: FailedUpdate
            holds back delete Pod/db-2, event SuccessfulDelete
          status StatefulSet/db: FailedUpdate
            holds back delete ControllerRevision/old
        daemonset-controller
          create ControllerRevision/d-*: FailedCreate
            holds back create Pod/d-*, delete ControllerRevision/old, delete Pod/lost, status DaemonSet/d, event SuccessfulCreate, event SuccessfulDelete
          create Pod/d-*: FailedCreate
            holds back event SuccessfulCreate
          delete ControllerRevision/old: FailedDelete
          delete Pod/lost: FailedDelete
            holds back event SuccessfulDelete
          status DaemonSet/d: FailedUpdate
            holds back delete ControllerRevision/old
        job-controller
          create Pod/j-*: FailedCreate
            holds back event SuccessfulCreate
          delete Pod/c: FailedDelete
            holds back event SuccessfulDelete
          patch Pod/a: FailedUpdate
          patch Pod/b: FailedUpdate
            holds back event Completed
          patch Pod/c: FailedUpdate
            holds back delete Pod/c, event SuccessfulDelete
          status Job/done: FailedUpdate
            holds back patch Pod/b, event Completed
          status Job/j: FailedUpdate
            holds back patch Pod/a
          status Job/off: FailedUpdate
            holds back event Suspended
        cronjob-controller
          create Job/c-*: FailedCreate
            holds back delete Job/c-*, status CronJob/c, event SuccessfulCreate
          delete Job/c-*: FailedDelete
          delete Job/old: FailedDelete
          status CronJob/c: FailedUpdate
        ttl-after-finished-controller
          delete Job/j: FailedDelete
        certificate-cleaner
          delete CertificateSigningRequest/a: FailedDelete
        event-cleaner
          delete Event/a: the log
        namespace-controller
          delete ConfigMap/a: FailedDelete NamespaceDeletionContentFailure=ContentDeletionFailed
            holds back update Namespace/shop
          delete ConfigMap/b: FailedDelete NamespaceDeletionContentFailure=ContentDeletionFailed
            holds back update Namespace/shop
          delete Pod/p: FailedDelete NamespaceDeletionContentFailure=ContentDeletionFailed
            holds back delete ConfigMap/a, delete ConfigMap/b, delete ServiceAccount/c, update Namespace/shop
          delete ServiceAccount/c: FailedDelete NamespaceDeletionContentFailure=ContentDeletionFailed
            holds back update Namespace/shop
          update Namespace/shop: FailedUpdate
        generic-garbage-collector
          delete Pod/a: FailedDelete
            holds back patch ConfigMap/first
          delete Pod/b: FailedDelete
            holds back patch ConfigMap/first
          patch ConfigMap/first: FailedUpdate
          patch ConfigMap/last: FailedUpdate
          patch Pod/c: FailedUpdate
            holds back patch ConfigMap/last
          patch Pod/d: FailedUpdate
            holds back patch ConfigMap/last
        crd-naming-controller
          status CustomResourceDefinition/widgets.example.com: the log
        crd-finalizer
          delete Widget/a: FailedDelete Terminating=InstanceDeletionFailed
            holds back patch CustomResourceDefinition/widgets.example.com
          delete Widget/b: FailedDelete Terminating=InstanceDeletionFailed
            holds back patch CustomResourceDefinition/widgets.example.com
          patch CustomResourceDefinition/widgets.example.com: FailedUpdate
          status CustomResourceDefinition/widgets.example.com: FailedUpdate
            holds back patch CustomResourceDefinition/widgets.example.com
        endpointslice-controller
          create EndpointSlice/new-*: FailedToUpdateEndpointSlices
          delete EndpointSlice/b: FailedToUpdateEndpointSlices
          patch EndpointSlice/a: FailedToUpdateEndpointSlices
            holds back delete EndpointSlice/b
        endpointslicemirroring-controller
          create EndpointSlice/new-*: FailedCreate
          delete EndpointSlice/b: FailedDelete
          patch EndpointSlice/a: FailedUpdate
            holds back delete EndpointSlice/b
        endpoint-controller
          create Endpoints/new: FailedToCreateEndpoint
          delete Endpoints/left: the log
          patch Endpoints/web: FailedToUpdateEndpoint
        service-lb-controller
          status Service/web: SyncLoadBalancerFailed
        service-account-controller
          create ServiceAccount/default: FailedCreate
        root-ca-certificate-publisher
          create ConfigMap/kube-root-ca.crt: FailedCreate
        clusterrole-aggregation-controller
          patch ClusterRole/all: FailedUpdate
        validatingadmissionpolicy-status-controller
          status ValidatingAdmissionPolicy/p: FailedUpdate
        node-controller
          patch Node/a: FailedUpdate
          status Node/a: FailedUpdate
          status Pod/p: FailedUpdate
          status Pod/q: FailedUpdate
        taint-eviction-controller
          delete Pod/p: FailedDelete
          status Pod/p: FailedUpdate
            holds back delete Pod/p
        pod-garbage-collector
          delete Pod/p: FailedDelete
          status Pod/p: FailedUpdate
            holds back delete Pod/p
        persistentvolume-controller
          create PersistentVolume/pvc-uid-3: ProvisioningFailed
            holds back patch PersistentVolumeClaim/data, status PersistentVolume/pvc-uid-3, status PersistentVolumeClaim/data, event ProvisioningSucceeded
          delete PersistentVolume/left: VolumeFailedDelete
          patch PersistentVolumeClaim/data: FailedUpdate
            holds back status PersistentVolume/pvc-uid-3, status PersistentVolumeClaim/data
          status PersistentVolume/pvc-uid-3: FailedUpdate
          status PersistentVolumeClaim/data: FailedUpdate
        ephemeral-volume-controller
          create PersistentVolumeClaim/p-a: FailedBinding
          create PersistentVolumeClaim/p-b: FailedBinding
        volumeattributesclass-protection-controller
          patch VolumeAttributesClass/gold: FailedUpdate
        disruption-controller
          status PodDisruptionBudget/b: FailedUpdate
            holds back event NoPods
        resourcequota-controller
          status ResourceQuota/q: FailedUpdate
        horizontal-pod-autoscaler
          get HorizontalPodAutoscaler/web: FailedGetExternalMetric ScalingActive=FailedGetExternalMetric
          scale Deployment/big: AbleToScale=FailedUpdateScale FailedRescale
            holds back event SuccessfulRescale
          status HorizontalPodAutoscaler/big: FailedUpdateStatus
          status HorizontalPodAutoscaler/web: FailedUpdateStatus
        scale-to-zero
          get Deployment/web: the log
            holds back patch Deployment/web, event ScaledToZero
          patch Deployment/web: FailedScaleToZero
            holds back event ScaledToZero
        replicated-volume-controller
          patch PersistentVolume/v: FailedUpdate
            holds back event CopyPlaced
        incident-controller
          create Event/incident.uid-1.pod: the log
        handover-controller
          delete Pod/q: FailedDelete
          patch Pod/p: FailedUpdate
          status Node/a: FailedUpdate
        stand-in-controller
          patch Pod/p: FailedUpdate
            holds back event Moving
        host-path-controller
          patch ReplicaSet/web: FailedUpdate
        rebalance-controller
          patch Pod/p: the log
            holds back event Moving
    "#]].assert_eq(&table);
    assert_eq!(faults, [""; 0]);
}

/// Generates fixture lines for more objects than two reconciles can handle.
fn many(line: impl Fn(usize) -> String) -> String {
    (0..2 * ACTIONS_MAX + 50)
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn a_namespace_loses_all_but_its_protected_objects_and_reports_why_it_stays() {
    let protected = many(|n| format!("cm/shop/keep{n}"));
    let fixture = format!(
        "namespace/shop going=true phase=Terminating \n {protected} \n cm/shop/z \n sa/shop/z"
    );
    let mut h = harness(
        "namespace-controller",
        &fixture,
        Some("delete ConfigMap/keep"),
    );
    h.advance(Duration::from_secs(1));
    let conditions = h.world.field("namespace/shop", "status.conditions");
    assert!(
        conditions
            .contains("Some resources are remaining: configmaps. has 250 resource instances\""),
        "{conditions}"
    );
    assert!(
        conditions.contains(&format!(
            "Failed to delete all resource types, 1 remaining: {WHY}"
        )),
        "{conditions}"
    );
    // The retries reach each protected object, not only the first ones.
    h.world.refuse = Some(("delete ConfigMap/keep1".into(), WHY));
    pass(&mut h, 1);
    assert!(
        h.world
            .names(&CONFIG_MAPS)
            .iter()
            .all(|name| name.starts_with("keep1"))
    );
    h.world.refuse = None;
    pass(&mut h, 20);
    assert!(h.world.names(&NAMESPACES).is_empty());
}

#[test]
fn many_protected_objects_do_not_keep_a_controller_from_the_others() {
    let going = |finalizer| format!("going=true metadata.finalizers=[{finalizer:?}]");
    let cleanup = going("customresourcecleanup.apiextensions.k8s.io");
    let tracked =
        r#"owner=job/j phase=Succeeded metadata.finalizers=["batch.kubernetes.io/job-tracking"]"#;
    for (controller, owner, verb, kind, fields) in [
        (
            "crd-finalizer",
            format!("{WIDGETS} {ESTABLISHED} {cleanup}"),
            "delete",
            "Widget",
            "",
        ),
        (
            "generic-garbage-collector",
            format!("cm/a {}", going("orphan")),
            "patch",
            "Pod",
            "owner=cm/a",
        ),
        (
            "replicaset-controller",
            "rs/a replicas=0".into(),
            "delete",
            "Pod",
            "owner=rs/a",
        ),
        (
            "daemonset-controller",
            "ds/a".into(),
            "delete",
            "Pod",
            "owner=ds/a",
        ),
        (
            "job-controller",
            "job/j spec.completions=999".into(),
            "patch",
            "Pod",
            tracked,
        ),
        (
            "node-controller",
            "node/a Ready=False".into(),
            "status",
            "Pod",
            "node=a ready=true",
        ),
    ] {
        let line = |name: &str| format!("{}/{name} {fields}", kind.to_lowercase());
        let objects = (0..120)
            .map(|n| line(&format!("keep{n}")))
            .collect::<Vec<_>>()
            .join("\n");
        let fixture = format!("{owner} \n {} \n {objects} \n {}", line("a"), line("z"));
        let mut h = harness(controller, &fixture, Some(&format!("{verb} {kind}/keep")));
        h.advance(Duration::from_secs(5));
        for name in ["a", "z"] {
            assert!(
                h.world.done.contains(&format!("{verb} {kind}/{name}")),
                "{controller} misses {name}"
            );
        }
    }
}

#[test]
fn a_cron_job_runs_every_minute_although_its_old_jobs_cannot_be_deleted() {
    let old = many(|n| format!("job/old{n} owner=cronjob/c {COMPLETE}"));
    let fixture = format!("cronjob/c {EVERY_MINUTE} spec.successfulJobsHistoryLimit=0 \n {old}");
    let mut h = harness("cronjob-controller", &fixture, Some("delete Job"));
    pass(&mut h, 5);
    assert_eq!(
        h.world
            .names(&JOBS)
            .iter()
            .filter(|name| name.starts_with("c-"))
            .count(),
        5
    );
}

#[test]
fn a_run_does_not_start_beside_the_job_that_it_cannot_replace() {
    let fixture = format!("cronjob/c {EVERY_MINUTE} spec.concurrencyPolicy=Replace");
    let mut h = harness("cronjob-controller", &fixture, Some("delete Job"));
    pass(&mut h, 3);
    assert_eq!(h.world.names(&JOBS).len(), 1);
}

#[test]
fn a_run_that_the_status_cannot_record_keeps_its_job_and_does_not_repeat() {
    let fixture = "cronjob/c spec.schedule=@hourly spec.successfulJobsHistoryLimit=0";
    let mut h = harness("cronjob-controller", fixture, Some("status CronJob"));
    h.advance(Duration::from_mins(61));
    h.change(&format!("job/{} {COMPLETE}", h.world.names(&JOBS)[0]));
    h.advance(Duration::from_mins(30));
    assert_eq!(h.world.log.matches("create Job").count(), 1);
}

#[test]
fn a_surge_keeps_its_limit_while_an_old_daemon_cannot_be_deleted() {
    let fixture = "node/a \n node/b \n node/c \n ds/d spec.updateStrategy.rollingUpdate.maxSurge=1";
    let mut h = harness("daemonset-controller", fixture, Some("delete Pod"));
    pass(&mut h, 1);
    h.apply("ds/d image=v2");
    pass(&mut h, 1);
    assert_eq!(h.world.names(&PODS).len(), 4);
}

#[test]
fn a_list_that_is_too_long_loses_its_refused_writes_and_their_dependents_first() {
    let delete = |name: &str| {
        let key = crate::testing::key_of(&format!("cm/{name}"));
        Action::Delete {
            key,
            uid: None,
            revision: None,
            propagation: None,
            grace_period: None,
        }
    };
    let mut refusals = Refusals::default();
    let target = delete("refused").target().clone();
    refusals.note(
        &[],
        vec![Failure {
            verb: Verb::Delete,
            target,
            status: Status::failure(403, None, WHY),
        }],
    );
    let others: Vec<Action> = (0..ACTIONS_MAX).map(|n| delete(&n.to_string())).collect();
    assert_eq!(
        refusals.cut([&delete("refused").then(delete("dependent"))[..], &others].concat()),
        others
    );
}
