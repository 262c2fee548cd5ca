//! A test helper: echo workers for each protocol that Pontoon forwards, and a client stream that sends them numbered messages,
//! checks the echoes, and measures pauses.

use crate::workers::fixture::Fixture;
use pontoon_net::clock;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::{Call, ECHO, Function, Node, Sim, Worker, millis};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Instant, timeout_at};

/// The time between two messages.
const INTERVAL: Duration = millis(100);

/// The key and its digest from RFC 6455 1.3.
const WEBSOCKET_KEY: (&str, &str) = ("dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http1,
    WebSocket,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Grpc, Protocol::Http1, Protocol::WebSocket];

    pub fn start_worker(self, sim: &Sim, name: &str, region: &str) -> Worker {
        match self {
            Protocol::Grpc => Worker::start(sim, name, region),
            Protocol::Http1 => Worker::start_http1(sim, name, region),
            Protocol::WebSocket => websocket_worker(sim, name, region),
        }
    }
}

/// Accepts each upgrade, and then echoes bytes.
fn websocket_worker(sim: &Sim, name: &str, region: &str) -> Worker {
    let worker = Worker::new(sim, name, region);
    let process = worker.machine().process(name);
    let address = Worker::ADDRESS.parse();
    let listener = process
        .host()
        .enter(|| TcpListener::bind(address.expect("an address")));
    let listener = listener.expect("a free port");
    process.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tasks::spawn(Kind::Worker, "connection", async move {
                let mut stream = BufReader::new(stream);
                if !read_headers(&mut stream).await?.contains(WEBSOCKET_KEY.0) {
                    return stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await;
                }
                let accept = WEBSOCKET_KEY.1;
                let response = format!(
                    "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: {accept}\r\n\r\n"
                );
                stream.write_all(response.as_bytes()).await?;
                let (mut from, mut to) = tokio::io::split(stream);
                tokio::io::copy(&mut from, &mut to).await.map(drop)
            });
        }
    });
    worker
}

async fn read_headers(stream: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut headers = String::new();
    while !headers.ends_with("\r\n\r\n") && stream.read_line(&mut headers).await? > 0 {}
    Ok(headers)
}

enum Connection {
    Grpc(Box<Call>),
    /// With the bytes that were read, and for HTTP/1.1 are not a whole chunk yet.
    Raw(Protocol, BufReader<TcpStream>, Vec<u8>),
}

/// A call in flight. It checks each echoed byte.
pub struct Echo {
    connection: Connection,
    sent: usize,
    /// The bytes that have not come back yet.
    expected: Vec<u8>,
    /// When the last echo arrived, and when the longest pause between two ended.
    last: Instant,
    longest_pause: (Duration, Instant),
}

impl Echo {
    /// Starts a call, and exchanges its first message.
    pub async fn open(f: &Fixture, node: &Node, function: &Function, protocol: Protocol) -> Echo {
        let connection = match protocol {
            Protocol::Grpc => {
                let connection = f.client.connect(node).await;
                Connection::Grpc(Box::new(connection.start(ECHO, &function.headers(&[]))))
            }
            _ => Connection::Raw(
                protocol,
                request(f, node, function, protocol).await,
                Vec::new(),
            ),
        };
        let now = clock::now();
        let mut echo = Echo {
            connection,
            sent: 0,
            expected: Vec::new(),
            last: now,
            longest_pause: (Duration::ZERO, now),
        };
        echo.send().await;
        echo.catch_up().await;
        echo.longest_pause.0 = Duration::ZERO;
        echo
    }

    /// Sends ten messages a second for this long, and then waits for the last echo. Returns the longest pause and its end.
    pub async fn run(&mut self, duration: Duration) -> (Duration, Instant) {
        let start = clock::now();
        self.last = start;
        self.longest_pause.0 = Duration::ZERO;
        while start.elapsed() < duration {
            self.send().await;
            let next = clock::now() + INTERVAL;
            while let Ok(is_open) = timeout_at(next, self.receive()).await {
                assert!(is_open, "the stream has ended after {:?}", start.elapsed());
            }
        }
        self.catch_up().await;
        self.longest_pause
    }

