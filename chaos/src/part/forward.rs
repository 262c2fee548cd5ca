//! A benchmark baseline in place of a node: a minimal HTTP/2 proxy, with one worker connection per client connection.

use super::LocalExecutor;
use crate::net::{self, TcpStream};
use http::Request;
use hyper::body::Incoming;
use hyper::client::conn::http2 as client;
use hyper::server::conn::http2 as server;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;

/// Maximum number of concurrent streams of a connection: more than any load opens.
const STREAMS_MAX: u32 = 4_096;

pub(super) async fn serve(stream: TcpStream, to: SocketAddr) {
    let Ok(far) = net::dial(to).await else {
        return;
    };
    let Ok((worker, connection)) = client::handshake(LocalExecutor, TokioIo::new(far)).await else {
        return;
    };
    tokio::task::spawn_local(connection);
    let forward = service_fn(move |request: Request<Incoming>| {
        let mut worker = worker.clone();
        async move {
            worker.ready().await?;
            worker.send_request(request).await
        }
    });
    // The client may close its connection at any time.
    server::Builder::new(LocalExecutor)
        .max_concurrent_streams(STREAMS_MAX)
        .serve_connection(TokioIo::new(stream), forward)
        .await
        .ok();
}
