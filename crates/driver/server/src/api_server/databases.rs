//! Connects `coracle-sqlite` to a member, and serves the routes of `coracle sql`. A build without
//! the feature `sqlite` has `databases/absent.rs` instead.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use axum::body::Body;
use bytes::Bytes;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::{ObjectKey, Reason, Request, Response, Status, UserInfo};
use coracle_engine::Requester;
use coracle_node_driver::node::Nodes;
use coracle_peers::Network;
use coracle_raft::MemberId;
use coracle_routes::types::{
    AppliedMigrations, Blob, DatabaseParameters, MigrationRequest, SqlRequest, SqlResult,
    SqlResults, SqlRow,
};
use coracle_runtime::budget::Budgets;
use coracle_runtime::{
    ByteStream, DatabaseConnection as _, DatabaseError, DatabaseHost, OpenError, SqlRows, SqlValue,
};
pub(crate) use coracle_sqlite::Claim;
use coracle_sqlite::{Connection, Gateway, Member, Migration, Peer, VirtualTime, Volumes};
use coracle_store::{Transaction, View};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, header};
use serde_json::{Value, json};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use crate::api_server::ApiServer;

/// The buffer between another member's connection and its session, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// A member's access to databases.
#[derive(Debug)]
pub struct Databases(Arc<Gateway>);

impl Databases {
    pub fn new(api: &Weak<ApiServer>, nodes: &Nodes) -> Self {
        let member: Weak<ApiServer> = Weak::clone(api);
        let gateway = Gateway::new(member, Arc::clone(&nodes.databases));
        Self(Arc::new(gateway))
    }

    /// Returns the access for the member's pods.
    pub fn host(&self) -> Result<Arc<dyn DatabaseHost>, DatabaseError> {
        Ok(Arc::<Gateway>::clone(&self.0))
    }

