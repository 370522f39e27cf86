//! Serves the routes in [`coracle_routes::table`].
//!
//! Every request goes through the same steps, as specified by its route's [`Rules`]:
//!
//! 1. The server authorizes it. If that needs the authorizer, the request holds a slot meanwhile.
//! 2. The server reads the body without a slot, or a client that sends none would keep the slot.
//! 3. The handler runs, and holds a slot, a stream or both.
//!
//! The submodules have the handlers, by subject.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::resources::PODS;
use coracle_api::{ObjectKey, Reason, Request, Status, UserInfo};
use coracle_apiserver::rbac::{
    GuestData, check_exec, check_guest_data, check_images, check_path, check_request,
};
use coracle_credentials::keyring::Credential;
use coracle_manifest::caller::Caller;
use coracle_manifest::route as manifests;
use coracle_manifest::run::Verb;
#[cfg(feature = "wasm")]
use coracle_node_driver::component::route as calls;
#[allow(clippy::wildcard_imports, reason = "the dispatcher names every row")]
use coracle_routes::table::*;
use coracle_routes::{Consistency, Found, Operation, Payload, Permission, Rules, Slot};
use http::Response;
use http::request::Parts;

use super::request_body::RequestBody;
use super::{
    HttpServer, RemoteClient, accept, admin, body, caller, check_head, dashboard, method,
    passed_headers, query, wait_for_turn,
};
use crate::api_server::databases;
use crate::fair::{Flow, Turn};

mod access;
mod browser;
mod cluster;
mod guests;
mod health;
mod membership;
mod restores;
mod sql;
mod storage;

/// What a handler that can fail returns.
type Outcome = Result<Response<Body>, Status>;

/// An authenticated request on its way to a handler.
pub(super) struct Incoming<'a> {
    server: &'a Arc<HttpServer>,
    parts: &'a Parts,
    flow: Option<&'a Flow>,
    /// The decoded path and query, the user, and any impersonation headers.
    request: Request,
    /// The database that the user may access, once [`Permission::Databases`] is checked.
    database: Option<databases::Claim>,
}

/// Finds the route for a request, if this build serves it.
pub(super) fn find(parts: &Parts, path: &str) -> Option<Found> {
    coracle_routes::find(&parts.method, path, parts.uri.query())
        .filter(|found| cfg!(feature = "wasm") || found.rules().permission != Permission::Call)
}

impl<'a> Incoming<'a> {
    pub(super) fn new(
        server: &'a Arc<HttpServer>,
        parts: &'a Parts,
        flow: Option<&'a Flow>,
        path: String,
        user: UserInfo,
    ) -> Result<Self, Status> {
        let mut request = Request::new(method(&parts.method)?, path, user);
        request.headers = passed_headers(&parts.headers);
        request.query = query(parts.uri.query().unwrap_or_default());
        Ok(Self {
            server,
            parts,
            flow,
            request,
            database: None,
        })
    }

    /// Serves a path from the route table.
    pub(super) async fn serve(
        mut self,
        found: Found,
        mut body: RequestBody,
    ) -> Result<Response<Body>, Status> {
        self.check_query()?;
        let rules = found.rules();
        let mut turn = None;
        if rules.permission.needs_authorizer() {
            turn = wait_for_turn(self.flow).await?;
        }
        // The path exists, but not for this method. Authorization still comes before the 405.
        let Found::Route(route) = found else {
            // The verb of these requests follows from their method, so there is none to check.
            if !matches!(
                rules.permission,
                Permission::KeyValues { .. } | Permission::Images { .. }
            ) {
                self.authorize(rules).await?;
            }
            return Err(Status::method_not_allowed());
        };
        self.authorize(rules).await?;

        let mut stream = None;
        if rules.slot == Slot::Stream {
            turn = None;
            stream = self.flow.map(Flow::stream).transpose()?;
        }
        let mut bytes = Bytes::new();
        // Release the slot while reading, or a client that never sends its body would hold it.
        if let Some(limit) = rules.body_bytes_max {
            turn = None;
            bytes = body.read(self.server, limit).await?;
        }
        if rules.slot != Slot::Stream && turn.is_none() {
            turn = wait_for_turn(self.flow).await?;
        }
        if rules.slot == Slot::RequestThenStream {
            stream = self.flow.map(Flow::stream).transpose()?;
        }

        let response = Box::pin(self.dispatch(route.id, bytes, &mut body, &mut turn)).await;
        let streams_updates = |response: &Response<Body>| {
            let media = response.headers().get(http::header::CONTENT_TYPE);
            media.is_some_and(|media| media == manifests::UPDATES)
        };
        match response {
            // Such a wait goes on, and still holds its manifest.
            Ok(response) if streams_updates(&response) => {
                Ok(response.map(|updates| body::holding(updates, Some((stream, body)))))
            }
            response => response,
        }
    }

