//! The rules of Kubernetes' default ClusterRoles, and their subjects.
//!
//! The user-facing roles include kinds that Coracle does not serve, so that they grant the same
//! permissions on any cluster.

/// A default ClusterRole.
#[derive(Debug)]
pub(super) struct Role {
    pub(super) name: &'static str,
    /// The roles that aggregate this one.
    pub(super) aggregated_to: &'static [&'static str],
    /// For an aggregated role, the suffix of the `aggregate-to-` label that it selects.
    pub(super) aggregates: Option<&'static str>,
    pub(super) rules: &'static [Rule],
}

/// A policy rule. Each string is a space-separated list.
#[derive(Debug)]
pub(super) enum Rule {
    /// Verbs, API groups and resources. The core group is the empty string.
    On(&'static str, &'static str, &'static str),
    /// Like `On`, restricted to the object with the given name.
    Named(&'static str, &'static str, &'static str, &'static str),
    /// Verbs and non-resource URLs.
    At(&'static str, &'static str),
}

use Rule::{At, Named, On};
use coracle_api::well_known::API_SERVER_CLIENT_SIGNER;

const READ: &str = "get list watch";
const WRITE: &str = "create delete deletecollection patch update";
const READ_WRITE: &str = "create delete deletecollection get list patch update watch";
const CERTIFICATES: &str = "certificates.k8s.io";
// The leading space adds the core group, whose name is empty.
const RECORD_EVENTS: Rule = On("create patch update", " events.k8s.io", "events");
const REVIEW_TOKENS: Rule = On("create", "authentication.k8s.io", "tokenreviews");
const REVIEW_ACCESS: Rule = On("create", "authorization.k8s.io", "subjectaccessreviews");

const fn role(name: &'static str, rules: &'static [Rule]) -> Role {
    Role {
        name,
        aggregated_to: &[],
        aggregates: None,
        rules,
    }
}

/// The ClusterRoles except `system:node`, whose rules come from the node authorizer.
pub(super) const ROLES: &[Role] = &[
    role("cluster-admin", &[On("*", "*", "*"), At("*", "*")]),
    role(
        "system:discovery",
        &[At(
            "get",
            "/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/",
        )],
    ),
    role(
        "system:monitoring",
        &[At(
            "get",
            "/healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/*",
        )],
    ),
    role(
        "system:basic-user",
        &[
            On(
                "create",
                "authorization.k8s.io",
                "selfsubjectaccessreviews selfsubjectrulesreviews",
            ),
            On("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    role(
        "system:public-info-viewer",
        &[At("get", "/healthz /livez /readyz /version /version/")],
    ),
    role("system:auth-delegator", &[REVIEW_TOKENS, REVIEW_ACCESS]),
    role(
        "system:service-account-issuer-discovery",
        &[At(
            "get",
            "/.well-known/openid-configuration /openid/v1/jwks",
        )],
    ),
    Role {
        name: "admin",
        aggregated_to: &[],
        aggregates: Some("admin"),
        rules: &[],
    },
    Role {
        name: "edit",
        aggregated_to: &["admin"],
        aggregates: Some("edit"),
        rules: &[],
    },
    Role {
        name: "view",
        aggregated_to: &["edit"],
        aggregates: Some("view"),
        rules: &[],
    },
    Role {
        name: "system:aggregate-to-admin",
        aggregated_to: &["admin"],
        aggregates: None,
        rules: ADMIN,
    },
    Role {
        name: "system:aggregate-to-edit",
        aggregated_to: &["edit"],
        aggregates: None,
        rules: EDIT,
    },
    Role {
        name: "system:aggregate-to-view",
        aggregated_to: &["view"],
        aggregates: None,
        rules: VIEW,
    },
    role(
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        &[On(
            "create",
            CERTIFICATES,
            "certificatesigningrequests/nodeclient",
        )],
    ),
    role(
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        &[On(
            "create",
            CERTIFICATES,
            "certificatesigningrequests/selfnodeclient",
        )],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[Named(
            "approve",
            CERTIFICATES,
            "signers",
            API_SERVER_CLIENT_SIGNER,
        )],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[Named(
            "approve",
            CERTIFICATES,
            "signers",
            "kubernetes.io/kube-apiserver-client-kubelet",
        )],
    ),
    role(
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[Named(
            "approve",
            CERTIFICATES,
            "signers",
            "kubernetes.io/kubelet-serving",
        )],
    ),
    role(
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[Named(
            "approve",
            CERTIFICATES,
            "signers",
            "kubernetes.io/legacy-unknown",
        )],
    ),
    role(
        "system:heapster",
        &[
            On(READ, "", "events namespaces nodes pods"),
            On(READ, "extensions", "deployments"),
        ],
    ),
    role(
        "system:kube-aggregator",
        &[On(READ, "", "endpoints services")],
    ),
    role("system:kube-controller-manager", CONTROLLER_MANAGER),
    role(
        "system:kube-dns",
        &[On("list watch", "", "endpoints services")],
    ),
    role("system:kube-scheduler", SCHEDULER),
    role(
        "system:kubelet-api-admin",
        &[
            On("get list proxy watch", "", "nodes"),
            On(
                "*",
                "",
                "nodes/configz nodes/healthz nodes/log nodes/metrics nodes/pods nodes/proxy nodes/stats",
            ),
        ],
    ),
    role(
        "system:node-bootstrapper",
        &[On(
            "create get list watch",
            CERTIFICATES,
            "certificatesigningrequests",
        )],
    ),
    role(
        "system:node-problem-detector",
        &[
            RECORD_EVENTS,
            On("get", "", "nodes"),
            On("patch", "", "nodes/status"),
        ],
    ),
    role(
        "system:node-proxier",
        &[
            RECORD_EVENTS,
            On(READ, "", "nodes"),
            On("list watch", "", "endpoints services"),
            On("list watch", "networking.k8s.io", "servicecidrs"),
            On("list watch", "discovery.k8s.io", "endpointslices"),
        ],
    ),
    role(
        "system:persistent-volume-provisioner",
        &[
            RECORD_EVENTS,
            On("watch", "", "events"),
            On("create delete get list watch", "", "persistentvolumes"),
            On("get list update watch", "", "persistentvolumeclaims"),
            On(READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
    role(
        "system:volume-scheduler",
        &[
            On(
                "get list patch update watch",
                "",
                "persistentvolumeclaims persistentvolumes",
            ),
            On(READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
];

const CONTROLLER_MANAGER: &[Rule] = &[
    RECORD_EVENTS,
    REVIEW_TOKENS,
    REVIEW_ACCESS,
    On("create", "coordination.k8s.io", "leases"),
    Named(
        "get update",
        "coordination.k8s.io",
        "leases",
        "kube-controller-manager",
    ),
    On("create get update", "", "secrets serviceaccounts"),
    On("delete", "", "secrets"),
    On("get", "", "configmaps namespaces"),
    On("create", "", "serviceaccounts/token"),
    On("list watch", "*", "*"),
];

const SCHEDULER: &[Rule] = &[
    RECORD_EVENTS,
    REVIEW_TOKENS,
    REVIEW_ACCESS,
    On("create", "coordination.k8s.io", "leases"),
    Named(
        "get list update watch",
        "coordination.k8s.io",
        "leases",
        "kube-scheduler",
    ),
    On(READ_WRITE, "coordination.k8s.io", "leasecandidates"),
    On(
        READ,
        "",
        "namespaces nodes persistentvolumeclaims persistentvolumes pods replicationcontrollers services",
    ),
    On("delete", "", "pods"),
    On("create", "", "bindings pods/binding"),
    On("patch update", "", "pods/status"),
    On("update", "", "pods/finalizers"),
    On(READ, "apps extensions", "replicasets"),
    On(READ, "apps", "statefulsets"),
    On(READ, "policy", "poddisruptionbudgets"),
    On(
        READ,
        "storage.k8s.io",
        "csidrivers csinodes csistoragecapacities volumeattachments",
    ),
    On(
        READ,
        "resource.k8s.io",
        "deviceclasses resourceclaims resourceclaims/status resourceslices",
    ),
    On(
        "patch update",
        "resource.k8s.io",
        "resourceclaims resourceclaims/binding resourceclaims/status",
    ),
    On("create delete", "resource.k8s.io", "resourceclaims"),
];

const ADMIN: &[Rule] = &[
    On(
        "create",
        "authorization.k8s.io",
        "localsubjectaccessreviews",
    ),
    On(
        READ_WRITE,
        "rbac.authorization.k8s.io",
        "rolebindings roles",
    ),
];

const EDIT: &[Rule] = &[
    On(
        READ,
        "",
        "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy",
    ),
    On("impersonate", "", "serviceaccounts"),
    On(
        WRITE,
        "",
        "pods pods/attach pods/exec pods/portforward pods/proxy",
    ),
    On("create", "", "pods/eviction"),
    On(
        WRITE,
        "",
        "configmaps events persistentvolumeclaims replicationcontrollers replicationcontrollers/scale secrets \
         serviceaccounts services services/proxy",
    ),
    On("create", "", "serviceaccounts/token"),
    On(
        WRITE,
        "apps",
        "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale statefulsets \
         statefulsets/scale",
    ),
    On(WRITE, "autoscaling", "horizontalpodautoscalers"),
    On(WRITE, "batch", "cronjobs jobs"),
    On(
        WRITE,
        "extensions",
        "daemonsets deployments deployments/rollback deployments/scale ingresses networkpolicies replicasets \
         replicasets/scale replicationcontrollers/scale",
    ),
    On(WRITE, "policy", "poddisruptionbudgets"),
    On(WRITE, "networking.k8s.io", "ingresses networkpolicies"),
    On(READ_WRITE, "coordination.k8s.io", "leases"),
    On(
        WRITE,
        "resource.k8s.io",
        "resourceclaims resourceclaimtemplates",
    ),
    // Kubernetes has no such rule. Whoever deploys to a namespace may upload the programs too.
    On("delete list update", "coracle.dev", "images"),
    // They could also run a pod that opens any of its databases.
    On("get update", "coracle.dev", "databases"),
];

const VIEW: &[Rule] = &[
    On(
        READ,
        "",
        "configmaps endpoints persistentvolumeclaims persistentvolumeclaims/status pods replicationcontrollers \
         replicationcontrollers/scale serviceaccounts services services/status",
    ),
    On(
        READ,
        "",
        "bindings events limitranges namespaces/status pods/log pods/status replicationcontrollers/status \
         resourcequotas resourcequotas/status",
    ),
    On(READ, "", "namespaces"),
    On(READ, "discovery.k8s.io", "endpointslices"),
    On(
        READ,
        "apps",
        "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status replicasets \
         replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status",
    ),
    On(
        READ,
        "autoscaling",
        "horizontalpodautoscalers horizontalpodautoscalers/status",
    ),
    On(READ, "batch", "cronjobs cronjobs/status jobs jobs/status"),
    On(
        READ,
        "extensions",
        "daemonsets daemonsets/status deployments deployments/scale deployments/status ingresses ingresses/status \
         networkpolicies replicasets replicasets/scale replicasets/status replicationcontrollers/scale",
    ),
    On(
        READ,
        "policy",
        "poddisruptionbudgets poddisruptionbudgets/status",
    ),
    On(
        READ,
        "networking.k8s.io",
        "ingresses ingresses/status networkpolicies",
    ),
    On(
        READ,
        "resource.k8s.io",
        "resourceclaims resourceclaims/status resourceclaimtemplates",
    ),
];

/// The ClusterRoleBindings and their groups. Each binds the role of the same name.
///
/// Nodes have no binding, because the node authorizer decides their permissions.
pub(super) const BINDINGS: &[(&str, &[&str])] = &[
    ("cluster-admin", &["system:masters"]),
    ("system:monitoring", &["system:monitoring"]),
    ("system:discovery", &["system:authenticated"]),
    ("system:basic-user", &["system:authenticated"]),
    (
        "system:public-info-viewer",
        &["system:authenticated", "system:unauthenticated"],
    ),
    (
        "system:service-account-issuer-discovery",
        &["system:serviceaccounts"],
    ),
    ("system:node", &[]),
];
