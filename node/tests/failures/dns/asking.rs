//! DNS clients for the tests: hand-built queries over UDP and TCP, and wrappers for `dig` and `kdig`.

use crate::support::skipped;
use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;

use std::time::Duration;
use trust_dns_resolver::proto::op::Message;

/// The timeout for one response.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Encodes a query for one of the record types below.
pub fn question(name: &str, kind: &str) -> Vec<u8> {
    let kind: u16 = match kind {
        "A" => 1,
        "NS" => 2,
        "SOA" => 6,
        "AAAA" => 28,
        "SRV" => 33,
        "ANY" => 255,
        other => panic!("no number for {other}"),
    };
    let mut bytes = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.trim_end_matches('.').split('.') {
        bytes.push(label.len() as u8);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    bytes.extend(kind.to_be_bytes());
    bytes.extend([0, 1]);
    bytes
}

/// Adds an OPT record, which allows responses of up to 1,232 bytes.
pub fn with_edns(mut question: Vec<u8>) -> Vec<u8> {
    question[11] = 1;
    question.extend([0, 0, 41, 0x10, 0, 0, 0, 0, 0, 0, 0]);
    question
}

/// Sends one UDP message from the address `from`, and returns the response.
pub fn exchange(to: SocketAddr, from: Ipv4Addr, bytes: &[u8]) -> Option<Vec<u8>> {
    let socket = UdpSocket::bind((from, 0)).expect("a socket");
    socket.set_read_timeout(Some(ANSWER_WITHIN)).expect("set");
    socket.send_to(bytes, to).expect("sent");
    let mut buffer = [0; 4_096];
    let (length, _) = receive(&socket, &mut buffer).ok()?;
    Some(buffer[..length].to_vec())
}

/// Adds the length prefix for TCP (RFC 7766, section 8).
pub fn framed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

/// Opens a TCP connection to a node's DNS port.
pub fn connect(to: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect_timeout(&to, ANSWER_WITHIN).expect("a connection");
    stream.set_read_timeout(Some(ANSWER_WITHIN)).expect("set");
    stream
}

/// Reads the next response from a TCP connection.
#[track_caller]
pub fn next(stream: &mut TcpStream) -> Message {
    let mut length = [0; 2];
    stream.read_exact(&mut length).expect("an answer's length");
    let mut bytes = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut bytes).expect("an answer");
    Message::from_vec(&bytes).expect("a message")
}

/// The data of a response's answer records, in zone file syntax.
pub fn data(message: &Message) -> BTreeSet<String> {
    let records = message.answers.iter();
    records.map(|record| record.data.to_string()).collect()
}

/// Those of `dig` and `kdig` that are installed. Reports each missing one as a skip.
pub fn tools() -> Vec<&'static str> {
    let installed = ["dig", "kdig"].into_iter().filter(|tool| {
        let tried = Command::new(tool).arg("-v").output();
        tried
            .map_err(|error| skipped(&format!("{tool}: {error}")))
            .is_ok()
    });
    installed.collect()
}

/// Receives a datagram. The exit of a child process can interrupt a call with a timeout (signal(7)), which is not an error.
pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> std::io::Result<(usize, SocketAddr)> {
    loop {
        match socket.recv_from(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Runs a query with a tool, and returns its stdout and stderr.
pub fn says(tool: &str, to: SocketAddr, arguments: &[&str]) -> String {
    let mut command = Command::new(tool);
    command
        .arg(format!("@{}", to.ip()))
        .args(["-p", &to.port().to_string()])
        .args(arguments);
    let output = command.output().expect("it runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    text(&output.stdout) + &text(&output.stderr)
}

/// Runs a query with a tool, and returns the answer records as `TTL TYPE DATA`.
#[track_caller]
pub fn records(tool: &str, to: SocketAddr, arguments: &[&str]) -> BTreeSet<String> {
    let said = says(tool, to, &[&["+noall", "+answer"], arguments].concat());
    let lines = said
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(';'));
    lines
        .map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            assert!(words.len() > 4 && words[2] == "IN", "{said}");
            format!("{} {}", words[1], words[3..].join(" "))
        })
        .collect()
}
