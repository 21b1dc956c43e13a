//! A TCP proxy that simulates network faults between two servers of a test. It delays, slows down,
//! holds or cuts the data of each direction separately.
//!
//! When the proxy closes or cuts a connection, it sends a reset, as happens after a machine has
//! crashed.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use runtime::net::{TcpListener, TcpStream, UnregisteredTcpListener};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// The number of bytes that are read at a time. It is small, so that throttling is smooth.
const CHUNK_SIZE: usize = 16 * 1024;
/// The most bytes that the proxy buffers per direction. Further bytes stay in the sender's socket.
const MAX_IN_FLIGHT_BYTES: usize = 4 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The faults of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkFaults {
    /// Delay of each byte.
    pub delay: Duration,
    /// The maximum transfer rate, in bytes per second. 0 means no limit.
    pub bytes_per_second: u64,
    /// Whether the proxy holds back all data in this direction. Held data is delayed, not lost.
    pub hold: bool,
    /// If set, every connection is torn (cut with a reset) after this many bytes, even in the
    /// middle of a message.
    pub tear_after: Option<u64>,
}

/// A direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

#[derive(Clone, Copy, Debug, Default)]
struct FaultConfig {
    to_server: NetworkFaults,
    to_client: NetworkFaults,
    /// A counter. Incrementing it closes all existing connections.
    generation: u64,
}

impl FaultConfig {
    fn of(&self, direction: Direction) -> NetworkFaults {
        match direction {
            Direction::ToServer => self.to_server,
            Direction::ToClient => self.to_client,
        }
    }
}

#[derive(Debug, Default)]
struct ProxyCounters {
    connections: AtomicU64,
    to_server: AtomicU64,
    to_client: AtomicU64,
}

/// A fault-injecting proxy in front of one server. The proxy stops when it is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    orders: watch::Sender<FaultConfig>,
    counters: Arc<ProxyCounters>,
    task: JoinHandle<()>,
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FaultProxy {
    /// Listens on a free port of `host` and forwards to `server`.
    pub async fn start(host: IpAddr, server: SocketAddr) -> io::Result<Self> {
        let listener = UnregisteredTcpListener::bind(SocketAddr::new(host, 0))?.register()?;
        let address = listener.local_addr()?;
        let orders = watch::Sender::new(FaultConfig::default());
        let counters = Arc::new(ProxyCounters::default());
        let task = runtime::task::spawn(accept(
            listener,
            server,
            orders.subscribe(),
            Arc::clone(&counters),
        ));
        Ok(Self {
            address,
            orders,
            counters,
            task,
        })
    }

    /// The address on which the proxy listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the faults of one direction, also for open connections.
    pub fn set(&self, direction: Direction, faults: NetworkFaults) {
        self.orders.send_modify(|orders| match direction {
            Direction::ToServer => orders.to_server = faults,
            Direction::ToClient => orders.to_client = faults,
        });
    }

    /// Replaces the faults of both directions, including on open connections.
    pub fn set_both(&self, faults: NetworkFaults) {
        self.orders.send_modify(|orders| {
            orders.to_server = faults;
            orders.to_client = faults;
        });
    }

    /// Simulates a network partition: nothing arrives on either side any more, but connections stay
    /// open.
    pub fn partition(&self) {
        self.set_both(NetworkFaults {
            hold: true,
            ..NetworkFaults::default()
        });
    }

    /// Removes all faults; held data arrives.
    pub fn heal(&self) {
        self.set_both(NetworkFaults::default());
    }

    /// Closes all open connections with a reset. The proxy continues to accept new connections.
    pub fn drop_connections(&self) {
        self.orders.send_modify(|orders| orders.generation += 1);
    }

    /// Number of connections accepted so far.
    pub fn connections(&self) -> u64 {
        self.counters.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that the proxy has forwarded in `direction`.
    pub fn forwarded_bytes(&self, direction: Direction) -> u64 {
        match direction {
            Direction::ToServer => self.counters.to_server.load(Ordering::Relaxed),
            Direction::ToClient => self.counters.to_client.load(Ordering::Relaxed),
        }
    }
}

async fn accept(
    listener: TcpListener,
    server: SocketAddr,
    orders: watch::Receiver<FaultConfig>,
    counters: Arc<ProxyCounters>,
) {
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((client, _)) = accepted else { continue };
                counters.connections.fetch_add(1, Ordering::Relaxed);
                let orders = orders.clone();
                let counters = Arc::clone(&counters);
                runtime::task::spawn_in(&mut open, async move {
                    forward_connection(client, server, orders, &counters).await;
                });
            }
            Some(_) = open.join_next() => {}
        }
    }
}

