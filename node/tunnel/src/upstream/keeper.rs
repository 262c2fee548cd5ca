//! Runs the node's end of a resumable tunnel: gets a new link if the current one fails, and releases the link when the tunnel
//! ends.
//!
//! Only the sidecar can dial, and it usually notices a failure first. The node asks it anyway, over a control stream: a sidecar
//! that was restarted or has aborted the tunnel responds that it has none, so calls need not wait for the grace period. A sidecar
//! can't notice that a pipelined open was lost, so the node asks about that too.

use crate::port::{ConnectInfo, Resumable, Secret, WorkerLink, WorkerPort};
use crate::timeouts;
use crate::tunnel::Overrides;
use crate::tunnel::{Transport, TunnelError, TunnelState};
use futures::FutureExt;
use futures::future::OptionFuture;
use pontoon_net::link::{Driver, Event, Handle, Link};
use pontoon_peer::relay::Rejection;
use pontoon_proto::connect::{WorkerProtocol, printable};
use pontoon_proto::worker::{OpenTunnel, PipelinedOpen};
use prost::Message as _;
use std::io;
use std::time::Duration;
use tokio::time::{sleep, sleep_until};

/// How long the sidecar has to replace a closed link by itself before it is asked.
const ASK_AFTER: Duration = Duration::from_millis(200);

/// The keeper of one tunnel.
pub(super) struct Keeper {
    driver: Driver,
    secret: Secret,
    protocol: Option<WorkerProtocol>,
    overrides: Overrides,
    pipelined: Option<PipelinedOpen>,
}

impl Keeper {
    /// Gives a tunnel its first link.
    pub(super) fn start(tunnel: Resumable, link: WorkerLink) -> (Transport, Self) {
        Self::start_with(tunnel, link, Driver::attach)
    }

    /// Gives a tunnel an idle link, on which its data follows a pipelined order.
    pub(super) fn pipelined(
        tunnel: Resumable,
        link: WorkerLink,
        order: &OpenTunnel,
    ) -> (Transport, Self) {
        let open = |driver: &Driver, link| driver.open_on(link, order.encode_to_vec().into());
        let (transport, keeper) = Self::start_with(tunnel, link, open);
        let pipelined = order.pipelined;
        (
            transport,
            Self {
                pipelined,
                ..keeper
            },
        )
    }

    fn start_with(
        tunnel: Resumable,
        link: WorkerLink,
        attach: impl FnOnce(&Driver, Link),
    ) -> (Transport, Self) {
        let WorkerLink {
            link,
            protocol,
            overrides,
            relay,
        } = link;
        attach(&tunnel.driver, link);
        tunnel.secret.set_relay(relay);
        Self::with_link(
            tunnel,
            ConnectInfo {
                protocol,
                overrides,
                relay,
            },
        )
    }

    /// Starts a tunnel that has its link.
    pub(super) fn with_link(tunnel: Resumable, info: ConnectInfo) -> (Transport, Self) {
        let Resumable {
            stream,
            driver,
            secret,
        } = tunnel;
        let ConnectInfo {
            protocol,
            overrides,
            relay,
        } = info;
        let transport = Transport {
            relay,
            ..Transport::new(Box::new(stream), protocol, overrides.clone())
        };
        let keeper = Self {
            driver,
            secret,
            protocol,
            overrides,
            pipelined: None,
        };
        (transport, keeper)
    }

    pub(super) fn handle(&self) -> Handle {
        self.driver.handle().clone()
    }

