//! Finds out whether the cluster can store the safe defaults of new records, and words the consequences if it can't (O-UPG-2).

use super::args::ApiArgs;
use super::client::Client;
use super::exit::CommandError;
use super::reply::{into_reply, note};
use super::version_flags::Policy;
use pontoon_net::clock;
use pontoon_proto::admin::{GetClusterRequest, VersionPolicy};
use pontoon_proto::format::SAFE_DEFAULTS_FORMAT;
use pontoon_schema::old_defaults::{RAISE_FORMAT, VERSION_IS_SHARED};
use std::time::Duration;

/// How long a command waits for a format that all nodes support.
const RISE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether the cluster has the format for a safe default. If not, this prints the `consequence`.
pub(super) async fn can_store(
    api: &ApiArgs,
    client: &mut Client,
    consequence: &str,
) -> Result<bool, CommandError> {
    let needed = u32::from(SAFE_DEFAULTS_FORMAT);
    let began = clock::now();
    loop {
        let cluster = into_reply(api, client.get_cluster(GetClusterRequest {}).await)?;
        if cluster.format >= needed {
            return Ok(true);
        }
        if cluster.format_supported < needed
            || cluster.upgrade_waits
            || began.elapsed() >= RISE_TIMEOUT
        {
            note(&format!("warning: {consequence}: {RAISE_FORMAT}"));
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The settings of a version that copies no other.
pub(super) async fn policy(
    api: &ApiArgs,
    client: &mut Client,
    flags: &Policy,
) -> Result<VersionPolicy, CommandError> {
    let given = flags.message();
    let safe = flags.safe_message();
    let is_safe = safe != given && can_store(api, client, VERSION_IS_SHARED).await?;
    Ok(if is_safe { safe } else { given })
}
