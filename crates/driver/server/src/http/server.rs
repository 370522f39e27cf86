//! The state behind a member's routes. Only the HTTP handlers and the embedding API use all of it.
//! Other parts take individual handles.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use coracle_api::annotations::CONFLICT;
use coracle_api::{Method, Request, Status, UserInfo};
use coracle_apiserver::RequestInfo;
use coracle_apiserver::rbac::check_request;
use coracle_backup::Saver;
use coracle_backup::restore::KeptUndos;
use coracle_credentials::keyring::Credential;
use coracle_engine::{Reply, Requester};
use coracle_member_handle::metrics::Metrics;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::supervisor::Supervisor;
use coracle_network::services::OpenPorts;
use coracle_node_driver::images::Images;
use coracle_node_driver::logs::LogStore;
use coracle_routes::types::{NewToken, TokenRequest};
use serde_json::{Value, json};

use super::dashboard::Sessions;
use crate::admit::Gate;
use crate::api_server::faults::{
    Interception, StaleMember, TestClientInfo, WebhookFaults, api_is_down, refusal,
};
use crate::api_server::{ApiServer, requester};
use crate::audit::AuditLog;
use crate::fair::{PriorityLevels, Turn};
use crate::fault::injector::{Exchange, Injector, Outcome, Recorded};
use crate::fault::{Effect, Fault, Subject};
use crate::http::member_health::Origin;
use crate::life_cycle::LifeCycle;

/// Sessions, admission and limits for clients and joining machines.
#[derive(Debug)]
pub struct Access {
    pub sessions: Sessions,
    /// Whether a test suite has supplied the server's keys.
    pub is_envtest: bool,
    /// The limits on requests.
    pub requests: PriorityLevels,
    pub watches: super::WatchPacer,
    pub surveys: super::Surveys,
    /// Limits the number of WebAssembly images in memory, which are too large for
    /// [`crate::limits::Limits::body_bytes`].
    pub image_uploads: coracle_runtime::budget::Budget,
    /// Held during a restore from an uploaded backup. Each checks for room on the disk as if it were
    /// alone.
    pub backup_upload: tokio::sync::Mutex<()>,
    pub undos: KeptUndos,
    /// The audit log, if it is enabled.
    pub audit: Option<Arc<AuditLog>>,
    /// Admits other machines, if the cluster can have any.
    pub gate: Option<Gate>,
}

/// A member's HTTP server, which serves the Kubernetes API, pod logs, and Coracle's own routes.
#[derive(Debug)]
pub struct HttpServer {
    pub api: Arc<ApiServer>,
    pub replica: Arc<Replica>,
    pub supervisor: Arc<Supervisor>,
    pub life_cycle: Arc<dyn LifeCycle>,
    pub access: Access,
    pub origin: Origin,
    /// The directory of the data key, which also gets the backup key. A cluster in memory has none.
    pub key_directory: Option<std::path::PathBuf>,
    pub images: Arc<Images>,
    pub logs: Arc<LogStore>,
    pub metrics: Arc<Metrics>,
    /// It stays empty unless the member listens, because only the dashboard shows it.
    pub history: tokio::sync::Mutex<crate::history::History>,
    /// The faults injected for all clients, if administrators are allowed to inject them.
    pub faults: Option<Arc<Injector>>,
    /// Serves the key-value calls of pods on workers.
    pub keys_of_workers: coracle_node_driver::key_values::pods::Pods,
    /// The ports that the members of this process hold for Services.
    pub open_ports: Arc<OpenPorts>,
    /// The address on which they listen.
    pub node_port_address: Option<std::net::IpAddr>,
}

impl HttpServer {
    /// Returns the handles that this member uses to call pods.
    #[cfg(feature = "wasm")]
    pub fn reach(&self) -> coracle_node_driver::component::CallContext {
        coracle_node_driver::component::CallContext {
            plane: Arc::clone(&self.api.data_plane),
            nodes: Arc::clone(&self.api.nodes),
        }
    }

    /// Creates a join token, if other machines can join. The token is
    /// attributed to the member whose admin token the client used, or else to this member.
    pub async fn join_token(
        &self,
        client: Option<&Credential>,
        request: &TokenRequest,
    ) -> Result<NewToken, Status> {
        self.replica.check_is_full()?;
        if self.access.gate.is_none() {
            let message = "no other machine can join this cluster: it is in memory, or its members share a process";
            return Err(Status::bad_request(message));
        }
        let issuer = client.and_then(|client| self.api.keyring.trust().member_of(client));
        let issuer = issuer.unwrap_or(self.origin.id);
        crate::admit::create(&self.api, client, issuer, request).await
    }

    /// Returns this member's access to all that a backup has.
    pub fn saver(&self) -> Saver {
        Saver {
            keyring: Arc::clone(&self.api.keyring),
            images: self.api.copies(),
            volumes: self.api.volumes(),
            data_dir: self.origin.data_dir.clone(),
            key_directory: self.key_directory.clone(),
        }
    }
}

