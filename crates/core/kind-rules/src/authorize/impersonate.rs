//! Impersonation: the headers `Impersonate-User`, `-Group`, `-Uid` and `-Extra-*`, and their
//! authorization.
//!
//! Source: the impersonation filter of `k8s.io/apiserver`.

use coracle_api::{Request, Status, UserInfo};

use super::{Access, Attributes, ResourceAttributes};

/// The prefix of a ServiceAccount's user name.
const ACCOUNT: &str = "system:serviceaccount:";
/// The API group that is used to authorize impersonating UIDs and extra values.
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Returns the user that a request acts as. With impersonation headers, the authenticated user
/// needs permission to impersonate everything that they name.
pub fn effective_user(access: Access<'_>, request: &Request) -> Result<UserInfo, Status> {
    let requested_user = requested_user(request)?;
    let Some(requested_user) = requested_user else {
        return Ok(request.user.clone());
    };
    let check = |group: &str, resource: &str, subresource: &str, namespace: &str, name: &str| {
        let attributes = ResourceAttributes {
            verb: "impersonate",
            group,
            resource,
            subresource,
            namespace,
            name,
            node_name: "",
        };
        access.check(&request.user, &Attributes::Resource(attributes))
    };
    match account(&requested_user.name) {
        Some((namespace, name)) => check("", "serviceaccounts", "", namespace, name)?,
        None => check("", "users", "", "", &requested_user.name)?,
    }
    for group in &requested_user.groups {
        check("", "groups", "", "", group)?;
    }
    for (key, values) in &requested_user.extra {
        for value in values {
            check(AUTHENTICATION, "userextras", key, "", value)?;
        }
    }
    if !requested_user.uid.is_empty() {
        check(AUTHENTICATION, "uids", "", "", &requested_user.uid)?;
    }
    // Implied groups are added after the checks, so they need no permission of their own.
    Ok(with_own_groups(requested_user))
}

/// Returns the user that the impersonation headers describe, or `None` if there are none.
fn requested_user(request: &Request) -> Result<Option<UserInfo>, Status> {
    let mut user = UserInfo::default();
    // Collected only for the error below, in the format in which Go prints object references.
    let mut others = Vec::new();
    for (key, value) in &request.headers {
        match key.as_str() {
            "impersonate-user" => user.name.clone_from(value),
            "impersonate-group" => {
                user.groups.push(value.clone());
                others.push(format!("{{Group  {value}    }}"));
            }
            "impersonate-uid" => {
                user.uid.clone_from(value);
                others.push(format!("{{UID  {value}  {AUTHENTICATION}/v1  }}"));
            }
            _ => {
                if let Some(extra) = key.strip_prefix("impersonate-extra-") {
                    let extra = &unescaped(extra);
                    user.extra
                        .entry(extra.to_owned())
                        .or_default()
                        .push(value.clone());
                    others.push(format!(
                        "{{UserExtra  {value}  {AUTHENTICATION}/v1  {extra}}}"
                    ));
                }
            }
        }
    }
    if !user.name.is_empty() {
        return Ok(Some(user));
    }
    if others.is_empty() {
        return Ok(None);
    }
    Err(Status::internal(format!(
        "requested [{}] without impersonating a user",
        others.join(" ")
    )))
}

/// Percent-decodes the key of an extra value. An invalid escape stays unchanged.
fn unescaped(key: &str) -> String {
    coracle_api::codec::percent::decode_text(key).unwrap_or_else(|| key.to_owned())
}

/// Adds the groups that a user's name implies.
fn with_own_groups(mut user: UserInfo) -> UserInfo {
    if user.groups.is_empty()
        && let Some((namespace, _)) = account(&user.name)
    {
        user.groups = vec![
            "system:serviceaccounts".into(),
            format!("system:serviceaccounts:{namespace}"),
        ];
    }
    let own = if user.name == "system:anonymous" {
        "system:unauthenticated"
    } else {
        "system:authenticated"
    };
    if !user.groups.iter().any(|group| group == own) {
        user.groups.push(own.into());
    }
    user
}

/// Parses a ServiceAccount's user name into its namespace and name.
fn account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(ACCOUNT)?.split_once(':')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
}
