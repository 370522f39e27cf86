//! Coracle's tests. This crate only holds one test binary per level, and the binary that the
//! end-to-end tests start.