    /// Runs until the tunnel is over.
    pub(super) async fn run(mut self, port: &WorkerPort, state: &TunnelState) {
        let handle = self.handle();
        let request = Request {
            port,
            state,
            handle: &handle,
            secret: &self.secret,
            pipelined: self.pipelined,
        };
        let mut waiting = self
            .pipelined
            .map(|_| request.until_opened().map(Some).boxed());
        let link = loop {
            tokio::select! {
                biased;
                event = self.driver.event() => match event {
                    Event::Closed(link) => break link,
                    // The link has recovered, but the order has no response yet.
                    Event::Up if handle.is_opening() => waiting = Some(request.until_opened().map(Some).boxed()),
                    Event::Up => {
                        waiting = None;
                        if self.pipelined.is_some() && !state.delivery.is_open() {
                            port.metrics.spares.add("adopted");
                        }
                        state.delivery.open();
                    }
                    Event::Rejected(cause) => {
                        let cause = printable(&String::from_utf8_lossy(&cause));
                        tracing::info!(cause, "a sidecar rejected a tunnel on an idle link");
                        port.metrics.spares.add("refused");
                        state.delivery.reject(Rejection::Unreachable);
                        self.driver.fail(&reset("the sidecar has rejected the tunnel"));
                    }
                    Event::Down => waiting = Some(request.until_unresumable().map(Some).boxed()),
                    Event::Move if waiting.is_none() => waiting = Some(request.ask().boxed()),
                    Event::Move | Event::Overdue | Event::InUse => {}
                },
                Some(error) = OptionFuture::from(waiting.as_mut()) => {
                    waiting = None;
                    // A link that works may still deliver the last bytes of a tunnel that the sidecar has closed.
                    if let Some(error) = error.filter(|_| handle.is_suspended() || handle.is_opening()) {
                        self.driver.fail(&error);
                    }
                }
            }
        };
        state.delivery.lose();
        // The first link of a speculative tunnel is a detour, and its gRPC call has only assumed that the worker has HTTP/1.1.
        let is_unfit = state.delivery.attempt.is_some()
            && (handle.number() == 0 || self.protocol == Some(WorkerProtocol::Both));
        if let Some(link) = link.filter(|_| !is_unfit) {
            let link = WorkerLink {
                link: *link,
                protocol: self.protocol,
                overrides: self.overrides,
                relay: self.secret.relay(),
            };
            port.release_link(state.destination().worker(), link);
        }
    }
}

/// The request for another link.
#[derive(Clone, Copy)]
struct Request<'a> {
    port: &'a WorkerPort,
    state: &'a TunnelState,
    handle: &'a Handle,
    secret: &'a Secret,
    pipelined: Option<PipelinedOpen>,
}

impl Request<'_> {
    /// Returns when a pipelined open has failed. The keeper drops this future when the sidecar responds.
    async fn until_opened(self) -> io::Error {
        let round_trip = self
            .handle
            .round_trip()
            .unwrap_or_default()
            .upper_estimate();
        sleep(timeouts::OPEN_HEAD_START + 2 * round_trip).await;
        self.port.close_links(self.state.destination().worker());
        loop {
            if let Some(error) = self.ask().await {
                return error;
            }
        }
    }

    /// Returns when a suspended tunnel can't be resumed any more.
    async fn until_unresumable(self) -> io::Error {
        let ask = async {
            if !matches!(self.handle.suspended(), Some((_, io::ErrorKind::TimedOut))) {
                sleep(ASK_AFTER).await;
            }
            loop {
                if let Some(error) = self.ask().await {
                    return error;
                }
            }
        };
        let grace = async {
            let worker = self.state.destination().worker_ref();
            let grace = self.port.tunnel_grace(worker);
            if let Some((since, _)) = self.handle.suspended() {
                sleep_until(since + grace).await;
            }
            let text = format!("the tunnel was not resumed within {grace:?}");
            io::Error::new(io::ErrorKind::TimedOut, text)
        };
        tokio::select! {
            biased;
            Err(_) = self.state.delivery.settled() => reset("the speculative tunnel was not opened"),
            error = ask => error,
            error = grace => error,
        }
    }

    /// Asks the sidecar for some seconds. Returns an error if it no longer has the tunnel.
    async fn ask(self) -> Option<io::Error> {
        let Some(worker) = self.state.destination().worker_ref() else {
            sleep(timeouts::PASS_RESEND).await;
            return None;
        };
        let secret = &self.secret.ticket;
        let number = self.handle.number();
        let pipelined = self.pipelined.filter(|_| self.handle.is_opening());
        match self
            .port
            .request_resume(worker, secret, number, pipelined)
            .await?
        {
            TunnelError::Busy if pipelined.is_some() => {
                self.port.metrics.spares.add("broken");
                self.state.delivery.reject(Rejection::Retry);
                Some(reset("the tunnel was opened on a dead link"))
            }
            TunnelError::NotAttached => Some(reset("the worker is lost")),
            _ => Some(reset("the sidecar no longer has the tunnel")),
        }
    }
}

fn reset(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, text)
}
