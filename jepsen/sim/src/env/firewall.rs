//! Closes the ports of a machine, while its outgoing connections work. Turmoil can only cut whole links, so
//! the caller's end of each connection applies the rules.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nezha_jepsen::cluster::ClosedPorts;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use turmoil::net::TcpStream;

/// No process listens on this port.
const UNUSED_PORT: u16 = 1;
/// Interval at which TCP repeats a dropped packet.
const RETRANSMISSION: Duration = Duration::from_secs(1);

/// The machines with closed ports. A process runs only one simulation.
static CLOSED: Mutex<BTreeMap<IpAddr, ClosedPorts>> = Mutex::new(BTreeMap::new());

/// Closes all ports of a machine.
pub fn close(machine: IpAddr, ports: ClosedPorts) {
    CLOSED.lock().insert(machine, ports);
}

/// Opens the ports of a machine.
pub fn open(machine: IpAddr) {
    CLOSED.lock().remove(&machine);
}

fn closed(machine: IpAddr) -> Option<ClosedPorts> {
    CLOSED.lock().get(&machine).copied()
}

/// The caller's end of a connection through the firewall of the called machine.
pub struct Connection {
    stream: TcpStream,
    machine: IpAddr,
    /// Whether the firewall has dropped data. The connection is reset when the ports open.
    has_lost_data: bool,
    /// Wakes the reader while the connection is silent.
    retransmission: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    /// Connects to a port. Waits while the firewall drops the request.
    pub async fn open(machine: IpAddr, port: u16) -> io::Result<Connection> {
        while closed(machine).is_some_and(|ports| !ports.refuses) {
            sleep(RETRANSMISSION).await;
        }
        let port = closed(machine).map_or(port, |_| UNUSED_PORT);
        Ok(Connection {
            stream: TcpStream::connect((machine, port)).await?,
            machine,
            has_lost_data: false,
            retransmission: None,
        })
    }

    /// Whether the firewall drops the packets. Errors: the connection is reset.
    fn is_silent(&self) -> io::Result<bool> {
        match closed(self.machine).filter(|ports| ports.cuts_established) {
            Some(ports) if !ports.refuses => Ok(true),
            None if !self.has_lost_data => Ok(false),
            _ => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.is_silent()? {
            let timer = self
                .retransmission
                .get_or_insert_with(|| Box::pin(sleep(RETRANSMISSION)));
            ready!(timer.as_mut().poll(cx));
            self.retransmission = None;
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_silent()? {
            self.has_lost_data = true;
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
