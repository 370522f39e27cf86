//! The handlers for SQLite databases.

use bytes::Bytes;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::{ObjectKey, Status};
use coracle_routes::table::{ImportDatabase, MigrateDatabase, RunSql};
use coracle_routes::types::Empty;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;

use super::{Incoming, Outcome, decode, reply};
use crate::api_server::databases;
use crate::http::request_body::{RequestBody, content_length};

impl Incoming<'_> {
    pub(super) async fn run_sql(&self, bytes: Bytes) -> Outcome {
        let user = &self.request.user;
        let claim = self.database()?;
        let request = decode(RunSql, bytes)?;
        let results = self.server.api.databases.run(claim, user, request);
        Ok(reply(RunSql, &Box::pin(results).await?))
    }

    pub(super) async fn migrate_database(&self, bytes: Bytes) -> Outcome {
        let user = &self.request.user;
        let claim = self.database()?;
        let request = decode(MigrateDatabase, bytes)?;
        let keep = self.keep(
            &claim,
            "; make room, or pass --force to migrate without a copy",
        );
        let applied = self
            .server
            .api
            .databases
            .migrate(claim, user, request, keep);
        Ok(reply(MigrateDatabase, &Box::pin(applied).await?))
    }

    pub(super) async fn export_database(&self) -> Outcome {
        let user = &self.request.user;
        self.refuse_parameters_except("an export", &["database"])?;
        let file = self.server.api.databases.export(self.database()?, user);
        Box::pin(file).await
    }

    pub(super) async fn import_database(&self, body: &mut RequestBody) -> Outcome {
        let user = &self.request.user;
        let claim = self.database()?;
        let length = content_length(self.parts)?;
        let file = body.parts(self.server)?;
        let keep = self.keep(&claim, "");
        Box::pin(
            self.server
                .api
                .databases
                .import(claim, user, length, file, keep),
        )
        .await?;
        Ok(reply(ImportDatabase, &Empty {}))
    }

    /// Returns a future that keeps a database's present files, and refuses the request otherwise.
    fn keep(
        &self,
        claim: &databases::Claim,
        remedy: &'static str,
    ) -> BoxFuture<'static, Result<(), Status>> {
        let namespace = self.parameters(RunSql).namespace;
        let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &namespace, claim.name());
        let keeping = self.server.api.volumes().keep_files_of(key);
        Box::pin(keeping.map_err(move |error| {
            let message =
                format!("the present database cannot be kept, so it stays: {error}{remedy}");
            Status::failure(507, None, message)
        }))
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
}
