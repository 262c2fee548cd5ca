//! Tests that a client gets the complete response of a worker that rejects an upload before it has ended, and then closes its
//! connection (C-FWD-11). A truncated response must be an error (C-ERR-10).

use super::fixtures::{
    PROTOCOLS, Protocol, RequestHeaders, Response, Upload, attach_to_first_node, listen, post,
};
use super::shared;
use crate::support::raw::frame;
use crate::support::worker::Function;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use hyper::body::Frame;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The response's body: three DATA frames, within the initial window of HTTP/2.
static BODY: [u8; 3 * PART] = [b'x'; 3 * PART];
const PART: usize = 8_000;

/// The `content-length` of every upload. No client sends all of it.
const UPLOAD_LENGTH: &str = "100000000";

// Frame types and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// The framing of the worker's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    Length,
    NoLength,
    Trailers,
    /// Only the close delimits it, so it is complete after FIN and truncated after RST. HTTP/1.1 only.
    UntilClose,
    /// The last part of the announced length is missing.
    TruncatedLength,
    /// The last chunk, or END_STREAM, is missing.
    TruncatedNoLength,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Close {
    Fin,
    Rst,
}

/// The state of the upload when the response arrives.
#[derive(Clone, Copy, Debug)]
enum Sending {
    Paused,
    Flowing,
}

impl Sending {
    fn upload(self) -> Upload {
        let (size, count) = match self {
            Sending::Paused => (1_000, 1),
            Sending::Flowing => (64 << 10, 32),
        };
        let parts = stream::repeat(Bytes::from(vec![0; size])).take(count);
        parts.map(Frame::data).chain(stream::pending()).boxed()
    }
}

fn http1_response(framing: Framing) -> Vec<u8> {
    let body = String::from_utf8_lossy(&BODY);
    let length = format!("content-length: {}\r\n\r\n", BODY.len());
    let chunked = format!(
        "transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n",
        BODY.len()
    );
    let rest = match framing {
        Framing::Length => format!("{length}{body}"),
        Framing::NoLength => format!("{chunked}0\r\n\r\n"),
        Framing::Trailers => format!("trailer: x-limit\r\n{chunked}0\r\nx-limit: 1\r\n\r\n"),
        Framing::UntilClose => format!("\r\n{body}"),
        Framing::TruncatedLength => format!("{length}{}", &body[PART..]),
        Framing::TruncatedNoLength => chunked,
    };
    format!("HTTP/1.1 413 Content Too Large\r\nconnection: close\r\n{rest}").into_bytes()
}

/// A literal field without indexing (RFC 7541, section 6.2.2).
fn field(name: &str, value: &str) -> Vec<u8> {
    let string = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    [vec![0], string(name), string(value)].concat()
}

fn http2_response(framing: Framing, id: u32) -> Vec<u8> {
    let mut fields = field(":status", "413");
    if matches!(framing, Framing::Length | Framing::TruncatedLength) {
        fields.extend(field("content-length", &BODY.len().to_string()));
    }
    let part = |flags| frame(DATA, flags, id, &BODY[..PART]);
    let trailers = frame(
        HEADERS,
        END_HEADERS | END_STREAM,
        id,
        &field("x-limit", "1"),
    );
    let end = match framing {
        Framing::Length | Framing::NoLength => part(END_STREAM),
        Framing::Trailers => [part(0), trailers].concat(),
        Framing::UntilClose | Framing::TruncatedLength | Framing::TruncatedNoLength => Vec::new(),
    };
    [
        frame(HEADERS, END_HEADERS, id, &fields),
        part(0),
        part(0),
        end,
    ]
    .concat()
}

/// Serves an HTTP/2 connection up to its first request, and returns the id of that stream.
fn accept_http2(mut stream: &TcpStream) -> io::Result<u32> {
    // Large windows, so that the upload is still being written when the connection closes.
    let window = (1_u32 << 30).to_be_bytes();
    stream.read_exact(&mut [0; 24])?;
    stream.write_all(&frame(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat()))?;
    stream.write_all(&frame(WINDOW_UPDATE, 0, 0, &window))?;
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header)?;
        let [a, b, c, kind, flags, id @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload)?;
        match (kind, flags) {
            (HEADERS, _) => return Ok(u32::from_be_bytes(id)),
            (SETTINGS, 0) => stream.write_all(&frame(SETTINGS, ACK, 0, &[]))?,
            (PING, 0) => stream.write_all(&frame(PING, ACK, 0, &payload))?,
            _ => {}
        }
    }
}

