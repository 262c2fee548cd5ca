//! The control socket through which `pontoon dev stop|start|kill|cut NAME` reaches the running `pontoon dev`.
//!
//! It is a Unix socket that only its owner may open. Each message is one line of JSON: a request is
//! `{"verb": "stop", "name": "us-east-1"}`, and a response is `{"ok": true, "text": "..."}`.

use super::Error;
use pontoon_net::socket::{UnixListener, UnixStream};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

/// The size limit of a request or response.
const LINE_MAX: u64 = 64 << 10;

/// How long a request may take to arrive once its connection is open.
const REQUEST_WITHIN: Duration = Duration::from_secs(5);

/// The response timeout. It is longer than stopping and restarting a process.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// What to do with a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verb {
    Stop,
    Start,
    Kill,
    /// Cuts a worker's uplink for this long.
    Cut(Duration),
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) verb: Verb,
    pub(super) name: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Reply {
    ok: bool,
    text: String,
}

/// Binds the socket, accessible only to its owner.
pub(super) fn listen(path: &Path) -> Result<UnixListener, Error> {
    use std::os::unix::fs::PermissionsExt as _;
    let listener =
        UnixListener::bind(path).map_err(|error| Error::file("listen on", path, &error))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .map_err(|error| Error::file("protect", path, &error))?;
    Ok(listener)
}

/// Serves one connection: reads a request, passes it to `act`, and writes the response.
pub(super) async fn serve<F>(stream: UnixStream, act: impl FnOnce(Request) -> F)
where
    F: Future<Output = Result<String, Error>>,
{
    let (read, mut write) = stream.into_split();
    let line = tokio::time::timeout(REQUEST_WITHIN, read_line(read)).await;
    let outcome = match line {
        Ok(Ok(line)) => match serde_json::from_str(&line) {
            Ok(request) => act(request).await,
            Err(error) => Err(Error::new(format!("malformed request: {error}"))),
        },
        _ => return,
    };
    let answer = match outcome {
        Ok(text) => Reply { ok: true, text },
        Err(error) => Reply {
            ok: false,
            text: error.to_string(),
        },
    };
    if let Ok(line) = serde_json::to_string(&answer) {
        // The client may have disconnected. The action is done regardless.
        let _ = write.write_all((line + "\n").as_bytes()).await;
    }
}

/// Sends a request to the running `pontoon dev`, and returns the text to show to the user.
pub(super) async fn ask(socket: &Path, request: &Request) -> Result<String, Error> {
    let gone = |error: std::io::Error| {
        Error::new(format!(
            "no `pontoon dev` is listening on {}: {error}",
            socket.display()
        ))
    };
    let line = serde_json::to_string(request).map_err(|error| Error::new(error.to_string()))?;
    let mut stream = UnixStream::connect(socket).await.map_err(gone)?;
    stream
        .write_all((line + "\n").as_bytes())
        .await
        .map_err(gone)?;
    let line = tokio::time::timeout(RESPONSE_TIMEOUT, read_line(stream))
        .await
        .map_err(|_| Error::new(format!("no response within {RESPONSE_TIMEOUT:?}")))?
        .map_err(gone)?;
    let answer: Reply = serde_json::from_str(&line).map_err(|error| {
        Error::new(format!(
            "`pontoon dev` exited before it responded ({error})"
        ))
    })?;
    if answer.ok {
        Ok(answer.text)
    } else {
        Err(Error::new(answer.text))
    }
}

async fn read_line(read: impl tokio::io::AsyncRead + Unpin) -> std::io::Result<String> {
    let mut line = String::new();
    BufReader::new(read.take(LINE_MAX))
        .read_line(&mut line)
        .await?;
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::tasks::{self, Kind};

    #[tokio::test]
    async fn request_is_executed_and_its_error_returned() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let listener = listen(&path).unwrap();
        let server = tasks::spawn(Kind::Worker, "server", async move {
            for _ in 0..2 {
                let (stream, _) = listener.accept().await.unwrap();
                serve(stream, async |request| match request.verb {
                    Verb::Kill => Ok(format!("{} killed", request.name)),
                    _ => Err(Error::new("no")),
                })
                .await;
            }
        });
        let mut request = Request {
            verb: Verb::Kill,
            name: "us-east-1".to_owned(),
        };
        assert_eq!(ask(&path, &request).await.unwrap(), "us-east-1 killed");
        request.verb = Verb::Stop;
        assert_eq!(ask(&path, &request).await.unwrap_err().to_string(), "no");
        server.await.unwrap();
        let error = ask(&path, &request).await.unwrap_err().to_string();
        assert!(error.contains("no `pontoon dev` is listening"), "{error}");
    }
}
