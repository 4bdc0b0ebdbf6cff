//! Checks the dependencies of the workspace, as reported by `cargo metadata`, the imports in `src/`, and the
//! references in documents and comments.
//!
//! Goal: the test fails if a workspace crate has a dependency that ARCHITECTURE.md does not show.
//! Method: the checkers are pure functions over a small graph; each is first shown to refuse a planted
//! violation, then run over the real workspace.
#![forbid(unsafe_code)]

#[cfg(test)]
mod edges;
#[cfg(test)]
mod graph;
#[cfg(test)]
mod imports;
#[cfg(test)]
mod layout;
#[cfg(test)]
mod modules;
#[cfg(test)]
mod references;
#[cfg(test)]
mod rust_version;
#[cfg(test)]
mod tree;
