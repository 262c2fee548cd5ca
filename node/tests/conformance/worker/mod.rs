//! The conformance suite's echo worker. It reports exactly what it received, and follows instructions in the request's headers.
//!
//! One port serves HTTP/2 with prior knowledge ([`h2`]), and HTTP/1.1 and WebSockets ([`h1`]), detected from the first bytes.
//! It is an ordinary server behind a sidecar. The instructions are:
//!
//! | header | effect |
//! | --- | --- |
//! | `x-echo-status: N` | responds with this status |
//! | `x-echo-header: name: value` | sends this header; repeatable |
//! | `x-echo-trailer: name: value` | sends this trailer; repeatable |
//! | `x-echo-trailers-only: 1` | ends the stream with the headers |
//! | `x-echo-informational: N` | sends a 1xx before the response |
//! | `x-echo-messages: N`, `x-echo-size: N` | streams N gRPC messages of this size |
//! | `x-echo-mirror: 1` | echoes the body as it arrives |
//! | `x-echo-digest: 1` | responds with only the body's length and SHA-256 |
//! | `x-echo-stall: 1` | responds, and never reads the body |
//! | `x-echo-hold: 1` | never responds, and waits for the client to cancel |
//! | `x-echo-reset: N` | resets the stream with this code, without a response |
//! | `x-echo-reset-after: N` | resets the stream after N response messages |
//! | `x-echo-count: N` | records an event after every N messages sent |
//! | `x-echo-tag: NAME` | records the call's events under this name |
//! | `x-echo-refuse: N` | rejects the next N calls of this tag with REFUSED_STREAM |
//!
//! On a WebSocket, the worker first sends the report of the handshake, and then echoes. Its instructions are in the query,
//! which browsers can set: `protocol=NAME` selects a subprotocol, and `close=CODE` closes.

pub mod asked;
mod h1;
mod h2;

pub use h2::send as send_all;

use parking_lot::Mutex;
use pontoon_net::socket::{self, TcpStream};
use pontoon_net::tasks::{self, Kind};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// A running echo worker.
#[derive(Clone)]
pub struct EchoWorker {
    /// The address that it listens on.
    pub address: String,
    notes: Arc<Notes>,
}

/// The recorded events, by tag.
#[derive(Default)]
pub struct Notes(Mutex<BTreeMap<String, Vec<String>>>);

impl Notes {
    /// Records an event. Calls without a tag are ignored.
    fn add(&self, tag: &str, what: impl Into<String>) {
        if !tag.is_empty() {
            let mut all = self.0.lock();
            all.entry(tag.to_owned()).or_default().push(what.into());
        }
    }

    /// How often this event was recorded for a tag.
    fn count(&self, tag: &str, what: &str) -> usize {
        let all = self.0.lock();
        let notes = all.get(tag).into_iter().flatten();
        notes.filter(|note| *note == what).count()
    }
}

impl EchoWorker {
    /// Starts the worker. With `only_h1`, it doesn't support HTTP/2.
    pub async fn listen(address: &str, only_h1: bool) -> io::Result<EchoWorker> {
        let listener = socket::listen("the echo worker", address).await?;
        let address = listener.local_addr()?.to_string();
        let notes = Arc::new(Notes::default());
        let worker = EchoWorker {
            address,
            notes: Arc::clone(&notes),
        };
        tasks::spawn(Kind::Worker, "echo worker", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let notes = Arc::clone(&notes);
                tasks::spawn(Kind::Worker, "echo connection", async move {
                    // Aborted calls are recorded in the notes, where tests check for them.
                    serve(stream, notes, only_h1).await.ok();
                });
            }
        });
        Ok(worker)
    }

    /// The events recorded under a tag so far.
    pub fn notes(&self, tag: &str) -> Vec<String> {
        let all = self.notes.0.lock();
        all.get(tag).cloned().unwrap_or_default()
    }
}

async fn serve(stream: TcpStream, notes: Arc<Notes>, only_h1: bool) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0; 4];
    let mut seen = stream.peek(&mut first).await?;
    while (1..4).contains(&seen) && b"PRI ".starts_with(&first[..seen]) {
        tokio::task::yield_now().await;
        seen = stream.peek(&mut first).await?;
    }
    if seen == 4 && &first == b"PRI " && !only_h1 {
        h2::serve(stream, notes).await
    } else {
        h1::serve(stream, notes).await
    }
}
