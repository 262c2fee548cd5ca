//! Reads and writes protobuf messages on a byte stream, each prefixed with its length as a varint.

use bytes::{Buf as _, BytesMut};
use prost::Message;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Reads the next message; `None` if the stream ends first. Cancel safe: bytes that were read ahead stay in `read`.
///
/// # Errors
///
/// If the stream fails, or the message is longer than `most` bytes or malformed.
pub async fn next<M: Message + Default>(
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut BytesMut,
    most: usize,
) -> io::Result<Option<M>> {
    loop {
        if let Some(message) = take(read, most)? {
            return Ok(Some(message));
        }
        if stream.read_buf(read).await? == 0 {
            return Ok(None);
        }
    }
}

/// Writes a message.
///
/// # Errors
///
/// If the stream fails.
pub async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> io::Result<()> {
    stream
        .write_all(&message.encode_length_delimited_to_vec())
        .await?;
    stream.flush().await
}

/// Takes the next message from the buffer; `None` if it is incomplete.
///
/// # Errors
///
/// If the message is longer than `most` bytes or malformed.
pub fn take<M: Message + Default>(read: &mut BytesMut, most: usize) -> io::Result<Option<M>> {
    let mut rest = &read[..];
    let length = match prost::decode_length_delimiter(&mut rest) {
        Ok(length) => length,
        // A length has at most 10 bytes.
        Err(_) if read.len() < 10 => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if length > most {
        let text = format!("a message of {length} bytes is too long");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let before = read.len() - rest.remaining();
    if read.len() < before + length {
        return Ok(None);
    }
    read.advance(before);
    Ok(Some(M::decode(read.split_to(length))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::worker::OpenTunnel;

    #[tokio::test]
    async fn incomplete_message_waits_and_oversized_one_is_rejected() {
        let order = OpenTunnel {
            ticket: "a ticket".repeat(40),
            slot: 7,
            ..OpenTunnel::default()
        };
        let mut bytes = Vec::new();
        send(&mut bytes, &order).await.unwrap();
        for part in 0..bytes.len() {
            let mut read = BytesMut::from(&bytes[..part]);
            assert!(take::<OpenTunnel>(&mut read, 1024).unwrap().is_none());
            assert_eq!(read.len(), part);
        }
        let mut rest = &b"PRI * HTTP/2.0"[..];
        let mut read = BytesMut::from(&bytes[..]);
        let taken = next::<OpenTunnel>(&mut rest, &mut read, 1024).await;
        assert_eq!(taken.unwrap(), Some(order));
        assert!(read.is_empty() && rest.len() == 14);
        for wrong in [&[0xff, 0x7f, 0][..], &[0xff; 10]] {
            let taken = take::<OpenTunnel>(&mut BytesMut::from(wrong), 1024);
            assert_eq!(taken.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
