//! The "floor": a minimal server that does only the work that any broker must do in the `pubsub`
//! benchmark. The server has one thread. In each iteration of its event loop, it makes one `pwrite`
//! to the log and one write per connection. It has no index, checksums, consumer offsets or
//! retention, and trusts its clients. Most of its CPU cost comes from wake-ups in the kernel.
//!
//! If the server has replicas, it acknowledges a message once any one replica has also written the
//! message.

mod grpc;

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use protocol::request_code::{PULL_MESSAGE, SEND_MESSAGE_V2};
use rustix::event::epoll::{self, EventData, EventFlags};

/// The number of bytes in a record before its body. [`RECORD_TAIL`] more bytes follow the body, for
/// the topic and the properties.
const RECORD_HEAD: usize = 88;
const RECORD_TAIL: usize = 120;
/// The number of records that a queue keeps in memory. A consumer that lags by more records than
/// this misses messages.
const KEPT_RECORDS: usize = 64;
const READ_BUFFER: usize = 1 << 20;
const MAX_EVENTS: usize = 64;
/// The token that identifies events of the listening socket. Client tokens count up from 0, and
/// replica tokens count up from `FIRST_REPLICA`.
const LISTENER: u64 = u64::MAX;
const FIRST_REPLICA: u64 = 1 << 32;

