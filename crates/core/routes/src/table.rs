//! The route table.
//!
//! A row reads `Name: METHOD "path" (Parameters, Request) -> Response { rules }`. It states only
//! the rules that differ from [`Rules::DEFAULT`].

use coracle_api::cluster::settings::ClusterSettings;
use coracle_engine::recovery::namespace::requests::RestoreRequest;
use coracle_key_value::VALUE_BYTES_MAX;
use coracle_why::{Backups, Explanation, Overview, Verdicts};

use crate::payload::{
    Binary, Fields, Json, LargeJson, Manifest, NoBody, OrDefault, Payload, Pem, Wave,
};
use crate::route::{Consistency, Operation, Permission, Route, Rules, Slot};
#[allow(clippy::wildcard_imports, reason = "the table names every type")]
use crate::types::*;

/// The largest JSON request. The longest one has a certificate signing request.
pub const JSON_BYTES_MAX: usize = 64 << 10;
/// The largest request for a dashboard link or session.
pub const DASHBOARD_BYTES_MAX: usize = 1024;
/// The largest manifest in one request.
pub const MANIFEST_BYTES_MAX: usize = 8 << 20;
/// The largest call of a component, and the largest result. wasmtime's values take up to 40 times
/// as much memory while the call runs.
pub const CALL_BYTES_MAX: usize = 1028 << 10;
/// The largest request with SQL statements or migrations.
pub const SQL_BYTES_MAX: usize = 8 << 20;
/// The largest image of a namespace. It must fit in a client's share of the request bodies.
pub const NAMESPACE_IMAGE_BYTES_MAX: usize = 48 << 20;
/// The largest piece of a volume's upload.
pub const UPLOAD_PIECE_BYTES_MAX: usize = 1 << 20;
/// The largest request of a restore's client. It may have the largest object and half a MiB more.
pub const RESTORE_REQUEST_BYTES_MAX: usize = 8 << 20;
/// The largest step of a capture. It may name a page of files with the longest paths.
pub const CAPTURE_STEP_BYTES_MAX: usize = 4 << 20;

const TRANSFERS: Permission = Permission::Masters {
    because: "this route reaches the images and the volumes of every namespace",
};
const RESTORES: Permission = Permission::Masters {
    because: "a restore writes any object and any file of a namespace",
};
const SCHEDULE: Permission = Permission::Masters {
    because: "a schedule writes and removes backups on a member's machine",
};
const FAULTS: Permission = Permission::Masters {
    because: "a fault reaches the requests of every user",
};

/// Turns each row into a unit struct that implements [`Operation`], a variant of [`RouteId`], and
/// an element of [`ROUTES`].
macro_rules! routes {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $method:ident $path:literal ($parameters:ty, $request:ty) -> $response:ty {
            $($rule:ident: $value:expr,)*
        }
    )+) => {
        /// The name of a row, for the server to dispatch on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum RouteId {
            $($(#[doc = $doc])+ $name,)+
        }

        /// All rows, in the order in which the server tries them.
        pub const ROUTES: &[&Route] = &[$($name::ROUTE,)+];

        $(
            $(#[doc = $doc])+
            #[derive(Clone, Copy, Debug)]
            pub struct $name;

            impl Operation for $name {
                const ROUTE: &'static Route = &Route {
                    id: RouteId::$name,
                    description: concat!($($doc, "\n"),+),
                    method: http::Method::$method,
                    path: $path,
                    rules: Rules { $($rule: $value,)* ..Rules::DEFAULT },
                    parameters: std::any::type_name::<$parameters>,
                    request: <$request>::content,
                    response: <$response>::content,
                };
                type Parameters = $parameters;
                type Request = $request;
                type Response = $response;
            }
        )+
    };
}

