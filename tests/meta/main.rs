//! Tests of the repository itself: who may depend on whom, how files look, and which programs have tests.

mod documents;
mod metadata;
mod sources;
mod targets;
mod tidy;
mod walls;
