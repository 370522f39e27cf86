//! SQLite databases on replicated volumes.
//!
//! A database runs on the node that writes to its volume. A client on any node has a session there.
//! Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `claim` | the claim behind a label, and the node that writes to it |
//! | `protocol` | the messages of a session, and their frames |
//! | `tracker` | the pure decision whether a statement may be sent again |
//! | `gateway` | both ends of a session: finding the writer, reconnecting, and serving streams |
//! | `engine` | SQLite itself: the VFS, the limits, the queue of writers |
//! | `migration` | ordered migrations, for `coracle sql` |

mod claim;
mod engine;
mod gateway;
mod migration;
mod protocol;
mod tracker;

pub use claim::Claim;
pub use coracle_volume::Volumes;
pub use engine::{OpenDatabases, VirtualTime};
pub use gateway::{Connection, Gateway, Member, Peer};
pub use migration::{Migration, MigrationError, migrate, migration_risks_data};
