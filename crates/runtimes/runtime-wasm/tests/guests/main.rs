//! Runs guests through the runtime, the way an agent does.

mod admission;
mod advertised_limits;
mod backtraces;
mod commands;
#[cfg(feature = "diagnostics")]
mod diagnostics;
mod disk_usage;
mod file_positions;
mod hostile;
mod http2;
mod image_files;
mod images;
mod imports;
mod libraries;
mod limits;
mod linkers;
mod mounts;
mod platform;
#[path = "../../../../io/images/tests/registry/server.rs"]
#[expect(dead_code, reason = "the tests of `coracle-images` use all of it")]
mod registry;
mod replicated;
mod services;
mod slow_clients;
mod socket_behaviours;
mod sockets;
mod standard_library;
mod support;
mod terminal;
mod threads;
mod time_limits;
mod wasi3;