    /// Serves `/metrics`, which is not in the route table because it is a Kubernetes path.
    pub(super) async fn serve_metrics(self) -> Result<Response<Body>, Status> {
        let _turn = wait_for_turn(self.flow).await?;
        self.authorize_path(Consistency::Local).await?;
        if self.parts.method != http::Method::GET {
            return Err(Status::method_not_allowed());
        }
        Ok(body::plain(admin::metrics(self.server, self.parts).await))
    }

    /// Responds to a Coracle path that is not in the route table. As in Kubernetes, only a user who
    /// is authorized for the path learns that it does not exist.
    pub(super) async fn refuse_unknown(self) -> Result<Response<Body>, Status> {
        self.check_query()?;
        let _turn = wait_for_turn(self.flow).await?;
        self.authorize_path(Consistency::CaughtUp).await?;
        Err(Status::unknown_path())
    }

    /// Rejects a query that cannot be fully decoded. The parser silently drops such pairs, and one
    /// of them could be `dryRun`.
    fn check_query(&self) -> Result<(), Status> {
        let pairs = self.parts.uri.query().unwrap_or_default().split('&');
        if self.request.query.len() == pairs.filter(|pair| !pair.is_empty()).count() {
            return Ok(());
        }
        Err(Status::bad_request(
            "the query is not percent-encoded UTF-8",
        ))
    }

    /// Checks a route's permission. After [`Permission::Path`] or [`Permission::Masters`], the
    /// request's user is the impersonated one.
    async fn authorize(&mut self, rules: Rules) -> Result<(), Status> {
        let server = self.server;
        let options = &server.api.options;
        let request = &self.request;
        match rules.permission {
            Permission::Public => Ok(()),
            Permission::DashboardLink => dashboard::refuse_impersonation(request),
            Permission::DashboardUser => {
                dashboard::refuse_impersonation(request)?;
                dashboard::refuse_anonymous(&request.user)
            }
            Permission::PerObject if request.user.name != UserInfo::anonymous().name => Ok(()),
            Permission::PerObject if rules.body_bytes_max.is_some() => {
                check_head(server, request).await
            }
            // These routes must work without a leader, so they do not wait for a newer view.
            Permission::PerObject => check_request(options, &server.replica.view(), request),
            Permission::Path => {
                self.request.user = self.authorize_path(rules.consistency).await?;
                Ok(())
            }
            Permission::Masters { because } => {
                self.request.user = self.authorize_path(rules.consistency).await?;
                admin::check_is_master(&self.request.user, because)
            }
            Permission::KeyValues { verb } => {
                // Use only the path. Otherwise the query could name one ServiceAccount in a request
                // that lists the buckets of all of them.
                let bucket = ListKeys.parameters(&request.path, &[]);
                // The handler also relies on this barrier to see every acknowledged write.
                server.replica.read().await?;
                check_guest_data(
                    options,
                    &server.replica.view(),
                    request,
                    verb,
                    GuestData::KeyValues,
                    &bucket.namespace,
                    &bucket.service_account,
                )
            }
            Permission::Databases { verb } => {
                server.replica.read().await?;
                let target = self.parameters(RunSql);
                // The handler must use this claim, even if the workload changes in the meantime.
                let claim = databases::find(&server.replica.view(), &target);
                // Only a user who may use all databases learns why there is none.
                let name = claim.as_ref().map_or("", databases::Claim::name);
                check_guest_data(
                    options,
                    &server.replica.view(),
                    request,
                    verb,
                    GuestData::Databases,
                    &target.namespace,
                    name,
                )?;
                self.database = Some(claim?);
                Ok(())
            }
            Permission::Images { verb } => {
                server.replica.read().await?;
                let namespace = self.parameters(ListNamespaceImages).namespace;
                check_images(options, &server.replica.view(), request, verb, &namespace)
            }
            #[cfg(feature = "wasm")]
            Permission::Call => {
                server.replica.read().await?;
                let target = self.parameters(CallComponent);
                calls::authorize(server.reach(), options, request, &target)
            }
            #[cfg(not(feature = "wasm"))]
            Permission::Call => Err(Status::unknown_path()),
            Permission::Exec => {
                // A worker has no read barrier, and gets only requests that a member has authorized.
                if !server.replica.is_worker {
                    server.replica.read().await?;
                }
                let named = self.parameters(ReadCoreDump);
                let pod = ObjectKey::new(PODS, &named.namespace, &named.name);
                check_exec(options, &server.replica.view(), request, &pod)
            }
        }
    }

