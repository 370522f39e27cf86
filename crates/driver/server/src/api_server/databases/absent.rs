//! Takes the place of `databases.rs` in a build without the feature `sqlite`. Every use is refused
//! with that reason.

#![allow(
    clippy::unused_self,
    clippy::unused_async,
    reason = "the signatures are those of the build with SQLite"
)]

use std::sync::{Arc, Weak};

use axum::body::Body;
use bytes::Bytes;
use coracle_api::{Status, UserInfo};
use coracle_node_driver::node::Nodes;
use coracle_peers::Network;
use coracle_raft::MemberId;
use coracle_routes::types::{
    AppliedMigrations, DatabaseParameters, MigrationRequest, SqlRequest, SqlResults,
};
use coracle_runtime::{ByteStream, DatabaseError, DatabaseHost};
use coracle_store::View;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::api_server::ApiServer;

/// No request gets a claim.
#[derive(Clone, Debug)]
pub(crate) enum Claim {}

impl Claim {
    pub(crate) fn name(&self) -> &str {
        match *self {}
    }
}

#[derive(Debug)]
pub struct Databases;

impl Databases {
    pub fn new(_: &Weak<ApiServer>, _: &Nodes) -> Self {
        Self
    }

    pub fn host(&self) -> Result<Arc<dyn DatabaseHost>, DatabaseError> {
        Err(DatabaseError::NotBuilt)
    }

    pub(crate) fn accept(
        &self,
        _: &Network,
        _: MemberId,
        _: impl FnOnce(ByteStream) -> BoxFuture<'static, ()>,
    ) -> Result<(), DatabaseError> {
        Err(DatabaseError::NotBuilt)
    }

    pub(crate) async fn run(
        &self,
        claim: Claim,
        _: &UserInfo,
        _: SqlRequest,
    ) -> Result<SqlResults, Status> {
        match claim {}
    }

    pub(crate) async fn migrate(
        &self,
        claim: Claim,
        _: &UserInfo,
        _: MigrationRequest,
        _: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<AppliedMigrations, Status> {
        match claim {}
    }

    pub(crate) async fn import(
        &self,
        claim: Claim,
        _: &UserInfo,
        _: u64,
        _: BoxStream<'static, Result<Bytes, Status>>,
        _: BoxFuture<'_, Result<(), Status>>,
    ) -> Result<(), Status> {
        match claim {}
    }

    pub(crate) async fn export(
        &self,
        claim: Claim,
        _: &UserInfo,
    ) -> Result<http::Response<Body>, Status> {
        match claim {}
    }
}

pub(crate) fn find(_: &View, _: &DatabaseParameters) -> Result<Claim, Status> {
    let message = DatabaseError::NotBuilt.to_string();
    Err(Status::failure(501, None, message))
}
