//! The write path: submissions wait in a queue until the writer makes a whole group of them durable with one
//! sync.

mod extra_syncs;
pub(crate) mod group_builder;
mod mark_writer;
mod preparation;
mod segment_version;
pub(crate) mod space_wait;
pub(crate) mod write_queue;
pub(crate) mod writer;
