//! Drives the sidecar's end of a resumable tunnel: replaces its link if that fails, and releases the link at the end. Also
//! detects a path that drops large packets.

use super::redial::{Reason, Redial, Redialed};
use super::{FirstLink, TunnelRequest};
use crate::incarnation::WorkerIncarnation;
use crate::timeouts;
use crate::tunnel::links::{NodeLink, Registration};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use pontoon_net::clock;
use pontoon_net::link::{Driver, Event, Handle};
use pontoon_proto::link::RoundTrip;
use std::io;
use tokio::time::Instant;

/// Runs until the tunnel has closed.
pub(super) async fn keep(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
    registration: Registration<'_>,
    mut driver: Driver,
    first: FirstLink,
) {
    let links = &incarnation.links;
    let handle = driver.handle().clone();
    let secret = &registration.secret;
    registration.start(handle.clone());
    let join = |address| links.paths.join((address, secret.issuer.node), &handle);
    let (mut address, mut round_trip, mut member) = match first {
        FirstLink::Confirmed(first) => {
            let NodeLink { link, address, .. } = *first;
            let round_trip = link.round_trip();
            driver.attach(link);
            (address.clone(), round_trip, Some(join(address)))
        }
        FirstLink::Unconfirmed(address) => {
            driver.suspend();
            (
                address,
                RoundTrip::of_sample(incarnation.round_trip()),
                None,
            )
        }
    };
    let mut redial: Option<BoxFuture<'_, Redialed>> = None;
    let mut stall = Stall::default();
    // `Some` from a resume until the node's response to it. The value is true if the resume took a detour.
    let mut resumed = None;
    loop {
        let event = tokio::select! {
            biased;
            event = driver.event() => event,
            Some(dialed) = OptionFuture::from(redial.as_mut()) => {
                redial = None;
                match dialed {
                    Ok(Some((NodeLink { link, address: new, .. }, is_detour))) => {
                        address = new;
                        resumed = Some(is_detour);
                        member = None;
                        stall.resumes += 1;
                        driver.resume_on(link);
                    }
                    Ok(None) => {}
                    Err(error) => driver.fail(&error),
                }
                continue;
            }
        };
        round_trip = handle.round_trip().unwrap_or(round_trip);
        let reason = match event {
            Event::Closed(link) => {
                let link = link.map(|link| NodeLink {
                    link: *link,
                    address,
                    support: order.support,
                });
                return link.into_iter().for_each(|link| links.release(link));
            }
            Event::Overdue => {
                member
                    .iter()
                    .for_each(|member| member.probe_others(round_trip));
                continue;
            }
            Event::Up => {
                redial = None;
                member.get_or_insert_with(|| join(address.clone()));
                let Some(is_detour) = resumed.take() else {
                    continue;
                };
                incarnation.counters.tunnels_resumed.add();
                tracing::debug!(session = %order.id, %address, "a tunnel was resumed");
                if !is_detour {
                    continue;
                }
                Reason::Detour
            }
            Event::InUse => {
                order.session().inspect(|id| incarnation.in_use.note(*id));
                continue;
            }
            // Only nodes open tunnels, so only they receive rejections.
            Event::Rejected(_) => continue,
            Event::Move if redial.is_some() => continue,
            Event::Move => Reason::Requested,
            Event::Down => {
                member
                    .take()
                    .iter()
                    .for_each(|member| member.probe_others(round_trip));
                let (since, cause) = handle
                    .suspended()
                    .unwrap_or((clock::now(), io::ErrorKind::Other));
                match cause {
                    io::ErrorKind::TimedOut => Reason::Unresponsive(since),
                    _ => Reason::Closed(since),
                }
            }
        };
        if matches!(reason, Reason::Unresponsive(_) | Reason::Requested)
            && let Err(error) = stall.check(&handle, &address)
        {
            driver.fail(&error);
            continue;
        }
        // The addresses through which the sidecar is attached are forgotten during an outage.
        let mut urls = registration.urls();
        urls.push(address.to_string());
        let dial = Redial {
            incarnation,
            order: order.for_resume(secret, urls),
            current: address.clone(),
            round_trip,
            reason,
        };
        redial = Some(dial.run().boxed());
    }
}

/// Detects a path that passes the small packets of a resume, and drops full ones.
#[derive(Default)]
struct Stall {
    /// The offset at which data was waiting at the last check, and since when.
    at: Option<(u64, Instant)>,
    /// The number of resumes since then.
    resumes: u32,
}

impl Stall {
    /// Call this before each resume of an unresponsive link. Fails if resumes have not helped.
    fn check(&mut self, tunnel: &Handle, address: &str) -> io::Result<()> {
        let offset = tunnel.stalled_at();
        let Some((_, since)) = self.at.filter(|(at, _)| Some(*at) == offset) else {
            self.at = offset.map(|at| (at, clock::now()));
            self.resumes = 0;
            return Ok(());
        };
        if self.resumes < 3 || since.elapsed() < timeouts::STALLED {
            return Ok(());
        }
        tracing::warn!(
            address,
            "connections to the node work, but large packets do not arrive: the path's MTU is probably below 1,280 bytes, and \
             ICMP is filtered. Lower the interface's MTU, or set net.ipv4.tcp_mtu_probing=1"
        );
        Err(io::Error::other(
            "the path passes no data, probably because of its MTU",
        ))
    }
}
