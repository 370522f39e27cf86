//! Reading and following the logs of a pod or a workload, through the same endpoint as the CLI.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use axum::body::Body;
use coracle_api::resources::JOBS;
use coracle_api::typed::{Job, Pod};
use coracle_api::{Object, ObjectKey, Response};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_member::member_set::Connector;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_store::View;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};

use super::Cluster;
use super::target::{Target, current_view, pods_of, stopped};

/// The most containers whose logs are read at once. Each log takes up to 1 MiB.
const CONTAINERS_MAX: usize = 256;
/// The length at which an unfinished line is returned anyway. A guest may never finish its line.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes that are read from the body of an error response.
const ERROR_BYTES_MAX: usize = 64 << 10;

type Lines = BoxStream<'static, ClusterResult<LogLine>>;

impl Cluster {
    /// Selects the logs of a pod, or of all pods of a workload, on any member. Write the object as
    /// `deployment/web`, or with a namespace as `shop/deployment/web`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> coracle::ClusterResult<()> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .function("hello", async |context| context.log("hello"))
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata: {name: hello}
    /// spec:
    ///   restartPolicy: Never
    ///   containers: [{name: c, image: hello}]
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/hello", "Complete", Duration::from_mins(1)).await?;
    ///
    /// let lines = cluster.logs("pod/hello").tail(10).read().await?;
    /// assert_eq!(lines[0].text, "hello");
    /// # Ok(()) }
    /// ```
    pub fn logs(&self, object: &str) -> Logs {
        Logs::new(self.members.connector(), object.to_owned())
    }
}

/// A selection of logs, from [`Cluster::logs`]. By default, it has the current instance of every
/// container. A node keeps the last 1 MiB of each instance's output.
#[derive(Clone)]
#[must_use = "the logs are fetched only by `read` or `follow`"]
pub struct Logs {
    connector: Connector,
    object: String,
    container: Option<String>,
    tail: Option<u64>,
    /// The query parameter that selects another instance than the current one.
    instance: Option<&'static str>,
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logs")
            .field("object", &self.object)
            .finish_non_exhaustive()
    }
}

impl Logs {
    pub(crate) fn new(connector: Connector, object: String) -> Self {
        Self {
            connector,
            object,
            container: None,
            tail: None,
            instance: None,
        }
    }

    /// Selects only the container with this name.
    pub fn container(mut self, name: impl Into<String>) -> Self {
        self.container = Some(name.into());
        self
    }

    /// Skips all but the last `lines` existing lines of each container.
    pub fn tail(mut self, lines: u64) -> Self {
        self.tail = Some(lines);
        self
    }

    /// Selects the output that each container wrote before its last restart, like
    /// `kubectl logs --previous`.
    pub fn previous(mut self) -> Self {
        self.instance = Some("previous=true");
        self
    }

    /// Selects the first instance of each container that failed. It often shows why a crash loop
    /// began.
    pub fn first_failure(mut self) -> Self {
        self.instance = Some("instance=first");
        self
    }

    /// Returns the lines that exist now, oldest first. A container that has not started, or that
    /// lacks the selected instance, has none.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the object does not exist.
    /// - [`ErrorKind::Invalid`] if it is neither a pod nor a workload, if its pods lack the
    ///   selected container, or if they have more than 256 containers.
    /// - [`ErrorKind::Api`] if a pod's node cannot be reached.
    pub async fn read(self) -> ClusterResult<Vec<LogLine>> {
        let mut lines = Vec::new();
        for mut log in self.open().await? {
            while let Some(line) = log.next().await {
                lines.push(line?);
            }
        }
        lines.order_by_key(|line| line.time);
        Ok(lines)
    }

    /// Returns the existing lines, and then each new one as it is written.
    ///
    /// The stream waits for containers that have not started yet, and for the first pod of a
    /// workload that has none, so you can follow a Job right after applying it. That wait has no
    /// time limit, even if an image cannot be pulled.
    ///
    /// The stream ends once these containers have terminated. To continue after a restart or a
    /// rollout, or with a Job's later pods, call this again.
    ///
    /// ```
    /// # async fn example(cluster: &coracle::Cluster) -> coracle::ClusterResult<()> {
    /// let mut lines = cluster.logs("deployment/web").tail(0).follow().await?;
    /// while let Some(line) = lines.next().await {
    ///     let line = line?;
    ///     println!("{}: {}", line.pod, line.text);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::read`].
    pub async fn follow(self) -> ClusterResult<LogLines> {
        Ok(LogLines(self.open_to_follow().await?))
    }