    /// Authorizes the path as a non-resource URL. Returns the user after any impersonation.
    async fn authorize_path(&self, consistency: Consistency) -> Result<UserInfo, Status> {
        let replica = &self.server.replica;
        let check = || check_path(&self.server.api.options, &replica.view(), &self.request);
        let credential = self.credential();
        // Only the replicated state can tell whether a certificate has been revoked.
        let needs_state =
            consistency != Consistency::Local || credential.is_some_and(Credential::is_certificate);
        if !replica.is_current() && (needs_state || check().is_err()) {
            replica.read().await?;
        }
        let user = check()?;
        if consistency == Consistency::Linearizable {
            replica.read().await?;
            // The read barrier may have brought in a revocation.
            if let Some(credential) = credential {
                self.server.api.keyring.trust().check(credential)?;
            }
        }
        Ok(user)
    }

    /// Runs a route's handler. `bytes` is the body if the route has a body limit. Otherwise `body`
    /// is still unread.
    async fn dispatch(
        &self,
        route: RouteId,
        bytes: Bytes,
        body: &mut RequestBody,
        turn: &mut Option<Turn>,
    ) -> Result<Response<Body>, Status> {
        Ok(match route {
            RouteId::Apply => Box::pin(self.manifest(Verb::Apply, bytes, body, turn)).await?,
            RouteId::Delete => Box::pin(self.manifest(Verb::Delete, bytes, body, turn)).await?,
            RouteId::Wait => Box::pin(self.manifest(Verb::Wait, bytes, body, turn)).await?,

            RouteId::GetStatus => self.get_status().await?,
            RouteId::Explain => self.explain().await?,
            RouteId::ListVerdicts => self.list_verdicts().await?,
            RouteId::GetAddress => self.get_address(),
            RouteId::TrustNetwork => self.trust_network()?,
            RouteId::ListPorts => self.list_ports(),

            RouteId::ListBuckets => self.list_buckets(),
            RouteId::ListKeys => self.list_keys().await?,
            RouteId::ClearBucket => self.clear_bucket().await?,
            RouteId::GetValue => self.get_value().await?,
            RouteId::SetValue => self.set_value(bytes).await?,
            RouteId::DeleteValue => self.delete_value().await?,
            #[cfg(feature = "wasm")]
            RouteId::CallComponent => self.call_component(bytes).await?,
            #[cfg(not(feature = "wasm"))]
            RouteId::CallComponent => return Err(Status::unknown_path()),

            RouteId::RunSql => self.run_sql(bytes).await?,
            RouteId::MigrateDatabase => self.migrate_database(bytes).await?,
            RouteId::ExportDatabase => self.export_database().await?,
            RouteId::ImportDatabase => self.import_database(body).await?,

            #[cfg(feature = "diagnostics")]
            RouteId::RecordProfile => self.record_profile().await?,
            #[cfg(feature = "diagnostics")]
            RouteId::ReadCoreDump => self.read_core_dump().await?,
            #[cfg(not(feature = "diagnostics"))]
            RouteId::RecordProfile | RouteId::ReadCoreDump => {
                let message = "profiles and core dumps need Coracle's feature `diagnostics`";
                return Err(Status::bad_request(message));
            }

            RouteId::InspectImage => self.inspect_image().await?,
            RouteId::ListImages => self.list_images().await?,
            RouteId::ImportImage => self.import_image(body).await?,
            RouteId::RemoveImage => self.remove_image().await?,
            RouteId::PruneImages => self.prune_images().await?,
            RouteId::ListVolumes => self.list_volumes().await,
            RouteId::ListKeptFiles => self.list_kept_files().await?,
            RouteId::GetRoom => self.get_room().await?,
            RouteId::ListKeptVersions => self.list_kept_versions().await?,
            RouteId::PurgeKeptFiles => self.purge_kept_files().await?,
            RouteId::CancelClaimDeletion => self.cancel_claim_deletion().await?,
            RouteId::InspectNamespaceImage => self.inspect_namespace_image().await?,
            RouteId::ListNamespaceImages => self.list_namespace_images().await?,
            RouteId::ImportNamespaceImage => self.import_namespace_image(bytes).await?,
            RouteId::RemoveNamespaceImage => self.remove_namespace_image().await?,
            RouteId::PruneNamespaceImages => self.prune_namespace_images().await?,
            RouteId::OfferImage
            | RouteId::ReadImage
            | RouteId::ReadVolume
            | RouteId::CaptureVolumes
            | RouteId::UploadVolume => Response::new(Box::pin(self.transfer(route, bytes)).await?),

            RouteId::ListMembers => self.list_members().await,
            RouteId::MeetMember => self.meet_member().await?,
            RouteId::TransferLeader => self.transfer_leader().await?,
            RouteId::PromoteMember => self.promote_member().await?,
            RouteId::ForecastRemoval => self.forecast_removal().await?,
            RouteId::RemoveMember => self.remove_member().await?,
            RouteId::StopMember => self.stop_member().await?,
            RouteId::StartMember => self.start_member().await?,
            RouteId::Shutdown => self.shutdown(),
            RouteId::GetStopRisks => self.get_stop_risks().await?,
            RouteId::PrepareShutdown => self.prepare_shutdown().await?,
            RouteId::PrepareClusterShutdown => self.prepare_cluster_shutdown().await?,
            RouteId::SaveClaims => self.save_claims().await?,
            RouteId::HoldServices => self.hold_services(bytes).await?,
            RouteId::StopPods => self.stop_pods().await?,

            RouteId::GetCa => self.get_ca(),
            RouteId::Join => self.join(bytes).await?,
            RouteId::ListTokens => self.list_tokens(),
            RouteId::CreateToken => self.create_token(bytes).await?,
            RouteId::RevokeToken => self.revoke_token().await?,
            RouteId::SignUser => self.sign_user(bytes).await?,
            RouteId::RevokeUser => self.revoke_user().await?,
            RouteId::ReplaceKeys => self.replace_keys().await?,

            RouteId::GetSettings => self.get_settings(),
            RouteId::ChangeSettings => self.change_settings(bytes).await?,
            RouteId::SaveSnapshot => self.save_snapshot(bytes).await?,
            RouteId::RestoreNamespace => self.restore_namespace(body).await?,
            RouteId::ChangeRestore => self.change_restore(bytes).await?,
            RouteId::GetRestore => self.get_restore().await?,
            RouteId::UploadRestoredImage => self.upload_restored_image(bytes).await?,
            RouteId::GetUndo => self.get_undo().await?,
            RouteId::GetDiskReserve => self.get_disk_reserve()?,
            RouteId::GetBackupKey => self.get_backup_key(),
            RouteId::SetBackupSchedule => self.set_backup_schedule(bytes).await?,
            RouteId::EndBackupSchedule => self.end_backup_schedule().await?,

            RouteId::ListFaults => self.list_faults()?,
            RouteId::InjectFaults => self.inject_faults(bytes)?,
            RouteId::RemoveFaults => self.remove_faults()?,

            RouteId::CreateLink => self.create_link(bytes)?,
            RouteId::SignOut => self.sign_out()?,
            RouteId::SignIn => self.sign_in(bytes)?,
            RouteId::ListRequests => self.list_requests().await?,
            RouteId::GetHistory => self.get_history().await?,
            RouteId::ListConnections => self.list_connections().await,
        })
    }