/// Forwards one connection until the client, the server or the test closes it.
async fn forward_connection(
    client: TcpStream,
    server: SocketAddr,
    mut orders: watch::Receiver<FaultConfig>,
    counters: &ProxyCounters,
) {
    let generation = orders.borrow().generation;
    let connect = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(server));
    let Ok(Ok(server)) = connect.await else {
        reset(&client);
        return;
    };
    for stream in [&client, &server] {
        let _ = stream.set_nodelay(true);
    }

    // When this task ends, both sockets are closed with a reset.
    reset(&client);
    reset(&server);
    let (mut of_client, mut to_client) = tokio::io::split(client);
    let (mut of_server, mut to_server) = tokio::io::split(server);
    let there = orders.clone();
    let back = orders.clone();
    let ended = async {
        loop {
            if orders.changed().await.is_err() || orders.borrow().generation != generation {
                return;
            }
        }
    };
    tokio::select! {
        () = forward_direction(&mut of_client, &mut to_server, there, Direction::ToServer, &counters.to_server) => {}
        () = forward_direction(&mut of_server, &mut to_client, back, Direction::ToClient, &counters.to_client) => {}
        () = ended => {}
    }
}

fn reset(stream: &TcpStream) {
    if let Some(socket) = stream.options() {
        let _ = socket.set_linger(Some(Duration::ZERO));
    }
}

/// A rate limiter. The field is the time at which the next bytes may be sent.
#[derive(Debug)]
struct Throttle(Instant);

impl Throttle {
    fn next(&mut self, now: Instant, bytes: usize, per_second: u64) -> Instant {
        if per_second == 0 {
            return now;
        }
        let at = self.0.max(now);
        self.0 = at + Duration::from_secs_f64(bytes as f64 / per_second as f64);
        self.0
    }
}

