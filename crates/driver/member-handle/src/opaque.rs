//! Keeps a member's internal types out of the debug information of the host program.
//!
//! In each codegen unit, rustc describes every type that the unit's variables lead to, through
//! fields and pointers. For a handle to a member, that is more than 3 MB per unit, and the host
//! generates it again after each edit. The description ends at a trait object.
//!
//! So a public handle holds the member's parts as [`Opaque`], and the methods that most hosts
//! call await their work as a `BoxFuture`.

use std::ops::Deref;
use std::sync::Arc;

/// A shared `T` behind a trait object. This is an alias, because the description of a generic
/// struct would include `T`.
pub type Opaque<T> = Arc<dyn Deref<Target = T> + Send + Sync>;

pub fn opaque<T: Send + Sync + 'static>(value: T) -> Opaque<T> {
    Arc::new(Box::new(value))
}
