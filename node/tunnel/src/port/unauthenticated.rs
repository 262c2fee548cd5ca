//! Limits HTTP/2 connections to the worker port until their hello is accepted.
//!
//! Any client may connect, so their number and lifetime are limited until a sidecar presents a worker key.

use crate::timeouts;
use parking_lot::Mutex;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

/// The permit that a connection holds until its sidecar is authenticated.
#[derive(Clone, Debug)]
pub(super) struct ConnectionPermit {
    slot: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
    /// The address of the connection's other end.
    pub(super) source: Option<IpAddr>,
}

impl ConnectionPermit {
    /// Releases the permit once the sidecar is authenticated.
    pub(super) fn release(&self) {
        self.slot().take();
    }

    fn slot(&self) -> parking_lot::MutexGuard<'_, Option<OwnedSemaphorePermit>> {
        self.slot.lock()
    }
}

/// A connection that fails if it stays unauthenticated for too long.
pub(super) struct Unauthenticated<T> {
    inner: T,
    permit: ConnectionPermit,
    /// `None` once the sidecar is authenticated.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<T> Unauthenticated<T> {
    pub(super) fn new(inner: T, slot: OwnedSemaphorePermit, source: Option<IpAddr>) -> Self {
        Self {
            inner,
            permit: ConnectionPermit {
                slot: Arc::new(Mutex::new(Some(slot))),
                source,
            },
            deadline: Some(Box::pin(sleep(timeouts::AUTHENTICATE))),
        }
    }

    /// Fails after the deadline. Writes check too, because nothing reads while a peer that does not read blocks a write.
    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.deadline.is_some() && self.permit.slot().is_none() {
            self.deadline = None;
        }
        let deadline = self.deadline.as_mut();
        if deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Unauthenticated<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_deadline(cx)?;
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Unauthenticated<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_deadline(cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_deadline(cx)?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl<T> Connected for Unauthenticated<T> {
    type ConnectInfo = ConnectionPermit;

    fn connect_info(&self) -> ConnectionPermit {
        self.permit.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::sync::Semaphore;

    #[tokio::test(start_paused = true)]
    async fn k_att_1_only_unauthenticated_connections_time_out() {
        let places = Arc::new(Semaphore::new(2));
        for welcome in [false, true] {
            let (mut sidecar, node) = tokio::io::duplex(64);
            let slot = places.clone().try_acquire_owned().unwrap();
            let mut node = Unauthenticated::new(node, slot, None);
            let permit = node.connect_info();
            if welcome {
                permit.release();
                assert_eq!(places.available_permits(), 2);
            }
            let read = async move {
                let _until_read = permit;
                node.read_u8().await
            };
            let write = async move {
                sleep(2 * timeouts::AUTHENTICATE).await;
                sidecar.write_all(b"!").await
            };
            let (read, wrote) = tokio::join!(read, write);
            assert_eq!((read.is_ok(), wrote.is_ok()), (welcome, welcome));
            assert_eq!(places.available_permits(), 2);
        }
    }
}
