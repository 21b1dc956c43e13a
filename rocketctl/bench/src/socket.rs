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
/// Initial size of a read buffer; it grows to the largest response.
const READ_BUFFER: usize = 256 * 1024;

/// The settings of a client that accepts every certificate.
pub(crate) fn encrypted() -> Result<Arc<ClientConfig>> {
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
    /// Its first `input_len` bytes are unhandled.
    pub(crate) input: Vec<u8>,
    pub(crate) input_len: usize,
    pub(crate) output: Vec<u8>,
    output_written: usize,
    wants_write: bool,
}

impl BufferedConnection {
    /// Connects, with TLS 1.3 if there are settings for it. `poll` reports input under `index`.
    pub(crate) fn connect(
        at: SocketAddr,
        tls: Option<&Arc<ClientConfig>>,
        poll: &OwnedFd,
        index: usize,
    ) -> Result<Self> {
        let socket = NonBlockingSocket::connect(at, tls)?;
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

    /// Appends what has arrived to the input.
    pub(crate) fn read(&mut self) -> Result<()> {
        self.socket.read(&mut self.input, &mut self.input_len)
    }

    /// Removes the first `count` bytes of the input.
    pub(crate) fn consume(&mut self, count: usize) {
        self.input.copy_within(count..self.input_len, 0);
        self.input_len -= count;
    }

    /// Writes what the socket accepts. If something is left, `poll` reports when it accepts more.
    pub(crate) fn flush(&mut self, poll: &OwnedFd) -> Result<()> {
        let is_blocked = self
            .socket
            .write(&mut self.output, &mut self.output_written)?;
        if std::mem::replace(&mut self.wants_write, is_blocked) != is_blocked {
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
    fn connect(at: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> Result<Self> {
        let mut tcp = TcpStream::connect_timeout(&at, CONNECT_TIMEOUT)
            .with_context(|| format!("connecting to {at}"))?;
        tcp.set_nodelay(true)?;
        let tls = tls
            .map(|config| {
                let name = ServerName::from(at.ip());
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

    /// Reads what has arrived into `input` from `filled` on. `input` grows if it is full.
    fn read(&mut self, input: &mut Vec<u8>, filled: &mut usize) -> Result<()> {
        let Some(tls) = &mut self.tls else {
            grow_if_full(input, *filled);
            return match done(self.tcp.read(&mut input[*filled..]))? {
                Some(0) => bail!("the broker closed the connection"),
                got => {
                    *filled += got.unwrap_or(0);
                    Ok(())
                }
            };
        };
        if done(tls.read_tls(&mut self.tcp))? == Some(0) {
            bail!("the broker closed the connection");
        }
        tls.process_new_packets()?;
        loop {
            grow_if_full(input, *filled);
            match done(tls.reader().read(&mut input[*filled..]))? {
                None => return Ok(()),
                Some(0) => bail!("the broker closed the connection"),
                Some(got) => *filled += got,
            }
        }
    }

    /// Writes what the connection accepts of `output` from `written` on. Returns whether something
    /// is left.
    fn write(&mut self, output: &mut Vec<u8>, written: &mut usize) -> Result<bool> {
        while *written < output.len() {
            let rest = &output[*written..];
            let sent = match &mut self.tls {
                None => self.tcp.write(rest),
                Some(tls) => tls.writer().write(rest),
            };
            match done(sent).context("sending requests")? {
                // The buffer of TLS is full if it accepts nothing.
                None | Some(0) => break,
                Some(sent) => *written += sent,
            }
        }
        if *written == output.len() {
            output.clear();
            *written = 0;
        }
        let mut left = !output.is_empty();
        if let Some(tls) = &mut self.tls {
            while tls.wants_write() {
                let sent = tls.write_tls(&mut self.tcp);
                if done(sent).context("sending requests")?.is_none() {
                    break;
                }
            }
            left |= tls.wants_write();
        }
        Ok(left)
    }
}

fn grow_if_full(input: &mut Vec<u8>, filled: usize) {
    if input.len() == filled {
        input.resize(filled * 2, 0);
    }
}

/// `None` if the operation would block.
fn done(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        Err(e) => Err(e),
    }
}
