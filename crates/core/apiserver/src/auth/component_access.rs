//! RBAC for components: which host interfaces a pod may import, who may call its exports, and who
//! may access its keys, its databases and its namespace's images.

use coracle_api::cluster::images::IMAGES;
use coracle_api::resources::KEY_VALUES;
use coracle_api::{GroupResource, ObjectKey, Request, Status, Uid};
use coracle_kind_rules::authorize::{Attributes, ResourceAttributes, effective_user};
use coracle_store::View;

use crate::ServerOptions;
use crate::auth::service_account::user_named;

/// The reason why a pod may not import the interfaces that its component needs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    #[error("the pod is gone")]
    PodNotFound,
    #[error(
        "ServiceAccount {account:?} may not import {}; bind it in namespace {namespace:?} to a Role with the rule \
         {{apiGroups: [coracle.dev], resources: [interfaces], verbs: [use], resourceNames: {interfaces:?}}}",
        .interfaces.join(", ")
    )]
    Forbidden {
        account: String,
        namespace: String,
        interfaces: Vec<String>,
    },
}

/// Checks that a pod's ServiceAccount may `use` each interface. The interface's name, without its
/// version, is the resource name under `interfaces.coracle.dev`.
///
/// # Errors
///
/// The error spells out the missing rule.
pub fn check_imports(
    options: &ServerOptions,
    view: &View,
    pod: &Uid,
    interfaces: &[String],
) -> Result<(), ImportError> {
    let pod = view.by_uid(pod).ok_or(ImportError::PodNotFound)?;
    let namespace = &*pod.key().namespace;
    let account = Some(pod.attribute("spec.serviceAccountName"))
        .filter(|name| !name.is_empty())
        .unwrap_or("default");
    let access = options.access(view);
    let user = user_named(namespace, account);
    let attributes = ResourceAttributes {
        verb: "use",
        group: "coracle.dev",
        resource: "interfaces",
        namespace,
        ..ResourceAttributes::default()
    };
    let names = interfaces
        .iter()
        .filter_map(|interface| interface.split('@').next());
    let is_refused = |name: &&str| {
        !access
            .decide(
                &user,
                &Attributes::Resource(ResourceAttributes { name, ..attributes }),
            )
            .allowed
    };
    let refused: Vec<String> = names.filter(is_refused).map(str::to_owned).collect();
    if refused.is_empty() {
        return Ok(());
    }
    Err(ImportError::Forbidden {
        account: account.to_owned(),
        namespace: namespace.to_owned(),
        interfaces: refused,
    })
}

/// Checks that a request's user has the verb `create` on the subresource `call` of an object.
///
/// # Errors
///
/// Returns a 403 that names the forbidden action.
pub fn check_call(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    target: &ObjectKey,
) -> Result<(), Status> {
    check_create(options, view, request, target, "call")
}

/// Checks that a request's user may run commands in a pod, and so may see everything in it.
///
/// # Errors
///
/// Returns a 403 that names the forbidden action.
pub fn check_exec(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    pod: &ObjectKey,
) -> Result<(), Status> {
    check_create(options, view, request, pod, "exec")
}

fn check_create(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    target: &ObjectKey,
    subresource: &str,
) -> Result<(), Status> {
    let access = options.access(view);
    let attributes = ResourceAttributes {
        verb: "create",
        group: &target.resource.group,
        resource: &target.resource.resource,
        subresource,
        namespace: &target.namespace,
        name: &target.name,
        node_name: "",
    };
    access.check(
        &effective_user(access, request)?,
        &Attributes::Resource(attributes),
    )
}

/// The data of guests that the API does not serve as objects.
#[derive(Clone, Copy, Debug)]
pub enum GuestData {
    /// `keyvalues.coracle.dev`, whose names are those of ServiceAccounts.
    KeyValues,
    /// `databases.coracle.dev`, whose names are those of claims.
    Databases,
}

/// Checks that a request's user has a verb on the guests' data. An empty `name` stands for the
/// whole namespace.
///
/// # Errors
///
/// Returns a 403 that names the forbidden action.
pub fn check_guest_data(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    verb: &str,
    data: GuestData,
    namespace: &str,
    name: &str,
) -> Result<(), Status> {
    let resource = match data {
        GuestData::KeyValues => KEY_VALUES,
        GuestData::Databases => GroupResource::builtin("coracle.dev", "databases"),
    };
    let target = ObjectKey::new(resource, namespace, name);
    check_verb(options, view, request, verb, &target)
}

/// Checks that a request's user has a verb on `images.coracle.dev` in a namespace.
///
/// # Errors
///
/// Returns a 403 that names the forbidden action.
pub fn check_images(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    verb: &str,
    namespace: &str,
) -> Result<(), Status> {
    let target = ObjectKey::new(IMAGES, namespace, "");
    check_verb(options, view, request, verb, &target)
}

fn check_verb(
    options: &ServerOptions,
    view: &View,
    request: &Request,
    verb: &str,
    target: &ObjectKey,
) -> Result<(), Status> {
    let access = options.access(view);
    let attributes = ResourceAttributes {
        verb,
        group: &target.resource.group,
        resource: &target.resource.resource,
        namespace: &target.namespace,
        name: &target.name,
        ..ResourceAttributes::default()
    };
    access.check(
        &effective_user(access, request)?,
        &Attributes::Resource(attributes),
    )
}
