//! Calls gRPC's health service.

use super::check_result::CheckResult;
use super::target::Target;
use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use pontoon_net::clock;
use pontoon_proto::connect::WorkerProtocol;
use std::time::Duration;

/// The timeout of [`is_grpc`].
const WITHIN: Duration = Duration::from_secs(2);

/// gRPC's status "unimplemented".
const UNIMPLEMENTED: &[u8] = b"12";

/// One uncompressed gRPC message: `HealthCheckRequest`, whose only field is the service's name.
fn health_request(service: &str) -> Bytes {
    let mut field = BytesMut::new();
    if !service.is_empty() {
        field.put_u8(0x0a);
        field.put_u8(service.len() as u8);
        field.put_slice(service.as_bytes());
    }
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(field.len() as u32);
    message.put_slice(&field);
    message.freeze()
}

/// Tests an HTTP/2 server for gRPC on a new connection. One that does not respond counts, because its health service may wait behind its calls.
pub(super) async fn is_grpc(target: &Target) -> bool {
    let request = async {
        let stream = target.dial(WITHIN, WorkerProtocol::Http2).await.ok()?;
        let (sender, connection) = h2::client::handshake(stream).await.ok()?;
        let mut is_grpc = false;
        let response = check(sender, target.host(), "", &mut is_grpc);
        tokio::join!(response, connection).0.ok()?;
        Some(is_grpc)
    };
    clock::within(WITHIN, request)
        .await
        .flatten()
        .unwrap_or(true)
}

/// One `grpc.health.v1.Health/Check`. Sets `is_grpc` if the response has a gRPC status.
pub(super) async fn check(
    sender: SendRequest<Bytes>,
    authority: &str,
    service: &str,
    is_grpc: &mut bool,
) -> Result<CheckResult, h2::Error> {
    let request = http::Request::post(format!("http://{authority}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(());
    let Ok(request) = request else {
        return Ok(CheckResult::Failed(
            "the worker's address can't be used in a URL".to_owned(),
        ));
    };
    let (answer, mut body) = sender.ready().await?.send_request(request, false)?;
    body.send_data(health_request(service), true)?;
    let answer = answer.await?;
    let mut status = answer.headers().get("grpc-status").cloned();
    let http_status = answer.status();
    let mut body = answer.into_body();
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        if message.len() < 64 {
            message.extend_from_slice(&data);
        }
    }
    if let Some(trailers) = body.trailers().await? {
        status = trailers.get("grpc-status").cloned().or(status);
    }
    let status = status.as_ref().map(|value| value.as_bytes());
    *is_grpc |= status.is_some();
    Ok(match (status, message.get(5..7)) {
        // Field 1, status: 1 is SERVING.
        (Some(b"0"), Some([0x08, 1])) => CheckResult::Serving,
        (Some(b"0"), _) => CheckResult::NotServing,
        (Some(UNIMPLEMENTED), _) => CheckResult::Serving,
        (Some(status), _) => {
            let status = String::from_utf8_lossy(status);
            CheckResult::Wrong(format!(
                "the gRPC health check returned status {status}; --health grpc:SERVICE checks one service, and \
                 --health auto accepts any response"
            ))
        }
        (None, _) => CheckResult::Wrong(format!(
            "the response is not gRPC: HTTP status {http_status}; --health auto accepts any response"
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_request_names_its_service() {
        assert_eq!(health_request("")[..], [0, 0, 0, 0, 0]);
        assert_eq!(health_request("a.B")[..], *b"\0\0\0\0\x05\x0a\x03a.B");
    }
}
