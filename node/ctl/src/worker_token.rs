//! Makes worker tokens and their install lines, for `pontoon publish` and `pontoon worker token`.

use super::client::{self, Client};
use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, Output, TokenArgs};
use super::reply::{CommandResult, into_reply, not_found, note};
use super::table::{json, printable};
use super::target::Target;
use super::{names, pages, powershell};
use pontoon_net::clock;
use pontoon_net::text::shell_word;
use pontoon_net::tls::dial;
use pontoon_net::worker_token::WorkerToken;
use pontoon_proto::admin as pb;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a command waits for the responding node to appear in the list of nodes.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of addresses in a token. A sidecar learns of the other nodes when it has attached.
const TOKEN_NODES_MAX: usize = 8;

pub(super) async fn run(options: TokenArgs) -> CommandResult {
    let api = &options.api;
    if options.powershell
        && let Some(name) = &options.name
    {
        powershell::check_name(name)?;
    }
    let client = &mut client::connect_for_write(api).await?;
    let entrance = PublicEndpoints::of(api, client, options.region.as_deref()).await?;
    let functions = into_reply(
        api,
        pages::functions(client, pb::ListFunctionsRequest::default()).await,
    )?;
    // A function's name may have a slash too.
    let mut is_function = functions.iter().any(|one| one.name == options.function);
    if !is_function
        && functions
            .iter()
            .any(|one| names::has_qualified_name(one, &options.function))
    {
        let versions = into_reply(
            api,
            pages::versions(client, pb::ListVersionsRequest::default()).await,
        )?;
        is_function = !versions
            .iter()
            .any(|one| format!("{}/{}", one.function, one.name) == options.function);
    }
    let (name, wanted) = match options.function.rsplit_once('/') {
        Some((name, version)) if !is_function && options.version.is_none() => (name, Some(version)),
        _ => (&*options.function, options.version.as_deref()),
    };
    let function_id = names::function(api, client, name.to_owned()).await?;
    let function = functions
        .into_iter()
        .find(|one| names::is_same_id(&one.id, &function_id));
    let function =
        function.ok_or_else(|| not_found("function", &options.function, std::iter::empty()))?;
    let request = pb::ListVersionsRequest {
        function_id,
        ..Default::default()
    };
    let mut versions = into_reply(api, pages::versions(client, request).await)?;
    versions.retain(|version| match wanted {
        Some(text) => version.name == text || names::is_same_id(&version.id, text),
        None => version.state == "active",
    });
    let [version] = &versions[..] else {
        let name = shell_word(&function.qualified_name);
        let text = format!(
            "{} versions of {name} match: give --version with one from `pontoon version list --function {name}`",
            versions.len()
        );
        return Err(CommandError::new(Code::Usage, text));
    };
    let request = pb::CreateKeyRequest {
        kind: "worker".into(),
        tenant_id: function.tenant_id,
        subject: options
            .name
            .as_ref()
            .unwrap_or(&function.name)
            .trim()
            .to_owned(),
        version_id: version.id.clone(),
        expires_unix: options.expires_in.map_or(0, |time| {
            clock::unix_seconds().saturating_add(time.as_secs())
        }),
        ..Default::default()
    };
    let created = into_reply(api, client.create_key(request).await)?;
    let token = entrance.token(created.secret);
    let id = created.key.map(|key| key.id).unwrap_or_default();
    entrance.note_warnings();
    note(&format!(
        "the token can't be shown again; `pontoon key revoke {id}` revokes it"
    ));
    Ok(match api.output {
        Output::Json => json(
            &serde_json::json!({ "key_id": id, "url": entrance.access.url, "worker_token": token }),
        ),
        Output::Table | Output::Wide if options.powershell => {
            entrance.region_comment(version)
                + &powershell::commands(
                    entrance.installer().as_deref(),
                    &token,
                    options.name.as_deref(),
                )
        }
        Output::Table | Output::Wide => {
            entrance.instructions(version, &token, options.name.as_deref())
        }
    })
}

