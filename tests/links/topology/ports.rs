//! Ports that a server keeps over restarts, and that others may name before it starts.
//!
//! A port that the system chose could go to another test while its server is down, and servers of
//! two tests would meet. These ports lie below the ephemeral range, and a UDP socket with the same
//! number reserves each of them against other tests and other processes.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u32 = 10_000;
const PORTS: u32 = 20_000;

/// Addresses by name: `A.route`, `A.client` and so on.
#[derive(Default)]
pub struct Ports {
    addresses: BTreeMap<String, SocketAddr>,
    reservations: Vec<UdpSocket>,
}

impl Ports {
    /// The address of that name, which is reserved at its first use.
    pub fn address(&mut self, name: &str) -> SocketAddr {
        let server = name.split('.').next().unwrap_or_default();
        if let Some(known) = self.addresses.get(name).or(self.addresses.get(server)) {
            return *known;
        }
        static TRIED: AtomicU32 = AtomicU32::new(0);
        loop {
            let number = std::process::id().wrapping_mul(7919);
            let number = number.wrapping_add(TRIED.fetch_add(1, Ordering::Relaxed));
            let address = (Ipv4Addr::LOCALHOST, (FIRST_PORT + number % PORTS) as u16).into();
            if let Ok(reservation) = UdpSocket::bind(address)
                && is_free(address)
            {
                self.reservations.push(reservation);
                self.addresses.insert(name.to_owned(), address);
                return address;
            }
        }
    }

    /// Maps all ports of the named server to this address, on which the test listens.
    pub fn stand_in(&mut self, name: &str, address: SocketAddr) {
        self.addresses.insert(name.to_owned(), address);
    }
}

/// Returns whether nothing listens on the address. A trial bind would not work: a child process
/// that another test starts at that moment inherits the socket until it executes the server.
fn is_free(address: SocketAddr) -> bool {
    TcpStream::connect(address).is_err()
}
