//! Checks that the links, paths, names and versions in documents and comments match the repository.
#![forbid(unsafe_code)]

#[cfg(test)]
mod references;
#[cfg(test)]
mod rust_version;
#[cfg(test)]
mod tree;
