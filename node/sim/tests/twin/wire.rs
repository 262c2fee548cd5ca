//! Writes and reads the bodies of a call over HTTP/2, HTTP/1.1 or an upgraded connection. It has its own HTTP/1.1 framing,
//! because hyper can't close a connection directly after a given byte.

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue};
use pontoon_net::socket::TcpStream;
use pontoon_net::unwritten::Unwritten;
use std::future::poll_fn;
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadHalf, WriteHalf,
};

pub type Input = BufReader<ReadHalf<TcpStream>>;
pub type Output = WriteHalf<TcpStream>;

/// The framing of a body on a connection without HTTP/2.
#[derive(Clone, Copy)]
pub enum Framing {
    /// With the number of bytes that are left.
    Length(usize),
    Chunked,
    Raw,
}

pub enum Sender<'a> {
    Http2(SendStream<Bytes>, Unwritten),
    Http1(&'a mut Output, Framing),
}

pub enum Receiver<'a> {
    Http2(RecvStream),
    Http1(&'a mut Input, Framing),
}

pub fn split(stream: TcpStream) -> (Input, Output) {
    let (input, output) = tokio::io::split(stream);
    (BufReader::with_capacity(64 << 10, input), output)
}

/// Writes the start of an HTTP/1.1 message.
pub async fn write_head(output: &mut Output, first_line: &str, headers: &HeaderMap) -> Option<()> {
    let mut head = format!("{first_line}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {}\r\n", value.to_str().ok()?);
    }
    output.write_all((head + "\r\n").as_bytes()).await.ok()
}

/// Reads the start of an HTTP/1.1 message. Returns its path or status, and its headers.
pub async fn read_head(input: &mut Input) -> Option<(String, HeaderMap)> {
    let target = read_line(input).await?.split(' ').nth(1)?.to_owned();
    let mut headers = HeaderMap::new();
    while let Some((name, value)) = read_line(input).await?.split_once(": ") {
        headers.append(
            HeaderName::try_from(name).ok()?,
            HeaderValue::try_from(value).ok()?,
        );
    }
    Some((target, headers))
}

async fn read_line(input: &mut Input) -> Option<String> {
    let mut line = String::new();
    input.read_line(&mut line).await.ok()?;
    Some(line.strip_suffix("\r\n")?.to_owned())
}

impl Framing {
    pub fn of(headers: &HeaderMap) -> Self {
        let length = headers.get("content-length");
        match length.and_then(|length| length.to_str().ok()?.parse().ok()) {
            Some(length) => Self::Length(length),
            None if headers.contains_key("transfer-encoding") => Self::Chunked,
            None => Self::Length(0),
        }
    }
}

impl Sender<'_> {
    pub fn http2(stream: SendStream<Bytes>) -> Self {
        Self::Http2(stream, Unwritten::default())
    }

    /// `None` if the stream has failed.
    pub async fn send(&mut self, mut message: Bytes) -> Option<()> {
        match self {
            Self::Http2(stream, unwritten) => {
                while !message.is_empty() {
                    // As in gRPC's libraries, streams take turns frame by frame.
                    stream.reserve_capacity(message.len().min(16_384));
                    while stream.capacity() == 0 {
                        poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
                    }
                    let frame = message.split_to(stream.capacity().min(message.len()));
                    stream.send_data(unwritten.track(frame), false).ok()?;
                }
                Some(())
            }
            Self::Http1(output, Framing::Chunked) => {
                let size = format!("{:x}\r\n", message.len());
                let chunk = [size.as_bytes(), &message, b"\r\n"].concat();
                output.write_all(&chunk).await.ok()
            }
            Self::Http1(output, _) => output.write_all(&message).await.ok(),
        }
    }

    pub async fn finish(self, trailers: Option<HeaderMap>) -> Option<()> {
        match (self, trailers) {
            (Self::Http2(mut stream, _), Some(trailers)) => stream.send_trailers(trailers).ok(),
            (Self::Http2(mut stream, _), None) => stream.send_data(Bytes::new(), true).ok(),
            (Self::Http1(output, Framing::Chunked), _) => output.write_all(b"0\r\n\r\n").await.ok(),
            (Self::Http1(output, Framing::Raw), _) => output.shutdown().await.ok(),
            (Self::Http1(..), _) => Some(()),
        }
    }

    /// Resets an HTTP/2 stream, after its bytes if it `has_sent` any. The caller closes any other connection.
    pub async fn abort(self, has_sent: bool) {
        if let Self::Http2(mut stream, unwritten) = self {
            if has_sent {
                unwritten.written().await;
            }
            stream.send_reset(Reason::CANCEL);
        }
    }
}

impl Receiver<'_> {
    /// The next bytes, which are empty at the end. `None` if the stream has failed.
    pub async fn receive(&mut self) -> Option<Bytes> {
        let (input, framing) = match self {
            Self::Http2(stream) => {
                let data = stream.data().await.transpose().ok()?.unwrap_or_default();
                stream.flow_control().release_capacity(data.len()).ok()?;
                return Some(data);
            }
            Self::Http1(input, framing) => (input, framing),
        };
        let most = match *framing {
            Framing::Length(0) => return Some(Bytes::new()),
            Framing::Length(left) => left,
            Framing::Raw => usize::MAX,
            Framing::Chunked => {
                let size = usize::from_str_radix(&read_line(input).await?, 16).ok()?;
                let mut chunk = vec![0; size];
                input.read_exact(&mut chunk).await.ok()?;
                read_line(input).await?;
                return Some(chunk.into());
            }
        };
        let buffered = input.fill_buf().await.ok()?;
        let data = Bytes::copy_from_slice(&buffered[..buffered.len().min(most)]);
        input.consume(data.len());
        if let Framing::Length(left) = framing {
            *left -= data.len();
            return (!data.is_empty()).then_some(data);
        }
        Some(data)
    }

    pub async fn trailers(&mut self) -> Option<HeaderMap> {
        match self {
            Self::Http2(stream) => stream.trailers().await.ok()?,
            Self::Http1(..) => None,
        }
    }
}
