//! Clients that follow a resource through any members. Each lists, watches, and resumes from its
//! last revision at any member. The checker compares their events with the real changes.

use std::time::Duration;

use bytes::Bytes;
use coracle_api::{GroupResource, Method, Request, Resource, Response, UserInfo};
use coracle_apiserver::Watcher;
use coracle_base::{Instant, Rng};
use serde_json::Value;

use super::request::{Flow, Origin};
use super::{Event, World};
use crate::Class;
use crate::invariants::watches::{Cursor, Topic};

/// The minimum duration of a watch and the maximum random extension, in seconds.
const LASTS_SECONDS: (u64, u64) = (3, 12);
/// The maximum delay before a client retries.
const RETRY: Duration = Duration::from_millis(500);
/// How long a client waits for a response.
const TIMEOUT: Duration = Duration::from_secs(8);

/// A client that lists and watches a resource.
#[derive(Debug)]
pub(crate) struct Follower {
    path: String,
    pub(crate) topic: Topic,
    pub(crate) cursor: Cursor,
    listed: bool,
    /// Counts the attempts. Events of an earlier attempt are dropped.
    attempt: u64,
    stream: Option<Stream>,
    rng: Rng,
}

/// A stream from a member.
#[derive(Debug)]
struct Stream {
    member: usize,
    watcher: Box<Watcher>,
    /// When the last sent frame arrives. Later frames must not overtake it.
    arrives: Instant,
    wakes: Option<Instant>,
}

impl Follower {
    fn watches(&self, resource: &GroupResource) -> bool {
        self.topic.resource == *resource
    }
}

impl World {
    /// Adds a client that follows a resource in one namespace or in all.
    pub(crate) fn follow(&mut self, resource: &Resource, path: String, namespace: Option<String>) {
        let topic = Topic::new(
            resource.group_resource.clone(),
            namespace,
            self.seen.revision(),
        );
        let rng = self.rng.fork();
        let cursor = Cursor::default();
        self.followers.push(Follower {
            path,
            topic,
            cursor,
            listed: false,
            attempt: 0,
            stream: None,
            rng,
        });
        self.retry_watch(self.followers.len() - 1);
    }

    /// Schedules a client's next attempt, at a random member.
    fn retry_watch(&mut self, f: usize) {
        let follower = &mut self.followers[f];
        follower.stream = None;
        follower.attempt += 1;
        let attempt = follower.attempt;
        let delay = Duration::from_micros(follower.rng.below(RETRY.as_micros() as u64));
        self.schedule(
            delay,
            Event::Follow {
                follower: f,
                attempt,
            },
        );
    }

    pub(super) fn begin_following(&mut self, f: usize, attempt: u64) {
        let members = self.members.len() as u64;
        let follower = &mut self.followers[f];
        if follower.attempt != attempt {
            return;
        }
        let member = follower.rng.below(members) as usize;
        let mut request = Request::new(Method::Get, &follower.path, UserInfo::admin("watcher"));
        if follower.listed {
            let seconds = LASTS_SECONDS.0 + follower.rng.below(LASTS_SECONDS.1);
            request = request
                .query("watch", "true")
                .query("allowWatchBookmarks", "true")
                .query("resourceVersion", follower.cursor.position.to_string())
                .query("timeoutSeconds", seconds.to_string());
        }
        let flow = Flow::new(
            Origin::Follower {
                follower: f,
                attempt,
            },
            None,
            request,
        )
        .via(member);
        self.schedule(Duration::ZERO, Event::Arrive(Box::new(flow)));
        self.schedule(
            TIMEOUT,
            Event::Unfollow {
                follower: f,
                attempt,
            },
        );
    }

    /// Retries if a client's request has had no response in time.
    pub(super) fn stop_waiting(&mut self, f: usize, attempt: u64) {
        let follower = &self.followers[f];
        if follower.attempt == attempt && follower.stream.is_none() {
            self.retry_watch(f);
        }
    }

    /// Handles a list response, or the failure of a list or watch request.
    pub(super) fn follower_answered(&mut self, f: usize, attempt: u64, response: &Response) {
        let follower = &mut self.followers[f];
        if follower.attempt != attempt {
            return;
        }
        match response.failure() {
            None => {
                let list: Value =
                    serde_json::from_slice(&response.body.concat()).expect("a list is JSON");
                if let Err(broken) = follower
                    .topic
                    .listed(&mut follower.cursor, &list, &self.seen)
                {
                    panic!("{broken}");
                }
                follower.listed = true;
            }
            Some(status) if status.code == 410 => self.expired(f),
            Some(_) => {}
        }
        self.retry_watch(f);
    }

