//! TCP proxy on loopback that simulates faults of a network.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of bytes forwarded at once. Small, so that faults also occur within messages.
const CHUNK: usize = 4096;
/// Chunks on their way in each direction. That is about TCP's largest window, so a long round trip does not limit the throughput.
const IN_FLIGHT: usize = 1024;
/// The data in a TCP segment on a link with an MTU of 1,500 bytes.
const SEGMENT: usize = 1448;
/// The bytes of the IPv4 header and the TCP header with timestamps.
const HEADERS: u64 = 52;

/// Range of faults that a proxy may cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Climate {
    /// All faults, including connections that hang for ever without an error.
    Wild,
    /// Only faults that end the connection or pass by themselves.
    Mild,
}

/// Fault for all open connections of a proxy.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Cut,
    /// Forward nothing any more, but keep the connection open.
    Hang,
    /// Forward nothing for this time.
    Stall(Duration),
}

/// Dropping the proxy closes its connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    cancel: CancellationToken,
}

#[derive(Debug)]
struct Shared {
    climate: Climate,
    targets: Mutex<Vec<SocketAddr>>,
    stormy: Mutex<bool>,
    round_trip: Mutex<Duration>,
    refuses_until: Mutex<Option<Instant>>,
    first_connection: Mutex<Option<Instant>>,
    rng: Mutex<fastrand::Rng>,
    orders: broadcast::Sender<Order>,
    faults: AtomicU64,
    bytes: AtomicU64,
    segments: AtomicU64,
}

impl Proxy {
    /// Opens a proxy. Without a target, connections are refused.
    pub async fn open(
        target: Option<SocketAddr>,
        climate: Climate,
        rng: fastrand::Rng,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            climate,
            targets: Mutex::new(target.into_iter().collect()),
            stormy: Mutex::new(false),
            round_trip: Mutex::default(),
            refuses_until: Mutex::default(),
            first_connection: Mutex::default(),
            rng: Mutex::new(rng),
            orders: broadcast::channel(16).0,
            faults: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            segments: AtomicU64::new(0),
        });
        let cancel = CancellationToken::new();
        tokio::spawn(serve(listener, Arc::clone(&shared), cancel.clone()));
        Ok(Self { address, shared, cancel })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the targets of new connections, which choose one at random. Without a target, they are refused.
    pub fn lead_to(&self, targets: Vec<SocketAddr>) {
        *self.shared.targets.lock() = targets;
    }

    /// Turns random faults on or off. Hanging connections keep hanging.
    pub fn set_stormy(&self, stormy: bool) {
        *self.shared.stormy.lock() = stormy;
        if !stormy {
            *self.shared.refuses_until.lock() = None;
        }
    }

    /// Delays each direction by half of `time`.
    pub fn set_round_trip(&self, time: Duration) {
        *self.shared.round_trip.lock() = time;
    }

    /// Causes a fault on all open connections.
    pub fn order(&self, order: Order) {
        // Sending fails if no connection is open.
        if self.shared.orders.send(order).is_ok() {
            self.shared.note_fault();
        }
    }

    /// Refuses new connections for `time`.
    pub fn refuse(&self, time: Duration) {
        *self.shared.refuses_until.lock() = Some(Instant::now() + time);
        *self.shared.first_connection.lock() = None;
        self.shared.note_fault();
    }

    /// Returns when the first connection was accepted since the last call of [`Self::refuse`].
    pub fn first_connection(&self) -> Option<Instant> {
        *self.shared.first_connection.lock()
    }

    /// Bytes of all connections so far, in both directions.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Estimates [`Self::bytes`] with TCP/IP, as if each segment had an acknowledgement of its own.
    pub fn bytes_with_headers(&self) -> u64 {
        self.bytes() + 2 * HEADERS * self.shared.segments.load(Ordering::Relaxed)
    }

    pub fn faults(&self) -> u64 {
        self.shared.faults.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

impl Shared {
    fn note_fault(&self) {
        self.faults.fetch_add(1, Ordering::Relaxed);
    }

    fn is_stormy(&self) -> bool {
        *self.stormy.lock()
    }

    fn refuses(&self) -> bool {
        self.refuses_until.lock().is_some_and(|until| Instant::now() < until)
    }

    fn fate(&self) -> Fate {
        if self.is_stormy() { Fate::draw(&mut self.rng.lock(), self.climate) } else { Fate::default() }
    }
}

/// Direction: up to the server, or down to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Up,
    Down,
}

