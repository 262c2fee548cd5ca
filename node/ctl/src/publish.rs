//! `pontoon publish`: creates a function, a version and two keys, and prints how to use them.

use super::client::{self, Client};
use super::ensure;
use super::exit::{Code, CommandError};
use super::nouns::{Output, Publish};
use super::pages;
use super::reply::{CommandResult, into_reply, note};
use super::table::{json, printable};
use super::worker_token::PublicEndpoints;
use pontoon_net::clock;
use pontoon_net::text::shell_word;
use pontoon_proto::admin as pb;
use serde::Serialize;
use std::path::Path;

/// The output of `-o json`. A secret is null unless this run has created it.
#[derive(Serialize)]
struct Published {
    function: pb::Function,
    version: pb::Version,
    url: String,
    worker_token: Option<String>,
    api_key: Option<String>,
}

pub(super) async fn run(options: Publish) -> CommandResult {
    let api = &options.api;
    let client = &mut client::connect_for_patch(api).await?;
    let entrance = PublicEndpoints::of(api, client, options.region.as_deref()).await?;

    let tenant = ensure::tenant(api, client, &options.tenant).await?;
    let mut function = ensure::function(api, client, &tenant.id, &options.name).await?;
    let version = version(&options, client, &function).await?;
    for alias in &options.alias {
        if !function.aliases.contains(alias) && *alias != function.name {
            let request = pb::SetAliasRequest {
                function_id: function.id.clone(),
                alias: alias.clone(),
                present: true,
                dry_run: false,
            };
            function = into_reply(api, client.set_alias(request).await)?;
        }
    }
    let [worker_key, api_key] = keys(&options, client, &function, &version).await?;
    let worker_token = worker_key.map(|key| entrance.token(key));
    entrance.note_warnings();
    let published = Published {
        function,
        version,
        url: entrance.access.url.clone(),
        worker_token,
        api_key,
    };
    match (&published.worker_token, &published.api_key) {
        (Some(_), Some(_)) => note("save the token and the key: they can't be shown again"),
        _ => note("existing secrets can't be shown again; --new-keys creates additional ones"),
    }
    let policy = published.version.policy.as_ref();
    if policy.is_some_and(|policy| policy.api.is_empty()) && api.output != Output::Json {
        note("if the server keeps state for each user, see docs/guides/sessions.md");
    }
    Ok(match api.output {
        Output::Json => json(&published),
        Output::Table | Output::Wide => {
            let attach = (published.worker_token.as_deref())
                .map(|token| entrance.instructions(&published.version, token, None));
            instructions(&published, entrance.ca_of_clients(), attach)
        }
    })
}

/// The function's only active version with the requested settings. Creates one if the function has no version.
async fn version(
    options: &Publish,
    client: &mut Client,
    function: &pb::Function,
) -> Result<pb::Version, CommandError> {
    let api = &options.api;
    let policy = &options.policy;
    let request = pb::ListVersionsRequest {
        function_id: function.id.clone(),
        ..Default::default()
    };
    let mut versions = into_reply(api, pages::versions(client, request).await)?;
    if versions.is_empty() {
        let id = pontoon_schema::derived_id(&["version", &function.id]).to_string();
        let request = pb::CreateVersionRequest {
            function_id: function.id.clone(),
            id,
            name: "v1".to_owned(),
            policy: Some(policy.0.clone()),
            ..Default::default()
        };
        return into_reply(api, client.create_version(request).await);
    }
    versions.retain(|version| version.state == "active");
    let differs = |version: &pb::Version| policy.differs_from(version.policy.as_ref()?);
    let difference = versions.iter().find_map(differs);
    versions.retain(|version| differs(version).is_none());
    let name = shell_word(&function.qualified_name);
    let problem = match (<[pb::Version; 1]>::try_from(versions), difference) {
        (Ok([only]), _) => return Ok(only),
        (Err(several), _) if !several.is_empty() => {
            "has several active versions: repeat the flags that only one of them has, or use `pontoon key create`".to_owned()
        }
        (_, Some(flag)) => format!(
            "exists with another value for {flag}: omit that flag, change it with `pontoon version set`, or add a version with `pontoon version create --function {name}`"
        ),
        (_, None) => "has no active version: activate one with `pontoon version set ID --state active`".to_owned(),
    };
    Err(CommandError::new(
        Code::Other,
        format!("function {name} {problem}"),
    ))
}

