//! Tests layers between socket and state machine: stacked layers, expanding layers, and a full
//! socket.

use eventloop::{
    Cause, Chunk, CloseReason, Core, DeadlineAction, Decoded, Egress, Handshake, Input, Io, Layer,
    LayerError, Limits, ListenerId, Reactor, Service, Slots, Staged, Taken, TcpListener, TcpStream,
    Token, rustls,
};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(20);

/// A layer in which each byte on the wire decodes to two equal bytes.
#[derive(Default)]
struct Doubled {
    /// Decoded bytes that did not fit in the buffer.
    rest: Vec<u8>,
    /// The second byte of a pair is still to come.
    odd: bool,
}

impl Layer for Doubled {
    fn decode(&mut self, buffer: &mut [u8], received: usize) -> Result<Decoded, LayerError> {
        self.rest.extend(buffer[..received].iter().flat_map(|byte| [*byte; 2]));
        let filled = self.rest.len().min(buffer.len());
        buffer[..filled].copy_from_slice(&self.rest[..filled]);
        self.rest.drain(..filled);
        Ok(Decoded { filled, more: !self.rest.is_empty(), ..Decoded::default() })
    }

    fn encode(&mut self, chunks: &mut Staged, recycle: &mut dyn FnMut(Vec<u8>)) {
        let mut out = Vec::new();
        for chunk in chunks.drain(..) {
            for byte in chunk.bytes() {
                self.odd = !self.odd;
                if self.odd {
                    out.push(*byte);
                }
            }
            chunk.recycle(recycle);
        }
        if !out.is_empty() {
            chunks.push(Chunk::Owned(out));
        }
    }

    fn close(&mut self, _: &CloseReason, _: &mut Staged) {}
}

/// A layer that adds one to each byte when decoding. A zero from the peer ends the stream, and 255
/// is a protocol error.
struct Shifted;

impl Layer for Shifted {
    fn decode(&mut self, buffer: &mut [u8], received: usize) -> Result<Decoded, LayerError> {
        let bytes = &mut buffer[..received];
        if bytes.first() == Some(&255) {
            return Err(LayerError::Rejected("255 is no byte"));
        }
        let end = bytes.iter().position(|byte| matches!(*byte, 0 | 255));
        let filled = end.unwrap_or(received);
        bytes[..filled].iter_mut().for_each(|byte| *byte += 1);
        Ok(Decoded { filled, ended: end.is_some(), ..Decoded::default() })
    }

    fn encode(&mut self, chunks: &mut Staged, _: &mut dyn FnMut(Vec<u8>)) {
        for chunk in chunks {
            *chunk = Chunk::Owned(chunk.bytes().iter().map(|byte| byte - 1).collect());
        }
    }

    fn close(&mut self, close_reason: &CloseReason, chunks: &mut Staged) {
        // Write each byte twice, because the layer below drops every second byte.
        let text = close_reason.reason.bytes().flat_map(|byte| [byte; 2]);
        chunks.push(Chunk::Owned(text.collect()));
    }
}

/// A service that echoes its input.
struct Echo {
    ends: Sender<String>,
}

impl Service for Echo {
    type Conn = ();
    type Message = ();

    fn accepted(&mut self, core: &mut Core<Self>, _: ListenerId, stream: TcpStream, _: SocketAddr) {
        let limits = Limits { max_pending_bytes: 256 << 20, write_deadline_ms: 10_000 };
        core.adopt(stream, limits, |io| {
            io.reply().extend_from_slice(b"plain");
            io.add_layer(Box::<Doubled>::default());
            io.add_layer(Box::new(Shifted));
        })
        .unwrap();
    }

    fn accept_failed(&mut self, _: ListenerId, _: &io::Error, _: Duration) {}

    fn input(&mut self, (): &mut (), io: &mut Io<'_>, input: &mut Input<'_>) -> Taken {
        let used = input.bytes().len();
        io.reply().extend_from_slice(input.bytes());
        Taken { used, wanted: 0, more: false, secure: false }
    }

    fn handshake(&mut self, _: Token, _: Handshake) {}
    fn secured(&mut self, (): &mut (), _: &mut Io<'_>, _: &rustls::CommonState) {}
    fn timer(&mut self, (): &mut (), _: &mut Io<'_>, _: u8) {}

    fn write_deadline(&mut self, (): &mut (), _: usize, _: usize, _: bool) -> DeadlineAction {
        DeadlineAction::Close
    }

    fn stalled(&mut self, (): &mut (), _: &Arc<Egress>) {}

    fn holds_producer(&self, _conn: &Self::Conn) -> bool {
        false
    }

    fn closed(&mut self, (): (), io: &mut Io<'_>, cause: Cause) {
        io.set_close_reason(CloseReason { code: 1, reason: "bye" });
        self.ends.send(format!("{cause:?}")).unwrap();
    }

    fn message(&mut self, core: &mut Core<Self>, (): ()) {
        core.stop();
    }

    fn pass_ended(&mut self, _: Duration) {}
}

/// Runs `test` with a connection to the service, and a receiver of the close causes that the
/// service sees.
fn with_connection(test: impl FnOnce(StdStream, Receiver<String>)) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let mut reactor = Reactor::<Echo>::new(Arc::new(Slots::default())).unwrap();
    reactor.core().listen(ListenerId(0), TcpListener::from_std(listener)).unwrap();
    let sender = reactor.sender();
    let (ends, seen) = channel();
    let thread = std::thread::spawn(move || reactor.run(&mut Echo { ends }).unwrap());
    let stream = StdStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    test(stream, seen);
    sender.send(());
    thread.join().unwrap();
}

fn read_all(mut stream: &StdStream) -> Vec<u8> {
    let mut all = Vec::new();
    stream.read_to_end(&mut all).unwrap();
    all
}

#[test]
#[ignore = "long"]
fn data_and_the_close_message_pass_through_all_layers() {
    with_connection(|stream, ends| {
        let bytes: Vec<u8> = (0..4_000_000_u32).map(|n| (n % 200 + 1) as u8).collect();
        let sent = bytes.clone();
        let mut writer = stream.try_clone().unwrap();
        // Nothing is read while much is written, so that the socket of the other side fills.
        let writing = std::thread::spawn(move || {
            writer.write_all(&sent).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        std::thread::yield_now();
        let got = read_all(&stream);
        writing.join().unwrap();
        let expected = [b"plain".as_slice(), &bytes, b"bye"].concat();
        assert!(got == expected, "{} bytes instead of {}", got.len(), expected.len());
        assert_eq!(ends.recv_timeout(DEADLINE).unwrap(), "Eof");
    });
}

#[test]
fn bytes_before_the_end_of_stream_or_a_layer_error_are_still_processed() {
    for (last, cause) in [(0, "Eof"), (255, "Layer(\"255 is no byte\")")] {
        with_connection(|stream, ends| {
            let mut writer = &stream;
            writer.write_all(b"ab").unwrap();
            let mut echoed = [0; 7];
            writer.read_exact(&mut echoed).unwrap();
            assert_eq!(&echoed, b"plainab");
            writer.write_all(&[last, 1, 2]).unwrap();
            assert_eq!(read_all(&stream), b"bye");
            assert_eq!(ends.recv_timeout(DEADLINE).unwrap(), cause);
        });
    }
}
