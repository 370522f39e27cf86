//! Serves the routes in [`coracle_routes::table`].
//!
//! Every request goes through the same steps, as specified by its route's [`Rules`]:
//!
//! 1. The server authorizes it. If that needs the authorizer, the request holds a slot meanwhile.
//! 2. The server reads the body without a slot, or a client that sends none would keep the slot.
//! 3. The handler runs, and holds a slot, a stream or both.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_api::{ObjectKey, Reason, Request, Status, UserInfo};
use coracle_apiserver::rbac::{
    GuestData, check_exec, check_guest_data, check_images, check_path, check_request,
};
use coracle_credentials::keyring::Credential;
use coracle_engine::update::CancelDeletion;
use coracle_manifest::caller::Caller;
use coracle_manifest::route as manifests;
use coracle_manifest::run::Verb;
#[cfg(feature = "wasm")]
use coracle_node_driver::component::route as calls;
use coracle_node_driver::key_values::route as key_values;
#[allow(clippy::wildcard_imports, reason = "the dispatcher names every row")]
use coracle_routes::table::*;
use coracle_routes::types::{BackupKeyFile, Empty, ImageList, OpenPorts, PrunedImages};
use coracle_routes::{Consistency, Found, Operation, Payload, Permission, Rules, Slot};
use http::Response;
use http::request::Parts;

