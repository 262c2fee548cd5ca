//! Mock HTTP/1.1 workers: [`listen`] serves raw connections with a test's own code, and [`GatedServer`] holds requests until
//! the test releases them.

use parking_lot::Mutex;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::{Process, Worker};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio_util::sync::CancellationToken;

pub type Stream = BufReader<TcpStream>;

/// Starts a process on the machine of a worker, which serves each connection in a task.
pub fn listen<F>(
    worker: &Worker,
    address: &str,
    serve: impl Fn(Stream) -> F + Send + 'static,
) -> Process
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let process = worker.machine().process(&worker.name);
    let address = address.parse().expect("an address");
    let listener = process.host().enter(|| TcpListener::bind(address));
    let listener = listener.expect("a free port");
    process.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tasks::spawn(Kind::Worker, "connection", serve(BufReader::new(stream)));
        }
    });
    process
}

/// The request line and the headers of an HTTP/1.1 request.
pub struct RequestHeaders(String);

impl RequestHeaders {
    /// Reads them, and rejects the HTTP/2 preface with which a sidecar detects the protocol.
    pub async fn read(stream: &mut Stream) -> io::Result<Self> {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            if stream.read_line(&mut text).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        if text.starts_with("PRI ") {
            respond(stream, 400, "").await?;
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Self(text))
    }

    /// The path with its query.
    pub fn path(&self) -> &str {
        self.0.split(' ').nth(1).unwrap_or_default()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        let mut fields = self.0.lines().filter_map(|line| line.split_once(": "));
        let found = fields.find(|(field, _)| field.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value)
    }

    pub fn content_length(&self) -> Option<usize> {
        self.get("content-length")?.parse().ok()
    }
}

pub async fn read_text(stream: &mut Stream, length: usize) -> io::Result<String> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    String::from_utf8(bytes).map_err(io::Error::other)
}

pub async fn respond(stream: &mut Stream, status: u16, body: &str) -> io::Result<()> {
    let length = body.len();
    let response = format!("HTTP/1.1 {status} Status\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await
}

/// Responds with 200: to paths that begin with `/held` when they are released, and to all others immediately.
#[derive(Clone, Default)]
pub struct GatedServer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The path and the body of each request.
    received: Vec<(String, String)>,
    /// The path of each request that is held and whose connection is open, by its index in `received`.
    held: BTreeMap<usize, (String, CancellationToken)>,
    peak: usize,
}

impl GatedServer {
    pub fn start(worker: &Worker, address: &str) -> GatedServer {
        let server = GatedServer::default();
        let serving = server.clone();
        listen(worker, address, move |stream| serving.clone().serve(stream));
        server
    }

    /// The bodies of the requests for this path.
    pub fn bodies(&self, path: &str) -> Vec<String> {
        let state = self.0.lock();
        let matching = state.received.iter().filter(|(other, _)| other == path);
        matching.map(|(_, body)| body.clone()).collect()
    }

    /// The number of requests for this path.
    pub fn count(&self, path: &str) -> usize {
        self.bodies(path).len()
    }

    /// The highest number of concurrent requests so far.
    pub fn peak(&self) -> usize {
        self.0.lock().peak
    }

    /// Whether a request is held, and its connection is open.
    pub fn holds(&self, path: &str) -> bool {
        self.0.lock().held.values().any(|(other, _)| other == path)
    }

    /// Responds to the held requests for this path. There must be one.
    #[track_caller]
    pub fn release(&self, path: &str) {
        assert!(self.holds(path), "{path} is not held");
        let state = self.0.lock();
        let matching = state.held.values().filter(|(other, _)| other == path);
        matching.for_each(|(_, released)| released.cancel());
    }

    async fn serve(self, mut stream: Stream) -> io::Result<()> {
        loop {
            let request = RequestHeaders::read(&mut stream).await?;
            let body = read_text(&mut stream, request.content_length().unwrap_or(0)).await?;
            let path = request.path().to_owned();
            let released = CancellationToken::new();
            let index = {
                let mut state = self.0.lock();
                let index = state.received.len();
                state.received.push((path.clone(), body));
                state.held.insert(index, (path.clone(), released.clone()));
                state.peak = state.peak.max(state.held.len());
                index
            };
            let is_aborted = path.starts_with("/held")
                && released
                    .run_until_cancelled(stream.fill_buf())
                    .await
                    .is_some();
            self.0.lock().held.remove(&index);
            if is_aborted {
                return Ok(());
            }
            respond(&mut stream, 200, "done").await?;
        }
    }
}