routes! {
    // Manifests

    /// Applies every object of a manifest.
    ///
    /// The response is JSON if `Accept` names `application/json`, and otherwise a line of text for
    /// each object. A failed apply also responds with its report, under the status code in `code`.
    Apply: POST "/apply" (ApplyParameters, Manifest) -> ApplyReport {
        permission: Permission::PerObject,
        body_bytes_max: Some(MANIFEST_BYTES_MAX),
        slot: Slot::RequestThenStream,
    }
    /// Deletes every object of a manifest.
    ///
    /// The response is like that of an apply. A deletion takes only the parameters `namespace`,
    /// `dryRun`, `foreground` and `wait`.
    Delete: POST "/delete" (ApplyParameters, Manifest) -> ApplyReport {
        permission: Permission::PerObject,
        body_bytes_max: Some(MANIFEST_BYTES_MAX),
        slot: Slot::RequestThenStream,
    }
    /// Waits for the objects that a manifest names as an apply does, but writes nothing.
    ///
    /// The response is like that of an apply. It takes the parameters `namespace`, `failAfter` and
    /// `wait`, and needs the last one.
    Wait: POST "/wait" (ApplyParameters, Manifest) -> ApplyReport {
        permission: Permission::PerObject,
        body_bytes_max: Some(MANIFEST_BYTES_MAX),
        slot: Slot::RequestThenStream,
    }

    // Health

    /// Summarizes the health of the cluster, and says whether it needs attention.
    ///
    /// The status code is 200 whatever the verdict is.
    GetStatus: GET "/status" (StatusParameters, NoBody) -> Json<Overview> {
        permission: Permission::PerObject,
    }
    /// Explains the state of an object.
    Explain: GET "/why" (ExplainParameters, NoBody) -> Json<Explanation> {
        permission: Permission::PerObject,
    }
    /// Lists the objects that an explanation would not call healthy.
    ListVerdicts: GET "/verdicts" (StatusParameters, NoBody) -> Json<Verdicts> {
        permission: Permission::PerObject,
    }
    /// Lists the node ports that this member has opened.
    ListPorts: GET "/ports" ((), NoBody) -> Json<OpenPorts> {}
    /// Returns the name and the address at which clients reach the cluster.
    GetAddress: GET "/address" ((), NoBody) -> Json<ClusterAddress> {
        permission: Permission::PerObject,
        consistency: Consistency::Local,
    }

    // The key-value store and component calls

    /// Lists the key-value buckets of a namespace.
    ListBuckets: GET "/namespaces/{namespace}/keyvalues"
        (NamespaceParameters, NoBody) -> Json<BucketList> {
        permission: Permission::KeyValues { verb: "list" },
        slot: Slot::Stream,
    }
    /// Lists the keys of a bucket.
    ListKeys: GET "/namespaces/{namespace}/keyvalues/{serviceAccount}/{bucket}/keys"
        (BucketParameters, NoBody) -> Json<KeyList> {
        permission: Permission::KeyValues { verb: "list" },
        slot: Slot::Stream,
    }
    /// Deletes all keys of a bucket.
    ClearBucket: DELETE "/namespaces/{namespace}/keyvalues/{serviceAccount}/{bucket}/keys"
        (BucketParameters, NoBody) -> Json<DeletedKeys> {
        permission: Permission::KeyValues { verb: "deletecollection" },
        slot: Slot::Stream,
    }
    /// Reads the value of a key.
    GetValue: GET "/namespaces/{namespace}/keyvalues/{serviceAccount}/{bucket}/value"
        (KeyParameters, NoBody) -> Binary {
        permission: Permission::KeyValues { verb: "get" },
        slot: Slot::Stream,
    }
    /// Writes the value of a key.
    SetValue: PUT "/namespaces/{namespace}/keyvalues/{serviceAccount}/{bucket}/value"
        (KeyParameters, Binary) -> Json<Empty> {
        permission: Permission::KeyValues { verb: "update" },
        body_bytes_max: Some(VALUE_BYTES_MAX),
        slot: Slot::Stream,
    }
    /// Deletes a key.
    DeleteValue: DELETE "/namespaces/{namespace}/keyvalues/{serviceAccount}/{bucket}/value"
        (KeyParameters, NoBody) -> Json<Empty> {
        permission: Permission::KeyValues { verb: "delete" },
        slot: Slot::Stream,
    }
    /// Calls a function that a pod's component exports.
    ///
    /// The body is a call in WAVE, such as `add(1, 2)`. A browser must send it as
    /// `application/wave`. The response is the result as one line of WAVE, or empty.
    CallComponent: POST "/namespaces/{namespace}/{resource}/{name}/call"
        (CallParameters, Wave) -> Wave {
        permission: Permission::Call,
        body_bytes_max: Some(CALL_BYTES_MAX),
        slot: Slot::Stream,
    }

    // SQLite databases

    /// Runs SQL statements in order, until one fails.
    ///
    /// Each statement is a transaction, unless the text has `BEGIN` and `COMMIT`.
    RunSql: POST "/namespaces/{namespace}/{resource}/{name}/sql"
        (DatabaseParameters, Json<SqlRequest>) -> LargeJson<SqlResults> {
        permission: Permission::Databases { verb: "update" },
        body_bytes_max: Some(SQL_BYTES_MAX),
        slot: Slot::Stream,
    }
    /// Applies the migrations that a database lacks, each in a transaction.
    ///
    /// A database with tables is kept first. If that fails, the response is 507.
    MigrateDatabase: POST "/namespaces/{namespace}/{resource}/{name}/migrations"
        (DatabaseParameters, Json<MigrationRequest>) -> Json<AppliedMigrations> {
        permission: Permission::Databases { verb: "update" },
        body_bytes_max: Some(SQL_BYTES_MAX),
        slot: Slot::Stream,
    }
    /// Streams a consistent copy of a database, as a plain SQLite file.
    ExportDatabase: GET "/namespaces/{namespace}/{resource}/{name}/database"
        (DatabaseParameters, NoBody) -> Binary {
        permission: Permission::Databases { verb: "get" },
        slot: Slot::Stream,
    }
    /// Replaces a database with a plain SQLite file, in one step.
    ///
    /// The request must have a `Content-Length`, and the file must fit in the claim beside the
    /// current database.
    ImportDatabase: PUT "/namespaces/{namespace}/{resource}/{name}/database"
        (DatabaseParameters, Binary) -> Json<Empty> {
        permission: Permission::Databases { verb: "update" },
        slot: Slot::Stream,
    }

    // Diagnostics

    /// Records a CPU profile of a running WebAssembly container, for the Firefox Profiler.
    ///
    /// The response begins when the recording has ended.
    RecordProfile: GET "/namespaces/{namespace}/pods/{name}/profile"
        (ProfileParameters, NoBody) -> Binary {
        permission: Permission::Exec,
        slot: Slot::Stream,
    }
    /// Streams the core dump of a WebAssembly container's last dumped trap.
    ReadCoreDump: GET "/namespaces/{namespace}/pods/{name}/coredump"
        (ContainerParameters, NoBody) -> Binary {
        permission: Permission::Exec,
        slot: Slot::Stream,
    }

    // Images and volumes

    /// Describes one image, if the request has a query.
    InspectImage: GET "/images" (NameParameters, NoBody) -> Json<ImageDetails> {
        needs_query: true,
    }
    /// Lists the images.
    ListImages: GET "/images" ((), NoBody) -> Json<ImageList> {}
    /// Imports a WebAssembly program or the archive of a container image.
    ImportImage: PUT "/images" (NameParameters, Binary) -> Json<ImportedImage> {}
    /// Removes an image from all nodes.
    ///
    /// An imported image that a workload needs is refused with 409.
    RemoveImage: DELETE "/images" (ImageRemovalParameters, NoBody) -> Json<Empty> {}
    /// Removes the imported images that no pod and no pod template refers to.
    PruneImages: DELETE "/images/unused" (PruneParameters, NoBody) -> Json<PrunedImages> {
        slot: Slot::Stream,
    }
    /// Describes one image of the namespace, if the request has a query.
    InspectNamespaceImage: GET "/namespaces/{namespace}/images"
        (NamespaceImageParameters, NoBody) -> Json<ImageDetails> {
        permission: Permission::Images { verb: "list" },
        needs_query: true,
    }
    /// Lists the images that belong to a namespace.
    ListNamespaceImages: GET "/namespaces/{namespace}/images"
        (NamespaceParameters, NoBody) -> Json<ImageList> {
        permission: Permission::Images { verb: "list" },
    }
    /// Imports a WebAssembly program, or an OCI archive of one, that only one namespace may run.
    ///
    /// The response has the name for a pod's `image`. At the namespace's quota, the oldest images
    /// that are not in use make room. If they cannot, the image is refused with 403.
    ImportNamespaceImage: PUT "/namespaces/{namespace}/images"
        (NamespaceImageParameters, Binary) -> Json<ImportedImage> {
        permission: Permission::Images { verb: "update" },
        body_bytes_max: Some(NAMESPACE_IMAGE_BYTES_MAX),
        slot: Slot::Stream,
    }
    /// Removes an image of a namespace from all nodes.
    ///
    /// An image that a workload needs is refused with 409.
    RemoveNamespaceImage: DELETE "/namespaces/{namespace}/images"
        (NamespaceImageRemovalParameters, NoBody) -> Json<Empty> {
        permission: Permission::Images { verb: "delete" },
        slot: Slot::Stream,
    }
    /// Removes the images of a namespace that no pod and no pod template refers to.
    PruneNamespaceImages: DELETE "/namespaces/{namespace}/images/unused"
        (NamespacePruneParameters, NoBody) -> Json<PrunedImages> {
        permission: Permission::Images { verb: "delete" },
        slot: Slot::Stream,
    }
    /// Asks this member to keep a copy of an imported image. Members send this to each other.
    OfferImage: POST "/images/offer" (TransferParameters, NoBody) -> NoBody {
        permission: TRANSFERS,
    }
    /// Streams a node's copy of an image. Members send this to each other.
    ReadImage: GET "/images/contents" (TransferParameters, NoBody) -> Binary {
        permission: TRANSFERS,
    }
    /// Lists the replicated volumes, with the current state and lag of each copy.
    ListVolumes: GET "/volumes" ((), NoBody) -> Json<VolumeList> {}
    /// Streams the files of a local volume as an archive. Members send this to each other.
    ReadVolume: GET "/volumes/files" (TransferParameters, NoBody) -> Binary {
        permission: TRANSFERS,
    }
    /// Takes one step in capturing a node's volumes for a backup, for which it pauses their pods.
    /// Members send this to each other.
    CaptureVolumes: POST "/volumes/capture" (CaptureParameters, Binary) -> Binary {
        permission: TRANSFERS,
        body_bytes_max: Some(CAPTURE_STEP_BYTES_MAX),
    }
    /// Uploads one piece of the archive from which a node restores a volume.
    UploadVolume: PUT "/volumes/files" (UploadParameters, Binary) -> NoBody {
        permission: TRANSFERS,
        body_bytes_max: Some(UPLOAD_PIECE_BYTES_MAX),
    }
    /// Lists the files that a node keeps of deleted and replaced claims.
    ListKeptFiles: GET "/volumes/kept" (KeptListParameters, NoBody) -> Json<KeptList> {
        permission: TRANSFERS,
    }
    /// Lists the kept files of all nodes, and says which of them have every synced write.
    ListKeptVersions: GET "/volumes/kept/versions" ((), NoBody) -> Json<KeptInventory> {
        permission: TRANSFERS,
    }
    /// Says how much a restore or a conversion may write to a node before it purges an only copy.
    GetRoom: GET "/volumes/kept/room" (KeptListParameters, NoBody) -> Json<RoomForWork> {
        permission: TRANSFERS,
    }
    /// Destroys kept files on a node.
    PurgeKeptFiles: DELETE "/volumes/kept" (KeptParameters, NoBody) -> Json<Empty> {
        permission: TRANSFERS,
    }
    /// Cancels the deletion of a claim that is still terminating, and of its volume.
    CancelClaimDeletion: POST "/volumes/cancel-deletion" (ClaimParameters, NoBody) -> Json<Empty> {
        permission: TRANSFERS,
    }

    // Members

    /// Lists the members, with the status of those that answer.
    ListMembers: GET "/members" ((), NoBody) -> Json<MemberList> {
        consistency: Consistency::Local,
    }
    /// Gives this member the address of a peer that it cannot find.
    MeetMember: POST "/members/meet" (AddressParameters, NoBody) -> Json<FoundMember> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Opens this member's ports in the unknown networks that its machine is in.
    TrustNetwork: POST "/members/trust-network" ((), NoBody) -> Json<TrustedNetworks> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Asks the leader to hand its leadership to a member.
    TransferLeader: POST "/members/transfer-leader" (MemberParameters, NoBody) -> Json<Empty> {}
    /// Makes a member a voter.
    PromoteMember: POST "/members/promote" (MemberParameters, NoBody) -> Json<Empty> {
        consistency: Consistency::Linearizable,
    }
    /// Predicts which data the removal of a member would make unavailable.
    ForecastRemoval: GET "/members/removal" (MemberParameters, NoBody) -> Json<RemovalForecast> {
        consistency: Consistency::Linearizable,
    }
    /// Removes a member permanently, with its node and its pods.
    ///
    /// A running member first stops its pods with data, and gives up the copies that their volumes
    /// need. That goes on if the client leaves. The response is 409 if data would become
    /// unavailable or may be unsaved, and 504 if the removal is still under way.
    RemoveMember: POST "/members/remove" (RemovalParameters, NoBody) -> Json<Removal> {
        consistency: Consistency::Linearizable,
        may_revoke_caller: true,
        slot: Slot::Stream,
    }
    /// Stops a member.
    StopMember: POST "/members/stop" (MemberParameters, NoBody) -> Json<StopReport> {}
    /// Starts a stopped member that shares this process.
    StartMember: POST "/members/start" (MemberParameters, NoBody) -> Json<Empty> {}
    /// Stops this process. A leader first hands its leadership over.
    Shutdown: POST "/shutdown" ((), NoBody) -> Json<Empty> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Predicts which workloads would be left without a working pod if a member stopped.
    GetStopRisks: GET "/shutdown/risks" (StopRiskParameters, NoBody) -> Json<StopRisks> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Lets pods save and other members take over, and reports what was not saved.
    ///
    /// The process then stops on a request to shut down, or after five seconds.
    PrepareShutdown: POST "/shutdown/prepare" ((), NoBody) -> Json<StopReport> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Lets the pods of all members save, and then stops the other members.
    ///
    /// The process then stops on a request to shut down, or after five seconds.
    PrepareClusterShutdown: POST "/shutdown/cluster" ((), NoBody) -> Json<StopReport> {
        consistency: Consistency::Local,
    }
    /// Lets this member's pods save. The member that shuts the cluster down sends this.
    ///
    /// The process then stops on a request to shut down, or after 35 minutes.
    SaveClaims: POST "/shutdown/save" ((), NoBody) -> Json<StopReport> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }
    /// Keeps Compose services running during a stop, for the pods of other members.
    ///
    /// The member that shuts the cluster down repeats this, because it lasts for 30 seconds.
    HoldServices: POST "/shutdown/hold" ((), Json<HeldServices>) -> Json<NeededServices> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Terminates all of this member's pods, once those of all members have saved.
    ///
    /// The process then stops on a request to shut down, or after 35 minutes.
    StopPods: POST "/shutdown/pods" ((), NoBody) -> Json<StopReport> {
        consistency: Consistency::Local,
        is_served_by_workers: true,
    }

    // Joining

    /// Returns the certificate of the cluster's CA. A joining machine checks it against its token.
    GetCa: GET "/ca" ((), NoBody) -> Pem {
        permission: Permission::Public,
    }
    /// Admits a machine that has a join token. `coracle join` sends this.
    Join: POST "/join" ((), JoinRequest) -> JoinResponse {
        permission: Permission::Public,
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Lists the join tokens, without their secrets.
    ListTokens: GET "/tokens" ((), NoBody) -> Json<TokenList> {}
    /// Creates a join token.
    CreateToken: POST "/tokens" ((), Fields<TokenRequest>) -> Json<NewToken> {
        permission: Permission::Masters { because: "a joining machine gets the cluster's keys" },
        body_bytes_max: Some(JSON_BYTES_MAX),
        consistency: Consistency::Linearizable,
    }
    /// Revokes a join token. The members that joined with it stay.
    RevokeToken: DELETE "/tokens" (TokenParameters, NoBody) -> Json<Empty> {
        consistency: Consistency::Linearizable,
    }

    // Credentials

    /// Signs a client certificate for a user.
    ///
    /// Only `system:masters` may name a group that begins with `system:`.
    SignUser: POST "/users" ((), Fields<UserRequest>) -> Json<UserCertificate> {
        body_bytes_max: Some(JSON_BYTES_MAX),
        consistency: Consistency::Linearizable,
    }
    /// Revokes all certificates that name a user.
    ///
    /// A name that no certificate is known for and no role binding has is refused with 404.
    RevokeUser: POST "/users/revoke" (RevocationParameters, NoBody) -> Json<Empty> {
        permission: Permission::Masters { because: "a revocation can lock out any user" },
        consistency: Consistency::Linearizable,
        may_revoke_caller: true,
    }
    /// Replaces the cluster's CAs, its ServiceAccount key and all tokens.
    ReplaceKeys: POST "/keys/replace" ((), NoBody) -> Json<NewCredentials> {
        permission: Permission::Masters { because: "new keys invalidate every client's credentials" },
        consistency: Consistency::Linearizable,
        may_revoke_caller: true,
    }

    // Settings and backups

    /// Returns the cluster-wide settings.
    GetSettings: GET "/settings" ((), NoBody) -> Json<ClusterSettings> {}
    /// Changes the named settings, and returns all of them.
    ChangeSettings: PUT "/settings" ((), Json<SettingsChange>) -> Json<ClusterSettings> {
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Streams an encrypted backup of the cluster.
    ///
    /// The backup itself records any image or volume that the member could not get, which
    /// `coracle snapshot inspect` lists.
    SaveSnapshot: POST "/snapshot" ((), OrDefault<Fields<SnapshotRequest>>) -> Binary {
        permission: Permission::Masters { because: "a backup has the keys of the cluster" },
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Restores one namespace from the backup in the body, with its claims, keys and images.
    ///
    /// The request must have a `Content-Length`. The cluster's own key opens the backup, unless the
    /// header `Coracle-Backup-Passphrase` has a passphrase, or `Coracle-Backup-Key` the contents of
    /// a key file, in Base64. If something exists and may differ, the status code is 409 unless
    /// `existing` says what to do. A restore that succeeds only in part responds with its report,
    /// under the status code 422.
    ///
    /// The member keeps what the restore replaces, and the report's `undo` names it. After a failure,
    /// or if the client disconnects, the cluster brings that state back. The response waits until the
    /// restored workloads answer, and has the status code 422 if they do not.
    RestoreNamespace: POST "/namespaces/{namespace}/restore"
        (RestoreParameters, Binary) -> Json<RestoredNamespace> {
        permission: Permission::Masters { because: "the cluster's key opens every namespace of a backup" },
        slot: Slot::Stream,
    }
    /// Takes one of a client's steps in the restore of a namespace or a claim. The command
    /// `coracle snapshot restore` sends this, so that it need not upload the whole backup.
    ChangeRestore: POST "/namespaces/{namespace}/restore/record"
        (NamespaceParameters, Json<RestoreRequest>) -> NoBody {
        permission: RESTORES,
        body_bytes_max: Some(RESTORE_REQUEST_BYTES_MAX),
    }
    /// Says how far a restore has got.
    GetRestore: GET "/namespaces/{namespace}/restore/record"
        (RestoreStateParameters, NoBody) -> Json<RestoreState> {
        permission: RESTORES,
        slot: Slot::Stream,
    }
    /// Uploads one piece of an image that a restore's plan needs.
    UploadRestoredImage: PUT "/namespaces/{namespace}/restore/images"
        (RestoredImageParameters, Binary) -> NoBody {
        permission: RESTORES,
        body_bytes_max: Some(UPLOAD_PIECE_BYTES_MAX),
    }
    /// Streams this member's backup of what a restore has replaced.
    GetUndo: GET "/namespaces/{namespace}/restore/undos/{name}" (UndoParameters, NoBody) -> Binary {
        permission: Permission::Masters { because: "a backup has the keys of the cluster" },
    }
    /// Returns how much a backup must leave free if it is written to the disk of the member's data.
    GetDiskReserve: GET "/snapshot/reserve" ((), NoBody) -> Json<DiskReserve> {
        permission: Permission::Masters { because: "a backup has the keys of the cluster" },
    }
    /// Returns the key that opens the cluster's backups.
    GetBackupKey: GET "/snapshot/key" ((), NoBody) -> Json<BackupKeyFile> {
        permission: Permission::Masters { because: "a backup has the keys of the cluster" },
        consistency: Consistency::Linearizable,
    }
    /// Creates, changes or resumes the cluster's backup schedule, and returns it.
    ///
    /// The status of the cluster shows the schedule too, with its latest outcome.
    SetBackupSchedule: PUT "/snapshot/schedule" ((), Json<ScheduleChange>) -> Json<Backups> {
        permission: SCHEDULE,
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Ends the cluster's backup schedule. The saved backups stay.
    EndBackupSchedule: DELETE "/snapshot/schedule" ((), NoBody) -> Json<Empty> {
        permission: SCHEDULE,
    }

    // Fault injection

    /// Lists the injected faults. The server must run with `--allow-faults`.
    ListFaults: GET "/faults" ((), NoBody) -> FaultList {
        permission: FAULTS,
    }
    /// Injects a fault or an array of faults, and lists all of them.
    InjectFaults: POST "/faults" ((), NewFaults) -> FaultList {
        permission: FAULTS,
        body_bytes_max: Some(JSON_BYTES_MAX),
    }
    /// Removes all injected faults.
    RemoveFaults: DELETE "/faults" ((), NoBody) -> FaultList {
        permission: FAULTS,
    }

    // The dashboard

    /// Creates a one-time link that signs the caller in to the dashboard.
    CreateLink: POST "/dashboard/links" ((), OrDefault<Json<LinkRequest>>) -> Json<Links> {
        permission: Permission::DashboardUser,
        body_bytes_max: Some(DASHBOARD_BYTES_MAX),
    }
    /// Ends the caller's dashboard session.
    SignOut: DELETE "/dashboard/session" ((), NoBody) -> Json<Empty> {
        permission: Permission::DashboardUser,
    }
    /// Exchanges the code of a link for a session. Only the dashboard's own origin may send this.
    SignIn: POST "/dashboard/session" ((), OrDefault<Json<SessionRequest>>) -> Json<NewSession> {
        permission: Permission::DashboardLink,
        body_bytes_max: Some(DASHBOARD_BYTES_MAX),
    }
    /// Counts the connections to each Service, by the workload that made them.
    ListConnections: GET "/dashboard/calls" ((), NoBody) -> Json<ConnectionList> {
        permission: Permission::DashboardUser,
    }
    /// Counts the HTTP requests to a namespace's guests, and to its Services through the Ingress.
    ListRequests: GET "/dashboard/requests" (RequestParameters, NoBody) -> Json<RequestList> {
        permission: Permission::DashboardUser,
    }
    /// Returns what this member remembers of the last day of a pod, a workload or a Service.
    GetHistory: GET "/dashboard/history" (HistoryParameters, NoBody) -> Json<History> {
        permission: Permission::DashboardUser,
    }
}
