//! A buffered socket: bare TCP, TLS, or TCP that carries WebSocket frames.

use crate::load::Fallible;
use parser::websocket::{BINARY, Decoder, Event, FINAL, write_frame};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, Stream};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

/// The run fails if a server takes longer than this to reply.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The size of the writes of publishers.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Real clients choose a new mask for each frame; the server's work is the same.
const MASK: [u8; 4] = [0x6c, 0x9a, 0x35, 0xd1];

/// The parts of `[ws://|tls://][USER:PASSWORD@]HOST:PORT[?ca=FILE]`.
pub(crate) struct Address<'a> {
    scheme: &'a str,
    pub login: Option<(&'a str, &'a str)>,
    /// `HOST:PORT`.
    pub server: &'a str,
    authority_file: &'a str,
}

impl<'a> Address<'a> {
    pub fn parse(text: &'a str) -> Address<'a> {
        let (text, authority_file) = text.split_once("?ca=").unwrap_or((text, ""));
        let (scheme, text) = text.split_once("://").unwrap_or(("", text));
        let (login, server) = text.rsplit_once('@').unwrap_or(("", text));
        Address { scheme, login: login.split_once(':'), server, authority_file }
    }
}

/// The bytes of one connection to a server.
pub struct Transport {
    /// For timeouts and shutdowns. Reading or writing it directly would bypass TLS and the buffer.
    pub socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
    websocket: Option<Decoder>,
    buffer: Vec<u8>,
    /// `buffer[start..end]` is received, and not consumed yet.
    start: usize,
    end: usize,
}

impl Transport {
    /// Connects, and opens the WebSocket if the address asks for one.
    pub fn connect(address: &str) -> Fallible<Transport> {
        let Address { scheme, server, .. } = Address::parse(address);
        let socket = TcpStream::connect(server).map_err(|error| format!("{server}: {error}"))?;
        let mut transport = Transport::over(socket)?;
        match scheme {
            "" | "tls" => {}
            "ws" => {
                upgrade(&mut transport.socket, server)?;
                transport.websocket = Some(Decoder::new(false, false));
            }
            _ => return Err(format!("unknown scheme {scheme}").into()),
        }
        Ok(transport)
    }

    /// Uses a socket that is already connected.
    pub fn over(socket: TcpStream) -> Fallible<Transport> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let buffer = vec![0; 2048];
        Ok(Transport { socket, tls: None, websocket: None, buffer, start: 0, end: 0 })
    }

    /// Continues with TLS if the address asks for it. A NATS server sends its `INFO` before that.
    pub(crate) fn secure(&mut self, address: &Address<'_>) -> Fallible<()> {
        if address.scheme != "tls" {
            return Ok(());
        }
        let (mut roots, file) = (RootCertStore::empty(), address.authority_file);
        roots.add(CertificateDer::from_pem_file(file).map_err(|it| format!("ca={file}: {it}"))?)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (host, _) = address.server.rsplit_once(':').ok_or("the address has no port")?;
        let name = ServerName::try_from(host.to_owned())?;
        self.tls = Some(Box::new(ClientConnection::new(Arc::new(config), name)?));
        Ok(())
    }

    /// Over WebSocket one call is one frame, however many messages it holds.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) -> Fallible<()> {
        self.send_repeated(bytes.as_ref(), 1)
    }

    /// Sends the bytes in `one` repeatedly, `count` times in total. The writes are large, and are
    /// encoded only once.
    pub(crate) fn flood(&mut self, one: &[u8], count: usize) -> Fallible<()> {
        let in_chunk = CHUNK_BYTES.div_ceil(one.len());
        self.send_repeated(&one.repeat(in_chunk), count / in_chunk)?;
        self.send(one.repeat(count % in_chunk))
    }

    fn send_repeated(&mut self, bytes: &[u8], times: usize) -> Fallible<()> {
        let mut frame = Vec::new();
        if self.websocket.is_some() && !bytes.is_empty() {
            write_frame(&mut frame, FINAL | BINARY, bytes, Some(MASK));
        }
        let bytes = if frame.is_empty() { bytes } else { &frame };
        let Some(tls) = &mut self.tls else {
            return Ok((0..times).try_for_each(|_| self.socket.write_all(bytes))?);
        };
        let mut stream = Stream::new(&mut **tls, &mut self.socket);
        (0..times).try_for_each(|_| stream.write_all(bytes))?;
        Ok(stream.flush()?)
    }

    pub(crate) fn received(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Consumes `bytes` bytes, and waits for those that have not arrived.
    pub(crate) fn consume(&mut self, bytes: usize) -> Fallible<&[u8]> {
        while self.received().len() < bytes {
            self.fill()?;
        }
        self.start += bytes;
        Ok(&self.buffer[self.start - bytes..self.start])
    }

    /// Waits for input, and drops all of it. Returns its length.
    pub(crate) fn discard(&mut self) -> Fallible<usize> {
        if self.received().is_empty() {
            self.fill()?;
        }
        let bytes = self.received().len();
        self.start = self.end;
        Ok(bytes)
    }

    /// Reads once. The buffer starts small for idle connections, and grows when reads fill it.
    pub(crate) fn fill(&mut self) -> Fallible<()> {
        let is_full = self.end == self.buffer.len();
        if is_full && (self.start == 0 || self.buffer.len() < 4 * CHUNK_BYTES) {
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let free = &mut self.buffer[self.end..];
        let read = match &mut self.tls {
            Some(tls) => Stream::new(&mut **tls, &mut self.socket).read(free)?,
            None => self.socket.read(free)?,
        };
        if read == 0 {
            return Err("the server has closed the connection".into());
        }
        let Some(decoder) = &mut self.websocket else {
            self.end += read;
            return Ok(());
        };
        let (mut position, mut data) = (0, 0);
        while let Some(event) = decoder.next(&mut free[..read], &mut position, data)? {
            if let Event::Data { len, .. } = event {
                data += len;
            }
        }
        self.end += data;
        Ok(())
    }
}

fn upgrade(socket: &mut TcpStream, host: &str) -> Fallible<()> {
    let request = format!(
        "GET / HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: bG9hZGdlbmxvYWRnZW5sbw==\r\n\r\n"
    );
    socket.write_all(request.as_bytes())?;
    // Read byte by byte, because the first frame follows immediately after the HTTP response.
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        socket.read_exact(&mut byte)?;
        head.extend(byte);
    }
    if !head.starts_with(b"HTTP/1.1 101 ") {
        return Err(format!("no WebSocket: {}", String::from_utf8_lossy(&head)).into());
    }
    Ok(())
}
