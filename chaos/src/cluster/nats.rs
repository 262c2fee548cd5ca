//! A NATS JetStream cluster for comparison: three servers with a replicated key-value bucket that syncs every write, and a
//! small client for it.
//!
//! The client uses the text protocol (docs.nats.io, "Client Protocol"). It publishes to the bucket's subject with a reply
//! subject, and a write counts when the stream's acknowledgement arrives there.

use super::folder::{Folder, write};
use super::process::Process;
use super::{NODES, wait_for};
use crate::error::Error;
use crate::net::{OwnedReadHalf, OwnedWriteHalf, Ports, dial, local};
use bytes::{Buf as _, Bytes, BytesMut};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Timeout for a response.
const WITHIN: Duration = Duration::from_secs(10);

/// Timeout for one check of a bucket that is being created.
const LOOK_WITHIN: Duration = Duration::from_secs(2);

/// Size limit of a protocol line with its payload. Responses have a few hundred bytes.
const READ_MAX: usize = 1 << 20;

/// Number of requests that wait to be written on one connection; beyond it, callers wait.
const QUEUE: usize = 1_024;

/// The name of the bucket.
const BUCKET: &str = "bench";

/// Three servers.
#[derive(Debug)]
pub struct Nats {
    processes: Vec<Process>,
    ports: Vec<u16>,
    /// The tasks of the connections.
    connections: Mutex<JoinSet<Result<(), Error>>>,
    // Dropped last: the servers write into it.
    _folder: Folder,
}

impl Nats {
    /// Starts three servers with their data below `home`, and waits until the bucket has its replicas.
    pub async fn start(home: &Path, program: &Path) -> Result<Self, Error> {
        let folder = Folder::inside(home)?;
        let mut free = Ports::default();
        let mut planned = Vec::new();
        for number in 1..=NODES {
            planned.push((format!("nats-{number}"), free.take()?, free.take()?));
        }
        let routes = planned
            .iter()
            .map(|(_, _, route)| format!("nats://{}", local(*route)));
        let routes = routes.collect::<Vec<_>>().join(", ");
        let mut processes = Vec::new();
        let mut ports = Vec::new();
        for (name, client, route) in planned {
            let config = format!(
                "server_name: {name}\nlisten: \"{}\"\nping_interval: \"1h\"\n\
                 jetstream {{ store_dir: {:?}, sync_interval: always }}\n\
                 cluster {{ name: bench, listen: \"{}\", routes: [{routes}] }}\n",
                local(client),
                folder.path().join(&name),
                local(route),
            );
            let file = folder.path().join(format!("{name}.conf"));
            write(&file, &config)?;
            let arguments = ["-c".as_ref(), file.as_os_str()];
            processes.push(Process::start(&name, folder.path(), program, arguments)?);
            ports.push(client);
        }
        let mut cluster = Self {
            processes,
            ports,
            connections: Mutex::default(),
            _folder: folder,
        };
        cluster.create_bucket().await?;
        Ok(cluster)
    }

