//! The webhook that tells whoever starts workers that calls wait for them.

use crate::support::cluster::{self, Cluster};
use crate::support::worker::Function;
use crate::support::{raw, turn, wait};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The bytes of the secret.
const SECRET: [u8; 32] = [7; 32];

/// A call waits for as long at most, so messages come within it.
const WITHIN: Duration = Duration::from_secs(30);

/// A request as it came.
#[derive(Clone, Debug, Default)]
struct Received {
    path: String,
    headers: Vec<(String, String)>,
    body: String,
}

impl Received {
    fn header(&self, name: &str) -> &str {
        let found = self.headers.iter().find(|(known, _)| known == name);
        found.map_or("", |(_, value)| value)
    }

    /// What it says, once its signature is proved.
    fn data(&self) -> Value {
        let (id, at) = (self.header("webhook-id"), self.header("webhook-timestamp"));
        let signature = self.header("webhook-signature").strip_prefix("v1,");
        let signature = STANDARD
            .decode(signature.expect("version 1"))
            .expect("base64");
        let key = hmac::Key::new(hmac::HMAC_SHA256, &SECRET);
        let signed = format!("{id}.{at}.{}", self.body);
        hmac::verify(&key, signed.as_bytes(), &signature).expect("a good signature");
        let message: Value = serde_json::from_str(&self.body).expect("JSON");
        assert_eq!(message["type"], "version.waiting");
        message["data"].clone()
    }
}

/// Answers the first request with 500 and all others with 204, and keeps them.
fn receiver() -> (u16, Arc<Mutex<Vec<Received>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let all: Arc<Mutex<Vec<Received>>> = Arc::default();
    let kept = Arc::clone(&all);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(stream);
            let mut line = String::new();
            reader.read_line(&mut line).expect("a request");
            let mut received = Received {
                path: line.split(' ').nth(1).unwrap_or_default().to_owned(),
                ..Received::default()
            };
            loop {
                let mut line = String::new();
                reader.read_line(&mut line).expect("a header");
                let Some((name, value)) = line.trim().split_once(": ") else {
                    break;
                };
                received
                    .headers
                    .push((name.to_lowercase(), value.to_owned()));
            }
            let mut body = vec![0; received.header("content-length").parse().expect("a length")];
            reader.read_exact(&mut body).expect("a body");
            received.body = String::from_utf8(body).expect("text");
            let mut kept = kept.lock().expect("no test failed with it");
            let status = if kept.is_empty() { "500 No" } else { "204 Yes" };
            kept.push(received);
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            reader.get_mut().write_all(answer.as_bytes()).ok();
        }
    });
    (port, all)
}

#[test]
fn a_receiver_hears_that_a_call_waits_for_a_worker_and_that_none_does_any_more() {
    let _turn = turn();
    let (port, all) = receiver();
    let folder = cluster::folder();
    let secret = folder.join("webhook-secret");
    std::fs::write(&secret, format!("whsec_{}\n", STANDARD.encode(SECRET))).expect("written");
    let environment = [
        (
            "PONTOON__WEBHOOK__URL",
            &*format!("http://127.0.0.1:{port}/scale/{{function_version_id}}"),
        ),
        (
            "PONTOON__WEBHOOK__SECRET_FILE",
            secret.to_str().expect("a printable path"),
        ),
    ];
    let cluster = Cluster::start_with(&folder, &["--slots", "8"], &environment);
    let function = Function::create(&cluster, "asleep", &["--slots", "1", "--wait", "8s"]);
    let headers = [
        ("authorization", function.bearer.as_str()),
        ("function-id", function.function.as_str()),
    ];
    // There is no worker, and nobody starts one.
    let answer = raw::exchange(cluster.client_address("us-east"), "GET", "/", &headers);
    assert_eq!(answer.status, 504, "{answer:?}");

    let said = wait::until(WITHIN, "the message that nobody waits", || {
        let all = all.lock().expect("no test failed with it").clone();
        let last = all.last()?.data();
        (last["waiting"] == 0).then_some(all)
    });
    // The first was refused, so it came again.
    assert!(said.len() >= 3, "{said:?}");
    for message in &said {
        assert_eq!(message.path, format!("/scale/{}", function.version));
        assert_eq!(message.data()["function_version_id"], *function.version);
    }
    let waited: Vec<_> = said.iter().map(Received::data).collect();
    assert!(
        waited[..said.len() - 1]
            .iter()
            .all(|data| data["waiting"] == 1)
    );
    assert!(waited[1]["waited_ms"].as_u64() > Some(500), "{waited:?}");
}
