//! A client's side of one stored restore: it asks, and follows the record.

use std::time::Duration;

use coracle_api::storage::REPLACED;
use coracle_api::typed::{ObjectList, PersistentVolume};
use coracle_api::{Reason, Status};
use coracle_engine::recovery::namespace::record::{Failure, Phase};
use coracle_engine::recovery::namespace::requests::{RestoreAction, RestoreRequest};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_routes::table::{ChangeRestore, GetRestore};
use coracle_routes::types::{NamespaceParameters, RestoreState, RestoreStateParameters};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::claim::is_ready;
use super::{
    Client, SHORT_WAIT, because, current_node, failed, has_code, new_move_id, until_volume,
};

/// How long a client tries to reach the cluster again, which covers a failover or a restart.
const OUTAGE_MAX: Duration = Duration::from_mins(1);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// One restore in a namespace.
#[expect(
    missing_debug_implementations,
    reason = "a client may hold credentials"
)]
pub struct Session<'a> {
    pub(super) client: &'a dyn Client,
    pub(super) namespace: &'a str,
    pub(super) id: String,
}

impl<'a> Session<'a> {
    /// Names a restore that has yet to begin.
    pub(super) fn new(client: &'a dyn Client, namespace: &'a str) -> Self {
        Self {
            client,
            namespace,
            id: new_move_id(),
        }
    }

    /// Returns the restore that runs in a namespace, with its state.
    pub fn running(
        client: &'a dyn Client,
        namespace: &'a str,
    ) -> BoxFuture<'a, ClusterResult<Option<(Self, RestoreState)>>> {
        Box::pin(async move {
            let mut session = Self {
                client,
                namespace,
                id: String::new(),
            };
            match session.state(None).await {
                Ok(state) if state.restore.phase != Phase::Ended => {
                    session.id.clone_from(&state.restore.id);
                    Ok(Some((session, state)))
                }
                Err(error) if !has_code(&error, 404) => Err(error),
                _ => Ok(None),
            }
        })
    }

    /// Rolls the restore back, and waits for that.
    ///
    /// # Errors
    ///
    /// Fails if it is too late, or if the old state cannot be brought back.
    pub fn cancel(&self) -> BoxFuture<'_, ClusterResult<()>> {
        Box::pin(async move {
            self.ask(RestoreAction::Cancel).await?;
            let state = self.until(Phase::Ended).await?;
            match &state.restore.failure {
                None => Err(failed("it is too late, because the restore has finished")),
                Some(_) if is_half_restored(&state) => check_outcome(&state),
                Some(_) => Ok(()),
            }
        })
    }

    pub(super) async fn ask(&self, action: RestoreAction) -> ClusterResult<()> {
        let namespace = self.namespace.to_owned();
        let parameters = NamespaceParameters { namespace };
        let id = self.id.clone();
        let request = RestoreRequest { id, action };
        let api = self.client.api();
        persistently(|| Box::pin(api.call(ChangeRestore, &parameters, &request))).await
    }

    fn parameters(&self, seen: Option<&str>) -> RestoreStateParameters {
        RestoreStateParameters {
            namespace: self.namespace.to_owned(),
            id: self.id.clone(),
            seen: seen.map(str::to_owned),
        }
    }

    async fn state(&self, seen: Option<&str>) -> ClusterResult<RestoreState> {
        let parameters = self.parameters(seen);
        let api = self.client.api();
        persistently(|| Box::pin(api.call(GetRestore, &parameters, &()))).await
    }

    /// Whether the cluster says that it has given the restore up.
    pub(super) async fn has_failed(&self) -> bool {
        let parameters = self.parameters(None);
        let state = self.client.api().call(GetRestore, &parameters, &()).await;
        state.is_ok_and(|it| it.restore.failure.is_some())
    }

    /// Reports the progress until the restore has reached a phase, or has ended.
    pub(super) async fn until(&self, phase: Phase) -> ClusterResult<RestoreState> {
        let mut seen = String::new();
        loop {
            let state = match self.state(Some(&seen)).await {
                Err(error) if is_outage(&error) => {
                    let message = "the cluster finishes or rolls back the restore without this client, which has lost it";
                    return Err(because(error, message));
                }
                state => state?,
            };
            if [phase, Phase::Ended].contains(&state.restore.phase) {
                return Ok(state);
            }
            if state.progress != seen && !state.progress.is_empty() {
                self.client.progress(&state.progress);
            }
            seen = state.progress;
        }
    }

    /// Waits until the volumes that the restore has replaced are gone, so that their nodes list them
    /// as kept files. It waits for no absent node.
    pub(super) async fn until_replaced_files_are_kept(&self) -> ClusterResult<()> {
        let volumes = self.client.get("/api/v1/persistentvolumes").await?;
        for volume in ObjectList(&volumes).items() {
            let typed = PersistentVolume(volume);
            let is_replaced = typed.spec().claim_ref().namespace() == self.namespace
                && typed.metadata().annotations().get(REPLACED).is_some();
            if let Some(node) = current_node(volume).filter(|_| is_replaced)
                && is_ready(self.client, &node).await?
            {
                until_volume(self.client, volume, SHORT_WAIT, &|_| false).await?;
            }
        }
        Ok(())
    }
}