    /// Waits for the end of the stream.
    pub async fn ended(&mut self) {
        while self.receive().await {}
    }

    async fn catch_up(&mut self) {
        while !self.expected.is_empty() {
            assert!(self.receive().await, "the stream has ended");
        }
    }

    async fn send(&mut self) {
        self.sent += 1;
        let message = format!("token {};", self.sent);
        // A WebSocket text frame with a mask of zeros.
        let frame = [
            &[0x81, 0x80 | message.len() as u8, 0, 0, 0, 0],
            message.as_bytes(),
        ]
        .concat();
        let chunk = format!("{:x}\r\n{message}\r\n", message.len());
        let (echoed, written) = match &mut self.connection {
            Connection::Grpc(call) => {
                call.send(&message);
                (message.as_bytes(), Ok(()))
            }
            Connection::Raw(Protocol::Http1, stream, _) => {
                (message.as_bytes(), stream.write_all(chunk.as_bytes()).await)
            }
            Connection::Raw(_, stream, _) => (&frame[..], stream.write_all(&frame).await),
        };
        written.expect("the stream is open");
        self.expected.extend(echoed);
    }

    /// Receives some bytes; false at the end of the stream. Cancel safe.
    async fn receive(&mut self) -> bool {
        let bytes = match &mut self.connection {
            Connection::Grpc(call) => call.receive().await.map(String::into_bytes),
            Connection::Raw(protocol, stream, read) => match stream.read_buf(read).await {
                Ok(0) | Err(_) => None,
                Ok(_) if *protocol == Protocol::Http1 => Some(take_chunks(read)),
                Ok(_) => Some(std::mem::take(read)),
            },
        };
        let Some(bytes) = bytes else { return false };
        assert!(
            self.expected.starts_with(&bytes),
            "{:?} is out of order",
            String::from_utf8_lossy(&bytes)
        );
        self.expected.drain(..bytes.len());
        let now = clock::now();
        self.longest_pause = self.longest_pause.max((now - self.last, now));
        self.last = now;
        true
    }
}

/// Sends the headers of a streaming request, and reads those of its response.
async fn request(
    f: &Fixture,
    node: &Node,
    function: &Function,
    protocol: Protocol,
) -> BufReader<TcpStream> {
    let (method, status, more) = match protocol {
        Protocol::WebSocket => {
            let upgrade = [
                ("connection", "upgrade"),
                ("upgrade", "websocket"),
                ("sec-websocket-version", "13"),
            ];
            (
                "GET",
                "101",
                [&upgrade[..], &[("sec-websocket-key", WEBSOCKET_KEY.0)]].concat(),
            )
        }
        _ => ("POST", "200", vec![("transfer-encoding", "chunked")]),
    };
    let mut request = format!("{method} {ECHO} HTTP/1.1\r\nhost: pontoon\r\n");
    for (name, value) in function.headers(&more) {
        request += &format!("{name}: {value}\r\n");
    }
    let stream = f.client.dial(node.address("client")).await;
    let mut stream = BufReader::new(stream.expect("a connection"));
    stream
        .write_all((request + "\r\n").as_bytes())
        .await
        .expect("a request");
    let response = read_headers(&mut stream).await.expect("a response");
    assert!(
        response.starts_with(&format!("HTTP/1.1 {status}")),
        "{response}"
    );
    stream
}

/// Removes the complete chunks, and returns their data.
fn take_chunks(read: &mut Vec<u8>) -> Vec<u8> {
    let mut data = Vec::new();
    while let Some(line) = read.iter().position(|byte| *byte == b'\n') {
        let size = String::from_utf8_lossy(&read[..line]);
        let end = line + 1 + usize::from_str_radix(size.trim(), 16).expect("a chunk size");
        if read.len() < end + 2 {
            break;
        }
        data.extend(&read[line + 1..end]);
        read.drain(..end + 2);
    }
    data
}