impl Interception {
    /// Counts a request and waits out any injected delay. Returns `None` if no injector applies or
    /// the request names no resource.
    pub(super) async fn begin(
        server: &HttpServer,
        extensions: &http::Extensions,
        request: &Request,
    ) -> Option<Box<Self>> {
        let of_server = || {
            Some(TestClientInfo {
                injector: server.faults.clone()?,
                controller: None,
                replica: None,
            })
        };
        let tested = extensions
            .get::<TestClientInfo>()
            .cloned()
            .or_else(of_server)?;
        // A process is killed a moment after its crash, and must not write in that moment.
        if let Some(controller) = &tested.controller
            && controller.is_cancelled()
        {
            std::future::pending::<()>().await;
        }
        let info = RequestInfo::of(&server.replica.view().registry(), request)?;
        let slash = if info.subresource.is_empty() { "" } else { "/" };
        let subject = Subject {
            user: request.user.name.clone(),
            user_agent: request.user_agent.clone().unwrap_or_default(),
            verb: info.verb,
            resource: format!("{}{slash}{}", info.key.resource, info.subresource),
            namespace: info.key.namespace.to_string(),
            name: info.key.name.to_string(),
            is_conditional: info.is_conditional,
        };
        let accepts_stale =
            matches!(info.verb, "list" | "watch") && request.param("resourceVersion") == Some("0");
        let exchange = Exchange {
            subject: subject.clone(),
            accepts_stale,
            ..Exchange::default()
        };
        let (place, fault) = tested.arrive(exchange);
        if let Some(fault) = fault
            .as_ref()
            .filter(|fault| fault.effect() == Effect::Delay)
        {
            tested.injector.wait(fault.duration()).await;
        }
        Some(Box::new(Self {
            tested,
            info,
            subject,
            accepts_stale,
            place,
            fault,
        }))
    }

    /// Serves the request with its fault applied. Returns `None` if the client should get no
    /// response.
    pub(super) async fn answer(
        &self,
        server: &HttpServer,
        credential: Option<&Credential>,
        request: Request,
        turn: Option<&mut Turn>,
    ) -> Option<Reply> {
        let injector = &self.tested.injector;
        let effect = self.fault.as_ref().map(Fault::effect);
        if matches!(effect, Some(Effect::CrashBefore | Effect::ControllerOutage)) {
            self.tested.stop_controller();
            return None;
        }
        let is_authorized = request.user.is_master()
            || check_request(&server.api.options, &server.replica.view(), &request).is_ok();
        let webhooks = WebhookFaults {
            is_down: self.tested.is_in(Effect::WebhookOutage),
            was_called: AtomicBool::new(false),
        };
        if effect == Some(Effect::Conflict) {
            self.change_object(server, &request).await;
        }
        let revision = || {
            server
                .replica
                .view()
                .object(&self.info.key)
                .map(|object| object.revision())
        };
        let before = revision();
        let is_dry_run = request.is_dry_run();
        let older = self
            .accepts_stale
            .then(|| injector.older_view(&self.subject))
            .flatten();
        let is_api_down = self.tested.is_in(Effect::ApiOutage);
        let answer = match (&self.fault, older) {
            _ if is_api_down => Reply::Response(api_is_down().into()),
            (Some(fault), _) if fault.effect() == Effect::Error => {
                Reply::Response(refusal(fault.code()).into())
            }
            (_, Some(view)) => {
                injector.record(Recorded::Note(format!(
                    "`{}` gets the older state",
                    self.subject
                )));
                let member = &*server.api;
                let behind = StaleMember { member, view };
                member
                    .answer_from(&behind, request, Requester::Unconditional, turn, None, None)
                    .await
            }
            _ => {
                let api = &*server.api;
                api.answer_from(
                    api,
                    request,
                    requester(credential),
                    turn,
                    Some(&webhooks),
                    None,
                )
                .await
            }
        };
        let mut outcome = Outcome {
            code: Some(200),
            has_called_webhook: webhooks.was_called.into_inner(),
            ..Outcome::default()
        };
        if let Reply::Response(response) = &answer {
            outcome.code = Some(response.status);
            outcome.is_unauthorized = response.status == 403 && !is_authorized;
            outcome.message = response.failure().map_or_default(|status| status.message);
            if self.subject.is_write() && response.is_success() && !is_dry_run {
                if self.subject.verb == "create" && self.info.subresource.is_empty() {
                    outcome.created = response.value()["metadata"]["name"]
                        .as_str()
                        .map(str::to_owned);
                }
                let is_generated = outcome
                    .created
                    .as_ref()
                    .is_some_and(|name| *name != self.subject.name);
                outcome.has_changed =
                    is_generated || self.subject.verb == "deletecollection" || revision() != before;
            }
        }
        let answer = match effect {
            Some(Effect::ErrorAfterWrite) => {
                let status = Status::failure(500, None, "etcdserver: request timed out");
                outcome.code = Some(status.code);
                outcome.message.clone_from(&status.message);
                Some(Reply::Response(status.into()))
            }
            Some(Effect::LostAnswer | Effect::Crash) => {
                outcome.code = None;
                None
            }
            _ => Some(answer),
        };
        injector.answered(self.place, outcome);
        if effect == Some(Effect::Crash) {
            self.tested.stop_controller();
        }
        answer
    }

    /// Really changes the object to cause a conflict. Faking the 409 is not enough, because a
    /// client may rely on the watch event that follows every real conflict.
    async fn change_object(&self, server: &HttpServer, request: &Request) {
        // A client without write permission must not be able to cause writes.
        if super::check_head(server, request).await.is_err() {
            return;
        }
        for value in [json!("injected"), Value::Null] {
            let patch = Request::new(
                Method::Patch,
                &self.info.path,
                UserInfo::admin("coracle-faults"),
            );
            let patch = patch.json(json!({"metadata": {"annotations": {CONFLICT: value}}}));
            if let Some(status) = server
                .api
                .respond(patch.content_type("application/merge-patch+json"))
                .await
                .failure()
            {
                tracing::warn!(
                    reason = status.message,
                    "the change that causes a conflict is refused"
                );
            }
        }
    }
}