/// The addresses and the CA by which clients and sidecars reach a cluster.
pub(super) struct PublicEndpoints {
    pub(super) access: pb::ClientAccess,
    ca_file: Option<PathBuf>,
    /// Has no key yet.
    token: WorkerToken,
    has_other_regions: bool,
    /// About the host of the URL.
    warnings: Vec<String>,
}

impl PublicEndpoints {
    pub(super) async fn of(
        api: &ApiArgs,
        client: &mut Client,
        region: Option<&str>,
    ) -> Result<Self, CommandError> {
        let ca_file = Target::of(api)?.ca_file;
        let authorities = ca_file.as_deref().map(dial::read_authorities).transpose();
        let authorities =
            authorities.map_err(|problem| CommandError::new(Code::Usage, problem.0))?;
        let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
        let nodes = nodes(api, client, &cluster.answered_by, region).await?;
        let first = &nodes[0];
        let of_first = cluster
            .client_access
            .iter()
            .find(|access| access.node == first.name);
        let access = cluster
            .access
            .as_ref()
            .or(of_first)
            .cloned()
            .unwrap_or_default();
        let host = access
            .url
            .parse::<http::Uri>()
            .ok()
            .and_then(|url| Some(url.host()?.to_owned()))
            .unwrap_or_default();

        let about_host = cluster
            .warnings
            .iter()
            .filter(|one| one.what.split([' ', ',']).any(|word| word == host));
        let mut warnings =
            Vec::from_iter(about_host.map(|one| format!("{}: {}", one.what, one.cure)));
        if warnings.is_empty()
            && cluster
                .certificates
                .iter()
                .any(|one| one.host == host && one.expires_unix == 0)
        {
            warnings.push(format!(
                "{host} has no public certificate yet: see `pontoon cluster health`"
            ));
        }
        let token = WorkerToken {
            key: String::new(),
            region: first.region.clone(),
            nodes: worker_addresses(&nodes, cluster.access.is_some().then_some(&host)),
            authorities: authorities.unwrap_or_default(),
        };
        Ok(Self {
            access,
            ca_file,
            token,
            has_other_regions: nodes.iter().any(|node| node.region != first.region),
            warnings,
        })
    }

    pub(super) fn token(&self, key: String) -> String {
        WorkerToken {
            key,
            ..self.token.clone()
        }
        .expose()
    }

    /// The shell command that attaches a worker of a version, with the comments above it.
    pub(super) fn instructions(
        &self,
        version: &pb::Version,
        token: &str,
        name: Option<&str>,
    ) -> String {
        let command = if let Some(url) = self.installer() {
            let script = shell_word(&url);
            format!("curl -fsS {script} | PONTOON_WORKER_TOKEN={token} sh -s --")
        } else {
            format!("PONTOON_WORKER_TOKEN={token} pontoon sidecar")
        };
        let name = name.map_or_else(String::new, |name| format!(" --name {}", shell_word(name)));
        self.region_comment(version)
            + &format!(
                "# On the worker's machine, with the address of your server:\n{command}{name} --worker 127.0.0.1:8000\n"
            )
    }

    /// The URL of the install script. curl would reject it if it had the cluster's CA.
    fn installer(&self) -> Option<String> {
        let access = &self.access;
        (access.has_installer && !access.needs_cluster_ca)
            .then(|| format!("{}/.pontoon/install", access.url))
    }

    /// Names the token's region, if there are several.
    fn region_comment(&self, version: &pb::Version) -> String {
        if !self.has_other_regions {
            return String::new();
        }
        let function = &version.qualified_function;
        let own = if version.name.is_empty() {
            &version.id
        } else {
            &version.name
        };
        format!(
            "# This token is for the region {}. For another one: pontoon worker token --region REGION {}\n",
            printable(&self.token.region),
            printable(&shell_word(&format!("{function}/{own}"))),
        )
    }