    /// Checks that a 410 was justified, and makes the client list again.
    fn expired(&mut self, f: usize) {
        let times = self
            .members
            .iter()
            .filter_map(|member| Some(member.plane()?.view().time()));
        let now = times.max().unwrap_or_default();
        let window = self.settings.store.window;
        let follower = &mut self.followers[f];
        if let Err(broken) = follower.topic.expired(follower.cursor, window, now) {
            panic!("{broken}");
        }
        follower.listed = false;
    }

    /// Starts a watch stream on a member.
    pub(super) fn stream(&mut self, member: usize, f: usize, attempt: u64, watcher: Box<Watcher>) {
        let now = self.now.mono;
        let follower = &mut self.followers[f];
        if follower.attempt == attempt {
            follower.stream = Some(Stream {
                member,
                watcher,
                arrives: now,
                wakes: None,
            });
            self.totals.add(Class::Rewatches, u64::from(attempt > 2));
            self.poll_watch(f);
        }
    }

    /// Polls a member's streams after its view has changed.
    pub(super) fn poll_watches(&mut self, member: usize) {
        for f in 0..self.followers.len() {
            if self.followers[f]
                .stream
                .as_ref()
                .is_some_and(|stream| stream.member == member)
            {
                self.poll_watch(f);
            }
        }
    }

    fn poll_watch(&mut self, f: usize) {
        let now = self.now;
        let delay = self.network_delay();
        let follower = &mut self.followers[f];
        let Some(stream) = &mut follower.stream else {
            return;
        };
        let Some(view) = self.members[stream.member].serving_view() else {
            return;
        };
        let mut poll = stream.watcher.poll(view, now);
        let calls = stream.watcher.calls();
        if !calls.is_empty() {
            let absent = crate::WebhookScript::unreachable();
            let played = calls
                .iter()
                .map(|call| self.webhooks.get(&call.name).unwrap_or(&absent).play(call));
            let (took, outcomes): (Vec<_>, _) = played.unzip();
            stream.watcher.on_responses(outcomes);
            stream.arrives =
                stream.arrives.max(now.mono) + took.into_iter().max().unwrap_or_default();
            poll.wake_at = Some(now.mono);
        }
        stream.arrives = stream.arrives.max(now.mono + delay);
        let attempt = follower.attempt;
        let arrives = stream.arrives;
        let wakes = poll
            .wake_at
            .filter(|at| stream.wakes.replace(*at) != Some(*at));
        if poll.closed || !poll.frames.is_empty() {
            let frames = poll.frames;
            let closed = poll.closed;
            self.schedule_at(
                arrives,
                Event::Frames {
                    follower: f,
                    attempt,
                    frames,
                    closed,
                },
            );
        }
        if let Some(at) = wakes {
            self.schedule_at(
                at,
                Event::Watch {
                    follower: f,
                    attempt,
                },
            );
        }
    }

    /// Polls a stream at the wakeup time that it asked for.
    pub(super) fn wake_watch(&mut self, f: usize, attempt: u64) {
        let now = self.now.mono;
        let follower = &self.followers[f];
        if follower.attempt == attempt
            && follower
                .stream
                .as_ref()
                .is_some_and(|stream| stream.wakes == Some(now))
        {
            // A stream with more to send asks for the same time again.
            if let Some(stream) = &mut self.followers[f].stream {
                stream.wakes = None;
            }
            self.poll_watch(f);
        }
    }

    pub(super) fn frames(&mut self, f: usize, attempt: u64, frames: &[Bytes], closed: bool) {
        if self.followers[f].attempt != attempt {
            return;
        }
        for frame in frames {
            if self.loses_event() {
                continue;
            }
            let frame: Value = serde_json::from_slice(frame).expect("a frame is JSON");
            if frame["type"] == "ERROR" {
                assert_eq!(frame["object"]["code"], 410, "a watch ends in {frame}");
                self.expired(f);
                continue;
            }
            let follower = &mut self.followers[f];
            if let Err(broken) = follower.topic.received(&mut follower.cursor, &frame) {
                panic!("{broken}");
            }
        }
        if closed {
            self.retry_watch(f);
        }
    }

    /// Drops the streams of a stopped member, along with their frames in flight.
    pub(super) fn streams_lost(&mut self, member: usize) {
        for f in 0..self.followers.len() {
            if self.followers[f]
                .stream
                .as_ref()
                .is_some_and(|stream| stream.member == member)
            {
                self.retry_watch(f);
            }
        }
    }

    /// Records changes for the watching clients.
    pub(super) fn note_for_followers(
        &mut self,
        before: coracle_base::Timestamp,
        changes: &[coracle_store::Change],
    ) {
        for follower in &mut self.followers {
            let matters = |change: &coracle_store::Change| {
                change
                    .object()
                    .is_some_and(|object| follower.watches(&object.key().resource))
            };
            if changes.iter().any(matters) {
                follower.topic.changed(before, changes);
            }
        }
    }
}
