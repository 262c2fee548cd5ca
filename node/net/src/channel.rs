//! Exchanges protobuf messages and file descriptors between the processes of one node.
//!
//! Each message is one packet, so a [`Channel`] can be passed to another process between any two messages.

use crate::platform;
use crate::socket::{UnixDatagram, UnixStream};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use tokio::io::Interest;

use tokio::sync::Notify;

/// The longest message in a packet. A longer one is passed as a file.
const INLINE_MAX: usize = 16 << 10;

/// The first byte of a packet.
const INLINE: u8 = 0;
const IN_FILE: u8 = 1;

/// One end of a connection between two processes.
#[derive(Debug)]
pub struct Channel(UnixDatagram);

impl Channel {
    /// A channel, and its other end.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) = platform::packet_pair()?;
        Ok((Self::new(own)?, other))
    }

    /// Uses an end of a pair on the caller's runtime.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixDatagram::from(socket);
        socket.set_nonblocking(true)?;
        UnixDatagram::from_std(socket).map(Self)
    }

    /// A copy of its socket, for another runtime or process.
    pub fn socket(&self) -> io::Result<OwnedFd> {
        self.0.as_fd().try_clone_to_owned()
    }

    /// Sends a message, with copies of these descriptors.
    pub async fn send(
        &self,
        message: &impl Message,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        self.0
            .async_io(Interest::WRITABLE, || self.try_send(message, descriptors))
            .await
    }

    fn try_send(&self, message: &impl Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        if message.encoded_len() <= INLINE_MAX {
            let mut packet = vec![INLINE];
            message.encode(&mut packet)?;
            return platform::send_packet(self.0.as_fd(), &packet, descriptors);
        }
        let mut file = platform::memory_file()?;
        file.write_all(&message.encode_to_vec())?;
        file.rewind()?;
        platform::send_packet(
            self.0.as_fd(),
            &[IN_FILE],
            &[descriptors, &[file.as_fd()]].concat(),
        )
    }

    /// The next message and its descriptors; `None` once the other end has closed. Cancel safe.
    pub async fn receive<M: Message + Default>(&self) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
        self.0
            .async_io(Interest::READABLE, || self.try_receive())
            .await
    }

    fn try_receive<M: Message + Default>(&self) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
        let mut packet = [0; 1 + INLINE_MAX];
        let (length, mut descriptors) = match platform::receive_packet(self.0.as_fd(), &mut packet)
        {
            // The other end has closed with unread messages. Its own are still to be read.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                return self.try_receive();
            }
            received => received?,
        };
        let message = match &packet[..length] {
            [] => return Ok(None),
            [INLINE, bytes @ ..] => M::decode(bytes)?,
            _ => {
                let mut bytes = Vec::new();
                File::from(descriptors.pop().ok_or(io::ErrorKind::InvalidData)?)
                    .read_to_end(&mut bytes)?;
                M::decode(&bytes[..])?
            }
        };
        Ok(Some((message, descriptors)))
    }
}

/// The messages that wait for a channel. Clones share them.
///
/// The queue has no limit of its own. Its messages stand for connections and calls, which are limited.
#[derive(Debug)]
pub struct Outbox<M>(Arc<Shared<M>>);

#[derive(Debug)]
struct Shared<M> {
    /// `None` once it is closed.
    queue: Mutex<Option<Queue<M>>>,
    filled: Notify,
}

type Queue<M> = VecDeque<(M, Option<OwnedFd>)>;

impl<M> Clone for Outbox<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> Default for Outbox<M> {
    fn default() -> Self {
        Self(Arc::new(Shared {
            queue: Mutex::new(Some(VecDeque::new())),
            filled: Notify::new(),
        }))
    }
}

impl<M: Message> Outbox<M> {
    /// Queues a message.
    pub fn send(&self, message: impl Into<M>) {
        self.push(message.into(), None);
    }

    /// Queues a message with one end of a new stream, and returns the other end.
    pub fn connect(&self, message: impl Into<M>) -> io::Result<UnixStream> {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        let own = stream(own.into())?;
        self.push(message.into(), Some(other.into()));
        Ok(own)
    }

    fn push(&self, message: M, descriptor: Option<OwnedFd>) {
        if let Some(queue) = &mut *self.0.queue.lock() {
            queue.push_back((message, descriptor));
            self.0.filled.notify_one();
        }
    }

    /// Discards all messages from now on.
    pub fn close(&self) {
        self.0.queue.lock().take();
    }

    /// Writes the messages that are queued. Cancel safe.
    pub async fn flush(&self, channel: &Channel) -> io::Result<()> {
        let write = || {
            let mut queue = self.0.queue.lock();
            while let Some(queue) = queue.as_mut()
                && let Some((message, descriptor)) = queue.front()
            {
                channel.try_send(message, descriptor.as_ref().map(AsFd::as_fd).as_slice())?;
                queue.pop_front();
            }
            Ok(())
        };
        channel.0.async_io(Interest::WRITABLE, write).await
    }

    /// Writes messages until the channel fails. Cancel safe.
    pub async fn write_to(&self, channel: &Channel) -> io::Error {
        loop {
            if let Err(error) = self.flush(channel).await {
                return error;
            }
            self.0.filled.notified().await;
        }
    }
}

/// Uses the stream of an [`Outbox::connect`] on the caller's runtime.
pub fn stream(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn messages_of_any_size_arrive_in_order_with_their_streams() {
        let (sender, receiver) = Channel::pair().unwrap();
        let receiver = Channel::new(receiver).unwrap();
        let outbox = Outbox::<String>::default();
        let sizes = [0, 1, INLINE_MAX - 3, INLINE_MAX, 3 << 20];
        let streams = sizes.map(|size| outbox.connect("x".repeat(size)).unwrap());
        outbox.flush(&sender).await.unwrap();
        // The sender closes with a message unread.
        receiver.send(&String::new(), &[]).await.unwrap();
        drop(sender);

        for (size, mut own) in sizes.into_iter().zip(streams) {
            let (message, mut descriptors) = receiver.receive::<String>().await.unwrap().unwrap();
            assert_eq!((message.len(), descriptors.len()), (size, 1));
            own.write_u64(size as u64).await.unwrap();
            assert_eq!(
                stream(descriptors.remove(0))
                    .unwrap()
                    .read_u64()
                    .await
                    .unwrap(),
                size as u64
            );
        }
        assert!(receiver.receive::<String>().await.unwrap().is_none());
    }
}