    /// Applies or deletes a whole manifest. Each object becomes a separate request on behalf of the
    /// client.
    async fn manifest(
        &self,
        verb: Verb,
        text: Bytes,
        body: &mut RequestBody,
        turn: &mut Option<Turn>,
    ) -> Result<Response<Body>, Status> {
        let parts = self.parts;
        self.check_browser(
            |media| {
                media.starts_with(b"application/yaml") || media.starts_with(b"application/json")
            },
            "a browser must send a manifest as application/yaml or application/json",
        )?;
        let options = manifests::options(self.request.query.clone())?;
        let manifest = manifests::read(&text);
        let length = text.len();
        drop(text);
        // Release the slot, because the request for each object takes its own.
        *turn = None;
        let accept = accept(&parts.headers);
        let streams = accept
            .as_ref()
            .is_some_and(|it| it.contains(manifests::UPDATES));
        if let Ok(manifest) = &manifest {
            body.count(length + manifests::size(manifest))?;
        }
        let report = match manifest {
            Ok(manifest) if streams => {
                match manifests::stream(self.caller(), verb, options, manifest).await {
                    Ok(updates) => {
                        let media = http::HeaderValue::from_static(manifests::UPDATES);
                        let mut response = Response::new(updates);
                        response
                            .headers_mut()
                            .insert(http::header::CONTENT_TYPE, media);
                        return Ok(response);
                    }
                    Err(report) => report,
                }
            }
            Ok(manifest) => manifests::run(&self.caller(), verb, &options, &manifest, None).await,
            Err(report) => report,
        };
        let response = manifests::respond(&report, accept.as_deref());
        Ok(body::respond(response, parts))
    }

