//! Lets a member introduce itself on a new connection, before HTTP/2 starts.

use std::io;
use std::net::SocketAddr;

use futures::future::BoxFuture;

use crate::ByteStream;

/// The port that a connection leads to.
#[derive(Debug, Clone, Copy)]
pub struct Callee<'a> {
    /// The address as it was dialed, `host:port`.
    pub name: &'a str,
    /// The address to which that name was resolved.
    pub addr: SocketAddr,
}

/// Runs the first exchange on each connection of a [`Dialer`](super::Dialer).
pub trait Greeter: Send + Sync {
    /// Greets `callee`, without a timeout. After an error of the kind `Unsupported`, the dialer opens another
    /// connection without a greeting.
    fn greet<'a>(
        &'a self,
        stream: &'a mut dyn ByteStream,
        callee: Callee<'a>,
    ) -> BoxFuture<'a, io::Result<()>>;
}
