//! Goal: a connection ends if it makes no progress, and never because it is slow.
//! Method: connections in memory, and a paused clock, so that minutes take no time.

use std::future::{Ready, pending, ready};

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;

use super::*;

const PING_INTERVAL: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_secs(3600);

/// Interceptor of a server's connection.
struct Server {
    sends_pings: bool,
}

impl Interceptor for Server {
    fn received(&mut self, _: &mut [u8]) {}

    fn sent(&mut self, _: usize) {}

    fn sends_pings(&self) -> bool {
        self.sends_pings
    }
}

/// Interceptor of a client's connection.
fn counter() -> Arc<AtomicU64> {
    Arc::default()
}

/// A write larger than the buffer of the connection.
async fn write(mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
    stream.write_all(&[7; 1000]).await
}

/// Reads a byte in each interval.
async fn read_slowly(mut stream: DuplexStream, interval: Duration) {
    while stream.read_u8().await.is_ok() {
        sleep(interval).await;
    }
}

fn connect_error(kind: io::ErrorKind) -> Ready<Result<(), Box<dyn Error + Send + Sync>>> {
    ready(Err(Box::new(io::Error::from(kind))))
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_takes_hours() {
    let (near, far) = duplex(10);
    tokio::spawn(read_slowly(far, PROGRESS_TIMEOUT - Duration::from_secs(1)));
    let started = Instant::now();
    write(ProgressTimeout::new(near, Server { sends_pings: false }))
        .await
        .unwrap();
    assert!(started.elapsed() > 10 * HOUR);
}

#[tokio::test(start_paused = true)]
async fn a_write_fails_if_the_client_reads_nothing() {
    let (near, _far) = duplex(10);
    let mut connection = ProgressTimeout::new(near, Server { sends_pings: false });
    // Only the time counts in which a write waits.
    sleep(HOUR).await;
    let started = Instant::now();
    let error = write(&mut connection).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(started.elapsed().as_secs(), PROGRESS_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn silence_ends_a_connection_only_if_this_side_sends_pings() {
    let (near, _far) = duplex(10);
    let mut connection = ProgressTimeout::new(near, Server { sends_pings: false });
    assert!(timeout(HOUR, connection.read_u8()).await.is_err());
    connection.interceptor.sends_pings = true;
    let started = Instant::now();
    let error = connection.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert!(started.elapsed() <= PROGRESS_TIMEOUT + TIMER_DELAY_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_client_notices_a_lost_server_within_seconds() {
    let (near, _far) = duplex(10);
    let hanging = ProgressTimeout::with_server_check(near, counter(), PING_INTERVAL, pending);
    let (near, _far) = duplex(10);
    let unreachable = ProgressTimeout::with_server_check(near, counter(), PING_INTERVAL, move || {
        connect_error(io::ErrorKind::HostUnreachable)
    });
    for mut connection in [hanging, unreachable] {
        let started = Instant::now();
        // Small writes succeed, because the kernel of the server accepts them.
        connection.write_u8(1).await.unwrap();
        let error = connection.read_u8().await.unwrap_err();
        assert!(error.to_string().contains("does not respond"), "{error}");
        assert!(started.elapsed() <= PING_INTERVAL + PONG_WAIT + CHECK_TIMEOUT);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_responds_to_other_connections_gets_more_time() {
    for rejects in [false, true] {
        let (near, mut far) = duplex(10);
        let mut connection =
            ProgressTimeout::with_server_check(near, counter(), PING_INTERVAL, move || async move {
                if rejects {
                    connect_error(io::ErrorKind::ConnectionRefused).await
                } else {
                    Ok(())
                }
            });
        let slow = PROGRESS_TIMEOUT - Duration::from_secs(1);
        let responding = async {
            for byte in 0..100 {
                sleep(slow).await;
                far.write_u8(byte).await.unwrap();
            }
        };
        let reading = async {
            for byte in 0..100 {
                assert_eq!(connection.read_u8().await.unwrap(), byte);
            }
        };
        tokio::join!(responding, reading);
        let error = connection.read_u8().await.unwrap_err();
        assert!(error.to_string().contains("no progress"), "{error}");
    }
}

/// On a busy network, the check may fail although the connection transmits data.
#[tokio::test(start_paused = true)]
async fn a_write_that_continues_outweighs_a_failed_check() {
    let (near, far) = duplex(10);
    tokio::spawn(read_slowly(far, Duration::from_secs(4)));
    let started = Instant::now();
    write(ProgressTimeout::with_server_check(
        near,
        counter(),
        PING_INTERVAL,
        pending,
    ))
    .await
    .unwrap();
    assert!(started.elapsed() > HOUR);
}

#[tokio::test]
async fn clients_count_the_bytes_of_both_directions() {
    let (near, mut far) = duplex(10);
    let transferred = counter();
    let mut connection =
        ProgressTimeout::with_server_check(near, transferred.clone(), PING_INTERVAL, pending);
    connection.write_all(b"four").await.unwrap();
    far.write_all(b"123").await.unwrap();
    connection.read_exact(&mut [0; 3]).await.unwrap();
    assert_eq!(transferred.load(Ordering::Relaxed), 7);
}

/// Regression: writes stopped for a minute after a firewall had forgotten all connections.
#[tokio::test(start_paused = true)]
async fn a_silent_connection_for_small_messages_ends_other_silent_ones_but_no_slow_one() {
    let silence = SharedSilence::new(Duration::from_secs(5));
    let started = Instant::now();
    let open = |has_only_small_messages| {
        let (near, far) = duplex(10);
        let mut near = ProgressTimeout::with_server_check(near, counter(), PING_INTERVAL, || ready(Ok(())));
        near.share_silence(silence.clone(), has_only_small_messages);
        (near, far)
    };
    let (mut small, mut silent, (slow, far)) = (open(true), open(false), open(false));
    tokio::spawn(read_slowly(far, Duration::from_secs(4)));
    let transfer = tokio::spawn(write(slow));
    let (small, silent) = tokio::join!(small.0.read_u8(), silent.0.read_u8());
    assert!(small.is_err() && silent.is_err());
    assert!(started.elapsed() < Duration::from_secs(7));
    transfer.await.unwrap().unwrap();
}
