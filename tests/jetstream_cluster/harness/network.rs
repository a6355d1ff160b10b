//! Ports that survive a restart, and proxies that can cut or delay a link.

use parking_lot::{Condvar, Mutex};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// An ephemeral port that stays reserved while its server is down.
///
/// The socket is bound and does not listen: the kernel gives the port to nobody else, a server that
/// sets `SO_REUSEADDR` can listen on it, and connections are refused while none does.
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
    Stall,
    Cut,
    Dropped,
}

#[derive(Default)]
struct Shared {
    state: Mutex<(Mode, Vec<TcpStream>)>,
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
                match state.0 {
                    Mode::Dropped => return,
                    Mode::Cut => continue,
                    Mode::Forward | Mode::Stall => {}
                }
                let Ok(far) = TcpStream::connect(target) else { continue };
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let _ = to.set_nodelay(true);
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let shared = shared.clone();
                    std::thread::spawn(move || forward(from, to, delay, &shared));
                }
                state.1.extend([near, far]);
            }
        });
        proxy
    }

    /// Closes all connections, and every new one.
    pub fn cut(&self) {
        self.set(Mode::Cut);
    }

    /// Keeps the connections open and forwards nothing.
    pub fn stall(&self) {
        self.set(Mode::Stall);
    }

    /// Forwards again.
    pub fn heal(&self) {
        self.set(Mode::Forward);
    }

    fn set(&self, mode: Mode) {
        let mut state = self.shared.state.lock();
        state.0 = mode;
        if matches!(mode, Mode::Cut | Mode::Dropped) {
            for socket in state.1.drain(..) {
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        self.shared.changed.notify_all();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set(Mode::Dropped);
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.address);
    }
}

/// Reads on while earlier bytes wait for their time, so that the delay does not limit the rate.
fn forward(from: TcpStream, mut to: TcpStream, delay: Duration, shared: &Shared) {
    let (sender, in_flight) = mpsc::sync_channel(if delay.is_zero() { 0 } else { 256 });
    std::thread::scope(|scope| {
        let mut reader = &from;
        scope.spawn(move || {
            let mut bytes = vec![0; 64 * 1024];
            while let Ok(n @ 1..) = support::uninterrupted(|| reader.read(&mut bytes)) {
                if sender.send((Instant::now() + delay, bytes[..n].to_vec())).is_err() {
                    break;
                }
            }
        });
        for (due, bytes) in in_flight {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            shared.changed.wait_while(&mut shared.state.lock(), |state| state.0 == Mode::Stall);
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    });
}