#[cfg(feature = "diagnostics")]
use super::diagnostics::{self, Wanted};
use super::fair::{Flow, Turn};
use super::request_body::{RequestBody, content_length};
use super::{
    HttpServer, RemoteClient, accept, admin, body, caller, check_head, dashboard, explain, faults,
    images, method, passed_headers, query, requests, restore, wait_for_turn,
};
use crate::{admit, databases};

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
        drop(stream);
        response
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
        let server = self.server;
        let parts = self.parts;
        let user = &self.request.user;
        let credential = self.credential();
        let client = server.api.client(credential);
        let store = &server.api.key_values;
        let injector = || faults::injector(server.faults.as_deref());
        Ok(match route {
            RouteId::Apply => Box::pin(self.manifest(Verb::Apply, bytes, body, turn)).await?,
            RouteId::Delete => Box::pin(self.manifest(Verb::Delete, bytes, body, turn)).await?,

            RouteId::GetStatus => {
                let status = explain::status(server, &self.request, self.parameters(GetStatus));
                reply(GetStatus, &Box::pin(status).await)
            }
            RouteId::Explain => {
                let explanation = explain::why(server, &self.request, self.parameters(Explain));
                reply(Explain, &Box::pin(explanation).await?)
            }
            RouteId::ListVerdicts => {
                let scope = self.parameters(ListVerdicts);
                let verdicts = explain::verdicts(server, &self.request, scope);
                reply(ListVerdicts, &Box::pin(verdicts).await)
            }
            RouteId::GetAddress => reply(GetAddress, &server.api.cluster_address()),
            RouteId::TrustNetwork => reply(TrustNetwork, &server.api.trust_networks()?),
            RouteId::ListPorts => {
                let tcp = server.open_ports.tcp().into_iter().collect();
                let address = server.node_port_address.map(|ip| ip.to_string());
                reply(ListPorts, &OpenPorts { tcp, address })
            }

            RouteId::ListBuckets => {
                let namespace = self.parameters(ListBuckets).namespace;
                reply(ListBuckets, &key_values::list_buckets(store, &namespace))
            }
            RouteId::ListKeys => {
                self.refuse_parameters_except("this path", &[])?;
                let bucket = self.parameters(ListKeys);
                reply(ListKeys, &key_values::list_keys(store, &bucket).await?)
            }
            RouteId::ClearBucket => {
                self.refuse_parameters_except("this path", &[])?;
                let bucket = self.parameters(ClearBucket);
                let deleted = key_values::clear(store, client.as_ref(), &bucket).await?;
                reply(ClearBucket, &deleted)
            }
            RouteId::GetValue => {
                self.refuse_parameters_except("this path", &["key"])?;
                body::plain(key_values::get(store, self.parameters(GetValue)).await?)
            }
            RouteId::SetValue => {
                self.refuse_parameters_except("this path", &["key"])?;
                key_values::set(store, client.as_ref(), self.parameters(SetValue), bytes).await?;
                reply(SetValue, &Empty {})
            }
            RouteId::DeleteValue => {
                self.refuse_parameters_except("this path", &["key"])?;
                key_values::delete(store, client.as_ref(), self.parameters(DeleteValue)).await?;
                reply(DeleteValue, &Empty {})
            }
            #[cfg(feature = "wasm")]
            RouteId::CallComponent => {
                let message = "a browser must send a call as application/wave";
                self.check_browser(|media| media == b"application/wave", message)?;
                self.refuse_parameters_except("a call", &["container"])?;
                let target = self.parameters(CallComponent);
                let traceparent = parts.headers.get("traceparent");
                let traceparent = traceparent.and_then(|value| value.to_str().ok());
                let call = calls::respond(server.reach(), &target, &bytes, traceparent);
                body::plain(Box::pin(call).await?)
            }
            #[cfg(not(feature = "wasm"))]
            RouteId::CallComponent => return Err(Status::unknown_path()),

            RouteId::RunSql => {
                self.check_sql_request()?;
                let request = decode(RunSql, bytes)?;
                let results = server.api.databases.run(self.database()?, user, request);
                reply(RunSql, &Box::pin(results).await?)
            }
            RouteId::MigrateDatabase => {
                self.check_sql_request()?;
                let request = decode(MigrateDatabase, bytes)?;
                let applied = server
                    .api
                    .databases
                    .migrate(self.database()?, user, request);
                reply(MigrateDatabase, &Box::pin(applied).await?)
            }
            RouteId::ExportDatabase => {
                self.refuse_parameters_except("an export", &["database"])?;
                let file = server.api.databases.export(self.database()?, user);
                Box::pin(file).await?
            }
            RouteId::ImportDatabase => {
                let claim = self.database()?;
                let length = content_length(parts)?;
                let file = body.parts(server)?;
                Box::pin(server.api.databases.import(claim, user, length, file)).await?;
                reply(ImportDatabase, &Empty {})
            }
            #[cfg(feature = "diagnostics")]
            RouteId::RecordProfile => {
                self.refuse_parameters_except("a profile", &["container", "seconds"])?;
                let seconds = self.parameters(RecordProfile).seconds.unwrap_or_default();
                let wanted = Wanted::Profile(std::time::Duration::from_secs(seconds));
                // Both routes name a container in the same way.
                let named = self.parameters(ReadCoreDump);
                Box::pin(diagnostics::respond(server, parts, user, &named, wanted)).await?
            }
            #[cfg(feature = "diagnostics")]
            RouteId::ReadCoreDump => {
                self.refuse_parameters_except("a core dump", &["container"])?;
                let named = self.parameters(ReadCoreDump);
                let wanted = Wanted::CoreDump;
                Box::pin(diagnostics::respond(server, parts, user, &named, wanted)).await?
            }
            #[cfg(not(feature = "diagnostics"))]
            RouteId::RecordProfile | RouteId::ReadCoreDump => {
                let message = "profiles and core dumps need Coracle's feature `diagnostics`";
                return Err(Status::bad_request(message));
            }

            RouteId::InspectImage => {
                let name = admin::name(self.parameters(InspectImage))?;
                reply(InspectImage, &images::inspect(server, name).await?)
            }
            RouteId::ListImages => {
                let images = server.list_images().await?;
                reply(ListImages, &ImageList { images })
            }
            RouteId::ImportImage => {
                let name = admin::name(self.parameters(ImportImage))?;
                let imported = images::import(server, &name, body.take(), credential).await?;
                reply(ImportImage, &imported)
            }
            RouteId::RemoveImage => {
                let name = admin::name(self.parameters(RemoveImage))?;
                server.remove_image(credential, &name).await?;
                reply(RemoveImage, &Empty {})
            }
            RouteId::PruneImages => {
                self.refuse_parameters_except("this path", &["name"])?;
                let name = self.parameters(PruneImages).name;
                let removed = server.prune_images(credential, name).await?;
                reply(PruneImages, &PrunedImages { removed })
            }
            RouteId::ListVolumes => reply(ListVolumes, &server.api.list_volumes().await),
            RouteId::ListKeptFiles => {
                let list = server
                    .api
                    .volumes()
                    .list_kept(self.parameters(ListKeptFiles))
                    .await;
                let list = list.map_err(|error| Status::bad_request(error.to_string()))?;
                reply(ListKeptFiles, &list)
            }
            RouteId::GetRoom => {
                let room = server.api.volumes().room(self.parameters(GetRoom)).await;
                let room = room.map_err(|error| Status::bad_request(error.to_string()))?;
                reply(GetRoom, &room)
            }
            RouteId::ListKeptVersions => {
                let inventory = Box::pin(super::kept::inventory(&server.api)).await?;
                reply(ListKeptVersions, &inventory)
            }
            RouteId::PurgeKeptFiles => {
                let purged = server
                    .api
                    .volumes()
                    .purge_kept(self.parameters(PurgeKeptFiles))
                    .await;
                purged.map_err(|error| Status::bad_request(error.to_string()))?;
                reply(PurgeKeptFiles, &Empty {})
            }
            RouteId::CancelClaimDeletion => {
                let named = self.parameters(CancelClaimDeletion);
                let claim = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &named.namespace, &named.name);
                server
                    .api
                    .update(credential, CancelDeletion { claim })
                    .await?;
                reply(CancelClaimDeletion, &Empty {})
            }
            RouteId::ListNamespaceImages => {
                self.refuse_parameters_except("this path", &[])?;
                let namespace = self.parameters(ListNamespaceImages).namespace;
                let images = images::namespaced::list(server, &namespace).await?;
                reply(ListNamespaceImages, &ImageList { images })
            }
            RouteId::ImportNamespaceImage => {
                self.refuse_parameters_except("this path", &["name"])?;
                let image = self.parameters(ImportNamespaceImage);
                let import = images::namespaced::import(server, &image, bytes, credential);
                reply(ImportNamespaceImage, &Box::pin(import).await?)
            }
            RouteId::RemoveNamespaceImage => {
                self.refuse_parameters_except("this path", &["name"])?;
                let name = images::namespaced::full_name(&self.parameters(RemoveNamespaceImage))?;
                server.remove_image(credential, &name).await?;
                reply(RemoveNamespaceImage, &Empty {})
            }
            RouteId::OfferImage
            | RouteId::ReadImage
            | RouteId::ReadVolume
            | RouteId::SnapshotVolumes
            | RouteId::UploadVolume => Response::new(Box::pin(self.transfer(route, bytes)).await?),

            RouteId::ListMembers => reply(ListMembers, &admin::members(server).await),
            RouteId::MeetMember => {
                let address = self.parameters(MeetMember).address;
                reply(MeetMember, &admin::discover_member(server, &address).await?)
            }
            RouteId::TransferLeader => {
                admin::transfer_lead(server, self.parameters(TransferLeader)).await?;
                reply(TransferLeader, &Empty {})
            }
            RouteId::PromoteMember => {
                admin::promote_member(server, self.parameters(PromoteMember), credential).await?;
                reply(PromoteMember, &Empty {})
            }
            RouteId::RemoveMember => {
                let member = self.parameters(RemoveMember);
                let removal = admin::remove_member(server, member, credential).await?;
                reply(RemoveMember, &removal)
            }
            RouteId::StopMember => {
                let report = admin::stop_member(server, self.parameters(StopMember), user).await?;
                reply(StopMember, &report)
            }
            RouteId::StartMember => {
                admin::start_member(server, self.parameters(StartMember))?;
                reply(StartMember, &Empty {})
            }
            RouteId::Shutdown => {
                admin::stop(server, user).begin();
                reply(Shutdown, &Empty {})
            }
            RouteId::GetStopRisks => {
                let risks =
                    explain::stop_risks(server, &self.request, self.parameters(GetStopRisks));
                reply(GetStopRisks, &Box::pin(risks).await?)
            }
            RouteId::PrepareShutdown => {
                reply(PrepareShutdown, &admin::stop(server, user).prepare().await?)
            }
            RouteId::PrepareClusterShutdown => {
                let report = admin::stop(server, user).prepare_cluster().await?;
                reply(PrepareClusterShutdown, &report)
            }
            RouteId::SaveClaims => reply(SaveClaims, &admin::stop(server, user).save().await?),
            RouteId::HoldServices => {
                let request = decode(HoldServices, bytes)?;
                let needed = admin::stop(server, user).hold(request).await;
                reply(HoldServices, &needed)
            }
            RouteId::StopPods => reply(StopPods, &admin::stop(server, user).stop_pods().await?),

            RouteId::GetCa => {
                let certificate = server.api.keyring.identity().ca.certificate.clone();
                reply(GetCa, &certificate.into())
            }
            RouteId::Join => reply(Join, &admin::join(server, &bytes).await?),
            RouteId::ListTokens => reply(ListTokens, &admit::list(&server.api)),
            RouteId::CreateToken => {
                let request = decode(CreateToken, bytes)?;
                let token = server.join_token(credential, &request).await?;
                reply(CreateToken, &token)
            }
            RouteId::RevokeToken => {
                admit::revoke(&server.api, credential, &self.parameters(RevokeToken).id).await?;
                reply(RevokeToken, &Empty {})
            }

            RouteId::SignUser => {
                let request = decode(SignUser, bytes)?;
                reply(SignUser, &admin::sign_user(server, user, &request)?)
            }
            RouteId::RevokeUser => {
                admin::revoke_user(server, user, self.parameters(RevokeUser), credential).await?;
                reply(RevokeUser, &Empty {})
            }
            RouteId::ReplaceKeys => {
                let replaced = admin::replace_keys(server, user, credential).await?;
                reply(ReplaceKeys, &replaced)
            }

            RouteId::GetSettings => reply(GetSettings, &server.replica.view().settings()),
            RouteId::ChangeSettings => {
                // The change is merged into the stored settings as JSON.
                let change = coracle_engine::settings::ChangeSettings::parse(&bytes)?;
                if let Some(address) = change.shared_address() {
                    server.api.check_shared_address(address).await?;
                }
                let settings = server.api.update(credential, change).await?;
                reply(ChangeSettings, &settings)
            }
            RouteId::SaveSnapshot => {
                admin::snapshot(server, user, decode(SaveSnapshot, bytes)?).await?
            }
            RouteId::RestoreNamespace => {
                let message = "a browser must send a backup as application/octet-stream";
                self.check_browser(|media| media == b"application/octet-stream", message)?;
                self.refuse_parameters_except("a restore", &["existing"])?;
                let wanted = self.parameters(RestoreNamespace);
                let caller = self.caller();
                Box::pin(restore::respond(server, &caller, parts, wanted, body)).await?
            }
            RouteId::GetBackupKey => {
                let contents = server.api.keyring.identity().backup_key_file();
                reply(GetBackupKey, &BackupKeyFile { contents })
            }
            RouteId::SetBackupSchedule => {
                let change = decode(SetBackupSchedule, bytes)?;
                let backups = server.schedule_backups(credential, change).await?;
                reply(SetBackupSchedule, &backups)
            }
            RouteId::EndBackupSchedule => {
                server.end_backup_schedule(credential).await?;
                reply(EndBackupSchedule, &Empty {})
            }

            RouteId::ListFaults => reply(ListFaults, &faults::list(injector()?)),
            RouteId::InjectFaults => {
                faults::inject(injector()?, &server.replica.view(), &bytes)?;
                reply(InjectFaults, &faults::list(injector()?))
            }
            RouteId::RemoveFaults => {
                injector()?.heal();
                reply(RemoveFaults, &faults::list(injector()?))
            }

            RouteId::CreateLink => {
                let request = decode(CreateLink, bytes)?;
                reply(CreateLink, &dashboard::link(server, parts, user, request)?)
            }
            RouteId::SignOut => {
                dashboard::sign_out(parts)?;
                reply(SignOut, &Empty {})
            }
            RouteId::SignIn => {
                let request = decode(SignIn, bytes)?;
                reply(SignIn, &dashboard::sign_in(server, parts, &request)?)
            }
            RouteId::ListRequests => {
                let namespace = self.parameters(ListRequests).namespace;
                let counts = requests::list(server, user, &namespace).await?;
                reply(ListRequests, &counts)
            }
            RouteId::GetHistory => {
                let history = dashboard::history::get(server, user, self.parameters(GetHistory));
                reply(GetHistory, &Box::pin(history).await?)
            }
            RouteId::ListConnections => {
                reply(ListConnections, &dashboard::calls(server, user).await)
            }
        })
    }

    /// Serves images and volume files to other members, and receives the files of a restore.
    async fn transfer(&self, route: RouteId, chunk: Bytes) -> Result<Body, Status> {
        let copies = self.server.api.copies();
        let volumes = self.server.api.volumes();
        match route {
            RouteId::OfferImage => {
                let image = self.parameters(OfferImage);
                copies
                    .offer(&image.name)
                    .await
                    .map(|()| Body::empty())
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::ReadImage => {
                let image = self.parameters(ReadImage);
                let checksum = image.checksum.unwrap_or_default();
                let contents = copies.contents(&image.node, &image.name, &checksum).await;
                contents
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::ReadVolume => {
                let volume = self.parameters(ReadVolume);
                let files = volumes.files(&volume.node, &volume.name).await;
                files
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::SnapshotVolumes => {
                let wanted = self.parameters(SnapshotVolumes);
                let names = wanted.name.split(',').map(str::to_owned).collect();
                let frames = volumes.snapshot(&wanted.node, names).await;
                frames
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::UploadVolume => {
                let place = self.parameters(UploadVolume);
                let offset = place
                    .offset
                    .ok_or_else(|| Status::bad_request("the query must have the piece's offset"))?;
                let uploaded = volumes.upload(&place.node, &place.upload, offset, chunk);
                uploaded
                    .await
                    .map(|()| Body::empty())
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            _ => unreachable!("{route:?} is not a transfer"),
        }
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
        let report = match manifest {
            Ok(manifest) => {
                body.count(length + manifests::size(&manifest))?;
                manifests::run(&self.caller(), verb, &options, &manifest).await
            }
            Err(report) => report,
        };
        let response = manifests::respond(&report, accept(&parts.headers).as_deref());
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

    /// Checks what all routes for databases require, and returns the authorized claim.
    fn database(&self) -> Result<databases::Claim, Status> {
        if self.parts.method == http::Method::POST {
            self.check_browser(
                |media| media.starts_with(b"application/json"),
                "a browser must send SQL as application/json",
            )?;
        }
        self.refuse_parameters_except("this path", &["database"])?;
        self.database.clone().ok_or_else(Status::unknown_path)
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

    /// Rejects statements from another site's page, or with a parameter such as `dryRun`.
    fn check_sql_request(&self) -> Result<(), Status> {
        let message = "a browser must send SQL as application/json";
        self.check_browser(|media| media.starts_with(b"application/json"), message)?;
        self.refuse_parameters_except("this path", &["database"])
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