    /// Requests the existing lines of each selected container.
    fn open(&self) -> BoxFuture<'_, ClusterResult<Vec<Lines>>> {
        Box::pin(async move {
            let pods = pods_of(&current_view(&self.connector).await?, &self.object)?;
            let mut logs = Vec::new();
            for source in self.sources(&pods)? {
                logs.extend(self.request(source, "follow=false").await?);
            }
            Ok(logs)
        })
    }

    fn open_to_follow(self) -> BoxFuture<'static, ClusterResult<SelectAll<Lines>>> {
        Box::pin(async move {
            let view = current_view(&self.connector).await?;
            if self.instance.is_none() && awaits_first_pod(&view, &self.object) {
                return Ok(stream::select_all([self.after_first_pod()]));
            }
            self.follow_pods(&view).await
        })
    }

    /// Follows each selected container of the pods in `view`.
    async fn follow_pods(&self, view: &View) -> ClusterResult<SelectAll<Lines>> {
        let pods = pods_of(view, &self.object)?;
        let mut logs = Vec::new();
        for source in self.sources(&pods)? {
            if self.instance.is_none() && source.is_yet_to_start(view) {
                logs.push(self.clone().after_start(source));
            } else {
                logs.extend(self.request(source, "follow=true").await?);
            }
        }
        Ok(stream::select_all(logs))
    }

    fn after_first_pod(mut self) -> Lines {
        // All lines of a later pod are new.
        self.tail = None;
        let opening = async move {
            let is_pending = |view: &View| awaits_first_pod(view, &self.object);
            let view = wait_while(&self.connector, &is_pending).await?;
            self.follow_pods(&view).await
        };
        stream::once(opening).try_flatten().boxed()
    }

    fn after_start(mut self, source: Source) -> Lines {
        // All lines of a container that starts later are new.
        self.tail = None;
        let opening = async move {
            let is_pending = |view: &View| source.is_yet_to_start(view);
            wait_while(&self.connector, &is_pending).await?;
            let lines = self.request(source, "follow=true").await?;
            ClusterResult::Ok(lines.unwrap_or_else(|| stream::empty().boxed()))
        };
        stream::once(opening).try_flatten().boxed()
    }

    fn sources(&self, pods: &[Arc<Object>]) -> ClusterResult<Vec<Source>> {
        let mut sources = Vec::new();
        for pod in pods {
            let value = pod.value(None);
            let spec = Pod(&value).spec();
            let containers = spec.init_and_main_containers();
            for container in containers.chain(spec.ephemeral_containers()) {
                let name = container.name();
                if self.container.as_deref().is_none_or(|only| only == name) {
                    sources.push(Source {
                        pod: pod.key().clone(),
                        container: name.to_owned(),
                    });
                }
            }
        }
        let object = &self.object;
        let problem = match &self.container {
            Some(name) if sources.is_empty() && !pods.is_empty() => {
                format!("{object} has no container {name:?}")
            }
            _ if sources.len() > CONTAINERS_MAX => {
                format!("{object} has more than {CONTAINERS_MAX} containers; select a single pod")
            }
            _ => return Ok(sources),
        };
        Err(Error::new(ErrorKind::Invalid, problem))
    }

    /// Requests one container's log. Returns `None` if it has none.
    async fn request(&self, source: Source, parameter: &str) -> ClusterResult<Option<Lines>> {
        let mut query = vec![
            format!("container={}", source.container),
            "timestamps=true".to_owned(),
            parameter.to_owned(),
        ];
        query.extend(self.tail.map(|lines| format!("tailLines={lines}")));
        query.extend(self.instance.map(str::to_owned));
        // These names come from a stored pod, so they need no escaping.
        let uri = format!(
            "/api/v1/namespaces/{}/pods/{}/log?{}",
            source.pod.namespace,
            source.pod.name,
            query.join("&")
        );
        let request = http::Request::get(uri).body(Body::empty());
        let request = request.map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
        let response = self.connector.send(None, "admin", request).await;
        let code = response.status().as_u16();
        let body = response.into_body();
        match code {
            200 => Ok(Some(Splitter::new(source).lines_of(body))),
            // The container has no such instance, or its pod has just been deleted.
            400 | 404 => Ok(None),
            _ => {
                let bytes = axum::body::to_bytes(body, ERROR_BYTES_MAX).await;
                let failure = Response::json(code, bytes.unwrap_or_default()).failure();
                failure.map_or(Ok(None), |status| Err(Error::api(&status)))
            }
        }
    }
}

/// Returns whether `object` is a workload that has no pod, but may get one.
fn awaits_first_pod(view: &View, object: &str) -> bool {
    let registry = view.registry();
    let Ok(Target { key, .. }) = Target::parse(&registry, object) else {
        return false;
    };
    let job = view.object(&key).filter(|_| key.resource == JOBS);
    let is_finished = job.is_some_and(|job| Job(&job.value(None)).finished().is_some());
    !is_finished && pods_of(view, object).is_ok_and(|pods| pods.is_empty())
}

/// Returns the first view in which `is_pending` no longer holds.
async fn wait_while(
    connector: &Connector,
    is_pending: &(dyn Fn(&View) -> bool + Sync),
) -> ClusterResult<View> {
    let mut views = connector.server().replica.views.clone();
    loop {
        // Clone the view, because holding the borrow would block the control loop.
        let view = views.borrow_and_update().clone();
        if !is_pending(&view) {
            return Ok(view);
        }
        drop(view);
        if views.changed().await.is_err() {
            // The member has stopped, but another one of this process may still run.
            views = connector.server().replica.views.clone();
            views.has_changed().map_err(|_| stopped())?;
        }
    }
}

