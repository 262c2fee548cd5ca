//! DNS over UDP: a single loop that responds to each message before it receives the next.
//!
//! A response takes microseconds and never blocks: the view needs no lock, the loop owns the rate limiter, and
//! responses are dropped if the send buffer is full.

use super::Shared;
use super::answer::{Dropped, Transport};
use super::rate::{Limiter, RateDecision};
use pontoon_net::socket::UdpSocket;
use pontoon_net::tasks::{self, Kind};
use std::sync::Arc;
use std::time::Duration;

/// The size limit of a query. One with every option takes a few hundred bytes. Longer ones are truncated, and so
/// malformed.
const QUERY_MAX: usize = 4_096;

/// The delay after a socket error, which keeps the loop from spinning.
const PAUSE: Duration = Duration::from_millis(100);

/// Never returns. The loop runs in its own task and is restarted after a panic, so a bug loses one message, not the
/// node.
pub(super) async fn serve(socket: Arc<UdpSocket>, shared: Arc<Shared>) {
    loop {
        let messages = receive(socket.clone(), shared.clone());
        if let Err(error) = tasks::spawn(Kind::Worker, "DNS messages", messages).await {
            tracing::error!(%error, "cannot send a DNS response");
            shared.counters.dropped(Dropped::Broken);
        }
    }
}

async fn receive(socket: Arc<UdpSocket>, shared: Arc<Shared>) {
    let mut limiter = Limiter::new(shared.settings.rate);
    let mut buffer = [0; QUERY_MAX];
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::warn!(%error, "cannot receive on the DNS port");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let transport = match limiter.check(shared.now(), from.ip()) {
            RateDecision::Respond => Transport::Udp,
            over => {
                shared.counters.limited.add();
                if over == RateDecision::Drop {
                    shared.counters.dropped(Dropped::Rate);
                    continue;
                }
                Transport::UdpLimited
            }
        };
        if let Some(answer) = shared.answer(&buffer[..length], from, transport)
            && socket.try_send_to(&answer, from).is_err()
        {
            shared.counters.dropped(Dropped::Unsent);
        }
    }
}
