//! Tests of the repository itself: allowed dependencies, documents, file conventions, and which
//! programs have tests.

mod advice;
mod cli;
mod cycles;
mod documents;
mod help;
mod layers;
mod layout;
mod limits;
mod metadata;
mod openapi;
mod sources;
mod targets;
mod tidy;