/// A line that a container has written to its standard output or error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogLine {
    /// The name of the pod.
    pub pod: String,
    /// The name of the container in that pod.
    pub container: String,
    /// When the container began the line, by its node's clock.
    pub time: SystemTime,
    /// The line without its line break. Invalid UTF-8 is replaced, and a line of more than 64 KiB
    /// may arrive in several parts.
    pub text: String,
}

/// The [`Stream`] of lines from [`Logs::follow`]. Each container's lines are in order.
pub struct LogLines(SelectAll<Lines>);

impl fmt::Debug for LogLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogLines").finish_non_exhaustive()
    }
}

impl LogLines {
    /// Waits for the next line, or returns `None` at the end. An error means that one container's
    /// log broke off, and the others continue.
    pub async fn next(&mut self) -> Option<ClusterResult<LogLine>> {
        self.0.next().await
    }
}

impl Stream for LogLines {
    type Item = ClusterResult<LogLine>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

/// A container with a log.
struct Source {
    pod: ObjectKey,
    container: String,
}

impl Source {
    /// Returns whether the container has never run, and still may.
    fn is_yet_to_start(&self, view: &View) -> bool {
        let Some(object) = view.object(&self.pod) else {
            return false;
        };
        let value = object.value(None);
        let pod = Pod(&value);
        let status = pod.status();
        let has_started = status
            .init_and_main_statuses()
            .chain(status.ephemeral_container_statuses())
            .filter(|container| container.name() == self.container)
            .flat_map(|container| [container.state(), container.last_state()])
            .any(|state| {
                state.running().present().is_some() || state.terminated().present().is_some()
            });
        !has_started && !pod.is_terminal()
    }
}

/// Splits a log into lines, each of which begins with a timestamp.
struct Splitter {
    source: Source,
    unfinished: Vec<u8>,
    /// The time of a long line whose first part has been returned. The other parts have no
    /// timestamp.
    continued: Option<Timestamp>,
}

impl Splitter {
    fn new(source: Source) -> Self {
        Self {
            source,
            unfinished: Vec::new(),
            continued: None,
        }
    }

    fn lines_of(mut self, body: Body) -> Lines {
        // The final `None` flushes a last line without a line break.
        let chunks = body.into_data_stream().map(Some);
        let chunks = chunks.chain(stream::iter([None]));
        let lines = chunks.flat_map(move |chunk| {
            let lines: Vec<ClusterResult<LogLine>> = match chunk {
                Some(Ok(bytes)) => self.push(&bytes).into_iter().map(Ok).collect(),
                Some(Err(cause)) => {
                    let message = format!("the log of {} broke off", self.source.pod);
                    vec![Err(Error::new(ErrorKind::Api, message).because(cause))]
                }
                None if self.unfinished.is_empty() => Vec::new(),
                None => vec![Ok(self.take_line())],
            };
            stream::iter(lines)
        });
        lines.boxed()
    }

    fn push(&mut self, chunk: &[u8]) -> Vec<LogLine> {
        let mut lines = Vec::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.unfinished.extend_from_slice(piece);
            if piece.ends_with(b"\n") || self.unfinished.len() > LINE_BYTES_MAX {
                lines.push(self.take_line());
            }
        }
        lines
    }

    fn take_line(&mut self) -> LogLine {
        let bytes = std::mem::take(&mut self.unfinished);
        let whole = String::from_utf8_lossy(&bytes);
        let mut text: &str = &whole;
        let time = self.continued.unwrap_or_else(|| {
            let (stamp, rest) = text.split_once(' ').unwrap_or(("", text));
            text = rest;
            Timestamp::parse(stamp).unwrap_or_default()
        });
        let finished = text.strip_suffix('\n');
        self.continued = finished.is_none().then_some(time);
        LogLine {
            pod: self.source.pod.name.to_string(),
            container: self.source.container.clone(),
            time: time.into(),
            text: finished.unwrap_or(text).to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::PODS;

    use super::*;

    #[test]
    fn lines_are_joined_across_chunks_and_an_endless_one_is_split() {
        let mut splitter = Splitter::new(Source {
            pod: ObjectKey::new(PODS, "default", "web"),
            container: "main".to_owned(),
        });
        let mut texts = |chunk: &str| -> Vec<String> {
            let lines = splitter.push(chunk.as_bytes());
            lines.into_iter().map(|line| line.text).collect()
        };
        assert!(texts("1970-01-01T00:00:01Z one t").is_empty());
        assert_eq!(texts("wo\n1970-01-01T00:00:02Z \n"), ["one two", ""]);

        let long = "x".repeat(LINE_BYTES_MAX);
        assert_eq!(texts(&format!("1970-01-01T00:00:03Z {long}")), [long]);
        assert_eq!(texts("the rest\n"), ["the rest"]);
    }
}