/// Faults planned for one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Fate {
    /// The fault occurs after this number of bytes, in both directions together.
    after: u64,
    what: What,
    /// Affected direction; `None` for both.
    way: Option<Way>,
    /// Delay before each chunk.
    delay: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum What {
    #[default]
    Nothing,
    Cut,
    Stall(Duration),
    Hang,
}

impl Fate {
    fn draw(rng: &mut fastrand::Rng, climate: Climate) -> Self {
        let what = match (rng.u8(..100), climate) {
            (0..35, _) => What::Cut,
            (35..55, Climate::Wild) => What::Stall(Duration::from_millis(rng.u64(500..15_000))),
            (35..55, Climate::Mild) => What::Stall(Duration::from_millis(rng.u64(100..4_000))),
            (55..65, Climate::Wild) => What::Hang,
            _ => What::Nothing,
        };
        // A logarithmic distribution, to hit handshakes as often as late parts of long connections.
        let after = 1 << rng.u32(6..20);
        let after = rng.u64(after / 2..after);
        let way = match rng.u8(..4) {
            0 => Some(Way::Up),
            1 => Some(Way::Down),
            _ => None,
        };
        let delay = (rng.u8(..4) == 0).then(|| Duration::from_millis(rng.u64(1..120)));
        Self { after, what, way, delay }
    }
}

async fn serve(listener: TcpListener, shared: Arc<Shared>, cancel: CancellationToken) {
    loop {
        let accepted = tokio::select! {
            () = cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((client, _)) = accepted else {
            // For example, no file descriptor is free: retry later.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let target = fastrand::choice(&*shared.targets.lock()).copied();
        let Some(target) = target.filter(|_| !shared.refuses()) else {
            reset(&client);
            continue;
        };
        shared.first_connection.lock().get_or_insert_with(Instant::now);
        let (shared, cancel) = (Arc::clone(&shared), cancel.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = cancel.cancelled() => {}
                () = carry(client, target, &shared) => {}
            }
        });
    }
}

/// Makes the peer see a reset instead of an orderly close when this stream is dropped.
fn reset(stream: &TcpStream) {
    // An error means that the socket is closed already.
    _ = stream.set_zero_linger();
}

/// State of one direction of a connection: forwarding or blocked.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Gate {
    Open,
    Until(Instant),
    Shut,
}

struct Connection<'a> {
    shared: &'a Shared,
    fate: Fate,
    passed: AtomicU64,
    gates: [watch::Sender<Gate>; 2],
}

/// Ends the connection.
struct Ended;

async fn carry(mut client: TcpStream, target: SocketAddr, shared: &Shared) {
    let mut orders = shared.orders.subscribe();
    let Ok(mut server) = TcpStream::connect(target).await else {
        return reset(&client);
    };
    // Sends small messages without delay. If this fails, they still arrive.
    _ = client.set_nodelay(true);
    _ = server.set_nodelay(true);
    let connection = Connection {
        shared,
        fate: shared.fate(),
        passed: AtomicU64::new(0),
        gates: [watch::channel(Gate::Open).0, watch::channel(Gate::Open).0],
    };
    {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let up = connection.pass(Way::Up, from_client, to_server);
        let down = connection.pass(Way::Down, from_server, to_client);
        let obey = async {
            while let Ok(order) = orders.recv().await {
                match order {
                    Order::Cut => return,
                    Order::Hang => connection.shut(None, Gate::Shut),
                    Order::Stall(time) => connection.shut(None, Gate::Until(Instant::now() + time)),
                }
            }
        };
        tokio::select! {
            _ = async { tokio::try_join!(up, down) } => {}
            () = obey => {}
        }
    }
    if shared.rng.lock().bool() {
        reset(&client);
        reset(&server);
    }
}

