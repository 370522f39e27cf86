//! Lets the library's restores of claims and namespaces use a [`Connection`].

use std::time::Duration;

use coracle::cli::restore::{Client, IsOver};
use coracle::{ClusterResult, Error, ErrorKind};
use coracle_api::{ObjectKey, Registry};
use futures_util::future::BoxFuture;

use super::{Connection, encode, list_of_one};
use crate::terminal::note;

impl Client for Connection {
    fn api(&self) -> coracle_client::Client {
        self.failing_with()
    }

    fn follow<'a>(
        &'a self,
        key: &'a ObjectKey,
        timeout: Duration,
        is_over: IsOver<'a>,
    ) -> BoxFuture<'a, ClusterResult<bool>> {
        let registry = Registry::builtin();
        let resource = registry.by_group_resource(&key.resource);
        let resource = resource.expect("a restore follows only built-in kinds");
        let list = list_of_one(&encode(&resource.path(&key.namespace, &key.name)));
        Box::pin(async move {
            let waiting = self.until(&list, timeout, |found| is_over(found.first()));
            waiting.await.map_err(|it| failure(&it))
        })
    }

    fn progress(&self, text: &str) {
        note(text);
    }
}

fn failure(error: &anyhow::Error) -> Error {
    Error::new(ErrorKind::Api, format!("{error:#}"))
}