/// Forwards one direction of one connection.
async fn forward_direction(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut orders: watch::Receiver<FaultConfig>,
    direction: Direction,
    passed: &AtomicU64,
) {
    let mut on_the_way: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut waiting = 0;
    let mut open = true;
    let mut gone: u64 = 0;
    let mut throttle = Throttle(Instant::now());
    let mut piece = vec![0; CHUNK_SIZE];

    loop {
        let faults = orders.borrow_and_update().of(direction);
        let left = faults.tear_after.map(|limit| limit.saturating_sub(gone));
        if left == Some(0) {
            return;
        }
        let due = on_the_way
            .front()
            .filter(|_| !faults.hold)
            .map(|(read_at, _)| *read_at + faults.delay);

        tokio::select! {
            changed = orders.changed() => if changed.is_err() { return },
            read = from.read(&mut piece), if open && waiting < MAX_IN_FLIGHT_BYTES => match read {
                Ok(n) if n > 0 => {
                    on_the_way.push_back((Instant::now(), piece[..n].to_vec()));
                    waiting += n;
                }
                _ => open = false,
            },
            () = sleep_until(due), if due.is_some() => {
                let Some((_, mut bytes)) = on_the_way.pop_front() else { continue };
                waiting -= bytes.len();
                // These bytes have left the queue, so forward them even if the test changes the
                // faults meanwhile. Dropping them would leave a hole in the stream.
                let torn = left.is_some_and(|left| left <= bytes.len() as u64);
                if let Some(left) = left {
                    bytes.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                }
                let at = throttle.next(Instant::now(), bytes.len(), faults.bytes_per_second);
                tokio::time::sleep_until(at).await;
                if to.write_all(&bytes).await.is_err() {
                    return;
                }
                gone += bytes.len() as u64;
                passed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                if torn {
                    return;
                }
            }
        }

        if !open && on_the_way.is_empty() {
            return;
        }
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::wait::{TIMEOUT, eventually};

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    /// Starts an echo server with a proxy in front of it, and opens a connection through the proxy.
    async fn echo() -> (FaultProxy, TcpStream) {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let server = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
        });
        let proxy = FaultProxy::start(HOST, server).await.unwrap();
        let stream = TcpStream::connect(proxy.address()).await.unwrap();
        (proxy, stream)
    }

    async fn round_trip(stream: &mut TcpStream, text: &[u8]) -> io::Result<Vec<u8>> {
        stream.write_all(text).await?;
        let mut back = vec![0; text.len()];
        let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut back));
        read.await.expect("an echo in time")?;
        Ok(back)
    }

    #[tokio::test]
    async fn without_faults_all_data_is_forwarded() {
        let (proxy, mut stream) = echo().await;
        let text = vec![7; 100_000];
        let (mut read, mut write) = stream.split();
        let mut back = vec![0; text.len()];
        let (sent, got) = tokio::join!(write.write_all(&text), read.read_exact(&mut back));
        sent.unwrap();
        got.unwrap();
        assert!(back == text);
        assert_eq!(
            (
                proxy.connections(),
                proxy.forwarded_bytes(Direction::ToServer),
                proxy.forwarded_bytes(Direction::ToClient)
            ),
            (1, 100_000, 100_000)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn delay_applies_to_each_byte_but_does_not_accumulate() {
        let delay = Duration::from_secs(60);
        let (_faults, receiver) = watch::channel(FaultConfig {
            to_server: NetworkFaults {
                delay,
                ..NetworkFaults::default()
            },
            ..FaultConfig::default()
        });

        // The buffer holds one byte, so that each byte is read separately.
        let (mut client, mut from) = tokio::io::duplex(1);
        tokio::spawn(async move { client.write_all(&[7; 20]).await });
        let mut to = Vec::new();
        let forwarded = AtomicU64::new(0);
        let begun = Instant::now();

        forward_direction(
            &mut from,
            &mut to,
            receiver,
            Direction::ToServer,
            &forwarded,
        )
        .await;
        assert_eq!(to, [7; 20]);
        assert_eq!(begun.elapsed().as_secs(), delay.as_secs());
    }

    #[tokio::test]
    async fn throttle_limits_the_rate() {
        let (proxy, mut stream) = echo().await;
        proxy.set(
            Direction::ToClient,
            NetworkFaults {
                bytes_per_second: 200_000,
                ..NetworkFaults::default()
            },
        );
        let begun = Instant::now();
        assert_eq!(
            round_trip(&mut stream, &[1; 40_000]).await.unwrap().len(),
            40_000
        );
        let took = begun.elapsed();
        assert!(took >= Duration::from_millis(150), "{took:?}");
    }

    #[tokio::test]
    async fn held_data_arrives_after_healing() {
        let (proxy, mut stream) = echo().await;
        round_trip(&mut stream, b"before").await.unwrap();
        proxy.set(
            Direction::ToClient,
            NetworkFaults {
                hold: true,
                ..NetworkFaults::default()
            },
        );
        stream.write_all(b"held").await.unwrap();
        eventually("the server has it", async || {
            proxy.forwarded_bytes(Direction::ToServer) == 10
        })
        .await;

        let mut back = [0; 4];
        let read = tokio::time::timeout(Duration::from_millis(50), stream.read_exact(&mut back));
        assert!(read.await.is_err());
        proxy.heal();
        stream.read_exact(&mut back).await.unwrap();
        assert_eq!(&back, b"held");
    }

    #[tokio::test]
    async fn connection_is_cut_at_the_configured_byte_or_dropped_on_request() {
        let (proxy, mut stream) = echo().await;
        proxy.set(
            Direction::ToClient,
            NetworkFaults {
                tear_after: Some(5),
                ..NetworkFaults::default()
            },
        );
        stream.write_all(b"1234567890").await.unwrap();
        let mut back = Vec::new();

        // The five bytes before the cut may or may not arrive, but the bytes after the cut never
        // do.
        let _ = stream.read_to_end(&mut back).await;
        assert!(b"12345".starts_with(&back), "{back:?}");
        assert_eq!(proxy.forwarded_bytes(Direction::ToClient), 5);
        proxy.heal();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        round_trip(&mut stream, b"again").await.unwrap();
        proxy.drop_connections();
        assert!(stream.read_u8().await.is_err());
    }

    /// When the proxy cuts a connection, the bytes after the cut are lost. So the proxy must
    /// forward no further data, even if the fault is removed while the cut is in progress.
    #[tokio::test]
    async fn cut_stream_does_not_resume_after_healing() {
        let (proxy, mut stream) = echo().await;
        proxy.set(
            Direction::ToClient,
            NetworkFaults {
                tear_after: Some(15),
                // The rate is so low that the last five bytes before the cut are still in the proxy
                // when the test calls `heal`.
                bytes_per_second: 50,
                ..NetworkFaults::default()
            },
        );

        round_trip(&mut stream, b"0123456789").await.unwrap();
        stream.write_all(b"1234567890").await.unwrap();
        eventually("the server has it", async || {
            proxy.forwarded_bytes(Direction::ToServer) == 20
        })
        .await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        proxy.heal();
        let _ = stream.write_all(b"abcde").await;
        let mut back = [0; 10];
        if stream.read_exact(&mut back).await.is_ok() {
            assert_eq!(&back, b"1234567890");
        }
    }
}
