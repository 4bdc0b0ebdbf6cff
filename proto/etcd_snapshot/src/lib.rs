//! Reads and writes the snapshot files of etcd.

#![forbid(unsafe_code)]