/// The secrets of a new worker key and a new client key. Without `--new-keys`, a kind that has a valid key gets none.
async fn keys(
    options: &Publish,
    client: &mut Client,
    function: &pb::Function,
    version: &pb::Version,
) -> Result<[Option<String>; 2], CommandError> {
    let api = &options.api;
    let existing = if options.new_keys {
        Vec::new()
    } else {
        into_reply(
            api,
            pages::keys(client, pb::ListKeysRequest::default()).await,
        )?
    };
    let now = clock::unix_seconds();
    let common = pb::CreateKeyRequest {
        tenant_id: function.tenant_id.clone(),
        subject: function.name.trim().to_owned(),
        ..Default::default()
    };
    let requests = [
        pb::CreateKeyRequest {
            kind: "worker".into(),
            version_id: version.id.clone(),
            ..common.clone()
        },
        pb::CreateKeyRequest {
            kind: "client".into(),
            function_ids: vec![function.id.clone()],
            no_manage: Some(false),
            ..common
        },
    ];
    let mut secrets = [None, None];
    for (request, secret) in requests.into_iter().zip(&mut secrets) {
        let exists = existing.iter().any(|key| {
            (
                &key.kind,
                &key.tenant_id,
                &key.version_id,
                &key.function_ids,
            ) == (
                &request.kind,
                &request.tenant_id,
                &request.version_id,
                &request.function_ids,
            ) && !key.revoked
                && (key.expires_unix == 0 || key.expires_unix > now)
        });
        if !exists {
            *secret = Some(into_reply(api, client.create_key(request).await)?.secret);
        }
    }
    Ok(secrets)
}

/// Shell commands for the secrets that this run has created. `attach` is the one for its worker token.
fn instructions(published: &Published, ca_file: Option<&Path>, attach: Option<String>) -> String {
    let Published {
        function,
        version,
        url,
        ..
    } = published;
    let mut text = format!(
        "# Function {} is published, with version {}.\n",
        printable(&function.qualified_name),
        version.id
    );
    if let Some(attach) = attach {
        text += "\n";
        text += &attach;
    }
    let Some(key) = &published.api_key else {
        return text;
    };
    let ca = ca_file.map(|file| shell_word(&file.to_string_lossy()));
    let trust = ca
        .as_ref()
        .map_or(String::new(), |ca| format!(" --cacert {ca}"));
    text += match ca {
        Some(_) => "\n# A first call. Clients on other machines need a copy of the CA file:\n",
        None => "\n# A first call:\n",
    };
    text += &format!("curl{trust} -H 'authorization: Bearer {key}' ");
    if version
        .policy
        .as_ref()
        .is_none_or(|policy| policy.api != "openai")
    {
        return text + &shell_word(&format!("{url}/")) + "\n";
    }
    let models = version.policy.iter().flat_map(|policy| &policy.models);
    let model = models.chain(&function.aliases).next();
    // Only the workers know their models yet.
    if model.is_some_and(|model| model == "auto") {
        text += &shell_word(&format!("{url}/v1/models"));
    } else {
        let model = model.unwrap_or(&function.name);
        let body = serde_json::json!({ "model": model, "messages": [{ "role": "user", "content": "Hello" }] });
        text += &format!(
            "-H 'content-type: application/json' -d {} {}",
            shell_word(&body.to_string()),
            shell_word(&format!("{url}/v1/chat/completions")),
        );
    }
    text += &format!(
        "\n\n# OpenAI's clients for Python and Node.js:\nexport OPENAI_BASE_URL={} OPENAI_API_KEY={key}",
        shell_word(&format!("{url}/v1")),
    );
    if let Some(ca) = &ca {
        text += &format!(" SSL_CERT_FILE={ca} NODE_EXTRA_CA_CERTS={ca}");
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn names_and_paths_stay_text_in_the_printed_commands() {
        let name = "it's $(exit 1) \"x\"\nexit 1";
        let published = Published {
            function: pb::Function {
                name: name.to_owned(),
                ..Default::default()
            },
            version: pb::Version {
                policy: Some(pb::VersionPolicy {
                    api: "openai".into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
            url: "https://[2001:db8::1]:10443".to_owned(),
            worker_token: None,
            api_key: Some("key".to_owned()),
        };
        let commands = instructions(&published, Some(Path::new("/my files/ca.pem")), None);
        let script = format!("curl() {{ printf '%s\\n' \"$@\"; }}\n{commands}");
        let output = Command::new("sh").args(["-ec", &script]).output().unwrap();
        assert!(output.status.success(), "{commands}");
        let printed = String::from_utf8(output.stdout).unwrap();
        let arguments: Vec<&str> = printed.lines().collect();
        assert_eq!(arguments[1], "/my files/ca.pem");
        let body: serde_json::Value = serde_json::from_str(arguments[7]).unwrap();
        assert_eq!(body["model"], name);
        assert_eq!(
            arguments[8],
            "https://[2001:db8::1]:10443/v1/chat/completions"
        );
    }
}
