//! An HTTP server that records the notifications of `--on-end`: which sessions ended, and why.

use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The read timeout for a POST.
const ARRIVES_WITHIN: Duration = Duration::from_secs(5);

/// Listens until the test process exits.
pub struct SessionEnds {
    /// The value for `--on-end`.
    pub url: String,
    /// The reasons by session, in order of arrival.
    heard: Arc<Mutex<BTreeMap<String, Vec<String>>>>,
}

impl SessionEnds {
    /// Starts the server.
    pub fn start() -> SessionEnds {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let ends = SessionEnds {
            url: format!("http://{address}/ended"),
            heard: Arc::default(),
        };
        let heard = Arc::clone(&ends.heard);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map_while(Result::ok) {
                let heard = Arc::clone(&heard);
                std::thread::spawn(move || {
                    let Some(said) = body(&mut stream) else {
                        return;
                    };
                    let field = |name: &str| said[name].as_str().expect("text").to_owned();
                    let mut all = heard.lock().expect("no panic");
                    let reasons = all.entry(field("request_id")).or_default();
                    reasons.push(field("reason"));
                    drop(all);

                    let answer = b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n";
                    stream.write_all(answer).ok();
                });
            }
        });
        ends
    }

    /// The reason of each notification for this session.
    pub fn of(&self, session: &str) -> Vec<String> {
        let heard = self.heard.lock().expect("no panic");
        heard.get(session).cloned().unwrap_or_default()
    }
}

/// Reads the JSON body of a POST. Returns `None` for anything else, such as a TCP probe.
fn body(stream: &mut TcpStream) -> Option<Value> {
    stream.set_read_timeout(Some(ARRIVES_WITHIN)).ok()?;
    let mut text = Vec::new();
    let mut some = [0; 1024];
    loop {
        let whole = String::from_utf8_lossy(&text).into_owned();
        if let Some((head, body)) = whole.split_once("\r\n\r\n")
            && let Ok(said) = serde_json::from_str(body)
        {
            assert!(head.starts_with("POST /ended "), "{head}");
            return Some(said);
        }
        match stream.read(&mut some) {
            Ok(count @ 1..) => text.extend_from_slice(&some[..count]),
            // The exit of a child process can interrupt a read with a timeout (signal(7)).
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return None,
        }
    }
}
