//! The load that trains a profile-guided build: the calls of most users, over TLS, at a node with the settings of `init`.
//!
//! The compiler optimizes what runs most often. So the loads are numbers of operations and not periods, which would favour the cheap ones.

use super::audio::AudioStreams;
use super::chunks::read_events;
use super::server::Server;
use super::traffic::EventStreams;
use super::worker::{ANSWER, ANSWER_TOKENS, EXPORT, EXPORT_ROWS, MESSAGE, SPREAD, STEPS, STREAMS};
use crate::bench::CommonOptions;
use crate::bench::calls::http1_client::Caller;
use crate::bench::calls::load::{self, Calls as _, Endpoint, failed};
use crate::cluster;
use crate::error::Error;
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;

/// The size of a prompt, the number of connections, and the number of calls on each.
const PROMPTS: [(usize, usize, usize); 6] = [
    (100, 300, 1),
    (2_000, 1, 5_000),
    (2_000, 8, 2_000),
    (2_000, 100, 100),
    (200_000, 4, 200),
    (5_000_000, 1, 30),
];

const STREAMS_FOR: Duration = Duration::from_secs(5);
const WEBSOCKETS: usize = 8;
const MESSAGES: usize = 2_000;

/// Runs the load, and lets the processes exit, because only then do they write their counts.
pub async fn run(options: &CommonOptions) -> Result<String, Error> {
    let program = cluster::program(options.pontoon.clone())?;
    let mut server = Server::start(&options.home()?, &program, &[]).await?;
    let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .with_root_certificates(server.roots()?)
        .with_no_client_auth();
    let pool = Endpoint {
        port: server.tls_port,
        tls: Some(Arc::new(tls)),
        ..server.publish_pool(2 * STREAMS).await?
    };
    for (size, connections, calls) in PROMPTS {
        let prompt = load::prompt(size);
        let client = async |_| {
            let mut caller = Caller::connect(&pool).await?;
            for _ in 0..calls {
                caller.call(&prompt).await?;
            }
            Ok::<_, Error>(())
        };
        try_join_all((0..connections).map(client)).await?;
    }
    for timing in [SPREAD, STEPS] {
        EventStreams::open(&pool, STREAMS, timing)
            .await?
            .count(STREAMS_FOR)
            .await?;
    }
    AudioStreams::open(&pool, STREAMS)
        .await?
        .send(STREAMS_FOR)
        .await?;
    let mut caller = Caller::connect(&pool).await?;
    read_events(&mut caller, ANSWER, ANSWER_TOKENS).await?;
    read_events(&mut caller, EXPORT, EXPORT_ROWS).await?;
    try_join_all((0..WEBSOCKETS).map(|_| chat(&pool))).await?;
    drop(caller);
    server.stop().await?;
    Ok(String::new())
}

async fn chat(pool: &Endpoint) -> Result<(), Error> {
    let endpoint = Endpoint {
        path: http::Uri::from_static("/v1/realtime?model=demo"),
        ..pool.clone()
    };
    let mut socket = Caller::connect(&endpoint).await?.upgrade().await?;
    let mut frame = [0; 6 + MESSAGE as usize];
    frame[..2].copy_from_slice(&[0x82, 0x80 | MESSAGE]);
    for _ in 0..MESSAGES {
        socket.write_all(&frame).await?;
        socket.flush().await?;
        socket.read_exact(&mut [0; 2 + MESSAGE as usize]).await?;
    }
    Ok(())
}
