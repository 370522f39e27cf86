//! Generated from `types.txt` and the schema table by a test in `tests.rs`. Do not edit.

use super::{FromJson, List, Quantity, ResourceList, StringMap, Timestamp, Value};

accessors! {
    Affinity { node_affinity "nodeAffinity": NodeAffinity, pod_affinity "podAffinity": PodAffinity,
        pod_anti_affinity "podAntiAffinity": PodAffinity, }
    CSIPersistentVolumeSource { driver: str, fs_type "fsType": str, read_only "readOnly": bool,
        volume_attributes "volumeAttributes": StringMap, volume_handle "volumeHandle": str, }
    Capabilities { add: [str], drop: [str], }
    CertificateSigningRequest { metadata: ObjectMeta, status: CertificateSigningRequestStatus, }
    CertificateSigningRequestStatus { certificate: str, conditions: [Condition], }
    Condition { last_heartbeat_time "lastHeartbeatTime": time, last_probe_time "lastProbeTime": time,
        last_transition_time "lastTransitionTime": time, last_update_time "lastUpdateTime": time, message: str,
        observed_generation "observedGeneration": int, reason: str, status: str, r#type "type": str, }
    ConfigMap { binary_data "binaryData": StringMap, data: StringMap, immutable: opt_bool, metadata: ObjectMeta, }
    Container { args: [str], command: [str], env: [EnvVar], env_from "envFrom": [EnvFromSource], image: str,
        image_pull_policy "imagePullPolicy": str, lifecycle: Lifecycle, liveness_probe "livenessProbe": Probe,
        name: str, ports: [ContainerPort], readiness_probe "readinessProbe": Probe,
        resize_policy "resizePolicy": [ContainerResizePolicy], resources: ResourceRequirements,
        restart_policy "restartPolicy": opt_str, restart_policy_rules "restartPolicyRules": [ContainerRestartRule],
        security_context "securityContext": SecurityContext, startup_probe "startupProbe": Probe, stdin: bool,
        stdin_once "stdinOnce": bool, target_container_name "targetContainerName": str,
        termination_message_path "terminationMessagePath": str,
        termination_message_policy "terminationMessagePolicy": str, tty: bool,
        volume_mounts "volumeMounts": [VolumeMount], working_dir "workingDir": str, }
    ContainerPort { container_port "containerPort": int, host_ip "hostIP": str, host_port "hostPort": int, name: str,
        protocol: str, }
    ContainerResizePolicy { resource_name "resourceName": str, restart_policy "restartPolicy": str, }
    ContainerRestartRule { action: str, }
    ContainerState { running: ContainerStateRunning, terminated: ContainerStateTerminated,
        waiting: ContainerStateWaiting, }
    ContainerStateRunning { started_at "startedAt": time, }
    ContainerStateTerminated { container_id "containerID": str, exit_code "exitCode": int,
        finished_at "finishedAt": time, message: str, reason: str, signal: int, started_at "startedAt": time, }
    ContainerStateWaiting { message: str, reason: str, }
    ContainerStatus { allocated_resources "allocatedResources": ResourceList, container_id "containerID": str,
        image: str, image_id "imageID": str, last_state "lastState": ContainerState, name: str, ready: bool,
        resources: ResourceRequirements, restart_count "restartCount": int, started: opt_bool, state: ContainerState, }
    ControllerRevision { data: json, metadata: ObjectMeta, revision: int, }
    CronJob { metadata: ObjectMeta, spec: CronJobSpec, status: CronJobStatus, }
    CronJobSpec { concurrency_policy "concurrencyPolicy": str,
        failed_jobs_history_limit "failedJobsHistoryLimit": opt_int, job_template "jobTemplate": Job, schedule: str,
        starting_deadline_seconds "startingDeadlineSeconds": opt_int,
        successful_jobs_history_limit "successfulJobsHistoryLimit": opt_int, suspend: opt_bool,
        time_zone "timeZone": opt_str, }
    CronJobStatus { active: [ObjectReference], last_schedule_time "lastScheduleTime": time,
        last_successful_time "lastSuccessfulTime": time, }
    CrossVersionObjectReference { api_version "apiVersion": str, kind: str, name: str, }
    DownwardAPIVolumeFile { field_ref "fieldRef": ObjectFieldSelector, mode: opt_int, path: str,
        resource_field_ref "resourceFieldRef": ResourceFieldSelector, }
    DownwardAPIVolumeSource { default_mode "defaultMode": opt_int, items: [DownwardAPIVolumeFile], }
    EmptyDirVolumeSource { medium: str, size_limit "sizeLimit": quantity, }
    Endpoint { addresses: [str], conditions: EndpointConditions, deprecated_topology "deprecatedTopology": StringMap,
        hostname: opt_str, node_name "nodeName": opt_str, target_ref "targetRef": ObjectReference, zone: opt_str, }
    EndpointAddress { hostname: str, ip: str, node_name "nodeName": opt_str, target_ref "targetRef": ObjectReference, }
    EndpointConditions { ready: opt_bool, serving: opt_bool, terminating: opt_bool, }
    EndpointPort { app_protocol "appProtocol": opt_str, name: str, port: int, protocol: str, }
    EndpointSlice { address_type "addressType": str, endpoints: [Endpoint], metadata: ObjectMeta,
        ports: [EndpointPort], }
    EndpointSubset { addresses: [EndpointAddress], not_ready_addresses "notReadyAddresses": [EndpointAddress],
        ports: [EndpointPort], }
    Endpoints { metadata: ObjectMeta, subsets: [EndpointSubset], }
    EnvFromSource { config_map_ref "configMapRef": KeySource, prefix: str, secret_ref "secretRef": KeySource, }
    EnvVar { name: str, value: str, value_from "valueFrom": EnvVarSource, }
    EnvVarSource { config_map_key_ref "configMapKeyRef": KeySelector, field_ref "fieldRef": ObjectFieldSelector,
        resource_field_ref "resourceFieldRef": ResourceFieldSelector, secret_key_ref "secretKeyRef": KeySelector, }
    EphemeralVolumeSource { volume_claim_template "volumeClaimTemplate": PersistentVolumeClaim, }
    Event { action: str, count: int, event_time "eventTime": time, first_timestamp "firstTimestamp": time,
        involved_object "involvedObject": ObjectReference, last_timestamp "lastTimestamp": time, message: str,
        metadata: ObjectMeta, reason: str, related: ObjectReference, reporting_component "reportingComponent": str,
        reporting_instance "reportingInstance": str, r#type "type": str, }
    ExecAction { command: [str], }
    GRPCAction { port: int, service: opt_str, }
    HPAScalingPolicy { period_seconds "periodSeconds": int, r#type "type": str, value: int, }
    HPAScalingRules { policies: [HPAScalingPolicy], select_policy "selectPolicy": opt_str,
        stabilization_window_seconds "stabilizationWindowSeconds": opt_int, tolerance: quantity, }
    HTTPGetAction { host: str, http_headers "httpHeaders": [HTTPHeader], path: str, port: json, scheme: str, }
    HTTPHeader { name: str, value: str, }
    HorizontalPodAutoscaler { metadata: ObjectMeta, spec: HorizontalPodAutoscalerSpec,
        status: HorizontalPodAutoscalerStatus, }
    HorizontalPodAutoscalerBehavior { scale_down "scaleDown": HPAScalingRules, scale_up "scaleUp": HPAScalingRules, }
    HorizontalPodAutoscalerSpec { behavior: HorizontalPodAutoscalerBehavior, max_replicas "maxReplicas": int,
        metrics: [MetricSpec], min_replicas "minReplicas": opt_int,
        scale_target_ref "scaleTargetRef": CrossVersionObjectReference, }
    HorizontalPodAutoscalerStatus { conditions: [Condition], current_replicas "currentReplicas": int,
        desired_replicas "desiredReplicas": int, last_scale_time "lastScaleTime": time,
        observed_generation "observedGeneration": opt_int, }
    HostAlias { hostnames: [str], ip: str, }
    HostPathVolumeSource { path: str, r#type "type": opt_str, }
    ImageVolumeSource { pull_policy "pullPolicy": str, reference: str, }
    Job { metadata: ObjectMeta, spec: JobSpec, status: JobStatus, }
    JobSpec { active_deadline_seconds "activeDeadlineSeconds": opt_int, backoff_limit "backoffLimit": opt_int,
        backoff_limit_per_index "backoffLimitPerIndex": opt_int, completion_mode "completionMode": opt_str,
        completions: opt_int, managed_by "managedBy": opt_str, manual_selector "manualSelector": opt_bool,
        max_failed_indexes "maxFailedIndexes": opt_int, parallelism: opt_int,
        pod_failure_policy "podFailurePolicy": PodFailurePolicy,
        pod_replacement_policy "podReplacementPolicy": opt_str, selector: json,
        success_policy "successPolicy": SuccessPolicy, suspend: opt_bool, template: Pod,
        ttl_seconds_after_finished "ttlSecondsAfterFinished": opt_int, }
    JobStatus { active: int, completed_indexes "completedIndexes": str, completion_time "completionTime": time,
        conditions: [Condition], failed: int, failed_indexes "failedIndexes": opt_str, ready: opt_int,
        start_time "startTime": time, succeeded: int, terminating: opt_int,
        uncounted_terminated_pods "uncountedTerminatedPods": UncountedTerminatedPods, }
    KeySelector { key: str, name: str, optional: opt_bool, }
    KeySource { default_mode "defaultMode": opt_int, items: [KeyToPath], name: str, optional: opt_bool,
        secret_name "secretName": str, }
    KeyToPath { key: str, mode: opt_int, path: str, }
    Lifecycle { post_start "postStart": LifecycleHandler, pre_stop "preStop": LifecycleHandler,
        stop_signal "stopSignal": opt_str, }
    LifecycleHandler { exec: ExecAction, http_get "httpGet": HTTPGetAction, sleep: SleepAction,
        tcp_socket "tcpSocket": TCPSocketAction, }
    LoadBalancerIngress { hostname: str, ip: str, ip_mode "ipMode": opt_str, }
    LoadBalancerStatus { ingress: [LoadBalancerIngress], }
    LocalObjectReference { name: str, }
    LocalVolumeSource { fs_type "fsType": opt_str, path: str, }
    ManagedFieldsEntry { api_version "apiVersion": str, fields_type "fieldsType": str, fields_v1 "fieldsV1": json,
        manager: str, operation: str, subresource: str, time: time, }
    MetricIdentifier { name: str, selector: json, }
    MetricSource { container: str, described_object "describedObject": CrossVersionObjectReference,
        metric: MetricIdentifier, name: str, target: MetricTarget, }
    MetricSpec { container_resource "containerResource": MetricSource, external: MetricSource, object: MetricSource,
        pods: MetricSource, resource: MetricSource, r#type "type": str, }
    MetricTarget { average_utilization "averageUtilization": opt_int, average_value "averageValue": quantity,
        r#type "type": str, value: quantity, }
    ModifyVolumeStatus { status: str, target_volume_attributes_class_name "targetVolumeAttributesClassName": str, }
    Namespace { metadata: ObjectMeta, spec: NamespaceSpec, status: NamespaceStatus, }
    NamespaceSpec { finalizers: [str], }
    NamespaceStatus { conditions: [Condition], phase: str, }
    Node { metadata: ObjectMeta, spec: NodeSpec, status: NodeStatus, }
    NodeAddress { address: str, r#type "type": str, }
    NodeAffinity { preferred "preferredDuringSchedulingIgnoredDuringExecution": [PreferredSchedulingTerm],
        required "requiredDuringSchedulingIgnoredDuringExecution": NodeSelector, }
    NodeSelector { node_selector_terms "nodeSelectorTerms": [NodeSelectorTerm], }
    NodeSelectorRequirement { key: str, operator: str, values: [str], }
    NodeSelectorTerm { match_expressions "matchExpressions": [NodeSelectorRequirement],
        match_fields "matchFields": [NodeSelectorRequirement], }
    NodeSpec { external_id "externalID": str, pod_cidr "podCIDR": str, pod_cidrs "podCIDRs": [str],
        provider_id "providerID": str, taints: [Taint], unschedulable: bool, }
    NodeStatus { addresses: [NodeAddress], allocatable: ResourceList, capacity: ResourceList, conditions: [Condition],
        declared_features "declaredFeatures": [str], phase: str, volumes_in_use "volumesInUse": [str], }
    ObjectFieldSelector { api_version "apiVersion": str, field_path "fieldPath": str, }
    ObjectMeta { annotations: StringMap, creation_timestamp "creationTimestamp": time,
        deletion_grace_period_seconds "deletionGracePeriodSeconds": opt_int,
        deletion_timestamp "deletionTimestamp": time, finalizers: [str], generate_name "generateName": str,
        generation: int, labels: StringMap, managed_fields "managedFields": [ManagedFieldsEntry], name: str,
        namespace: str, owner_references "ownerReferences": [OwnerReference], resource_version "resourceVersion": str,
        self_link "selfLink": str, uid: str, }
    ObjectReference { api_version "apiVersion": str, field_path "fieldPath": str, kind: str, name: str,
        namespace: str, resource_version "resourceVersion": str, uid: str, }
    OwnerReference { api_version "apiVersion": str, block_owner_deletion "blockOwnerDeletion": opt_bool,
        controller: opt_bool, kind: str, name: str, uid: str, }
    PersistentVolume { metadata: ObjectMeta, spec: PersistentVolumeSpec, status: PersistentVolumeStatus, }
    PersistentVolumeClaim { metadata: ObjectMeta, spec: PersistentVolumeClaimSpec,
        status: PersistentVolumeClaimStatus, }
    PersistentVolumeClaimSpec { access_modes "accessModes": [str],
        data_source_ref "dataSourceRef": TypedObjectReference, resources: ResourceRequirements, selector: json,
        storage_class_name "storageClassName": opt_str,
        volume_attributes_class_name "volumeAttributesClassName": opt_str, volume_mode "volumeMode": opt_str,
        volume_name "volumeName": str, }
    PersistentVolumeClaimStatus { access_modes "accessModes": [str],
        allocated_resource_statuses "allocatedResourceStatuses": StringMap,
        allocated_resources "allocatedResources": ResourceList, capacity: ResourceList,
        current_volume_attributes_class_name "currentVolumeAttributesClassName": opt_str,
        modify_volume_status "modifyVolumeStatus": ModifyVolumeStatus, phase: str, }
    PersistentVolumeClaimVolumeSource { claim_name "claimName": str, read_only "readOnly": bool, }
    PersistentVolumeSpec { access_modes "accessModes": [str], capacity: ResourceList,
        claim_ref "claimRef": ObjectReference, csi: CSIPersistentVolumeSource,
        host_path "hostPath": HostPathVolumeSource, local: LocalVolumeSource, mount_options "mountOptions": [str],
        node_affinity "nodeAffinity": VolumeNodeAffinity,
        persistent_volume_reclaim_policy "persistentVolumeReclaimPolicy": str,
        storage_class_name "storageClassName": str, volume_attributes_class_name "volumeAttributesClassName": opt_str,
        volume_mode "volumeMode": opt_str, }
    PersistentVolumeStatus { last_phase_transition_time "lastPhaseTransitionTime": time, message: str, phase: str,
        reason: str, }
    Pod { metadata: ObjectMeta, spec: PodSpec, status: PodStatus, }
    PodAffinity { preferred "preferredDuringSchedulingIgnoredDuringExecution": [WeightedPodAffinityTerm],
        required "requiredDuringSchedulingIgnoredDuringExecution": [PodAffinityTerm], }
    PodAffinityTerm { label_selector "labelSelector": json, match_label_keys "matchLabelKeys": [str],
        mismatch_label_keys "mismatchLabelKeys": [str], namespace_selector "namespaceSelector": json,
        namespaces: [str], topology_key "topologyKey": str, }
    PodDNSConfig { nameservers: [str], options: [PodDNSConfigOption], searches: [str], }
    PodDNSConfigOption { name: str, value: opt_str, }
    PodDisruptionBudget { metadata: ObjectMeta, spec: PodDisruptionBudgetSpec, status: PodDisruptionBudgetStatus, }
    PodDisruptionBudgetSpec { max_unavailable "maxUnavailable": json, min_available "minAvailable": json,
        selector: json, unhealthy_pod_eviction_policy "unhealthyPodEvictionPolicy": opt_str, }
    PodDisruptionBudgetStatus { conditions: [Condition], current_healthy "currentHealthy": int,
        desired_healthy "desiredHealthy": int, disrupted_pods "disruptedPods": json,
        disruptions_allowed "disruptionsAllowed": int, expected_pods "expectedPods": int,
        observed_generation "observedGeneration": int, }
    PodFailurePolicy { rules: [PodFailurePolicyRule], }
    PodFailurePolicyOnExitCodesRequirement { container_name "containerName": opt_str, operator: str, values: [int], }
    PodFailurePolicyOnPodConditionsPattern { status: str, r#type "type": str, }
    PodFailurePolicyRule { action: str, on_exit_codes "onExitCodes": PodFailurePolicyOnExitCodesRequirement,
        on_pod_conditions "onPodConditions": [PodFailurePolicyOnPodConditionsPattern], }
    PodOS { name: str, }
    PodReadinessGate { condition_type "conditionType": str, }
    PodSchedulingGate { name: str, }
    PodSpec { active_deadline_seconds "activeDeadlineSeconds": opt_int, affinity: Affinity,
        automount_service_account_token "automountServiceAccountToken": opt_bool, containers: [Container],
        dns_config "dnsConfig": PodDNSConfig, dns_policy "dnsPolicy": str,
        enable_service_links "enableServiceLinks": opt_bool, ephemeral_containers "ephemeralContainers": [Container],
        host_aliases "hostAliases": [HostAlias], host_ipc "hostIPC": bool, host_network "hostNetwork": bool,
        host_pid "hostPID": bool, host_users "hostUsers": opt_bool, hostname: str,
        hostname_override "hostnameOverride": opt_str, image_pull_secrets "imagePullSecrets": [LocalObjectReference],
        init_containers "initContainers": [Container], node_name "nodeName": str,
        node_selector "nodeSelector": StringMap, os: PodOS, overhead: ResourceList,
        preemption_policy "preemptionPolicy": opt_str, priority: opt_int,
        priority_class_name "priorityClassName": str, readiness_gates "readinessGates": [PodReadinessGate],
        resources: ResourceRequirements, restart_policy "restartPolicy": str,
        runtime_class_name "runtimeClassName": opt_str, scheduler_name "schedulerName": str,
        scheduling_gates "schedulingGates": [PodSchedulingGate], security_context "securityContext": SecurityContext,
        service_account "serviceAccount": str, service_account_name "serviceAccountName": str,
        set_hostname_as_fqdn "setHostnameAsFQDN": opt_bool, share_process_namespace "shareProcessNamespace": opt_bool,
        subdomain: str, termination_grace_period_seconds "terminationGracePeriodSeconds": opt_int,
        tolerations: [Toleration],
        topology_spread_constraints "topologySpreadConstraints": [TopologySpreadConstraint], volumes: [Volume], }
    PodStatus { allocated_resources "allocatedResources": ResourceList, conditions: [Condition],
        container_statuses "containerStatuses": [ContainerStatus],
        ephemeral_container_statuses "ephemeralContainerStatuses": [ContainerStatus], host_ip "hostIP": str,
        init_container_statuses "initContainerStatuses": [ContainerStatus], message: str,
        nominated_node_name "nominatedNodeName": str, observed_generation "observedGeneration": int, phase: str,
        pod_ip "podIP": str, qos_class "qosClass": str, reason: str, resize: str, resources: ResourceRequirements,
        start_time "startTime": time, }
    PreferredSchedulingTerm { preference: NodeSelectorTerm, weight: int, }
    Probe { exec: ExecAction, failure_threshold "failureThreshold": int, grpc: GRPCAction,
        http_get "httpGet": HTTPGetAction, initial_delay_seconds "initialDelaySeconds": int,
        period_seconds "periodSeconds": int, success_threshold "successThreshold": int,
        tcp_socket "tcpSocket": TCPSocketAction,
        termination_grace_period_seconds "terminationGracePeriodSeconds": opt_int,
        timeout_seconds "timeoutSeconds": int, }
    Profile { localhost_profile "localhostProfile": opt_str, r#type "type": str, }
    ProjectedVolumeSource { default_mode "defaultMode": opt_int, sources: [VolumeProjection], }
    ResourceFieldSelector { container_name "containerName": str, divisor: quantity, resource: str, }
    ResourceQuota { metadata: ObjectMeta, spec: ResourceQuotaSpec, status: ResourceQuotaStatus, }
    ResourceQuotaSpec { hard: ResourceList, scopes: [str], }
    ResourceQuotaStatus { hard: ResourceList, used: ResourceList, }
    ResourceRequirements { limits: ResourceList, requests: ResourceList, }
    RollingUpdate { max_surge "maxSurge": json, max_unavailable "maxUnavailable": json, partition: opt_int, }
    SELinuxOptions { level: str, role: str, r#type "type": str, user: str, }
    Secret { data: StringMap, immutable: opt_bool, metadata: ObjectMeta, string_data "stringData": StringMap,
        r#type "type": str, }
    SecurityContext { allow_privilege_escalation "allowPrivilegeEscalation": opt_bool,
        app_armor_profile "appArmorProfile": Profile, capabilities: Capabilities, fs_group "fsGroup": opt_int,
        fs_group_change_policy "fsGroupChangePolicy": opt_str, privileged: opt_bool, proc_mount "procMount": opt_str,
        read_only_root_filesystem "readOnlyRootFilesystem": opt_bool, run_as_group "runAsGroup": opt_int,
        run_as_non_root "runAsNonRoot": opt_bool, run_as_user "runAsUser": opt_int,
        se_linux_change_policy "seLinuxChangePolicy": opt_str, se_linux_options "seLinuxOptions": SELinuxOptions,
        seccomp_profile "seccompProfile": Profile, supplemental_groups "supplementalGroups": [int],
        supplemental_groups_policy "supplementalGroupsPolicy": opt_str, sysctls: [Sysctl], }
    Service { metadata: ObjectMeta, spec: ServiceSpec, status: ServiceStatus, }
    ServiceAccountTokenProjection { audience: str, expiration_seconds "expirationSeconds": opt_int, path: str, }
    ServicePort { app_protocol "appProtocol": opt_str, name: str, node_port "nodePort": int, port: int, protocol: str,
        target_port "targetPort": json, }
    ServiceSpec { allocate_load_balancer_node_ports "allocateLoadBalancerNodePorts": opt_bool,
        cluster_ip "clusterIP": str, cluster_ips "clusterIPs": [str], external_ips "externalIPs": [str],
        external_name "externalName": str, external_traffic_policy "externalTrafficPolicy": str,
        health_check_node_port "healthCheckNodePort": int, internal_traffic_policy "internalTrafficPolicy": opt_str,
        ip_families "ipFamilies": [str], ip_family_policy "ipFamilyPolicy": opt_str,
        load_balancer_class "loadBalancerClass": opt_str, load_balancer_ip "loadBalancerIP": str,
        load_balancer_source_ranges "loadBalancerSourceRanges": [str], ports: [ServicePort],
        publish_not_ready_addresses "publishNotReadyAddresses": bool, selector: StringMap,
        session_affinity "sessionAffinity": str, traffic_distribution "trafficDistribution": opt_str,
        r#type "type": str, }
    ServiceStatus { conditions: [Condition], load_balancer "loadBalancer": LoadBalancerStatus, }
    SleepAction { seconds: int, }
    StatefulSetOrdinals { start: int, }
    StatefulSetPersistentVolumeClaimRetentionPolicy { when_deleted "whenDeleted": str, when_scaled "whenScaled": str, }
    StorageClass { allow_volume_expansion "allowVolumeExpansion": opt_bool,
        allowed_topologies "allowedTopologies": [TopologySelectorTerm], metadata: ObjectMeta,
        mount_options "mountOptions": [str], parameters: StringMap, provisioner: str,
        reclaim_policy "reclaimPolicy": opt_str, volume_binding_mode "volumeBindingMode": opt_str, }
    SuccessPolicy { rules: [SuccessPolicyRule], }
    SuccessPolicyRule { succeeded_count "succeededCount": opt_int, succeeded_indexes "succeededIndexes": opt_str, }
    Sysctl { name: str, value: str, }
    TCPSocketAction { host: str, port: json, }
    TopologySelectorLabelRequirement { key: str, values: [str], }
    TopologySelectorTerm { match_label_expressions "matchLabelExpressions": [TopologySelectorLabelRequirement], }
    TopologySpreadConstraint { label_selector "labelSelector": json, match_label_keys "matchLabelKeys": [str],
        max_skew "maxSkew": int, min_domains "minDomains": opt_int,
        node_affinity_policy "nodeAffinityPolicy": opt_str, node_taints_policy "nodeTaintsPolicy": opt_str,
        topology_key "topologyKey": str, when_unsatisfiable "whenUnsatisfiable": str, }
    TypedObjectReference { api_group "apiGroup": opt_str, kind: str, name: str, namespace: opt_str, }
    UncountedTerminatedPods { failed: [str], succeeded: [str], }
    UpdateStrategy { rolling_update "rollingUpdate": RollingUpdate, r#type "type": str, }
    Volume { config_map "configMap": KeySource, downward_api "downwardAPI": DownwardAPIVolumeSource,
        empty_dir "emptyDir": EmptyDirVolumeSource, ephemeral: EphemeralVolumeSource,
        host_path "hostPath": HostPathVolumeSource, image: ImageVolumeSource, name: str,
        persistent_volume_claim "persistentVolumeClaim": PersistentVolumeClaimVolumeSource,
        projected: ProjectedVolumeSource, secret: KeySource, }
    VolumeMount { mount_path "mountPath": str, mount_propagation "mountPropagation": opt_str, name: str,
        read_only "readOnly": bool, recursive_read_only "recursiveReadOnly": opt_str, sub_path "subPath": str,
        sub_path_expr "subPathExpr": str, }
    VolumeNodeAffinity { required: NodeSelector, }
    VolumeProjection { config_map "configMap": KeySource, downward_api "downwardAPI": DownwardAPIVolumeSource,
        secret: KeySource, service_account_token "serviceAccountToken": ServiceAccountTokenProjection, }
    WeightedPodAffinityTerm { pod_affinity_term "podAffinityTerm": PodAffinityTerm, weight: int, }
    Workload { metadata: ObjectMeta, spec: WorkloadSpec, status: WorkloadStatus, }
    WorkloadSpec { min_ready_seconds "minReadySeconds": int, ordinals: StatefulSetOrdinals, paused: bool,
        persistent_volume_claim_retention_policy "persistentVolumeClaimRetentionPolicy": StatefulSetPersistentVolumeClaimRetentionPolicy,
        pod_management_policy "podManagementPolicy": str,
        progress_deadline_seconds "progressDeadlineSeconds": opt_int, replicas: opt_int,
        revision_history_limit "revisionHistoryLimit": opt_int, selector: json, service_name "serviceName": str,
        strategy: UpdateStrategy, template: Pod, update_strategy "updateStrategy": UpdateStrategy,
        volume_claim_templates "volumeClaimTemplates": [PersistentVolumeClaim], }
    WorkloadStatus { available_replicas "availableReplicas": int, collision_count "collisionCount": opt_int,
        conditions: [Condition], current_number_scheduled "currentNumberScheduled": int,
        current_replicas "currentReplicas": int, current_revision "currentRevision": str,
        desired_number_scheduled "desiredNumberScheduled": int, fully_labeled_replicas "fullyLabeledReplicas": int,
        number_available "numberAvailable": int, number_misscheduled "numberMisscheduled": int,
        number_ready "numberReady": int, number_unavailable "numberUnavailable": int,
        observed_generation "observedGeneration": int, ready_replicas "readyReplicas": int, replicas: int,
        terminating_replicas "terminatingReplicas": opt_int, unavailable_replicas "unavailableReplicas": int,
        update_revision "updateRevision": str, updated_number_scheduled "updatedNumberScheduled": int,
        updated_replicas "updatedReplicas": int, }
}