impl Connection<'_> {
    fn gate(&self, way: Way) -> &watch::Sender<Gate> {
        let [up, down] = &self.gates;
        match way {
            Way::Up => up,
            Way::Down => down,
        }
    }

    fn shut(&self, way: Option<Way>, gate: Gate) {
        for each in [Way::Up, Way::Down] {
            if way.is_none_or(|way| way == each) {
                self.gate(each).send_if_modified(|now| {
                    // Hanging connections never recover.
                    let changes = *now != Gate::Shut;
                    if changes {
                        *now = gate;
                    }
                    changes
                });
            }
        }
    }

    async fn pass(&self, way: Way, mut from: ReadHalf<'_>, to: WriteHalf<'_>) -> Result<(), Ended> {
        let (sender, chunks) = mpsc::channel(IN_FLIGHT);
        let read = async {
            loop {
                let mut buffer = vec![0; CHUNK];
                let read = from.read(&mut buffer).await.map_err(|_| Ended)?;
                buffer.truncate(read);
                let due = Instant::now() + *self.shared.round_trip.lock() / 2;
                if sender.send((due, buffer)).await.is_err() || read == 0 {
                    return Ok(());
                }
            }
        };
        tokio::try_join!(read, self.deliver(way, chunks, to)).map(drop)
    }

    /// An empty chunk is the end.
    async fn deliver(
        &self,
        way: Way,
        mut chunks: mpsc::Receiver<(Instant, Vec<u8>)>,
        mut to: WriteHalf<'_>,
    ) -> Result<(), Ended> {
        let mut gate = self.gate(way).subscribe();
        loop {
            let (due, buffer) = chunks.recv().await.ok_or(Ended)?;
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let read = buffer.len();
            let before = self.passed.fetch_add(read as u64, Ordering::Relaxed);
            self.shared.bytes.fetch_add(read as u64, Ordering::Relaxed);
            self.shared.segments.fetch_add(read.div_ceil(SEGMENT) as u64, Ordering::Relaxed);
            let mut passes = read;
            if let Some(point) = self.fate.after.checked_sub(before).filter(|point| *point < read as u64)
                && self.fate.what != What::Nothing
                && self.shared.is_stormy()
            {
                self.shared.note_fault();
                match self.fate.what {
                    What::Nothing => {}
                    // Forward only the part before the fault.
                    What::Cut => passes = usize::try_from(point).unwrap_or(read).min(read),
                    What::Stall(time) => self.shut(self.fate.way, Gate::Until(Instant::now() + time)),
                    What::Hang => self.shut(self.fate.way, Gate::Shut),
                }
            }
            if let Some(delay) = self.fate.delay.filter(|_| self.shared.is_stormy()) {
                tokio::time::sleep(delay).await;
            }
            wait_open(&mut gate).await;
            if read == 0 {
                to.shutdown().await.map_err(|_| Ended)?;
                return Ok(());
            }
            to.write_all(buffer.get(..passes).unwrap_or_default()).await.map_err(|_| Ended)?;
            if passes < read {
                return Err(Ended);
            }
        }
    }
}

async fn wait_open(gate: &mut watch::Receiver<Gate>) {
    loop {
        let now = *gate.borrow_and_update();
        match now {
            Gate::Open => return,
            Gate::Until(time) if Instant::now() >= time => return,
            Gate::Until(time) => {
                tokio::select! {
                    () = tokio::time::sleep_until(time) => {}
                    _ = gate.changed() => {}
                }
            }
            Gate::Shut => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests;