/// Repeats a request while the cluster is away.
async fn persistently<'a, T>(
    request: impl Fn() -> BoxFuture<'a, ClusterResult<T>>,
) -> ClusterResult<T> {
    let mut failing_since = None;
    loop {
        match request().await {
            Err(error) if is_outage(&error) => {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MAX {
                    return Err(error);
                }
            }
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn is_outage(error: &Error) -> bool {
    match error.status() {
        Some(status) => matches!(status.code, 503 | 504),
        None => !matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Stopped),
    }
}

fn is_half_restored(state: &RestoreState) -> bool {
    state.restore.damage.is_some() || state.plan.is_repeated
}

/// Returns the reason why a restore has failed.
pub(super) fn cause_of(failure: &Failure) -> String {
    match failure {
        Failure::Conflicts(names) => {
            format!("these exist and may differ from the backup:{}", list(names))
        }
        Failure::Unfinished(names) => format!(
            "an earlier restore has not finished replacing these; repeat it with `--existing replace`:{}",
            list(names)
        ),
        Failure::Obstacles(obstacles) => format!("it could not succeed:{}", list(obstacles)),
        Failure::Canceled => "it was canceled".to_owned(),
        Failure::Step(message) => message.clone(),
    }
}

/// Fails unless the restore of a namespace has succeeded.
pub(super) fn check_outcome(state: &RestoreState) -> ClusterResult<()> {
    let restore = &state.restore;
    let Some(failure) = &restore.failure else {
        return Ok(());
    };
    let cause = cause_of(failure);
    if is_half_restored(state) {
        let damage = restore.damage.as_deref();
        let damage = damage.unwrap_or("an earlier restore had not finished either");
        let undo = restore.undo.as_ref().filter(|_| !state.plan.is_repeated);
        let undo = undo.map_or_default(|name| {
            format!(", or restore {name}, which the member that began the restore keeps")
        });
        return Err(failed(format!(
            "the namespace is half restored, because its old state cannot be brought back ({damage}); repeat the restore with `--existing replace`{undo}. It has failed: {cause}"
        )));
    }
    Err(match failure {
        Failure::Step(_) => failed(format!("nothing was restored: {cause}")),
        Failure::Conflicts(_) => {
            let message = format!("nothing was restored, because {cause}");
            Status::failure(409, Some(Reason::Conflict), message).into()
        }
        _ => failed(format!("nothing was restored, because {cause}")),
    })
}

pub(super) fn list<'a>(lines: impl IntoIterator<Item = &'a String>) -> String {
    let parts = lines.into_iter().flat_map(|line| ["\n  ", line]);
    parts.collect()
}