    /// Serves another member over a stream that `transport` carries.
    #[expect(
        clippy::unnecessary_wraps,
        reason = "it fails in a build without SQLite"
    )]
    pub(crate) fn accept(
        &self,
        network: &Network,
        from: MemberId,
        transport: impl FnOnce(ByteStream) -> BoxFuture<'static, ()>,
    ) -> Result<(), DatabaseError> {
        let node = network.peer_table.name(from);
        let peer = if network.peer_table.is_full(from) {
            Peer::Member { node }
        } else {
            Peer::Worker { node }
        };
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let transport = transport(Box::pin(near.compat()));
        self.0.serve(Box::pin(far.compat()), transport, peer);
        Ok(())
    }

    pub(crate) async fn run(
        &self,
        claim: Claim,
        user: &UserInfo,
        request: SqlRequest,
    ) -> Result<SqlResults, Status> {
        let mut connection = self.connect(claim, user).await?;
        let results = connection.script(request.sql).await;
        let results = results.map_err(|error| status(&error, &error))?;
        if connection.in_transaction() {
            return Err(Status::bad_request(
                "the last transaction has no COMMIT, so it was rolled back",
            ));
        }
        Ok(SqlResults {
            results: results
                .into_iter()
                .filter(|result| !is_internal(result))
                .map(to_json)
                .collect(),
            changes: connection.counters().changes,
        })
    }

    /// Migrates a database. If that changes one with tables, `keep` saves its files first.
    pub(crate) async fn migrate(
        &self,
        mut claim: Claim,
        user: &UserInfo,
        request: MigrationRequest,
        keep: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<AppliedMigrations, Status> {
        self.refuse_deleted(&claim)?;
        if request.create {
            let unnamed = "only a claim called sqlite.ACCOUNT.SCOPE.LABEL or sqlite.ACCOUNT.LABEL can be created";
            claim = claim
                .on_demand()
                .ok_or_else(|| Status::bad_request(unnamed))?;
        }
        let mut connection = self.connect(claim, user).await?;
        let count = request.migrations.len();
        let risks_data = coracle_sqlite::migration_risks_data(&mut connection, count).await;
        // The copy is of one moment, so writers need not wait for it.
        if risks_data.map_err(|error| status(&error, &error))? && !request.force {
            keep.await?;
        }
        let migrations = request.migrations.into_iter().map(|script| Migration {
            name: script.name,
            sql: script.sql,
        });
        let migrations: Vec<Migration> = migrations.collect();
        match coracle_sqlite::migrate(connection, migrations).await {
            Ok(applied) => Ok(AppliedMigrations { applied }),
            Err(error) => Err(match error.database_error() {
                Some(cause) => status(cause, &error),
                None => Status::failure(409, Some(Reason::Conflict), error.to_string()),
            }),
        }
    }

    pub(crate) async fn export(
        &self,
        claim: Claim,
        user: &UserInfo,
    ) -> Result<http::Response<Body>, Status> {
        let mut connection = self.connect(claim.existing(), user).await?;
        // Read the first part now, so that a failure to begin gets a status of its own.
        let first = connection.export().await;
        let first = first.map_err(|error| status(&error, &error))?;
        let rest = stream::try_unfold(connection, |mut connection| async move {
            let chunk = connection.export().await?;
            Ok::<_, DatabaseError>((!chunk.is_empty()).then_some((chunk, connection)))
        });
        let chunks = stream::iter([Ok(first)]).chain(rest);
        let mut response = http::Response::new(Body::from_stream(chunks));
        let media_type = HeaderValue::from_static("application/octet-stream");
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, media_type);
        Ok(response)
    }

    /// Replaces a database. If it has tables, `keep` saves its present files just before that.
    pub(crate) async fn import(
        &self,
        claim: Claim,
        user: &UserInfo,
        length: u64,
        mut file: BoxStream<'static, Result<Bytes, Status>>,
        keep: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<(), Status> {
        self.refuse_deleted(&claim)?;
        let failed = |error: DatabaseError| status(&error, &error);
        let mut connection = self.connect(claim.clone().for_import(), user).await?;
        connection.begin_import(length).await.map_err(failed)?;
        while let Some(part) = file.next().await {
            connection.import_part(part?).await.map_err(failed)?;
        }
        let keeping = Box::pin(async {
            let sql = "SELECT 1 FROM sqlite_schema LIMIT 1".to_owned();
            let schema = self.run(claim, user, SqlRequest { sql }).await;
            // A database that cannot be read may still have data that an expert could save.
            if schema.is_ok_and(|it| it.results.iter().all(|result| result.rows.is_empty())) {
                return Ok(());
            }
            keep.await
        });
        // A later commit would be in neither the kept files nor the new database.
        let kept = connection.without_writers(keeping).await;
        kept.map_err(failed)??;
        connection.commit_import().await.map_err(failed)
    }

    /// Whoever fills a database after deleting its claim expects a new one, and would lose it all.
    fn refuse_deleted(&self, claim: &Claim) -> Result<(), Status> {
        if self.0.is_terminating(claim) {
            let message = format!(
                "the claim {} is being deleted; keep it with `coracle volume cancel`, or delete its workload to let that finish",
                claim.name()
            );
            return Err(Status::failure(409, Some(Reason::Conflict), message));
        }
        Ok(())
    }

    async fn connect(&self, claim: Claim, user: &UserInfo) -> Result<Connection, Status> {
        let name = claim.name().to_owned();
        let connection = self.0.connect(claim, &user.name).await;
        connection.map_err(|error| match error {
            DatabaseError::NoSuchDatabase => Status::not_found(&PERSISTENT_VOLUME_CLAIMS, &name),
            error => status(&error, &error),
        })
    }
}

/// Finds the claim that a request names.
pub(crate) fn find(view: &View, target: &DatabaseParameters) -> Result<Claim, Status> {
    let DatabaseParameters {
        namespace,
        resource,
        name,
        database,
    } = target;
    let registry = view.registry();
    let unknown = || Status::bad_request(format!("there is no resource {resource:?}"));
    let resource = &registry
        .by_name(resource)
        .ok_or_else(unknown)?
        .group_resource;
    if *resource == PERSISTENT_VOLUME_CLAIMS {
        return match database {
            None => Ok(Claim::named(namespace, name)),
            Some(_) => Err(Status::bad_request(
                "a claim has only one database, so it takes no label",
            )),
        };
    }
    let key = ObjectKey::new(resource.clone(), namespace, name);
    let workload = view.object(&key);
    let workload = workload.ok_or_else(|| Status::not_found(resource, name))?;
    let label = database.as_deref().unwrap_or("default");
    Claim::of_workload(view, workload, label).map_err(|_| {
        Status::bad_request(format!(
            "{name:?} cannot have a database {label:?}: name a claim, a pod or the workload at the \
             top, and a label of letters, digits, '-', '_' and '.'"
        ))
    })
}