#[derive(Args, Debug)]
pub(crate) struct FloorArgs {
    listen: SocketAddr,
    /// The file to which messages are appended.
    log: PathBuf,
    #[arg(value_enum)]
    role: FloorRole,
    /// The replicas of a master for remoting clients.
    replicas: Vec<SocketAddr>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FloorRole {
    Remoting,
    Grpc,
    Replica,
}

/// A message that has been appended but not yet acknowledged.
struct FloorSend {
    end_offset: u64,
    connection: usize,
    opaque: String,
    queue: String,
    record: Vec<u8>,
}

#[derive(Default)]
struct FloorQueue {
    records: VecDeque<Vec<u8>>,
    max_offset: usize,
    /// The connection and the request id (`opaque`) of each suspended pull.
    suspended_pulls: Vec<(usize, String)>,
}

struct FloorConnection {
    socket: TcpStream,
    input: Vec<u8>,
    input_len: usize,
    output: Vec<u8>,
}

#[derive(Default)]
struct FloorBroker {
    connections: Vec<FloorConnection>,
    queues: HashMap<String, FloorQueue>,
    unwritten: Vec<u8>,
    written_offset: u64,
    unconfirmed: VecDeque<FloorSend>,
    /// The connections that may have buffered output that is not written yet.
    unflushed: Vec<usize>,
}

/// Serves until the process is killed.
pub(crate) fn run(args: &FloorArgs) -> Result<()> {
    let log = File::create(&args.log)?;
    match args.role {
        FloorRole::Remoting => run_master(&TcpListener::bind(args.listen)?, &log, &args.replicas),
        FloorRole::Grpc => grpc::run(args.listen, log),
        FloorRole::Replica => run_replica(&TcpListener::bind(args.listen)?, &log),
    }
}

/// Runs a replica, which appends the bytes that it receives and reports the end offset of its log.
fn run_replica(listener: &TcpListener, log: &File) -> Result<()> {
    let mut input = vec![0; READ_BUFFER];
    let mut end = 0;
    loop {
        let (mut master, _) = listener.accept()?;
        master.set_nodelay(true)?;
        while let count @ 1.. = master.read(&mut input)? {
            log.write_all_at(&input[..count], end)?;
            end += count as u64;
            master.write_all(&end.to_be_bytes())?;
        }
    }
}

fn run_master(listener: &TcpListener, log: &File, replicas: &[SocketAddr]) -> Result<()> {
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let replicas = replicas.iter().map(TcpStream::connect);
    let mut replicas = replicas.collect::<Result<Vec<_>, _>>()?;
    for (id, replica) in (FIRST_REPLICA..).zip(&replicas) {
        replica.set_nodelay(true)?;
        epoll::add(&poll, replica, EventData::new_u64(id), EventFlags::IN)?;
    }
    epoll::add(
        &poll,
        listener,
        EventData::new_u64(LISTENER),
        EventFlags::IN,
    )?;

    let mut broker = FloorBroker::default();
    let mut events = Vec::with_capacity(MAX_EVENTS);
    loop {
        events.clear();
        match epoll::wait(&poll, rustix::buffer::spare_capacity(&mut events), None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for id in events.iter().map(|event| event.data.u64()) {
            if id == LISTENER {
                let (socket, _) = listener.accept()?;
                socket.set_nodelay(true)?;
                let id = EventData::new_u64(broker.connections.len() as u64);
                epoll::add(&poll, &socket, id, EventFlags::IN)?;
                broker.connections.push(FloorConnection {
                    socket,
                    input: vec![0; READ_BUFFER],
                    input_len: 0,
                    output: Vec::new(),
                });
            } else if let Some(replica) = id.checked_sub(FIRST_REPLICA) {
                // A replica sends each report of its end offset in one small write, so a read never
                // returns a partial report.
                let mut reports = [0; 1024];
                let count = replicas[replica as usize].read(&mut reports)?;
                let last = reports[..count]
                    .last_chunk()
                    .context("a replica has ended")?;
                broker.confirm(u64::from_be_bytes(*last));
            } else if !broker.read(id as usize)? {
                epoll::delete(&poll, &broker.connections[id as usize].socket)?;
                for queue in broker.queues.values_mut() {
                    queue.suspended_pulls.retain(|(own, _)| *own != id as usize);
                }
            }
        }

        log.write_all_at(&broker.unwritten, broker.written_offset)?;
        broker.written_offset += broker.unwritten.len() as u64;
        for replica in &mut replicas {
            replica.write_all(&broker.unwritten)?;
        }
        if replicas.is_empty() {
            broker.confirm(broker.written_offset);
        }
        broker.unwritten.clear();

        for id in broker.unflushed.drain(..) {
            let connection = &mut broker.connections[id];
            // Ignore a write error: the next read detects that the peer is gone.
            let _ = connection.socket.write_all(&connection.output);
            connection.output.clear();
        }
    }
}

impl FloorBroker {
    /// Reads once from the connection `id`, and serves the requests that have arrived. Returns
    /// false if the connection has ended.
    fn read(&mut self, id: usize) -> Result<bool> {
        let connection = &mut self.connections[id];
        let mut input = std::mem::take(&mut connection.input);
        let Ok(count @ 1..) = connection.socket.read(&mut input[connection.input_len..]) else {
            return Ok(false);
        };
        let end = connection.input_len + count;
        let mut rest = &input[..end];
        while let Some((frame, next)) = split_counted(rest) {
            let (header, body) = split_counted(frame).context("a frame without a JSON header")?;
            self.serve(id, std::str::from_utf8(header)?, body)?;
            rest = next;
        }
        let left = rest.len();
        input.copy_within(end - left..end, 0);
        (self.connections[id].input, self.connections[id].input_len) = (input, left);
        Ok(true)
    }

    fn serve(&mut self, id: usize, header: &str, body: &[u8]) -> Result<()> {
        let code = value(header, r#""code""#).parse()?;
        let opaque = value(header, r#""opaque""#);
        let [topic, queue] = match code {
            SEND_MESSAGE_V2 => [r#""b""#, r#""e""#],
            _ => [r#""topic""#, r#""queueId""#],
        }
        .map(|key| value(header, key));
        let name = format!("{topic}/{queue}");

        if code == SEND_MESSAGE_V2 {
            let size = RECORD_HEAD + body.len() + RECORD_TAIL;
            let mut record = vec![0; size];
            record[..4].copy_from_slice(&(size as u32).to_be_bytes());
            record[RECORD_HEAD..][..body.len()].copy_from_slice(body);
            self.unwritten.extend_from_slice(&record);
            self.unconfirmed.push_back(FloorSend {
                end_offset: self.written_offset + self.unwritten.len() as u64,
                connection: id,
                opaque: opaque.to_owned(),
                queue: name,
                record,
            });
            return Ok(());
        }

        let queue = self.queues.entry(name).or_default();
        let mut lag = 0;
        if code == PULL_MESSAGE {
            lag = queue.max_offset - value(header, r#""queueOffset""#).parse::<usize>()?;
            if lag == 0 {
                queue.suspended_pulls.push((id, opaque.to_owned()));
                return Ok(());
            }
        }

        queue.respond(&mut self.connections[id].output, opaque, lag);
        self.unflushed.push(id);
        Ok(())
    }

    /// Delivers and acknowledges the messages up to this offset of the log.
    fn confirm(&mut self, offset: u64) {
        while let Some(send) = self
            .unconfirmed
            .pop_front_if(|send| send.end_offset <= offset)
        {
            let queue = self.queues.entry(send.queue).or_default();
            if queue.records.len() == KEPT_RECORDS {
                queue.records.pop_front();
            }
            queue.records.push_back(send.record);
            queue.max_offset += 1;
            while let Some((consumer, opaque)) = queue.suspended_pulls.pop() {
                queue.respond(&mut self.connections[consumer].output, &opaque, 1);
                self.unflushed.push(consumer);
            }
            queue.respond(
                &mut self.connections[send.connection].output,
                &send.opaque,
                0,
            );
            self.unflushed.push(send.connection);
        }
    }
}

impl FloorQueue {
    /// Appends a response with the last `count` records.
    fn respond(&self, out: &mut Vec<u8>, opaque: &str, count: usize) {
        let end = self.max_offset;
        let header = format!(
            r#"{{"code":0,"extFields":{{"offset":"{end}","nextBeginOffset":"{end}"}},"flag":1,"opaque":{opaque}}}"#
        );
        let records = self
            .records
            .range(self.records.len().saturating_sub(count)..);
        let length = 4 + header.len() + records.clone().map(Vec::len).sum::<usize>();
        out.extend_from_slice(&(length as u32).to_be_bytes());
        out.extend_from_slice(&(header.len() as u32).to_be_bytes());
        out.extend_from_slice(header.as_bytes());
        records.for_each(|record| out.extend_from_slice(record));
    }
}

/// Splits a length-prefixed field off the front of `bytes`. Returns its content and the remaining
/// bytes.
fn split_counted(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

/// Returns the number or string that follows a quoted key in a JSON header, or an empty string if
/// there is none.
fn value<'a>(header: &'a str, key: &str) -> &'a str {
    let rest = header.split_once(key).map_or("", |(_, rest)| rest);
    let rest = rest.trim_start_matches([':', '"']);
    rest.split(['"', ',']).next().unwrap_or_default()
}