    /// The servers' processes.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter()
    }

    /// A client with a connection of its own to one server.
    pub async fn client(&self, server: usize) -> Result<Client, Error> {
        let (client, running) = Client::connect(self.ports[server]).await?;
        let mut connections = self.connections.lock();
        connections.spawn(running);
        Ok(client)
    }

    /// Creates the bucket as `nats kv add --replicas 3` does, and waits for its replicas.
    async fn create_bucket(&mut self) -> Result<(), Error> {
        for process in &mut self.processes {
            process.check_running()?;
        }
        let config = json!({
            "name": format!("KV_{BUCKET}"),
            "subjects": [format!("$KV.{BUCKET}.>")],
            "num_replicas": NODES,
            "storage": "file",
            "retention": "limits",
            "discard": "new",
            "max_msgs_per_subject": 1,
            "max_consumers": -1,
            "max_msgs": -1,
            "max_bytes": -1,
            "duplicate_window": 120_000_000_000_u64,
            "allow_rollup_hdrs": true,
            "deny_delete": true,
            "allow_direct": true,
        });
        // A server doesn't respond at all until it knows a JetStream leader.
        wait_for("the start of NATS", async || {
            let look = self.check_bucket(&config);
            let looked = tokio::time::timeout(LOOK_WITHIN, look).await;
            looked.map_err(|_| Error("JetStream does not answer".to_owned()))?
        })
        .await
    }

    async fn check_bucket(&self, config: &Value) -> Result<(), Error> {
        let client = self.client(0).await?;
        let create = format!("$JS.API.STREAM.CREATE.KV_{BUCKET}");
        client.request(create, config.to_string().into()).await?;
        let info = format!("$JS.API.STREAM.INFO.KV_{BUCKET}");
        let info = client.request(info, Bytes::new()).await?;
        let replicas = info["cluster"]["replicas"].as_array();
        let current = replicas.into_iter().flatten();
        let current = current.filter(|replica| replica["current"] == true).count();
        if info["cluster"]["leader"].is_string() && current == NODES - 1 {
            return Ok(());
        }
        Err(Error(format!("the bucket has {current} replicas")))
    }
}

/// A connection to one server, shared by its clones: each write has a reply subject of its own.
#[derive(Clone, Debug)]
pub struct Client(mpsc::Sender<Request>);

/// A message, and the channel for its response.
#[derive(Debug)]
struct Request {
    subject: String,
    payload: Bytes,
    answer: oneshot::Sender<Bytes>,
}

impl Client {
    /// Returns the client, and the future that drives its connection until the last clone is dropped.
    async fn connect(
        port: u16,
    ) -> Result<
        (
            Self,
            impl Future<Output = Result<(), Error>> + Send + 'static,
        ),
        Error,
    > {
        let (read, mut write) = dial(local(port)).await.map_err(broken)?.into_split();
        let inbox = format!(
            "_INBOX.{:032x}",
            u128::from_le_bytes(pontoon_net::random::bytes())
        );
        let hello = json!({"verbose": false, "pedantic": false, "lang": "rust", "version": "1"});
        let hello = format!("CONNECT {hello}\r\nSUB {inbox}.* 1\r\n");
        write.write_all(hello.as_bytes()).await.map_err(broken)?;
        let (requests, queue) = mpsc::channel(QUEUE);
        let connection = Connection {
            write,
            queue,
            inbox,
            asked: 0,
            waiting: BTreeMap::new(),
        };
        let lines = Lines {
            read,
            buffer: BytesMut::new(),
        };
        Ok((Self(requests), connection.run(lines)))
    }

    /// Writes a value, and returns once a quorum has it on disk.
    pub async fn put(&self, key: &str, value: &Bytes) -> Result<(), Error> {
        let subject = format!("$KV.{BUCKET}.{key}");
        self.request(subject, value.clone()).await?;
        Ok(())
    }

    /// Publishes a message, and waits for the JSON response.
    async fn request(&self, subject: String, payload: Bytes) -> Result<Value, Error> {
        let (answer, answered) = oneshot::channel();
        let request = Request {
            subject,
            payload,
            answer,
        };
        let closed = || Error("the connection is closed".to_owned());
        self.0.send(request).await.map_err(|_| closed())?;
        let answered = tokio::time::timeout(WITHIN, answered).await;
        let answer = answered.map_err(|_| Error("no answer in time".to_owned()))?;
        let answer: Value = serde_json::from_slice(&answer.map_err(|_| closed())?)
            .map_err(|_| Error("the answer is not JSON".to_owned()))?;
        match &answer["error"] {
            Value::Null => Ok(answer),
            error => Err(Error(error.to_string())),
        }
    }
}