fn serve(
    mut stream: TcpStream,
    protocol: Protocol,
    sends_goaway: bool,
    script: &Mutex<(Framing, Close)>,
) -> io::Result<()> {
    let id = match protocol {
        Protocol::Http1 => RequestHeaders::read(&mut BufReader::new(&stream)).map(|_| None)?,
        Protocol::Http2 => Some(accept_http2(&stream)?),
    };
    if let Some(id) = id.filter(|_| sends_goaway) {
        stream.write_all(&frame(GOAWAY, 0, 0, &[id.to_be_bytes(), [0; 4]].concat()))?;
    }
    let (framing, close) = *script.lock().expect("not poisoned");
    stream.write_all(&match id {
        None => http1_response(framing),
        Some(id) => http2_response(framing, id),
    })?;
    match close {
        Close::Fin => {
            stream.shutdown(Shutdown::Write)?;
            io::copy(&mut stream, &mut io::sink())?;
        }
        Close::Rst => rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?,
    }
    Ok(())
}

fn is_expected(
    framing: Framing,
    close: Close,
    client: Protocol,
    result: &hyper::Result<Response>,
) -> bool {
    match (framing, close, result) {
        // C-ERR-9 or C-ERR-10.
        (Framing::TruncatedLength | Framing::TruncatedNoLength, _, result)
        | (Framing::UntilClose, Close::Rst, result) => {
            !result.as_ref().is_ok_and(|response| response.status != 502)
        }
        (_, _, Ok(response)) => {
            let needs_trailer = framing == Framing::Trailers && client == Protocol::Http2;
            response.status == 413
                && response.body == BODY[..]
                && (!needs_trailer || response.trailers.contains_key("x-limit"))
        }
        (_, _, Err(_)) => false,
    }
}

/// Runs each framing with both kinds of close, of client and of upload, directly and through a relay.
fn check(name: &str, worker: Protocol, policy: &[&str], framings: &[Framing]) {
    // A node relays on the thread that also runs Raft. In a debug build on a busy machine, several uploads would delay its commits.
    static ONE_AT_A_TIME: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let script = Arc::new(Mutex::new((Framing::Length, Close::Fin)));
    let served = Arc::clone(&script);
    // Stateless calls share connections. Without GOAWAY, the next call would race with the close.
    let sends_goaway = policy.contains(&"--stateless");
    let address = listen(move |stream| serve(stream, worker, sends_goaway, &served));
    let function = Function::create(cluster, name, &[&["--slots", "128"], policy].concat());
    let _sidecar = attach_to_first_node(cluster, &function, name, &address);
    let headers = function.keys(&[("content-length", UPLOAD_LENGTH)]);
    let scripts = framings
        .iter()
        .flat_map(|framing| [(*framing, Close::Fin), (*framing, Close::Rst)]);
    let clients = PROTOCOLS.map(|client| [(client, Sending::Paused), (client, Sending::Flowing)]);
    let mut wrong = Vec::new();
    for (framing, close) in scripts {
        *script.lock().expect("not poisoned") = (framing, close);
        for node in &cluster.ready().nodes[..2] {
            for (client, sending) in clients.concat() {
                let result = post(client, &node.client, &headers, sending.upload());
                if !is_expected(framing, close, client, &result) {
                    let seen = result.map(|got| (got.status, got.body.len(), got.trailers));
                    let node = &node.name;
                    wrong.push(format!(
                        "{framing:?}, {close:?}, {client:?} client at {node}, {sending:?}: {seen:?}"
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

const COMPLETE: [Framing; 3] = [Framing::Length, Framing::NoLength, Framing::Trailers];

#[test]
fn c_fwd_11_early_response_of_http2_worker_arrives_complete() {
    check("early-http2", Protocol::Http2, &[], &COMPLETE);
}

#[test]
fn c_fwd_11_early_response_of_http1_worker_arrives_complete() {
    check("early-http1", Protocol::Http1, &[], &COMPLETE);
}

#[test]
fn c_fwd_11_early_response_of_stateless_worker_arrives_complete() {
    let policy = ["--stateless"];
    let framings = [Framing::NoLength];
    check("early-stateless", Protocol::Http2, &policy, &framings);
}

#[test]
fn c_err_10_truncated_early_response_is_an_error() {
    let framings = [Framing::TruncatedLength, Framing::TruncatedNoLength];
    check("early-truncated-http2", Protocol::Http2, &[], &framings);
    check(
        "early-truncated-http1",
        Protocol::Http1,
        &[],
        &framings[1..],
    );
}

#[test]
fn c_fwd_11_c_err_10_close_delimited_early_response_is_complete_only_after_fin() {
    check(
        "early-until-close",
        Protocol::Http1,
        &[],
        &[Framing::UntilClose],
    );
}