    /// Returns the means to send further requests on behalf of the client.
    fn caller(&self) -> Caller {
        let parts = self.parts;
        let mut caller = caller(self.server, self.request.user.clone());
        // Carry over the client's address, credential and impersonation, so that limits,
        // revocation and auditing apply to each request.
        if let Some(RemoteClient { from, .. }) = parts.extensions.get() {
            caller.extensions.insert(RemoteClient {
                stall_tracker: Arc::default(),
                from: *from,
            });
            caller.requests_max = self.server.access.requests.limits().requests_per_manifest();
        }
        if let Some(credential) = self.credential() {
            caller.extensions.insert(credential.clone());
        }
        for (name, value) in &parts.headers {
            if name == "user-agent" || name.as_str().starts_with("impersonate-") {
                caller.headers.append(name, value.clone());
            }
        }
        caller
    }

    fn parameters<O: Operation>(&self, operation: O) -> O::Parameters {
        operation.parameters(&self.request.path, &self.request.query)
    }

    fn credential(&self) -> Option<&'a Credential> {
        self.parts.extensions.get()
    }

    /// Rejects query parameters that are not in `known`. Ignoring one such as `dryRun` or `key`
    /// would make the server do more than the client intended. `subject` starts the error message.
    fn refuse_parameters_except(&self, subject: &str, known: &[&str]) -> Result<(), Status> {
        let mut names = self.request.query.iter().map(|(name, _)| name.as_str());
        match names.find(|name| !known.contains(name)) {
            Some(name) => Err(Status::bad_request(format!(
                "{subject} has no parameter {name:?}"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a browser's request unless its media type requires a CORS preflight. Without one,
    /// any web page could make a browser post a form or plain text, with the user's certificate or
    /// through `kubectl proxy`.
    fn check_browser(&self, is_allowed: fn(&[u8]) -> bool, message: &str) -> Result<(), Status> {
        let headers = &self.parts.headers;
        let media = headers.get(http::header::CONTENT_TYPE);
        if !headers.contains_key(http::header::ORIGIN)
            || media.is_some_and(|media| is_allowed(media.as_bytes()))
        {
            return Ok(());
        }
        let reason = Some(Reason::UnsupportedMediaType);
        Err(Status::failure(415, reason, message))
    }
}

fn decode<O: Operation>(_: O, body: Bytes) -> Result<<O::Request as Payload>::Value, Status> {
    Ok(O::Request::decode(body)?)
}

/// Builds the success response for an operation.
pub(super) fn reply<O: Operation>(_: O, value: &<O::Response as Payload>::Value) -> Response<Body> {
    let mut response = coracle_api::Response::json(200, O::Response::encode(value));
    if let Some(content) = O::Response::content().filter(|content| content.type_name.is_none()) {
        response.headers = vec![("content-type", content.media_type.into())];
    }
    body::plain(response)
}
