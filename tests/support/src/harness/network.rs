//! Ports that survive a restart, and proxies that can cut or delay a link.

use parking_lot::{Condvar, Mutex};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// An ephemeral port that stays reserved while its server is down.
///
/// The socket is bound but does not listen. The kernel therefore assigns the port to no other
/// socket, while a server that sets `SO_REUSEADDR` can still listen on the port. Connections are
/// refused while no server listens.
pub struct Port {
    _reservation: Socket,
    pub address: SocketAddr,
}

impl Port {
    pub fn reserve() -> Port {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).expect("a free port");
        socket.set_reuse_address(true).expect("SO_REUSEADDR");
        let address = socket.local_addr().ok().and_then(|at| at.as_socket()).expect("an address");
        Port { _reservation: socket, address }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Mode {
    #[default]
    Forward,
    Cut,
    Dropped,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// Whether each direction is stalled: from the connecting side, and towards that side.
    is_stalled: [bool; 2],
    /// Both ends of each connection, oldest first.
    sockets: Vec<[TcpStream; 2]>,
    connections: usize,
    carried_bytes: usize,
    bytes_until_cut: Option<usize>,
    pause: Duration,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// Forwards TCP connections to one address.
pub struct Proxy {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

impl Proxy {
    pub fn to(target: SocketAddr) -> Proxy {
        Proxy::with_delay(target, Duration::ZERO)
    }

    /// A proxy through which bytes take `delay` in each direction.
    pub fn with_delay(target: SocketAddr, delay: Duration) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let proxy = Proxy { address, shared: Arc::default() };
        let shared = proxy.shared.clone();
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let mut state = shared.state.lock();
                match state.mode {
                    Mode::Dropped => return,
                    Mode::Cut => continue,
                    Mode::Forward => {}
                }
                let Ok(far) = TcpStream::connect(target) else { continue };
                for (direction, from, to) in [(0, &near, &far), (1, &far, &near)] {
                    let _ = to.set_nodelay(true);
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let shared = shared.clone();
                    std::thread::spawn(move || forward(from, to, direction, delay, &shared));
                }
                state.sockets.push([near, far]);
                state.connections += 1;
            }
        });
        proxy
    }

    /// Closes all connections, and every new one.
    pub fn cut(&self) {
        self.set(Mode::Cut, [false; 2]);
    }

    /// Keeps the connections open and forwards nothing.
    pub fn stall(&self) {
        self.set(Mode::Forward, [true; 2]);
    }

    /// Forwards again.
    pub fn heal(&self) {
        self.set(Mode::Forward, [false; 2]);
    }

    /// Stalls only the bytes from the side that has connected (0), or towards that side (1).
    pub fn stall_direction(&self, direction: usize) {
        self.set(Mode::Forward, [direction == 0, direction == 1]);
    }

    /// Closes up to `count` connections, oldest first. New connections are accepted.
    pub fn close_oldest(&self, count: usize) {
        self.shared.state.lock().close_oldest(count);
    }

    /// Forwards only `bytes` more, and then closes each connection that sends. `None` ends the limit.
    pub fn cut_after(&self, bytes: Option<usize>) {
        self.shared.state.lock().bytes_until_cut = bytes;
    }

    /// Pauses before each piece of at most 16 KiB, which limits the rate too.
    pub fn throttle(&self, pause: Duration) {
        self.shared.state.lock().pause = pause;
    }

    /// The number of connections so far.
    pub fn connections(&self) -> usize {
        self.shared.state.lock().connections
    }

    /// The bytes in both directions since the last call.
    pub fn take_carried_bytes(&self) -> usize {
        std::mem::take(&mut self.shared.state.lock().carried_bytes)
    }

    fn set(&self, mode: Mode, is_stalled: [bool; 2]) {
        let mut state = self.shared.state.lock();
        (state.mode, state.is_stalled) = (mode, is_stalled);
        if mode != Mode::Forward {
            state.close_oldest(usize::MAX);
        }
        self.shared.changed.notify_all();
    }
}

impl State {
    fn close_oldest(&mut self, count: usize) {
        for socket in self.sockets.drain(..count.min(self.sockets.len())).flatten() {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Shared {
    /// Waits until a piece of `len` bytes may be forwarded, and returns how many of its bytes may
    /// pass.
    fn admit(&self, direction: usize, len: usize) -> usize {
        let pause = self.state.lock().pause;
        std::thread::sleep(pause);
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.is_stalled[direction]);
        state.carried_bytes += len;
        let Some(left) = &mut state.bytes_until_cut else { return len };
        let admitted = len.min(*left);
        *left -= admitted;
        admitted
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set(Mode::Dropped, [false; 2]);
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.address);
    }
}

/// Keeps reading while earlier bytes wait out their delay, so that the delay does not limit the
/// rate.
fn forward(from: TcpStream, mut to: TcpStream, direction: usize, delay: Duration, shared: &Shared) {
    let (sender, in_flight) = mpsc::sync_channel(if delay.is_zero() { 0 } else { 256 });
    std::thread::scope(|scope| {
        let mut reader = &from;
        scope.spawn(move || {
            let mut bytes = vec![0; 64 * 1024];
            while let Ok(n @ 1..) = crate::uninterrupted(|| reader.read(&mut bytes)) {
                if sender.send((Instant::now() + delay, bytes[..n].to_vec())).is_err() {
                    break;
                }
            }
        });
        for (due, bytes) in in_flight {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let mut has_peer_closed = false;
            let is_open = bytes.chunks(16 * 1024).all(|piece| {
                let admitted = shared.admit(direction, piece.len());
                has_peer_closed = to.write_all(&piece[..admitted]).is_err();
                !has_peer_closed && admitted == piece.len()
            });
            if has_peer_closed && !delay.is_zero() {
                // Leave the sockets open. The thread of the opposite direction closes both, once it
                // has forwarded the peer's last bytes.
                return;
            }
            if !is_open {
                break;
            }
        }
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    });
}
