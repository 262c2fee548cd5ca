//! Checks that the cluster's format (the version of its log entries) supports an option before a command uses it. Older nodes
//! ignore unknown fields, and would create a record without the requested settings or access restrictions.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::nouns::ApiArgs;
use super::reply::into_reply;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::format::ACCESS_FORMAT;
use std::time::Duration;

/// How long to wait for a format that all nodes support, as in a cluster's first seconds, and the interval of the checks.
const RISES_WITHIN: Duration = Duration::from_secs(10);
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Fails unless all nodes enforce `options`.
pub(super) async fn require_access(
    api: &ApiArgs,
    client: &mut Client,
    options: &str,
) -> Result<(), CommandError> {
    require(ACCESS_FORMAT, api, client, options).await
}

/// Fails unless the cluster has this stored format, which `options` need.
pub(super) async fn require(
    format: u16,
    api: &ApiArgs,
    client: &mut Client,
    options: &str,
) -> Result<(), CommandError> {
    let format = u32::from(format);
    let began = clock::now();
    loop {
        let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
        if cluster.format >= format {
            return Ok(());
        }
        if cluster.format_supported < format || began.elapsed() >= RISES_WITHIN {
            let text = format!(
                "stored format {format} is needed for {options}, and the cluster has format {}, so nothing was changed: upgrade all nodes first",
                cluster.format
            );
            return Err(CommandError::new(Code::Other, text));
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
