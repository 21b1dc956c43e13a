//! A connection that never blocks once it is open, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use remoting::tls::{TlsContext, TlsSettings};
use rustix::event::epoll;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, ProtocolVersion};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The initial size of a read buffer, in bytes. The buffer grows to fit the largest response.
const READ_BUFFER: usize = 256 * 1024;

/// Returns a TLS client configuration that accepts any server certificate.
pub(crate) fn tls_client_config() -> Result<Arc<ClientConfig>> {
    let tls = TlsContext::for_client(TlsSettings {
        connects_with_tls: true,
        ..TlsSettings::default()
    })?;
    tls.client_config().context("a client with TLS")
}

/// A socket with its buffers, registered with an epoll instance.
pub(crate) struct BufferedConnection {
    socket: NonBlockingSocket,
    epoll_data: epoll::EventData,
    /// The read buffer. Its first `input_len` bytes have not been handled yet.
    pub(crate) input: Vec<u8>,
    pub(crate) input_len: usize,
    pub(crate) output: Vec<u8>,
    output_written: usize,
    wants_write: bool,
}

impl BufferedConnection {
    /// Opens a connection, with TLS 1.3 if `tls` is given, and registers the socket with `poll`.
    /// The socket's epoll events carry `index`.
    pub(crate) fn connect(
        address: SocketAddr,
        tls: Option<&Arc<ClientConfig>>,
        poll: &OwnedFd,
        index: usize,
    ) -> Result<Self> {
        let socket = NonBlockingSocket::connect(address, tls)?;
        let epoll_data = epoll::EventData::new_u64(index as u64);
        epoll::add(poll, &socket.tcp, epoll_data, epoll::EventFlags::IN)?;
        Ok(Self {
            socket,
            epoll_data,
            input: vec![0; READ_BUFFER],
            input_len: 0,
            output: Vec::new(),
            output_written: 0,
            wants_write: false,
        })
    }

    /// Reads the bytes that have arrived on the socket, and appends them to `input`.
    pub(crate) fn read(&mut self) -> Result<()> {
        self.socket.read(&mut self.input, &mut self.input_len)
    }

    /// Removes the first `count` bytes of the input.
    pub(crate) fn consume(&mut self, count: usize) {
        self.input.copy_within(count..self.input_len, 0);
        self.input_len -= count;
    }

    /// Writes as much of the output as the socket accepts. If output is left, `poll` reports when
    /// the socket is writable again.
    pub(crate) fn flush(&mut self, poll: &OwnedFd) -> Result<()> {
        let is_blocked = self
            .socket
            .write(&mut self.output, &mut self.output_written)?;
        if self.wants_write != is_blocked {
            self.wants_write = is_blocked;
            let mut flags = epoll::EventFlags::IN;
            flags.set(epoll::EventFlags::OUT, is_blocked);
            epoll::modify(poll, &self.socket.tcp, self.epoll_data, flags)?;
        }
        Ok(())
    }
}

struct NonBlockingSocket {
    tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl NonBlockingSocket {
    fn connect(address: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> Result<Self> {
        let mut tcp = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
            .with_context(|| format!("connecting to {address}"))?;
        tcp.set_nodelay(true)?;

        let tls = tls
            .map(|config| {
                let name = ServerName::from(address.ip());
                let mut tls = Box::new(ClientConnection::new(Arc::clone(config), name)?);
                while tls.is_handshaking() {
                    tls.complete_io(&mut tcp).context("the TLS handshake")?;
                }
                ensure!(
                    tls.protocol_version() == Some(ProtocolVersion::TLSv1_3),
                    "the broker chose {:?}",
                    tls.protocol_version()
                );
                Ok(tls)
            })
            .transpose()?;

        tcp.set_nonblocking(true)?;
        Ok(Self { tcp, tls })
    }

    /// Reads the bytes that have arrived on the socket into `input`, starting at the index
    /// `filled`. Grows `input` if it is full.
    fn read(&mut self, input: &mut Vec<u8>, filled: &mut usize) -> Result<()> {
        let Some(tls) = &mut self.tls else {
            grow_if_full(input, *filled);
            return match unless_blocked(self.tcp.read(&mut input[*filled..]))? {
                Some(0) => bail!("the broker closed the connection"),
                byte_count => {
                    *filled += byte_count.unwrap_or(0);
                    Ok(())
                }
            };
        };

        if unless_blocked(tls.read_tls(&mut self.tcp))? == Some(0) {
            bail!("the broker closed the connection");
        }
        tls.process_new_packets()?;

        loop {
            grow_if_full(input, *filled);
            match unless_blocked(tls.reader().read(&mut input[*filled..]))? {
                None => return Ok(()),
                Some(0) => bail!("the broker closed the connection"),
                Some(byte_count) => *filled += byte_count,
            }
        }
    }

    /// Writes as much of `output` as the connection accepts. `written` counts the bytes at the
    /// start of `output` that are already written. Once all bytes are written, `output` is cleared
    /// and `written` is reset to 0.
    ///
    /// Returns whether data remains to be written, in `output` or in the TLS buffer.
    fn write(&mut self, output: &mut Vec<u8>, written: &mut usize) -> Result<bool> {
        while *written < output.len() {
            let rest = &output[*written..];
            let result = match &mut self.tls {
                None => self.tcp.write(rest),
                Some(tls) => tls.writer().write(rest),
            };
            match unless_blocked(result).context("sending requests")? {
                // The socket would block (`None`), or the TLS buffer is full (`Some(0)`).
                None | Some(0) => break,
                Some(byte_count) => *written += byte_count,
            }
        }

        if *written == output.len() {
            output.clear();
            *written = 0;
        }

        // With TLS, the bytes have only reached the TLS buffer so far. Write that buffer to the
        // socket until the socket would block.
        let mut has_pending_output = !output.is_empty();
        if let Some(tls) = &mut self.tls {
            while tls.wants_write() {
                let result = tls.write_tls(&mut self.tcp);
                let would_block = unless_blocked(result)
                    .context("sending requests")?
                    .is_none();
                if would_block {
                    break;
                }
            }
            has_pending_output |= tls.wants_write();
        }
        Ok(has_pending_output)
    }
}

fn grow_if_full(input: &mut Vec<u8>, filled: usize) {
    if input.len() == filled {
        input.resize(filled * 2, 0);
    }
}

/// Returns the number of bytes that an I/O operation has transferred, or `None` if the operation
/// would block or was interrupted.
fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        Err(e) => Err(e),
    }
}
