//! Reads a whole request body into memory, for the few requests that are routed by their content (C-API-3).

use super::buffer_budget::{Reservation, User};
use crate::call::Call;
use crate::call::exchange::Exchange;
use crate::call::exchange::body::Source;
use crate::call::in_flight::Phase;
use crate::call::stop::Stop;
use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, EXPECT};
use pontoon_net::clock;
use pontoon_net::memory::Charge;
use pontoon_proto::fault::Fault;
use pontoon_scheduler::SessionService;
use std::future::poll_fn;
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// A body needs a reservation only once more than this many bytes have arrived. So small requests never wait, and a declared
/// length alone takes nothing. Every stream's flow-control window is larger.
const UNRESERVED_MAX: usize = 64 << 10;

/// How long a request waits for its reservation.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The time that a body has at its start. Each byte adds time at [`RATE_MIN`].
const TIMEOUT: Duration = Duration::from_secs(15);

/// The most time that a body can have saved up, which is nginx's timeout for a pause.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Bytes per second. It is below the lowest rate of AMR, 4.75 kbit/s, because speech may be uploaded as it is spoken.
const RATE_MIN: u64 = 500;

/// The size of a first reservation. Each further one doubles it, so a slow upload holds about as much as it has sent.
const RESERVED_MIN: usize = 256 << 10;

/// The reservation timeout for a request that can be forwarded without one.
const OPTIONAL_RESERVATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The handling of a request that exceeds a limit of the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limits {
    Reject,
    /// It is forwarded as a stream, and its body counts as empty.
    Stream,
}

/// A body and its memory reservation, which is released when the last of its bytes is dropped.
struct Buffer {
    bytes: Vec<u8>,
    reservation: Option<Reservation>,
    charge: Charge,
    /// The number of bytes whose credit is released. Without a reservation it is kept, so that a waiting request holds one window in all.
    released: usize,
}

impl Buffer {
    fn release(&mut self, exchange: &mut Exchange) {
        let more = self.bytes.len() - std::mem::replace(&mut self.released, self.bytes.len());
        exchange
            .body
            .iter_mut()
            .for_each(|source| source.release(more));
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reads the request's body, which can still be forwarded afterwards.
///
/// # Errors
///
/// `BodyTooLarge` above `max` bytes, `RateExceeded` if the budget stays used up, and `BodyTimeout`. After
/// [`Stop::Paused`], the exchange has the whole body again.
pub(crate) async fn read<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    user: User,
    max: usize,
    limits: Limits,
) -> Result<Bytes, Stop> {
    let mut buffer = Buffer {
        bytes: Vec::new(),
        reservation: None,
        released: 0,
        charge: exchange.account.charge(0),
    };
    let filled = fill(call, &mut buffer, exchange, user, max, limits).await;
    buffer.release(exchange);
    if let Some(reservation) = &mut buffer.reservation {
        buffer.bytes.shrink_to_fit();
        reservation.shrink_to(buffer.bytes.len());
    }
    buffer.charge.set(buffer.bytes.len());
    let read = Bytes::from_owner(buffer);
    match filled {
        Ok(Filled::Whole(trailers)) => {
            exchange.body = Some(Source::Buffered(read.clone(), trailers));
            Ok(read)
        }
        Ok(Filled::Left) => Err(Stop::Left),
        Ok(Filled::Paused) => {
            exchange.body = exchange.body.take().map(|rest| rest.after(read));
            Err(Stop::Paused)
        }
        Err(_) if limits == Limits::Stream => {
            exchange.body = exchange.body.take().map(|rest| rest.after(read));
            Ok(Bytes::new())
        }
        Err(fault) => Err(fault.into()),
    }
}

/// Reads the body into `buffer`, which has all bytes that were taken even after an error.
async fn fill<J: SessionService>(
    call: &Call<'_, J>,
    buffer: &mut Buffer,
    exchange: &mut Exchange,
    user: User,
    max: usize,
    limits: Limits,
) -> Result<Filled, Fault> {
    let headers = &call.parts.headers;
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
    exchange.end_wait();
    let mut deadline = clock::now() + TIMEOUT;
    let reservation_timeout = match limits {
        Limits::Reject => RESERVATION_TIMEOUT,
        Limits::Stream => OPTIONAL_RESERVATION_TIMEOUT,
    };
    let trailers = loop {
        let source = exchange.body.as_mut().ok_or(Fault::Internal)?;
        let timed_out = |_| Fault::BodyTimeout;
        let frame = tokio::select! {
            biased;
            () = call.registration.reached(Phase::Paused) => return Ok(Filled::Paused),
            frame = timeout_at(deadline, poll_fn(|cx| source.poll_data(cx))) => frame.map_err(timed_out)?,
        };
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return Ok(Filled::Left),
            None => {
                break timeout_at(deadline, poll_fn(|cx| source.poll_trailers(cx)))
                    .await
                    .map_err(timed_out)?;
            }
        };
        let length = buffer.bytes.len() + frame.len();
        buffer.charge.set(length + source.codec_bytes());
        let mut within_limits = if length > most {
            Err(Fault::BodyTooLarge)
        } else {
            Ok(())
        };
        let earned = Duration::from_micros(frame.len() as u64 * 1_000_000 / RATE_MIN);
        deadline = (deadline + earned).min(clock::now() + PAUSE_MAX);
        let reserved = buffer
            .reservation
            .as_ref()
            .map_or(UNRESERVED_MAX, Reservation::bytes);
        if within_limits.is_ok() && length > reserved {
            // The exchange counts the source while the request waits.
            buffer.charge.set(length);
            let began = clock::now();
            let reservation = buffer
                .reservation
                .get_or_insert_with(|| call.cx.buffers.open(user));
            let step = length.next_power_of_two().max(RESERVED_MIN).min(most);
            let grown = tokio::select! {
                biased;
                grown = timeout(reservation_timeout, reservation.grow(step, most)) => grown,
                () = exchange.client_leaves() => return Ok(Filled::Left),
                () = call.registration.reached(Phase::Paused) => {
                    buffer.bytes.extend_from_slice(&frame);
                    return Ok(Filled::Paused);
                }
            };
            deadline += began.elapsed();
            exchange.end_wait();
            if grown.is_ok() {
                buffer
                    .bytes
                    .reserve_exact(reservation.bytes() - buffer.bytes.len());
            } else {
                within_limits = Err(Fault::RateExceeded);
            }
        }
        // Beyond its capacity, the vector must not double.
        if within_limits.is_err() {
            buffer.bytes.reserve_exact(frame.len());
        }
        // Growing in steps would copy the bytes each time.
        if buffer.bytes.is_empty() {
            buffer
                .bytes
                .reserve_exact(declared.unwrap_or(0).min(UNRESERVED_MAX));
        }
        buffer.bytes.extend_from_slice(&frame);
        within_limits?;
        // Without a share, its credit would be missing from the connection's window.
        if buffer.reservation.is_some() || !exchange.share.is_counted() {
            buffer.release(exchange);
        }
        exchange.share.set(0, length);
    };
    Ok(trailers.map_or(Filled::Left, |trailers| {
        Filled::Whole(trailers.map(Box::new))
    }))
}

enum Filled {
    /// With the body's trailers.
    Whole(Option<Box<HeaderMap>>),
    /// The client has left.
    Left,
    /// A reload has paused this process.
    Paused,
}
