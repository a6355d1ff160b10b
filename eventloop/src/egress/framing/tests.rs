use super::*;
use crate::egress::{Limits, WriteMode};
use crate::layer::{CloseReason, Decoded, Flushed, Layer, LayerError, Layers};
use crate::{Mailbox, Token};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Prepends the length as four bytes.
fn frame(chunks: &mut Staged, _: &mut dyn FnMut(Vec<u8>)) {
    let len = u32::try_from(chunks.iter().map(Chunk::len).sum::<usize>()).unwrap();
    if len > 0 {
        chunks.insert(0, Chunk::copied(&len.to_be_bytes()));
    }
}

struct Lengths;

impl Layer for Lengths {
    fn decode(&mut self, _: &mut [u8], filled: usize) -> Result<Decoded, LayerError> {
        Ok(Decoded { filled, ..Decoded::default() })
    }

    fn encode(&mut self, chunks: &mut Staged, recycle: &mut dyn FnMut(Vec<u8>)) {
        frame(chunks, recycle);
    }

    fn close(&mut self, _: &CloseReason, chunks: &mut Staged) {
        chunks.push(Chunk::copied(b"\0\0\0\x03bye"));
    }
}

/// A connection whose owner and other writers are all the test's thread.
struct Connection {
    egress: Egress,
    layers: Layers,
    socket: Arc<mio::net::TcpStream>,
    peer: TcpStream,
    _poll: mio::Poll,
}

impl Connection {
    fn new() -> Connection {
        let poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        ours.set_nonblocking(true).unwrap();
        ours.set_nodelay(true).unwrap();
        let peer = listener.accept().unwrap().0;
        peer.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let socket = Arc::new(mio::net::TcpStream::from_std(ours));
        let limits = Limits { max_pending_bytes: usize::MAX, write_deadline_ms: 10_000 };
        let (token, owner) = (Token { key: 0, generation: 1 }, Arc::new(Mailbox::new(waker)));
        let egress = Egress::new(socket.clone(), token, 0, owner, limits);
        egress.set_mode(WriteMode::Owner);
        let mut layers = Layers::default();
        layers.push(Box::new(Lengths));
        layers.set_framer(frame);
        let mut connection = Connection { egress, layers, socket, peer, _poll: poll };
        assert!(matches!(connection.flush(), Flushed::Done));
        connection
    }

    fn send(&self, bytes: &[u8]) -> HandOver {
        let mut staged: Staged = [Chunk::Owned(bytes.to_vec())].into_iter().collect();
        self.egress.hand_over(&mut staged, bytes.len(), true, false, 0, &mut drop)
    }

    fn flush(&mut self) -> Flushed {
        self.layers.flush(&self.egress, &self.socket, &mut drop)
    }

    fn is_owner_called(&self) -> bool {
        let mut notes = Vec::new();
        self.egress.owner().take_notes(&mut notes);
        notes.iter().any(|note| matches!(note, Note::Flush(_)))
    }
}

fn read_frame(mut peer: &TcpStream) -> Vec<u8> {
    let mut len = [0; 4];
    peer.read_exact(&mut len).unwrap();
    let mut payload = vec![0; u32::from_be_bytes(len) as usize];
    peer.read_exact(&mut payload).unwrap();
    payload
}

#[test]
fn a_sender_writes_to_an_idle_connection_without_waking_its_owner() {
    let connection = Connection::new();
    assert_eq!(connection.send(b"hello"), HandOver::Written);
    assert_eq!(read_frame(&connection.peer), b"hello");
    assert_eq!(connection.egress.pending_bytes(), 0);
    assert_eq!(connection.egress.written_bytes(), 4 + 5);
    assert!(!connection.is_owner_called());
}

#[test]
fn the_owner_thread_finishes_a_partly_written_frame_before_it_sends_queued_output() {
    let mut connection = Connection::new();
    let mut sent = Vec::new();
    for byte in (0..=u8::MAX).cycle() {
        sent.extend([byte; 50_001]);
        if connection.send(&[byte; 50_001]) != HandOver::Written {
            break;
        }
    }
    assert!(connection.is_owner_called());
    sent.extend(b"queued");
    assert!(matches!(connection.send(b"queued"), HandOver::Pending(_)));

    let (peer, len) = (connection.peer.try_clone().unwrap(), sent.len());
    let reader = std::thread::spawn(move || {
        let mut received = Vec::new();
        while received.len() < len {
            received.extend(read_frame(&peer));
        }
        received
    });
    while !matches!(connection.flush(), Flushed::Done) && !reader.is_finished() {
        std::thread::yield_now();
    }
    assert!(reader.join().unwrap() == sent);
    assert_eq!(connection.egress.pending_bytes(), 0);
    assert_eq!(connection.send(b"direct again"), HandOver::Written);
    assert_eq!(read_frame(&connection.peer), b"direct again");
}

#[test]
fn the_close_frame_waits_for_a_direct_write_and_disables_further_direct_writes() {
    let mut connection = Connection::new();
    // Another thread is in the middle of `write_framed`.
    connection.egress.queue.lock().writing = true;
    connection.layers.set_close_reason(CloseReason::default());
    connection.flush();
    assert!(connection.layers.awaits_writer());
    assert_eq!(connection.egress.end_framed_write(Unwritten::default()), HandOver::Written);
    assert!(connection.is_owner_called());

    assert!(matches!(connection.flush(), Flushed::Done));
    assert!(!connection.layers.awaits_writer());
    assert_eq!(read_frame(&connection.peer), b"bye");
    assert_eq!(connection.send(b"late"), HandOver::Pending(4));
}
