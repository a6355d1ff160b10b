//! A TCP proxy between two servers that a test can cut or block.

use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};

pub const PASSES: u8 = 0;
/// Nothing comes through any more, and nobody is told.
pub const HOLDS: u8 = 1;

/// A line between two servers that can be cut and blocked.
pub struct Line {
    pub at: SocketAddr,
    /// From the server that has connected, and to it.
    pub ways: Arc<[AtomicU8; 2]>,
    sockets: Arc<Mutex<Vec<TcpStream>>>,
    pub connections: Arc<AtomicUsize>,
    /// Cuts the connection after that many bytes.
    pub cut_after: Arc<AtomicUsize>,
    /// How long each read of at most 16 KiB is held back.
    pub delay_ms: Arc<AtomicU64>,
    /// The bytes that were read, in both directions.
    pub carried: Arc<AtomicUsize>,
}

impl Line {
    pub fn to(target: SocketAddr) -> Line {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let line = Line {
            at: listener.local_addr().expect("an address"),
            ways: Arc::default(),
            sockets: Arc::default(),
            connections: Arc::default(),
            delay_ms: Arc::default(),
            carried: Arc::default(),
            cut_after: Arc::new(AtomicUsize::new(usize::MAX)),
        };
        let (ways, sockets) = (line.ways.clone(), line.sockets.clone());
        let (connections, cut_after) = (line.connections.clone(), line.cut_after.clone());
        let (delay_ms, carried) = (line.delay_ms.clone(), line.carried.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(target) else { continue };
                connections.fetch_add(1, Ordering::Relaxed);
                for (way, (from, to)) in
                    [(&client, &server), (&server, &client)].into_iter().enumerate()
                {
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let (ways, cut_after) = (ways.clone(), cut_after.clone());
                    let (delay_ms, carried) = (delay_ms.clone(), carried.clone());
                    std::thread::spawn(move || {
                        carry(from, to, &ways[way], &cut_after, &delay_ms, &carried)
                    });
                }
                sockets.lock().extend([client, server]);
            }
        });
        line
    }

    pub fn cut(&self) {
        self.cut_oldest(usize::MAX);
    }

    /// Cuts that many connections, in the order in which they were made.
    pub fn cut_oldest(&self, connections: usize) {
        let mut sockets = self.sockets.lock();
        let count = sockets.len().min(connections.saturating_mul(2));
        for socket in sockets.drain(..count) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

fn carry(
    mut from: TcpStream,
    mut to: TcpStream,
    way: &AtomicU8,
    cut_after: &AtomicUsize,
    delay_ms: &AtomicU64,
    carried: &AtomicUsize,
) {
    let mut bytes = [0; 16 * 1024];
    while let Ok(n @ 1..) = support::uninterrupted(|| from.read(&mut bytes)) {
        carried.fetch_add(n, Ordering::Relaxed);
        std::thread::sleep(std::time::Duration::from_millis(delay_ms.load(Ordering::Relaxed)));
        while way.load(Ordering::Relaxed) == HOLDS {
            std::thread::park_timeout(std::time::Duration::from_millis(5));
        }
        // In one step, or it could overwrite the test's new value.
        let left = cut_after.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
            (left != usize::MAX).then(|| left.saturating_sub(n))
        });
        let passed = left.map_or(n, |left| n.min(left));
        if to.write_all(&bytes[..passed]).is_err() || passed < n {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