/// The writing half of a connection, and the requests that wait for a response.
struct Connection {
    write: OwnedWriteHalf,
    queue: mpsc::Receiver<Request>,
    inbox: String,
    asked: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

impl Connection {
    async fn run(mut self, mut lines: Lines) -> Result<(), Error> {
        let mut out = BytesMut::new();
        loop {
            tokio::select! {
                request = self.queue.recv() => {
                    let Some(request) = request else { return Ok(()) };
                    self.encode(request, &mut out);
                    // Requests that wait are written together.
                    while let Ok(request) = self.queue.try_recv() {
                        self.encode(request, &mut out);
                    }
                    self.write.write_all_buf(&mut out).await.map_err(broken)?;
                }
                // Cancel safe: bytes that were read stay in the buffer.
                message = lines.message() => match message? {
                    Message::Ping => self.write.write_all(b"PONG\r\n").await.map_err(broken)?,
                    Message::To(number, payload) => {
                        if let Some(answer) = self.waiting.remove(&number) {
                            // The caller may have timed out.
                            answer.send(payload).ok();
                        }
                    }
                }
            }
        }
    }

    fn encode(&mut self, request: Request, out: &mut BytesMut) {
        self.asked += 1;
        let subject = request.subject;
        let length = request.payload.len();
        let head = format!("PUB {subject} {}.{} {length}\r\n", self.inbox, self.asked);
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(&request.payload);
        out.extend_from_slice(b"\r\n");
        self.waiting.insert(self.asked, request.answer);
    }
}

/// A server message that the client handles.
#[derive(Debug, PartialEq)]
enum Message {
    Ping,
    /// The response to the request with this number.
    To(u64, Bytes),
}

/// The reading half of a connection.
struct Lines {
    read: OwnedReadHalf,
    buffer: BytesMut,
}

impl Lines {
    async fn message(&mut self) -> Result<Message, Error> {
        loop {
            while let Some(message) = parse(&mut self.buffer)? {
                if let Some(message) = message {
                    return Ok(message);
                }
            }
            if self.buffer.len() > READ_MAX {
                return Err(Error("a message is too long".to_owned()));
            }
            if self.read.read_buf(&mut self.buffer).await.map_err(broken)? == 0 {
                return Err(Error("the server closed the connection".to_owned()));
            }
        }
    }
}

/// Takes the next complete message off the buffer. The inner option is `None` for ignored messages.
fn parse(buffer: &mut BytesMut) -> Result<Option<Option<Message>>, Error> {
    let Some(end) = buffer.windows(2).position(|two| two == b"\r\n") else {
        return Ok(None);
    };
    let line = String::from_utf8_lossy(&buffer[..end]).into_owned();
    let mut words = line.split(' ');
    match words.next() {
        Some("MSG") => {
            let malformed = || Error(format!("malformed: {line}"));
            let subject = words.next().ok_or_else(malformed)?;
            let number = subject.rsplit('.').next();
            let number = number.and_then(|word| word.parse().ok());
            let length = words.next_back().and_then(|word| word.parse().ok());
            let length: usize = length.ok_or_else(malformed)?;
            if buffer.len() < end + 2 + length + 2 {
                return Ok(None);
            }
            buffer.advance(end + 2);
            let payload = buffer.split_to(length).freeze();
            buffer.advance(2);
            Ok(Some(number.map(|number| Message::To(number, payload))))
        }
        Some("-ERR") => Err(Error(line)),
        word => {
            let message = (word == Some("PING")).then_some(Message::Ping);
            buffer.advance(end + 2);
            Ok(Some(message))
        }
    }
}

fn broken(error: std::io::Error) -> Error {
    Error(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_consumes_only_complete_messages() {
        let mut buffer = BytesMut::from(
            "INFO {\"a\": 1}\r\nPING\r\nMSG _INBOX.a.17 1 4\r\nab\r\n\r\nMSG _INBOX.a.18 1 9\r\nab",
        );
        let mut next = || parse(&mut buffer).unwrap();
        assert_eq!(next(), Some(None));
        assert_eq!(next(), Some(Some(Message::Ping)));
        let payload = Bytes::from_static(b"ab\r\n");
        assert_eq!(next(), Some(Some(Message::To(17, payload))));
        assert_eq!(next(), None);
        assert!(parse(&mut BytesMut::from("-ERR 'no'\r\n")).is_err());
    }
}
