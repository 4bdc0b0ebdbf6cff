//! Limits the bytes of requests and responses that the server holds for its clients. (I12)

pub mod admission;
pub mod chunked_body;
pub mod response_writer;
pub mod slow_uploads;
