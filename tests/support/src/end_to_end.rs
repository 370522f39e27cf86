//! Users, members and machines, which are driven through the binary, HTTP and the real kubectl.

pub mod advice;
pub mod backups;
pub mod browser;
pub mod cluster;
pub mod embedded;
pub mod engine;
pub mod excesses;
pub mod hosts;
pub mod http;
pub mod load;
pub mod logind;
pub mod machines;
pub mod mask;
pub mod notes;
pub mod objects;
pub mod python;
pub mod redis;
pub mod registry;
pub mod runs;
pub mod small_machines;
pub mod tally;
pub mod tenant;
pub mod user;

pub use advice::Advice;
pub use backups::{PASSPHRASE, Scheduled, scheduled_in};
pub use browser::{Browser, isolate_network};
pub use cluster::{Cluster, Options};
pub use embedded::Embedded;
pub use engine::Engine;
pub use hosts::Hosts;
pub use http::{Http, Token, http_get};
pub use load::{Client, Connections, Load, Responses, count_responses};
pub use logind::Logind;
pub use mask::Mask;
pub use notes::Notes;
pub use python::python_component;
pub use redis::Redis;
pub use registry::{ODD_PASSWORD, PASSWORD, Registry, USER, digest};
pub use runs::RuntimeKind;
pub use tally::commits_in;
pub use user::{User, program};

use crate::{
    CommandOutput, DOCKER_HOST, Docker, Guest, MemoryCgroup, address, commands, concurrency,
    docker, eventually, eventually_within, finish, guest, kubectl, names, needs, panics, unique,
    wait,
};
