//! The write path: submissions wait in a queue, and the writer makes each group of them durable.

pub(crate) mod group_builder;
mod preparation;
pub(crate) mod space_wait;
pub(crate) mod write_queue;
pub(crate) mod writer;
