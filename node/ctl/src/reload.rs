//! `pontoon node reload`: asks this machine's node to replace its process, and reports the result (O-RLD-1).

use crate::args::{ApiArgs, Output};
use crate::exit::{Code, CommandError};
use crate::local;
use crate::reply::CommandResult;
use crate::table::{json, printable};
use crate::target::Target;
use pontoon_net::messages;
use pontoon_net::socket::connect_unix;
use pontoon_proto::reload::{Reply, Request, reply::Result as Outcome};
use pontoon_schema::node_config::RELOAD_SOCKET;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest reply, in bytes.
const REPLY_MAX: usize = 1 << 20;

pub(super) async fn run(deadline: Option<Duration>, api: &ApiArgs) -> CommandResult {
    let reply = request(&config(api)?, deadline).await?;
    let code = match reply.result() {
        Outcome::Reloaded | Outcome::Unchanged if api.output == Output::Json => {
            return Ok(json(
                &serde_json::json!({ "reloaded": reply.result() == Outcome::Reloaded, "message": reply.text }),
            ));
        }
        Outcome::Reloaded | Outcome::Unchanged => return Ok(reply.text + "\n"),
        Outcome::Invalid => Code::Usage,
        Outcome::NotNow => Code::NotNow,
        Outcome::NeedsRestart | Outcome::Failed => Code::Other,
    };
    Err(CommandError::new(code, reply.text))
}

/// The configuration of the node to reload. The current context may name the cluster by an address, also on a node's machine.
fn config(api: &ApiArgs) -> Result<PathBuf, CommandError> {
    let system = Path::new(local::SYSTEM_CONFIG);
    let is_chosen = api.endpoint.is_some() || api.context.is_some();
    match Target::of(api)?.local_config() {
        Some(config) => Ok(config.to_owned()),
        None if !is_chosen && system.try_exists().unwrap_or(true) => Ok(system.to_owned()),
        None => Err(CommandError::new(
            Code::Usage,
            "a reload works only on the node's own machine: run it there, with --endpoint PATH/node.toml",
        )),
    }
}

/// Reloads the node with this configuration file, and returns its reply.
pub(crate) async fn request(
    config: &Path,
    deadline: Option<Duration>,
) -> Result<Reply, CommandError> {
    let data_dir = local::path_in(config, &["data_dir"]).map_err(|error| {
        let cure = format!(
            "`pontoon node --config {} --check` has the details",
            config.display()
        );
        unusable(config, &error, Code::Usage, &cure)
    })?;
    let socket = data_dir.join(RELOAD_SOCKET);
    let mut stream = match connect_unix(&socket).await {
        Ok(stream) => stream,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(unusable(&socket, &error, Code::Permission, ""));
        }
        Err(_) => {
            let cure = "start the node. But if you have changed that setting, first stop the node, and move its data directory";
            let text = format!(
                "no node that can reload runs with the data_dir of {}: {cure}",
                config.display()
            );
            return Err(CommandError::new(Code::Unreachable, text));
        }
    };
    let request = Request {
        deadline_ms: deadline.map(|deadline| deadline.as_millis() as u64),
    };
    let reply = async {
        messages::send(&mut stream, &request).await.ok()?;
        messages::next(&mut stream, &mut Default::default(), REPLY_MAX)
            .await
            .ok()?
    };
    let text = "the node has closed the connection: check that it is running, and that this user is root or the node's";
    let reply: Reply = reply
        .await
        .ok_or_else(|| CommandError::new(Code::Unreachable, text))?;
    Ok(Reply {
        text: Vec::from_iter(reply.text.lines().map(printable)).join("\n"),
        ..reply
    })
}

fn unusable(path: &Path, error: &io::Error, code: Code, cure: &str) -> CommandError {
    let (code, cure) = match error.kind() {
        io::ErrorKind::PermissionDenied => (Code::Permission, "run this command with sudo"),
        _ => (code, cure),
    };
    CommandError::new(
        code,
        format!(
            "cannot use {}: {error}; {cure}\nA running node serves as before.",
            path.display()
        ),
    )
}