fn status(cause: &DatabaseError, message: &impl std::fmt::Display) -> Status {
    let message = message.to_string();
    match cause {
        DatabaseError::Statement(_) | DatabaseError::Full => Status::bad_request(message),
        // Clients repeat a request after a 503, so an unknown outcome must not get one.
        DatabaseError::Unavailable(_) => {
            Status::failure(503, Some(Reason::ServiceUnavailable), message)
        }
        _ => Status::failure(500, Some(Reason::InternalError), message),
    }
}

/// Whether a result is that of the query with which `ALTER TABLE` checks the existing rows. SQLite
/// leaks that query's column, and no other statement can call its function.
fn is_internal(result: &SqlRows) -> bool {
    result.rows.is_empty()
        && matches!(&result.columns[..], [name] if name.starts_with("sqlite_fail("))
}

fn to_json(result: SqlRows) -> SqlResult {
    let cell = |value: SqlValue| match value {
        SqlValue::Null => Value::Null,
        SqlValue::Integer(number) => number.into(),
        SqlValue::Real(number) if number.is_finite() => number.into(),
        SqlValue::Real(number) => number.to_string().into(),
        SqlValue::Text(text) => text.into_string().into(),
        SqlValue::Blob(bytes) => json!(Blob {
            blob: hex::encode(bytes)
        }),
    };
    let row = |values: Box<[SqlValue]>| SqlRow::new(&Vec::from_iter(values.into_iter().map(cell)));
    SqlResult {
        columns: result.columns,
        rows: result.rows.into_iter().map(row).collect(),
    }
}

impl Member for ApiServer {
    fn state(&self) -> View {
        self.replica.local_view()
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(self.replica.read())
    }

    fn request(&self, request: Request, along: Option<Transaction>) -> BoxFuture<'_, Response> {
        let Some(along) = along else {
            return self.respond(request);
        };
        let requester = Requester::With(Arc::new(along));
        Box::pin(async move {
            let reply = self.answer_from(self, request, requester, None, None, None);
            reply.await.into_response()
        })
    }

    fn is_worker(&self) -> bool {
        self.replica.is_worker
    }

    fn budgets(&self) -> Budgets {
        self.nodes.budgets.clone()
    }

    fn upstream(&self) -> BoxFuture<'_, Result<String, OpenError>> {
        Box::pin(async move {
            let network = self.peers.network();
            let network = network.ok_or_else(|| OpenError::other("the member is starting"))?;
            network.upstream_name().await
        })
    }

    fn volumes_of(&self, node: &str) -> Option<Arc<dyn Volumes>> {
        self.nodes.replicated.volumes_of(node)
    }

    fn temporary_directory(&self, node: &str) -> Option<PathBuf> {
        self.nodes.replicated.directory_of(node)
    }

    fn dial(&self, node: &str) -> BoxFuture<'static, Result<ByteStream, OpenError>> {
        let remote = self.peers.remote_member(node);
        let absent = OpenError::unreachable(format!("node {node:?} is not running"));
        Box::pin(async move {
            let (network, member) = remote.ok_or(absent)?;
            network.dial_databases(member).await
        })
    }

    fn is_unresponsive(&self, node: &str) -> bool {
        match self.nodes.replicated.virtual_time.of(&self.data_plane.node) {
            Some(own) => !own.reaches(node),
            None => self.peers.is_unresponsive(node),
        }
    }

    fn virtual_time(&self) -> Option<VirtualTime> {
        let clock = self.replica.clock.clone();
        clock
            .is_virtual()
            .then(|| VirtualTime::new(self.fork_rng(), move || clock.now().wall))
    }
}
