//! Explains why an Ingress does not respond on this member: its listener, its rules, or a Service.

use std::collections::BTreeSet;

use coracle_api::ingress::{Fault, Listener};
use coracle_api::json::{items, text};
use coracle_api::resources::{EVENTS, INGRESSES, SERVICES};
use coracle_api::typed::Service;
use coracle_api::{ObjectKey, Revision};
use serde_json::Value;

use crate::finding::Finding;
use crate::ports::listener_for;
use crate::value::{name, namespace, target};
use crate::{AuthorizedView, Verdict, service};

/// The reasons of those faults of an Ingress that do not make any request fail.
const HARMLESS: [&str; 2] = ["AnnotationIgnored", "ParametersIgnored"];
/// How many of an Ingress's Services are examined.
const BACKENDS_MAX: usize = 32;

pub(crate) fn find(view: &AuthorizedView<'_>, ingress: &Value) -> Finding {
    let key = ObjectKey::new(INGRESSES, namespace(ingress), name(ingress));
    if let Some(cause) = view.closed_port(&key) {
        return Finding::failing(cause)
            .detail("The member keeps trying to open the port.")
            .advise("To use another port, restart that member with --ingress-http ADDR:PORT or --ingress-https ADDR:PORT. The value `off` closes the listener.");
    }
    let Some(state) = &view.listeners.ingress else {
        return served_elsewhere(view, ingress).unwrap_or_else(|| {
            Finding::failing("This member serves no Ingresses.")
                .advise("Restart it with --ingress-http ADDR:PORT.")
        });
    };
    if Revision::parse(text(&ingress["metadata"], "resourceVersion")) > Some(state.revision) {
        return Finding::waiting("The Ingress controller has not seen the latest change yet.");
    }

    let is_harmful = |fault: &&Fault| fault.ingress == key && !HARMLESS.contains(&fault.reason);
    if let Some(fault) = state.faults.iter().find(is_harmful) {
        return of_fault(view, ingress, fault);
    }
    if !state.served.contains(&key) {
        return served_elsewhere(view, ingress).unwrap_or_else(|| {
            Finding::unknown("the Ingress belongs to another controller, which reports no address")
        });
    }

    let Some(listener) = listener_for(state, ingress) else {
        return Finding::unknown("the Ingress controller has no listener");
    };
    unhealthy_backend(view, ingress).unwrap_or_else(|| serving(ingress, listener))
}

/// Explains an Ingress that another member or controller serves. Its status is the only evidence,
/// so this returns `None` if the status has no address.
fn served_elsewhere(view: &AuthorizedView<'_>, ingress: &Value) -> Option<Finding> {
    items(&ingress["status"]["loadBalancer"], "ingress").first()?;
    Some(unhealthy_backend(view, ingress).unwrap_or_else(|| {
        Finding::healthy("The Ingress has an address, but this member does not serve it.")
    }))
}

fn of_fault(view: &AuthorizedView<'_>, ingress: &Value, fault: &Fault) -> Finding {
    // The fault's message reveals as much as the Event about it, such as whether a Secret exists.
    // Showing it therefore needs the permission to list Events.
    if !view.may_list(EVENTS, namespace(ingress)) {
        return Finding::unknown("you may not list the Events of the Ingress");
    }
    Finding::failing(format!(
        "The Ingress controller reports: {}.",
        fault.message
    ))
    .run(
        "Correct the Ingress, or create what it refers to.",
        format!("kubectl edit {}", target(ingress)),
    )
}

fn unhealthy_backend(view: &AuthorizedView<'_>, ingress: &Value) -> Option<Finding> {
    let spec = &ingress["spec"];
    let names: BTreeSet<&str> = items(spec, "rules")
        .iter()
        .flat_map(|rule| items(&rule["http"], "paths"))
        .map(|path| &path["backend"])
        .chain([&spec["defaultBackend"]])
        .filter_map(|backend| backend["service"]["name"].as_str())
        .collect();
    if names.len() > BACKENDS_MAX {
        view.skip(format!("services: all but the first {BACKENDS_MAX}"));
    }
    names.into_iter().take(BACKENDS_MAX).find_map(|name| {
        let finding = match view.object(SERVICES, namespace(ingress), name) {
            Ok(Some(backend)) => service::of_endpoints(view, Service(&backend)),
            Ok(None) => Finding::failing("A Service of the Ingress does not exist."),
            Err(_) => Finding::unknown("you may not read a Service of the Ingress"),
        };
        (finding.verdict != Verdict::Healthy)
            .then(|| finding.detail(format!("The affected Service is {name}.")))
    })
}

fn serving(ingress: &Value, listener: &Listener) -> Finding {
    let name = name(ingress);
    let address = listener.address;
    let mut rules = items(&ingress["spec"], "rules").iter();
    let Some(host) = rules.find_map(|rule| rule["host"].as_str()) else {
        return Finding::healthy(format!("Ingress {name} serves all hosts on {address}."));
    };
    Finding::healthy(format!(
        "Ingress {name} serves {}://{host}:{} wherever that name leads to this member, which listens on {}.",
        scheme(listener),
        address.port(),
        address.ip()
    ))
}

fn scheme(listener: &Listener) -> &'static str {
    if listener.is_tls { "https" } else { "http" }
}
