//! The UDP port: one loop, which answers each message before it takes the next.
//!
//! An answer takes microseconds and waits for nothing: the view is a pointer, the limiter is the loop's
//! own, and what the kernel has no room for is dropped.

use super::Shared;
use super::answer::{Dropped, Transport};
use super::rate::{Limiter, Verdict};
use pontoon_net::socket::UdpSocket;
use pontoon_net::tasks::{self, Kind};
use std::sync::Arc;
use std::time::Duration;

/// The longest question. One with every option that there is takes a few hundred bytes; a longer message
/// is cut here, and so malformed.
const QUESTION_MAX: usize = 4_096;

/// The pause after an error of the socket, which keeps the loop from spinning.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves for ever. The loop is a task of its own: a bug that some message finds costs that message, not
/// the node.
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
    let mut limiter = Limiter::new(shared.rate);
    let mut buffer = [0; QUESTION_MAX];
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::warn!(%error, "cannot receive on the DNS port");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let transport = match limiter.judge(shared.now(), from.ip()) {
            Verdict::Answer => Transport::Udp,
            over => {
                shared.counters.limited.add();
                if over == Verdict::Drop {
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
