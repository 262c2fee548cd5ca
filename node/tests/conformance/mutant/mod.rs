//! Mutants: proxies in front of the target that each violate one row of the contract, to prove that its check can fail.
//!
//! [`h2`] proxies HTTP/2 with one upstream connection per client connection, which preserves pins. [`h1`] copies bytes and
//! rewrites only the first header block in each direction. A mutant without a flaw is the control: every check must pass
//! through it.

mod h1;
mod h2;

use crate::conformance::target::{HttpVersion, Target};
use http::{HeaderMap, request, response};
use pontoon_net::socket;
use pontoon_net::tasks::{self, Kind};

/// How a mutant breaks its row.
#[derive(Clone, Copy)]
pub enum Mutant {
    /// Nothing is broken.
    None,
    /// Modifies the request headers.
    Request(fn(&mut request::Parts)),
    /// Modifies the response headers, given the request as the client sent it.
    Answer(fn(&request::Parts, &mut response::Parts)),
    /// Modifies the response trailers.
    Trailers(fn(&mut HeaderMap)),
    /// Modifies each chunk of the request body.
    Body(fn(&mut Vec<u8>)),
    /// Modifies each chunk of the response body, which is the echo worker's report. Must keep its length.
    Report(fn(&mut Vec<u8>)),
    /// Changes the behavior of the proxy itself.
    Flaw(Flaw),
    /// Rewrites the header text of the first HTTP/1.1 request.
    RequestText(fn(String) -> String),
    /// Rewrites the header text of the first HTTP/1.1 response.
    AnswerText(fn(String) -> String),
    /// No proxy can violate this row. The text explains why.
    Elsewhere(&'static str),
}

/// A bug in the proxy's behavior.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// Buffers responses without backpressure.
    Eager,
    /// Does not propagate a client's cancellation.
    Deaf,
    /// Ends an aborted response as if it were complete.
    Clean,
    /// Puts all clients on one connection.
    Shared,
    /// Puts every call on a connection of its own.
    Fresh,
    /// Rejects bodies of more than 16 MiB.
    Bounded,
    /// Drops 1xx responses, and buffers the whole request before forwarding it.
    Patient,
    /// Accepts oversized headers, and responds to them itself.
    Broad,
    /// Keeps a connection that the target has ended, and counts no resets.
    Lingers,
    /// Lets one stream at a time be open.
    Single,
}

/// Puts a mutant in front of a target.
pub async fn in_front(target: &Target, mutant: Mutant) -> Target {
    let listener = socket::listen("a mutant", "127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let wire = target.wire;
    let behind = target.address.clone();
    tasks::spawn(Kind::Worker, "mutant", async move {
        let shared = h2::Shared::default();
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).ok();
            let behind = behind.clone();
            let shared = shared.clone();
            tasks::spawn(Kind::Worker, "mutant connection", async move {
                // The check detects any error here.
                match wire {
                    HttpVersion::H2 => h2::serve(stream, &behind, mutant, shared).await.ok(),
                    HttpVersion::H1 => h1::serve(stream, &behind, mutant).await.ok(),
                };
            });
        }
    });
    target.at(&address)
}
