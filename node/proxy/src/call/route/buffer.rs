//! Reads a whole request body into memory, for the few requests that are routed by their content (C-API-3).

use super::buffer_budget::{Reservation, User};
use crate::call::Call;
use crate::call::exchange::Exchange;
use crate::call::exchange::body::Source;
use crate::session::SessionService;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use std::future::poll_fn;
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// A body needs a reservation only once more than this many bytes have arrived. So small requests never wait, and a declared
/// length alone takes nothing. Any stream may hold four times as much in its flow-control window.
const UNRESERVED_MAX: usize = 64 << 10;

/// How long a request waits for its reservation.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A body may take this long, and one second more for each [`RATE_MIN`] bytes that have arrived.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Bytes per second. The largest body may take nine minutes.
const RATE_MIN: usize = 64 << 10;

/// A body with its part of the budget, which returns when the last of its bytes is dropped.
#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    reservation: Option<Reservation>,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<J: SessionService> Call<'_, J> {
    /// Reads the request's body, which can still be forwarded afterwards. `None` if the client has left.
    ///
    /// # Errors
    ///
    /// `BodyTooLarge` above `max` bytes, `RateExceeded` if the budget stays used up, and `BodyTimeout`.
    pub(crate) async fn buffer_body(
        &self,
        exchange: &mut Exchange,
        user: User,
        max: usize,
    ) -> Result<Option<Bytes>, Fault> {
        let headers = &self.parts.headers;
        let declared = headers
            .get(CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let most = declared.unwrap_or(max);
        if most > max {
            return Err(Fault::BodyTooLarge);
        }
        if headers.contains_key(EXPECT) {
            exchange.responder.send_continue();
        }
        let (mut start, mut window, mut buffer) =
            (clock::now(), exchange.held.share(), Buffer::default());
        let source = exchange.body.as_mut().ok_or(Fault::Internal)?;
        let trailers = loop {
            let deadline =
                start + TIMEOUT + Duration::from_secs((buffer.bytes.len() / RATE_MIN) as u64);
            let timed_out = |_| Fault::BodyTimeout;
            let frame = match timeout_at(deadline, poll_fn(|cx| source.poll_data(cx)))
                .await
                .map_err(timed_out)?
            {
                Some(Ok(frame)) => frame,
                Some(Err(_)) => return Ok(None),
                None => {
                    break timeout_at(deadline, poll_fn(|cx| source.poll_trailers(cx)))
                        .await
                        .map_err(timed_out)?;
                }
            };
            let length = buffer.bytes.len() + frame.len();
            if length > most {
                return Err(Fault::BodyTooLarge);
            }
            if length > UNRESERVED_MAX && buffer.reservation.is_none() {
                let (began, _paused) = (
                    clock::now(),
                    source
                        .flow_control()
                        .map(|stream| self.connection.pause(stream)),
                );
                buffer.reservation = tokio::select! {
                    biased;
                    reserved = timeout(RESERVATION_TIMEOUT, self.cx.buffers.reserve(user, most)) => Some(reserved.map_err(|_| Fault::RateExceeded)?),
                    _ = poll_fn(|cx| exchange.responder.poll_reset(cx)) => return Ok(None),
                };
                start += began.elapsed();
                buffer.bytes.reserve_exact(most - buffer.bytes.len());
            }
            source.release(frame.len());
            buffer.bytes.extend_from_slice(&frame);
            window.sent(length, || source.flow_control());
        };
        let Ok(trailers) = trailers else {
            return Ok(None);
        };
        if let Some(reservation) = &mut buffer.reservation {
            buffer.bytes.shrink_to_fit();
            reservation.shrink_to(buffer.bytes.len());
        }
        let body = Bytes::from_owner(buffer);
        *source = Source::Buffered(body.clone(), trailers.map(Box::new));
        Ok(Some(body))
    }
}