    /// The CA file that clients need, if any.
    pub(super) fn ca_of_clients(&self) -> Option<&Path> {
        self.ca_file
            .as_deref()
            .filter(|_| self.access.needs_cluster_ca)
    }

    pub(super) fn note_warnings(&self) {
        for warning in &self.warnings {
            note(&format!("warning: {}", printable(warning)));
        }
    }
}

/// The addresses in a token: those that the nodes advertise, and then the cluster's name with the first node's port. That name
/// outlasts its nodes, and may be the only one that resolves outside their network.
fn worker_addresses(nodes: &[pb::Node], cluster_host: Option<&str>) -> Vec<String> {
    let first = nodes.first().and_then(|node| node.worker.rsplit_once(':'));
    let of_cluster = cluster_host
        .zip(first)
        .map(|(host, (_, port))| format!("{host}:{port}"));
    let mut addresses: Vec<String> = Vec::new();
    for address in nodes.iter().map(|node| &node.worker) {
        if addresses.len() < TOKEN_NODES_MAX && !addresses.contains(address) {
            addresses.push(address.clone());
        }
    }
    if let Some(address) = of_cluster.filter(|address| !addresses.contains(address)) {
        addresses.truncate(TOKEN_NODES_MAX - 1);
        addresses.push(address);
    }
    addresses
}

/// The cluster's nodes, at least one. Those of the workers' region come first.
async fn nodes(
    api: &ApiArgs,
    client: &mut Client,
    responder: &str,
    region: Option<&str>,
) -> Result<Vec<pb::Node>, CommandError> {
    // A node of a new cluster registers its addresses a moment after the cluster is healthy.
    let deadline = clock::now() + REGISTRATION_TIMEOUT;
    let mut nodes = loop {
        let mut nodes = into_reply(api, client.list_nodes(pb::ListNodesRequest {}).await)?.nodes;
        nodes.retain(|node| node.standing != "removed" && !node.worker.is_empty());
        if nodes.iter().any(|node| node.name == responder) || clock::now() >= deadline {
            break nodes;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let own = nodes.iter().find(|node| node.name == responder);
    let Some(region) = region
        .or(own.map(|node| node.region.as_str()))
        .map(str::to_owned)
    else {
        let text = "the cluster is still starting: wait until `pontoon cluster health` succeeds";
        return Err(CommandError::new(Code::NotNow, text));
    };
    if !nodes.iter().any(|node| node.region == region) {
        let regions: std::collections::BTreeSet<&str> =
            nodes.iter().map(|node| node.region.as_str()).collect();
        return Err(not_found("region", &region, regions.into_iter()));
    }
    nodes.sort_by_key(|node| (node.region != region, !node.reachable));
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_tls_2_token_lists_each_address_once_and_then_the_name_of_the_cluster() {
        let of = |advertised: &[&str], host| {
            let nodes = Vec::from_iter(advertised.iter().map(|address| pb::Node {
                worker: (*address).to_owned(),
                ..Default::default()
            }));
            worker_addresses(&nodes, host).join(" ")
        };
        assert_eq!(of(&["a.svc:1", "b.svc:1"], None), "a.svc:1 b.svc:1");
        assert_eq!(
            of(&["a.svc:1", "b.svc:2"], Some("gw")),
            "a.svc:1 b.svc:2 gw:1"
        );
        assert_eq!(of(&["gw:1", "b:1"], Some("gw")), "gw:1 b:1");
        let balanced = [["eu:1"; 9], ["us:1"; 9]].concat();
        assert_eq!(of(&balanced, Some("gw")), "eu:1 us:1 gw:1");
        let many = [
            "a:1", "b:1", "c:1", "d:1", "e:1", "f:1", "g:1", "h:1", "gw:1",
        ];
        assert_eq!(of(&many, Some("gw")), "a:1 b:1 c:1 d:1 e:1 f:1 g:1 gw:1");
    }
}
